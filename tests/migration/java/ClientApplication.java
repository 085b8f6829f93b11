package migration;

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.RPCHook;

/** An application of rocketmq-client. It has the default settings, unless the property {@code refresh.ms} shortens its intervals. */
public final class ClientApplication extends Application {
    private static final RPCHook HOOK = ACCESS_KEY.isEmpty() ? null : new AclClientRPCHook(new SessionCredentials(ACCESS_KEY, SECRET_KEY));

    public static void main(String[] arguments) {
        new ClientApplication().serve();
    }

    private static void configure(ClientConfig client, String nameServers) {
        client.setNamesrvAddr(nameServers);
        Integer refresh = Integer.getInteger("refresh.ms");
        if (refresh != null) {
            client.setPollNameServerInterval(refresh);
            client.setHeartbeatBrokerInterval(refresh);
        }
    }

    @Override
    Producer startProducer(String nameServers, String group) throws MQClientException {
        TransactionMQProducer producer = new TransactionMQProducer(group, HOOK);
        configure(producer, nameServers);
        producer.setTransactionListener(new Decider());
        producer.start();
        return new Producer((topic, kind, argument, body) -> {
            Message message = new Message(topic, body.getBytes(StandardCharsets.UTF_8));
            if (kind.equals("level")) {
                message.setDelayTimeLevel((int) argument);
            } else if (kind.equals("timer")) {
                // What setDeliverTimeMs does, which 4.x lacks.
                MessageAccessor.putProperty(message, "TIMER_DELIVER_MS", Long.toString(argument));
            }
            return switch (kind) {
                case "ordered" -> producer.send(message, new SelectMessageQueueByHash(), Long.toString(argument));
                case "transaction" -> producer.sendMessageInTransaction(message, null);
                default -> producer.send(message);
            };
        }, producer::shutdown);
    }

    @Override
    Client startConsumer(String id, String nameServers, String group, String topic, String mode) throws MQClientException {
        if (mode.equals("lite")) {
            return startLitePullConsumer(id, nameServers, group, topic);
        }
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group, HOOK, mode.equals("picky") ? new KnownBrokers() : new AllocateMessageQueueAveragely());
        configure(consumer, nameServers);
        Release.setMode(consumer, mode);
        if (mode.equals("shared")) {
            consumer.setInstanceName(id.substring(id.indexOf('/') + 1));
            consumer.setPersistConsumerOffsetInterval(10_000);
            consumer.setConsumeThreadMin(1);
            consumer.setConsumeThreadMax(1);
        }
        consumer.subscribe(topic, "*");
        // A batch has one message by default.
        if (mode.equals("orderly")) {
            consumer.registerMessageListener((MessageListenerOrderly) (batch, context) ->
                    consume(id, mode, batch.get(0)) ? ConsumeOrderlyStatus.SUCCESS : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (batch, context) ->
                    consume(id, mode, batch.get(0)) ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS : ConsumeConcurrentlyStatus.RECONSUME_LATER);
        }
        consumer.start();
        return consumer::shutdown;
    }

    private static Client startLitePullConsumer(String id, String nameServers, String group, String topic) throws MQClientException {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer(group, HOOK);
        configure(consumer, nameServers);
        consumer.subscribe(topic, "paid");
        consumer.start();
        AtomicBoolean runs = new AtomicBoolean(true);
        new Thread(() -> {
            while (runs.get()) {
                consumer.poll(200).forEach(message -> consume(id, "lite", message));
            }
            consumer.shutdown();
        }).start();
        return () -> runs.set(false);
    }

    /** Takes only the queues of RocketMQ's brokers, as a strategy that knows their machine rooms does. */
    private static final class KnownBrokers extends AllocateMessageQueueAveragely {
        @Override
        public List<MessageQueue> allocate(String group, String client, List<MessageQueue> queues, List<String> clients) {
            return super.allocate(group, client, queues.stream().filter(queue -> queue.getBrokerName().startsWith("broker-")).toList(), clients);
        }
    }

    private static final class Decider implements TransactionListener {
        @Override
        public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
            return decide(message.getBody(), LocalTransactionState.COMMIT_MESSAGE, LocalTransactionState.ROLLBACK_MESSAGE, LocalTransactionState.UNKNOW);
        }

        @Override
        public LocalTransactionState checkLocalTransaction(MessageExt message) {
            return executeLocalTransaction(message, null);
        }
    }
}
