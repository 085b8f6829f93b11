package main

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

func push(t *test) string {
	createTopic(t.name)
	p, in := t.producer(), t.subscribe(subscriber{})
	first := t.sendAll(p, numbered("first", 100))
	in.expect(first...)
	// Now every queue has a waiting pull, which would time out after 20 s.
	second := t.sendAll(p, numbered("second", 6))
	start := time.Now()
	in.expect(append(first, second...)...)
	require(time.Since(start) < 15*time.Second, "waiting pulls returned after %v", time.Since(start))
	return "106 received once; new messages end waiting pulls"
}

func (t *test) pullConsumer() rocketmq.PullConsumer {
	instance := newInstance()
	if !user.IsEmpty() {
		// In 2.1.2 a pull consumer does not sign its requests to name servers, so it has to share a producer's connections.
		t.producer(producer.WithInstanceName(instance))
	}
	options := consumerOptions(t.name, consumer.WithInstance(instance), consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset))
	c := must(rocketmq.NewPullConsumer(options...))
	check(c.Subscribe(t.name, everything))
	t.start(c)
	return c
}

func pull(t *test) string {
	queue := createTopic(t.name)[1]
	p, bodies := t.producer(producer.WithQueueSelector(producer.NewManualQueueSelector())), numbered("pull", 10)
	for _, body := range bodies {
		message := t.message(body)
		message.Queue = queue
		send(p, message)
	}
	await("10 stored messages", func() bool { return sumOffsets(codeMaxOffset, t.name, "") == 10 })
	c := t.pullConsumer()
	result := must(c.PullFrom(background, queue, 3, 4))
	got := bodiesOf(result.GetMessageExts())
	require(result.Status == primitive.PullFound && slices.Equal(got, bodies[3:7]), "status %d, bodies %v", result.Status, got)
	require(result.NextBeginOffset == 7 && result.MinOffset == 0 && result.MaxOffset == 10,
		"next %d, min %d, max %d", result.NextBeginOffset, result.MinOffset, result.MaxOffset)
	result = must(c.PullFrom(background, queue, 1000, 4))
	require(result.Status == primitive.PullOffsetIllegal, "status %d beyond the end of the queue", result.Status)
	return "offsets 3 to 6 of 10; an offset beyond the end is illegal"
}

func poll(t *test) string {
	createTopic(t.name)
	bodies := t.sendAll(t.producer(), numbered("poll", 30))
	c := t.pullConsumer()
	var got []string
	eventually(func() bool {
		if request, err := c.Poll(background, time.Second); !consumer.IsNoNewMsgError(err) {
			check(err)
			got = append(got, bodiesOf(request.GetMsgList())...)
			c.ACK(background, request, consumer.ConsumeSuccess)
		}
		return len(got) >= len(bodies)
	})
	requireBodies(got, bodies)
	check(c.PersistOffset(background, t.name))
	await("30 committed messages", func() bool { return sumOffsets(codeConsumerOffset, t.name, t.name) == len(bodies) })
	return "30 polled once and committed"
}

// filter sends messages with the tags t0 to t2 and the property n, and expects those for which matches(n) holds.
func (t *test) filter(selector consumer.MessageSelector, matches func(int) bool) string {
	createTopic(t.name)
	p := t.producer()
	var expected []string
	for n, body := range numbered("filter", 30) {
		message := t.message(body).WithTag(fmt.Sprint("t", n%3))
		message.WithProperty("n", strconv.Itoa(n))
		send(p, message)
		if matches(n) {
			expected = append(expected, body)
		}
	}
	t.subscribe(subscriber{selector: selector}).expect(expected...)
	return fmt.Sprintf("%d of 30 match %s", len(expected), selector.Expression)
}

func tagFilter(t *test) string {
	return t.filter(consumer.MessageSelector{Type: consumer.TAG, Expression: "t0 || t2"}, func(n int) bool { return n%3 != 1 })
}

func sqlFilter(t *test) string {
	selector := consumer.MessageSelector{Type: consumer.SQL92, Expression: "n >= 10 AND TAGS = 't1'"}
	return t.filter(selector, func(n int) bool { return n >= 10 && n%3 == 1 })
}

func orderly(t *test) string {
	createTopic(t.name)
	p := t.producer(producer.WithQueueSelector(producer.NewHashQueueSelector()))
	keys := numbered("key", 4)
	expected := map[string][]string{}
	var all []string
	for i := range 15 {
		for _, key := range keys {
			body := fmt.Sprint(key, " ", i)
			send(p, t.message(body).WithShardingKey(key))
			copies := []string{body}
			if body == "key-000 5" {
				copies = append(copies, body)
			}
			expected[key], all = append(expected[key], copies...), append(all, copies...)
		}
	}
	var suspended atomic.Bool
	in := t.subscribe(subscriber{
		options: []consumer.Option{consumer.WithConsumerOrder(true)},
		handle: func(_ context.Context, message *primitive.MessageExt) consumer.ConsumeResult {
			if string(message.Body) == "key-000 5" && !suspended.Swap(true) {
				return consumer.SuspendCurrentQueueAMoment
			}
			return consumer.ConsumeSuccess
		},
	})
	got := bodiesOf(in.expect(all...))
	for _, key := range keys {
		ofKey := slices.DeleteFunc(slices.Clone(got), func(body string) bool { return !strings.HasPrefix(body, key) })
		require(slices.Equal(ofKey, expected[key]), "order of %s: %v", key, ofKey)
	}
	return "4 keys of 15 in order, with one retried in place"
}

