package workload;

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.client.consumer.AllocateMessageQueueStrategy;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;

/** The workloads of rocketmq-client, with its default settings. */
public final class ClientWorkload extends Workload {
    private ClientWorkload(String nameServers) {
        super(nameServers);
    }

    public static void main(String[] arguments) throws Exception {
        new ClientWorkload(arguments[0]).serve();
    }

    @Override
    Sender startProducer(String group, String mode, String topic) throws MQClientException {
        DefaultMQProducer producer = new DefaultMQProducer(group);
        producer.setNamesrvAddr(nameServers);
        producer.start();
        return (key, body) -> {
            Message message = new Message(topic, body.getBytes(StandardCharsets.UTF_8));
            return mode.equals("selector") ? producer.send(message, (queues, m, argument) -> queues.get(key % queues.size()), null) : producer.send(message);
        };
    }

    @Override
    Stoppable startConsumer(String id, String mode, String topic, String group) throws MQClientException {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group);
        consumer.setNamesrvAddr(nameServers);
        consumer.subscribe(topic, "*");
        // A batch has one message by default.
        if (mode.equals("orderly")) {
            consumer.setAllocateMessageQueueStrategy(new ClaimAll());
            consumer.registerMessageListener((MessageListenerOrderly) (batch, context) -> {
                received(id, batch.get(0));
                return ConsumeOrderlyStatus.SUCCESS;
            });
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (batch, context) -> {
                if (mode.equals("retry") && batch.get(0).getReconsumeTimes() == 0) {
                    LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(300));
                    context.setDelayLevelWhenNextConsume(1);
                    return ConsumeConcurrentlyStatus.RECONSUME_LATER;
                }
                received(id, batch.get(0));
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }
        consumer.start();
        return consumer::shutdown;
    }

    private static final class ClaimAll implements AllocateMessageQueueStrategy {
        @Override
        public List<MessageQueue> allocate(String group, String id, List<MessageQueue> queues, List<String> ids) {
            return queues;
        }

        @Override
        public String getName() {
            return "CLAIM_ALL";
        }
    }
}
