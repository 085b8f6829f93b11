// Generates load for NATS JetStream with the official Go client. Options and output are those of mqbench.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	name           = "bench"
	grace          = 20 * time.Second
	poolBytes      = 8 << 20
	outstandingMax = 65536
	// The default of mq-client's stream consumer.
	prefetch = 1024
)

var (
	address     = flag.String("address", "", "servers, separated by commas")
	size        = flag.Int("size", 1024, "body size in bytes")
	inFlight    = flag.Int("in-flight", 128, "messages in flight in a closed loop")
	rate        = flag.Int("rate", 0, "messages per second in an open loop")
	warmUp      = flag.Duration("warm-up", time.Second, "load before the measured interval")
	duration    = flag.Duration("duration", 3*time.Second, "the measured interval")
	connections = flag.Int("connections", 1, "producer connections")
	messages    = flag.Int("messages", 40000, "messages to drain")
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// eventually retries while the servers start and elect leaders.
func eventually[T any](attempt func(context.Context) (T, error)) T {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		value, err := attempt(ctx)
		cancel()
		if err == nil || time.Now().After(deadline) {
			return must(value, err)
		}
	}
}

// connect returns a connection to the named server, or to any if the name is empty.
func connect(server string) jetstream.JetStream {
	return eventually(func(context.Context) (jetstream.JetStream, error) {
		for _, url := range strings.Split(*address, ",") {
			connection, err := nats.Connect(url)
			if err != nil {
				return nil, err
			}
			if server == "" || connection.ConnectedServerName() == server {
				return jetstream.New(connection,
					jetstream.WithPublishAsyncMaxPending(outstandingMax), jetstream.WithPublishAsyncTimeout(grace))
			}
			connection.Close()
		}
		return nil, fmt.Errorf("no server is named %s", server)
	})
}

type report struct {
	Messages int      `json:"messages"`
	Seconds  float64  `json:"seconds"`
	Errors   int      `json:"errors"`
	Error    *string  `json:"error"`
	P50      *float64 `json:"p50_ms"`
	P99      *float64 `json:"p99_ms"`
	Max      *float64 `json:"max_ms"`
}

type run struct {
	stream    jetstream.Stream
	producers []jetstream.JetStream
	pool      []byte
	// The warm-up lasts from start to begin, the measured interval from begin to end.
	start, begin, end time.Time

	lock      sync.Mutex
	latencies []time.Duration
	result    report
}

func (r *run) record(latency time.Duration) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.latencies = append(r.latencies, latency)
}

func (r *run) fail(count int, err error) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.result.Errors += count
	if r.result.Error == nil {
		r.result.Error = new(err.Error())
	}
}

func (r *run) body(number int) []byte {
	return r.pool[number**size%poolBytes:][:*size]
}

func (r *run) numbered(number int) []byte {
	return append(binary.BigEndian.AppendUint64(make([]byte, 0, *size), uint64(number)), r.body(number)[8:]...)
}

// send waits for the stream's acknowledgement, and counts an error as a failure.
func (r *run) send(number int, body []byte) bool {
	future, err := r.producers[number%len(r.producers)].PublishAsync(name, body)
	if err == nil {
		select {
		case <-future.Ok():
			return true
		case err = <-future.Err():
		}
	}
	r.fail(1, err)
	return false
}

func (r *run) startClock() {
	r.start = time.Now()
	r.begin = r.start.Add(*warmUp)
	r.end = r.begin.Add(*duration)
}

func (r *run) due(number int) time.Time {
	return r.start.Add(time.Duration(number) * time.Second / time.Duration(*rate))
}

func (r *run) total() int {
	return int((r.end.Sub(r.start)*time.Duration(*rate) + time.Second - 1) / time.Second)
}

func (r *run) closedLoop() time.Duration {
	var next atomic.Int64
	var senders sync.WaitGroup
	r.startClock()
	for range *inFlight {
		senders.Go(func() {
			for now := time.Now(); now.Before(r.end); {
				number, sent := int(next.Add(1)), now
				ok := r.send(number, r.body(number))
				if !ok {
					time.Sleep(10 * time.Millisecond)
				}
				if now = time.Now(); ok && now.After(r.begin) && now.Before(r.end) {
					r.record(now.Sub(sent))
				}
			}
		})
	}
	time.Sleep(time.Until(r.begin))
	fmt.Println("begin")
	time.Sleep(time.Until(r.end))
	fmt.Println("end")
	senders.Wait()
	return *duration
}

// onSchedule calls send for every message when it is due, marks the begin, and waits for the calls.
func (r *run) onSchedule(send func(number int)) {
	var senders sync.WaitGroup
	senders.Go(func() {
		time.Sleep(time.Until(r.begin))
		fmt.Println("begin")
	})
	for number := range r.total() {
		// time.Sleep rounds up to a millisecond in an idle process, which would count as latency.
		for wait := time.Until(r.due(number)); wait > 0; wait = time.Until(r.due(number)) {
			_ = syscall.Nanosleep(new(syscall.NsecToTimespec(int64(wait))), nil)
		}
		senders.Go(func() { send(number) })
		// Otherwise the sender would wait for another thread to steal it from this one.
		runtime.Gosched()
	}
	senders.Wait()
}

func (r *run) recordSinceDue(number int) {
	if due := r.due(number); !due.Before(r.begin) {
		r.record(time.Since(due))
	}
}

