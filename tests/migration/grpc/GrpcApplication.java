import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.java.message.MessageViewImpl;

/**
 * A producer and the consumer groups "push" and "simple" on RocketMQ's gRPC client. Arguments: ENDPOINT TOPIC HOLD_SECONDS.
 * It sends each line of its input, and prints the results and the deliveries.
 * The first delivery fails in "push" if the body ends with ",retry", and stays unacknowledged in "simple" if it ends with ",hold".
 */
final class GrpcApplication {
    private static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();

    private GrpcApplication() {}

    public static void main(String[] arguments) throws Exception {
        String topic = arguments[1];
        Duration hold = Duration.ofSeconds(Long.parseLong(arguments[2]));
        var configuration = ClientConfiguration.newBuilder().setEndpoints(arguments[0]).enableSsl(false).setRequestTimeout(Duration.ofSeconds(20)).build();
        var subscriptions = Map.of(topic, FilterExpression.SUB_ALL);
        Producer producer = PROVIDER.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic).build();
        PROVIDER.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup("push").setSubscriptionExpressions(subscriptions)
            .setMessageListener(message -> consume("push", message, ",retry") ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE).build();
        SimpleConsumer simple = PROVIDER.newSimpleConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup("simple")
            .setSubscriptionExpressions(subscriptions).setAwaitDuration(Duration.ofSeconds(5)).build();
        // A receive waits at one broker.
        for (int thread = 0; thread < 8; thread++) new Thread(() -> receive(simple, hold)).start();
        System.out.println("ready");

        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String body; (body = input.readLine()) != null; ) {
            try {
                producer.send(PROVIDER.newMessageBuilder().setTopic(topic).setBody(body.getBytes(StandardCharsets.UTF_8)).build());
                System.out.println("sent " + body);
            } catch (ClientException | RuntimeException exception) {
                System.out.println("failed " + body + " " + exception);
            }
        }
        System.exit(0);
    }

    private static void receive(SimpleConsumer consumer, Duration hold) {
        while (true) {
            try {
                for (MessageView message : consumer.receive(32, Duration.ofSeconds(20))) {
                    if (consume("simple", message, ",hold")) consumer.ack(message);
                    else consumer.changeInvisibleDuration(message, hold);
                }
            } catch (ClientException | RuntimeException exception) {
                System.err.println(exception);
                LockSupport.parkNanos(Duration.ofMillis(500).toNanos());
            }
        }
    }

    private static boolean consume(String group, MessageView message, String refusedSuffix) {
        String body = StandardCharsets.UTF_8.decode(message.getBody()).toString();
        boolean accepted = message.getDeliveryAttempt() > 1 || !body.endsWith(refusedSuffix);
        System.out.println((accepted ? "consumed " : "refused ") + body + " " + group + " " + ((MessageViewImpl) message).getReceiptHandle());
        return accepted;
    }
}
