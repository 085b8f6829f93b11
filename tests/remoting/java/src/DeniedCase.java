import java.util.List;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;

/** What an application sees when the cluster rejects its requests. */
final class DeniedCase {
    private static final String NO_PERMISSION = "CODE: 16";

    private DeniedCase() {}

    static String run(Case c) throws Exception {
        String topic = c.topic(), forbidden = "forbidden-" + c.uniqueName();
        c.cluster.createTopic(forbidden);
        DefaultMQProducer impostor = c.start(new DefaultMQProducer(c.uniqueName(), Credentials.hook(Credentials.ACCESS_KEY, "wrong")));
        String detail = "forbidden topic: " + rejection(c.producer(), forbidden) + "; wrong secret: " + rejection(impostor, topic);
        c.expectStored(topic, List.of());
        return detail;
    }

    static String subscription(Case c) throws Exception {
        String topic = c.topic(), forbidden = "forbidden-" + c.uniqueName();
        c.cluster.createTopic(forbidden);
        List<String> sent = c.fill(topic, "permitted", 2);
        DefaultMQPushConsumer consumer = c.push(c.group(), topic);
        consumer.subscribe(forbidden, "*");
        Case.expectExactly(consumer, Case.listen(consumer), sent);
        return sent.size() + " messages of the permitted topic";
    }

    /** If a name server rejects the route lookup, send() reports only that there is no route. The lookup itself gives the reason. */
    private static String rejection(DefaultMQProducer producer, String topic) throws Exception {
        String text = Main.describe(Check.fails("a send to " + topic, Exception.class, () -> producer.send(Messages.of(topic, "denied"))));
        if (text.contains("No route info")) {
            text = "no route; " + Main.describe(Check.fails("the route of " + topic, Exception.class, () -> producer.fetchPublishMessageQueues(topic)));
        }
        Check.that(text.contains(NO_PERMISSION), "expected " + NO_PERMISSION + ", got " + text);
        return text.substring(0, Math.min(text.length(), 600));
    }
}