func (r *run) openLoop() time.Duration {
	r.startClock()
	r.onSchedule(func(number int) {
		if r.send(number, r.body(number)) {
			r.recordSinceDue(number)
		}
	})
	fmt.Println("end")
	return max(*duration, time.Since(r.begin))
}

// createConsumer returns a durable, replicated consumer on a connection to its leader.
func (r *run) createConsumer() jetstream.Consumer {
	leader := eventually(func(ctx context.Context) (string, error) {
		config := jetstream.ConsumerConfig{Durable: name, AckPolicy: jetstream.AckExplicitPolicy, MaxAckPending: outstandingMax}
		consumer, err := r.stream.CreateOrUpdateConsumer(ctx, config)
		if err != nil {
			return "", err
		}
		return leaderOf(consumer.CachedInfo().Cluster)
	})
	return must(connect(leader).Consumer(context.Background(), name, name))
}

func leaderOf(cluster *jetstream.ClusterInfo) (string, error) {
	if cluster == nil || cluster.Leader == "" || len(cluster.Replicas) != 2 {
		return "", errors.New("no leader with two followers")
	}
	return cluster.Leader, nil
}

// consume acknowledges total messages without waiting for each ack. The returned function waits until the server has all acks.
func (r *run) consume(consumer jetstream.Consumer, total int, received func(number int)) func() {
	seen, complete := make([]bool, total), make(chan struct{})
	var distinct atomic.Int64
	subscription := must(consumer.Consume(func(message jetstream.Msg) {
		number := int(binary.BigEndian.Uint64(message.Data()))
		if number < 0 || number >= total || seen[number] || !bytes.Equal(message.Data()[8:], r.body(number)[8:]) {
			r.fail(1, fmt.Errorf("message %d is a duplicate or was not sent", number))
			return
		}
		seen[number] = true
		received(number)
		if err := message.Ack(); err != nil {
			r.fail(1, err)
		}
		if distinct.Add(1) == int64(total) {
			close(complete)
		}
	}, jetstream.PullMaxMessages(prefetch)))
	return func() {
		defer subscription.Stop()
		select {
		case <-complete:
		case <-time.After(3 * grace):
		}
		for deadline := time.Now().Add(grace); ; time.Sleep(time.Millisecond) {
			acked := int(must(consumer.Info(context.Background())).AckFloor.Stream)
			if acked >= total {
				return
			}
			if time.Now().After(deadline) {
				r.fail(total-acked, fmt.Errorf("only %d of %d messages were acknowledged", acked, total))
				return
			}
		}
	}
}

func (r *run) drain() time.Duration {
	var next atomic.Int64
	var senders sync.WaitGroup
	for range 1024 {
		senders.Go(func() {
			for number := int(next.Add(1) - 1); number < *messages; number = int(next.Add(1) - 1) {
				r.send(number, r.numbered(number))
			}
		})
	}
	senders.Wait()
	consumer := r.createConsumer()
	fmt.Println("begin")
	begin := time.Now()
	var received atomic.Int64
	r.consume(consumer, *messages, func(int) { received.Add(1) })()
	r.result.Messages = int(received.Load())
	fmt.Println("end")
	return time.Since(begin)
}

func (r *run) endToEnd() time.Duration {
	consumer := r.createConsumer()
	r.startClock()
	finish := r.consume(consumer, r.total(), r.recordSinceDue)
	r.onSchedule(func(number int) { r.send(number, r.numbered(number)) })
	finish()
	fmt.Println("end")
	return max(*duration, time.Since(r.begin))
}

func (r *run) print(interval time.Duration) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.result.Seconds = interval.Seconds()
	if count := len(r.latencies); count > 0 {
		slices.Sort(r.latencies)
		ms := func(quantile float64) *float64 {
			return new(r.latencies[int(math.Ceil(quantile*float64(count)))-1].Seconds() * 1000)
		}
		r.result.Messages, r.result.P50, r.result.P99, r.result.Max = count, ms(0.5), ms(0.99), ms(1)
	}
	fmt.Println(string(must(json.Marshal(r.result))))
}

func chooseWorkload(r *run) func() time.Duration {
	if len(os.Args) > 1 && flag.CommandLine.Parse(os.Args[2:]) == nil && *size >= 8 && *connections > 0 {
		switch workload := os.Args[1]; {
		case workload == "send" && *rate > 0:
			return r.openLoop
		case workload == "send":
			return r.closedLoop
		case workload == "drain":
			return r.drain
		case workload == "end-to-end" && *rate > 0:
			return r.endToEnd
		}
	}
	log.Fatal("usage: driver send|drain|end-to-end --address SERVERS [OPTION...]; end-to-end needs --rate, and --size is at least 8")
	return nil
}

func main() {
	r := &run{}
	workload := chooseWorkload(r)
	r.pool = make([]byte, poolBytes+*size)
	must(rand.Read(r.pool))
	admin := connect("")
	leader := eventually(func(ctx context.Context) (_ string, err error) {
		r.stream, err = admin.CreateOrUpdateStream(ctx, jetstream.StreamConfig{Name: name, Replicas: 3, Storage: jetstream.FileStorage})
		if err != nil {
			return "", err
		}
		return leaderOf(r.stream.CachedInfo().Cluster)
	})
	for range *connections {
		r.producers = append(r.producers, connect(leader))
	}
	interval := workload()
	// The harness kills this process once it has the result.
	if err := admin.DeleteStream(context.Background(), name); err != nil {
		log.Fatal(err)
	}
	r.print(interval)
}