func broadcast(t *test) string {
	createTopic(t.name)
	member := subscriber{options: []consumer.Option{consumer.WithConsumerModel(consumer.BroadCasting)}}
	first, second := t.subscribe(member), t.subscribe(member)
	bodies := t.sendAll(t.producer(), numbered("broadcast", 20))
	first.expect(bodies...)
	second.expect(bodies...)
	return "both members received all 20"
}

func deadLetter(t *test) string {
	createTopic(t.name)
	// The first heartbeat creates the retry topic, but the client looks for it only before that and every 30 s.
	first := t.subscribe(subscriber{})
	await("the retry topic", func() bool { return len(routeQueues("%RETRY%"+t.name)) == len(leaders()) })
	check(first.Shutdown())

	in := t.subscribe(subscriber{
		options: []consumer.Option{consumer.WithMaxReconsumeTimes(2)},
		handle: func(ctx context.Context, _ *primitive.MessageExt) consumer.ConsumeResult {
			concurrently, _ := primitive.GetConcurrentlyCtx(ctx)
			concurrently.DelayLevelWhenNextConsume = 1
			return consumer.ConsumeRetryLater
		},
	})
	id := send(t.producer(), t.message("poison").WithTag("tag")).MsgID
	for attempt, got := range in.expect("poison", "poison", "poison") {
		require(int(got.ReconsumeTimes) == attempt && got.Topic == t.name && got.MsgId == id && got.GetTags() == "tag", "attempt %d: %v", attempt, got)
	}
	deadLetters := "%DLQ%" + t.name
	await("the dead-letter topic", func() bool { return sumOffsets(codeMaxOffset, deadLetters, "") > 0 })
	got := t.subscribe(subscriber{topic: deadLetters, group: t.name + "-reader"}).expect("poison")[0]
	require(got.MsgId == id && got.GetProperty(primitive.PropertyRetryTopic) == t.name, "dead letter %v", got)
	in.expect("poison", "poison", "poison")
	return "3 attempts, then one dead letter"
}

// member is a consumer that records the number of queues and of group members at its last rebalance.
type member struct {
	*inbox
	mutex         sync.Mutex
	queues, peers int
}

func (t *test) join() *member {
	m := &member{}
	strategy := func(group, id string, queues []*primitive.MessageQueue, ids []string) []*primitive.MessageQueue {
		share := consumer.AllocateByAveragely(group, id, queues, ids)
		if len(queues) > 0 && queues[0].Topic == t.name {
			m.mutex.Lock()
			defer m.mutex.Unlock()
			m.queues, m.peers = len(share), len(ids)
		}
		return share
	}
	m.inbox = t.subscribe(subscriber{options: []consumer.Option{consumer.WithStrategy(strategy)}})
	return m
}

func (m *member) share() (queues, peers int) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	return m.queues, m.peers
}

func (m *member) withPrefix(prefix string) []string {
	return slices.DeleteFunc(bodiesOf(m.received()), func(body string) bool { return !strings.HasPrefix(body, prefix) })
}

// sharedExactly sends two messages to each queue, requires that all arrive, and tells whether each member got just those of its share.
func (t *test) sharedExactly(p rocketmq.Producer, queues int, members []*member) bool {
	prefix := "round " + newInstance() + " "
	bodies := t.sendAll(p, numbered(prefix, 2*queues))
	received := func() (all []string) {
		for _, m := range members {
			all = append(all, m.withPrefix(prefix)...)
		}
		return all
	}
	await("every message", func() bool { return len(slices.Compact(slices.Sorted(slices.Values(received())))) == len(bodies) })
	time.Sleep(quietPeriod)
	return len(received()) == len(bodies) && !slices.ContainsFunc(members, func(m *member) bool {
		share, peers := m.share()
		return peers != len(members) || share == 0 || len(m.withPrefix(prefix)) != 2*share
	})
}

func rebalance(t *test) string {
	queues := len(createTopic(t.name))
	p := t.producer()
	// While queues move, messages may be delivered twice, but none may be missing.
	round := func(members ...*member) {
		await(fmt.Sprint("a stable assignment to ", len(members)), func() bool { return t.sharedExactly(p, queues, members) })
	}
	a := t.join()
	round(a)
	b, c := t.join(), t.join()
	round(a, b, c)
	check(b.Shutdown())
	round(a, c)
	return fmt.Sprintf("1, 3 and 2 members shared %d queues", queues)
}

func restart(t *test) string {
	createTopic(t.name)
	p, first := t.producer(), t.subscribe(subscriber{})
	first.expect(t.sendAll(p, numbered("before", 60))...)
	check(first.Shutdown())
	// Shutdown does not wait for the responses to its commits.
	await("60 committed messages", func() bool { return sumOffsets(codeConsumerOffset, t.name, t.name) == 60 })
	after := t.sendAll(p, numbered("after", 12))
	t.subscribe(subscriber{}).expect(after...)
	return "only the 12 new messages after the restart"
}

func reset(t *test) string {
	createTopic(t.name)
	p, in := t.producer(), t.subscribe(subscriber{})
	kept := t.sendAll(p, numbered("kept", 12))
	in.expect(kept...)
	timestamp := time.Now().UnixMilli()
	time.Sleep(10 * time.Millisecond)
	replayed := t.sendAll(p, numbered("replayed", 12))
	in.expect(slices.Concat(kept, replayed)...)
	await("24 committed messages", func() bool { return sumOffsets(codeConsumerOffset, t.name, t.name) == 24 })
	for _, address := range leaders() {
		callOK(address, codeResetOffset, fields{"topic": t.name, "group": t.name, "timestamp": fmt.Sprint(timestamp), "isForce": "true"}, nil)
	}
	in.expect(slices.Concat(kept, replayed, replayed)...)
	return "the running consumer received the 12 messages after the timestamp again"
}
