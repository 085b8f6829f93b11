import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.util.Map;
import java.util.function.Consumer;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;
import org.apache.rocketmq.client.apis.producer.Producer;

/** The application on RocketMQ's gRPC client. The address is that of the brokers' client ports, or of a proxy. */
public final class GrpcDriver implements ApplicationDriver.Clients {
    private static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();

    private final Producer producer;
    private final PushConsumer consumer;

    private GrpcDriver(String address, Consumer<ByteBuffer> listener) throws ClientException {
        var configuration = ClientConfiguration.newBuilder().setEndpoints(address.replace(',', ';')).build();
        producer = PROVIDER.newProducerBuilder().setClientConfiguration(configuration).setTopics(ApplicationDriver.TOPIC).build();
        consumer = PROVIDER.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup("consumers")
            .setSubscriptionExpressions(Map.of(ApplicationDriver.TOPIC, FilterExpression.SUB_ALL))
            .setMessageListener(message -> {
                listener.accept(message.getBody());
                return ConsumeResult.SUCCESS;
            }).build();
    }

    public static void main(String[] arguments) throws Exception {
        ApplicationDriver.serve(GrpcDriver::new);
    }

    @Override
    public void send(String key, byte[] body) throws ClientException {
        producer.send(PROVIDER.newMessageBuilder().setTopic(ApplicationDriver.TOPIC).setTag("created").setKeys(key).setBody(body).build());
    }

    @Override
    public void close() {
        try {
            producer.close();
            consumer.close();
        } catch (IOException exception) {
            throw new UncheckedIOException(exception);
        }
    }
}
