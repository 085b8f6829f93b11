import java.nio.ByteBuffer;
import java.util.function.Consumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/** The application on RocketMQ's remoting client. The address is that of the name servers. */
public final class RemotingDriver implements ApplicationDriver.Clients {
    private final DefaultMQProducer producer = new DefaultMQProducer("producers");
    private final DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("consumers");

    private RemotingDriver(String address, Consumer<ByteBuffer> listener) throws Exception {
        producer.setNamesrvAddr(address.replace(',', ';'));
        producer.start();
        consumer.setNamesrvAddr(address.replace(',', ';'));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(ApplicationDriver.TOPIC, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> listener.accept(ByteBuffer.wrap(message.getBody())));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
    }

    public static void main(String[] arguments) throws Exception {
        ApplicationDriver.serve(RemotingDriver::new);
    }

    @Override
    public void send(String key, byte[] body) throws Exception {
        SendStatus status = producer.send(new Message(ApplicationDriver.TOPIC, "created", key, body)).getSendStatus();
        if (status != SendStatus.SEND_OK) {
            throw new IllegalStateException("the send status is " + status);
        }
    }

    @Override
    public void close() {
        producer.shutdown();
        consumer.shutdown();
    }
}
