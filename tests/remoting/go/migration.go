package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// application runs the requests of the migration tests; ../../migration/applications.py describes them and the events.
type application struct {
	clients sync.Map
}

func (a *application) serve() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		go func() {
			defer func() {
				if cause := recover(); cause != nil {
					a.emit("failed", words[0], strconv.Quote(fmt.Sprint(cause)))
				}
			}()
			a.emit("done", words[0], a.execute(words[1], words[2], words[3:]))
		}()
	}
}

func (*application) emit(values ...any) {
	fmt.Println(append([]any{time.Now().UnixNano()}, values...)...)
}

func (a *application) execute(request, id string, arguments []string) string {
	existing, _ := a.clients.Load(id)
	switch request {
	case "producer":
		a.start(id, a.newProducer(arguments[0], arguments[1], arguments[2]))
	case "consumer":
		a.start(id, a.newConsumer(id, arguments[0], arguments[1], arguments[2], arguments[3]))
	case "stop":
		check(existing.(client).Shutdown())
	case "send":
		result := a.send(existing, primitive.NewMessage(arguments[0], []byte(arguments[3])), arguments[1], arguments[2])
		require(result.Status == primitive.SendOK, "send status %d", result.Status)
		return result.MessageQueue.BrokerName
	default:
		panic("unknown request " + request)
	}
	return ""
}

func (a *application) start(id string, c client) {
	check(c.Start())
	a.clients.Store(id, c)
}

func (a *application) newProducer(addresses, group, topicType string) client {
	options := producerOptions(group, producer.WithNameServer(splitAddresses(addresses)))
	switch topicType {
	case "TRANSACTION":
		return must(rocketmq.NewTransactionProducer(a, options...))
	case "FIFO":
		options = append(options, producer.WithQueueSelector(producer.NewHashQueueSelector()))
	}
	return must(rocketmq.NewProducer(options...))
}

func (*application) send(sender any, message *primitive.Message, kind, argument string) *primitive.SendResult {
	switch kind {
	case "transaction":
		return must(sender.(rocketmq.TransactionProducer).SendMessageInTransaction(background, message)).SendResult
	case "level":
		message.WithDelayTimeLevel(must(strconv.Atoi(argument)))
	case "timer":
		message.WithProperty("TIMER_DELIVER_MS", argument)
	case "ordered":
		message.WithShardingKey(argument)
	}
	return must(sender.(rocketmq.Producer).SendSync(background, message))
}

func (a *application) newConsumer(id, addresses, group, topic, mode string) client {
	options := consumerOptions(group, consumer.WithNameServer(splitAddresses(addresses)), consumer.WithConsumerOrder(mode == "orderly"))
	c := must(rocketmq.NewPushConsumer(options...))
	check(c.Subscribe(topic, everything, func(_ context.Context, batch ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		message, body := batch[0], string(batch[0].Body)
		if strings.Split(body, ",")[1] == "retry" && message.ReconsumeTimes == 0 {
			return consumer.ConsumeRetryLater, nil
		}
		a.emit("received", id, body, message.Queue.BrokerName, message.Queue.QueueId, message.QueueOffset)
		return consumer.ConsumeSuccess, nil
	}))
	return c
}

func (a *application) ExecuteLocalTransaction(message *primitive.Message) primitive.LocalTransactionState {
	fields := strings.Split(string(message.Body), ",")
	if time.Now().UnixMilli() < must(strconv.ParseInt(fields[2], 10, 64)) {
		return transactionStates["unknown"]
	}
	a.emit("decided", string(message.Body), fields[1])
	return transactionStates[fields[1]]
}

func (a *application) CheckLocalTransaction(message *primitive.MessageExt) primitive.LocalTransactionState {
	return a.ExecuteLocalTransaction(&message.Message)
}
