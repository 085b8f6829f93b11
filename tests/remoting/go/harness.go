package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/admin"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

const (
	// patience limits every wait. It covers the client's 30 s route poll followed by its 20 s rebalance.
	patience = 60 * time.Second
	// quietPeriod is how long a consumer is watched for messages that it must not receive.
	quietPeriod    = 500 * time.Millisecond
	queuesPerGroup = 3
)

var (
	background = context.Background()
	everything = consumer.MessageSelector{}
	instances  atomic.Int64

	producerTLS []producer.Option
	consumerTLS []consumer.Option
	adminTLS    []admin.AdminOption
)

func require(condition bool, format string, arguments ...any) {
	if !condition {
		panic(fmt.Sprintf(format, arguments...))
	}
}

func check(err error) {
	require(err == nil, "%v", err)
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func eventually(condition func() bool) bool {
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

func await(what string, condition func() bool) {
	require(eventually(condition), "timed out waiting for %s", what)
}

// resolver lists the name servers. The client accepts a host name only with the prefix http://, which it removes.
func resolver() primitive.NsResolver {
	var addresses []string
	for _, address := range nameServers {
		addresses = append(addresses, "http://"+address)
	}
	return primitive.NewPassthroughResolver(addresses)
}

// newInstance returns an instance name, which gives a client its own id and connections.
func newInstance() string {
	return fmt.Sprintf("%d-%d", os.Getpid(), instances.Add(1))
}

func producerOptions(group string, more ...producer.Option) []producer.Option {
	return slices.Concat([]producer.Option{
		producer.WithNsResolver(resolver()), producer.WithGroupName(group), producer.WithInstanceName(newInstance()),
		producer.WithCredentials(user),
	}, producerTLS, more)
}

func consumerOptions(group string, more ...consumer.Option) []consumer.Option {
	return slices.Concat([]consumer.Option{
		consumer.WithNsResolver(resolver()), consumer.WithGroupName(group), consumer.WithInstance(newInstance()),
		consumer.WithCredentials(user),
	}, consumerTLS, more)
}

// test is a running case. Its name is unique, and is also the name of its topic and groups.
type test struct {
	name    string
	clients []client
}

type client interface {
	Start() error
	Shutdown() error
}

func (t *test) start(c client) {
	check(c.Start())
	t.clients = append(t.clients, c)
}

// createTopic creates a topic in every broker group and returns its queues.
func createTopic(topic string) (queues []*primitive.MessageQueue) {
	tool := must(admin.NewAdmin(append([]admin.AdminOption{admin.WithResolver(resolver()), admin.WithCredentials(administrator)}, adminTLS...)...))
	defer tool.Close()
	groups := leaders()
	for _, address := range groups {
		if !administrator.IsEmpty() {
			// The admin client signs its requests to brokers only once this method has been called.
			must(tool.GetAllSubscriptionGroup(background, address, patience))
		}
		check(tool.CreateTopic(background, admin.WithTopicCreate(topic), admin.WithBrokerAddrCreate(address),
			admin.WithReadQueueNums(queuesPerGroup), admin.WithWriteQueueNums(queuesPerGroup)))
	}
	await("the route of "+topic, func() bool {
		queues = routeQueues(topic)
		return len(queues) == queuesPerGroup*len(groups)
	})
	return queues
}

func (t *test) producer(options ...producer.Option) rocketmq.Producer {
	p := must(rocketmq.NewProducer(producerOptions(t.name, options...)...))
	t.start(p)
	return p
}

func (t *test) message(body string) *primitive.Message {
	return primitive.NewMessage(t.name, []byte(body))
}

func send(p rocketmq.Producer, messages ...*primitive.Message) *primitive.SendResult {
	result := must(p.SendSync(background, messages...))
	require(result.Status == primitive.SendOK, "send status %d", result.Status)
	return result
}

func (t *test) sendAll(p rocketmq.Producer, bodies []string) []string {
	for _, body := range bodies {
		send(p, t.message(body))
	}
	return bodies
}

func numbered(prefix string, count int) (bodies []string) {
	for i := range count {
		bodies = append(bodies, fmt.Sprintf("%s-%03d", prefix, i))
	}
	return bodies
}

// subscriber describes a push consumer. The topic and group default to the name of the test.
type subscriber struct {
	topic, group string
	selector     consumer.MessageSelector
	options      []consumer.Option
	handle       func(context.Context, *primitive.MessageExt) consumer.ConsumeResult
}

// inbox is a running push consumer and what it has received.
type inbox struct {
	rocketmq.PushConsumer
	mutex    sync.Mutex
	messages []*primitive.MessageExt
}

func (t *test) subscribe(s subscriber) *inbox {
	if s.topic == "" {
		s.topic = t.name
	}
	if s.group == "" {
		s.group = t.name
	}
	options := append(consumerOptions(s.group, consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset)), s.options...)
	in := &inbox{PushConsumer: must(rocketmq.NewPushConsumer(options...))}
	// A batch has one message by default.
	check(in.Subscribe(s.topic, s.selector, func(ctx context.Context, batch ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		in.mutex.Lock()
		in.messages = append(in.messages, batch[0])
		in.mutex.Unlock()
		if s.handle == nil {
			return consumer.ConsumeSuccess, nil
		}
		return s.handle(ctx, batch[0]), nil
	}))
	t.start(in)
	return in
}

func (in *inbox) received() []*primitive.MessageExt {
	in.mutex.Lock()
	defer in.mutex.Unlock()
	return slices.Clone(in.messages)
}

// expect requires exactly these bodies, in any order, and returns the messages in the order of their delivery.
func (in *inbox) expect(bodies ...string) []*primitive.MessageExt {
	eventually(func() bool { return len(in.received()) >= len(bodies) })
	time.Sleep(quietPeriod)
	messages := in.received()
	requireBodies(bodiesOf(messages), bodies)
	return messages
}

func bodiesOf(messages []*primitive.MessageExt) (bodies []string) {
	for _, message := range messages {
		bodies = append(bodies, string(message.Body))
	}
	return bodies
}

func requireBodies(actual, expected []string) {
	surplus := map[string]int{}
	for _, body := range actual {
		surplus[body]++
	}
	for _, body := range expected {
		surplus[body]--
	}
	for body, count := range surplus {
		require(count == 0, "received %d messages, expected %d; %+d of %.40q", len(actual), len(expected), count, body)
	}
}
