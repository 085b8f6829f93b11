import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Consumer;
import java.util.function.IntFunction;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.MessageQueueSelector;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.common.message.MessageExt;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.stream.binder.PollableMessageSource;
import org.springframework.cloud.stream.function.StreamBridge;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.ParameterizedTypeReference;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/** A Spring Cloud Stream application. Its bindings are in application.properties. */
@Configuration(proxyBeanMethods = false)
@EnableAutoConfiguration
class StreamCases {
    /** The payload, which travels as JSON. */
    record Note(String text) {}

    private record Delivery(String body, Message<?> message, long atMillis) {}

    private static final Map<String, List<Delivery>> INBOXES = new ConcurrentHashMap<>();
    private static final Set<String> CHECKED = ConcurrentHashMap.newKeySet();
    private static StreamBridge bridge;

    public static void main(String[] args) throws Exception {
        Cases cases = new Cases();
        var context = SpringApplication.run(StreamCases.class, args);
        bridge = context.getBean(StreamBridge.class);
        cases.add("grouped", () -> fanOut("grouped", "groupedA", "groupedB"));
        cases.add("anonymous", () -> fanOut("anonymous", "anonymous"));
        cases.add("broadcast", () -> fanOut("broadcast", "broadcastA", "broadcastB"));
        cases.add("orderly", StreamCases::keepsOrder);
        cases.add("sql", StreamCases::filters);
        cases.add("retry", StreamCases::retries);
        cases.add("delay", StreamCases::delays);
        cases.add("transaction", StreamCases::commits);
        cases.add("partitioned", StreamCases::partitions);
        cases.add("polled", () -> polls(context.getBean(PollableMessageSource.class)));
        cases.runAndExit();
    }

    private static List<Delivery> inbox(String name) {
        return INBOXES.computeIfAbsent(name, key -> new CopyOnWriteArrayList<>());
    }

    private static List<String> bodies(String name) {
        return inbox(name).stream().map(Delivery::body).toList();
    }

    private static void add(String name, Message<?> message) {
        inbox(name).add(new Delivery(((Note) message.getPayload()).text, message, System.currentTimeMillis()));
    }

    private static String text(byte[] json) {
        return new String(json, StandardCharsets.UTF_8).replaceFirst("\\{\"text\":\"(.*)\"}", "$1");
    }

    /** The bridge creates a binding at its first send, which is not thread-safe. */
    private static synchronized void send(String name, List<String> bodies, IntFunction<Map<String, ?>> headers) {
        for (int n = 0; n < bodies.size(); n++) {
            Check.that(bridge.send(name + "-out", MessageBuilder.withPayload(new Note(bodies.get(n))).copyHeaders(headers.apply(n)).build()), "a send failed");
        }
    }

    private static void receives(String name, List<String> expected) throws Exception {
        Check.await(() -> expected.size() + " messages at " + name + ", got " + bodies(name), Check.WAIT_SECONDS, () -> inbox(name).size() >= expected.size());
        Check.sameElements("received at " + name, expected, bodies(name));
    }

    private static void fanOut(String name, String... consumers) throws Exception {
        List<String> bodies = Cases.numbered(name, 30);
        send(name, bodies, n -> Map.of());
        for (String consumer : consumers) receives(consumer, bodies);
    }

    private static void keepsOrder() throws Exception {
        List<String> bodies = Cases.numbered("", 60);
        send("orderly", bodies, n -> Map.of("order", n % 6));
        receives("orderly", bodies);
        for (int n = 6; n < bodies.size(); n++) {
            Check.that(bodies("orderly").indexOf(bodies.get(n - 6)) < bodies("orderly").indexOf(bodies.get(n)), n + " overtook " + (n - 6));
        }
    }

    private static void filters() throws Exception {
        List<String> bodies = Cases.numbered("sql", 24);
        send("sql", bodies, n -> Map.of("n", n));
        receives("sql", bodies.subList(12, 24));
    }

    /** The binder tries each delivery twice, so the third attempt comes from the broker. */
    private static void retries() throws Exception {
        send("retry", List.of("again"), n -> Map.of());
        receives("retry", List.of("again", "again", "again"));
        long pause = inbox("retry").get(2).atMillis - inbox("retry").get(1).atMillis;
        Check.that(pause >= 990, "a retry at delay level 1 came after " + pause + " ms");
    }

    private static void delays() throws Exception {
        long[] start = {0};
        send("delay", List.of("later"), n -> {
            start[0] = System.currentTimeMillis();
            return Map.of("DELAY", 2);
        });
        receives("delay", List.of("later"));
        long delay = inbox("delay").get(0).atMillis - start[0];
        Check.that(delay >= 5000, "level 2 arrived after " + delay + " ms");
    }

    /** Each body names its outcome and who decides it. */
    private static void commits() throws Exception {
        send("transaction", List.of("rollback", "rollback at check", "commit", "commit at check"), n -> Map.of());
        Check.await("both checks", () -> CHECKED.containsAll(List.of("rollback at check", "commit at check")));
        // Gives the rollback time to have a wrong effect.
        Thread.sleep(2000);
        receives("transaction", List.of("commit", "commit at check"));
    }

    /** The six partitions are the two queues of each broker group. */
    private static void partitions() throws Exception {
        List<String> bodies = Cases.numbered("", 36);
        send("partitioned", bodies, n -> Map.of("order", n % 6));
        receives("partitioned", bodies);
        Map<Integer, String> queues = new HashMap<>();
        for (Delivery delivery : inbox("partitioned")) {
            String queue = String.valueOf(delivery.message.getHeaders().get("ROCKET_MQ_QUEUE_ID"));
            Check.equal("queue of " + delivery.body, queues.computeIfAbsent(Integer.parseInt(delivery.body) % 6, order -> queue), queue);
        }
        Check.sameElements("queue ids of the partitions", List.of("0", "0", "0", "1", "1", "1"), queues.values());
    }

    private static void polls(PollableMessageSource source) throws Exception {
        List<String> bodies = Cases.numbered("polled", 12);
        send("polled", bodies, n -> Map.of());
        Check.await(() -> "12 polled messages, got " + bodies("polled"), Check.WAIT_SECONDS, () -> {
            source.poll(message -> add("polled", message), new ParameterizedTypeReference<Note>() {});
            return inbox("polled").size() >= bodies.size();
        });
        receives("polled", bodies);
    }

    @Bean
    Consumer<Message<Note>> groupedA() {
        return message -> add("groupedA", message);
    }

    @Bean
    Consumer<Message<Note>> groupedB() {
        return message -> add("groupedB", message);
    }

    @Bean
    Consumer<Message<Note>> anonymous() {
        return message -> add("anonymous", message);
    }

    @Bean
    Consumer<Message<Note>> broadcastA() {
        return message -> add("broadcastA", message);
    }

    @Bean
    Consumer<Message<Note>> broadcastB() {
        return message -> add("broadcastB", message);
    }

    @Bean
    Consumer<Message<Note>> orderly() {
        return message -> add("orderly", message);
    }

    @Bean
    Consumer<Message<Note>> sql() {
        return message -> add("sql", message);
    }

    @Bean
    Consumer<Message<Note>> delay() {
        return message -> add("delay", message);
    }

    @Bean
    Consumer<Message<Note>> transaction() {
        return message -> add("transaction", message);
    }

    @Bean
    Consumer<Message<Note>> partitioned() {
        return message -> add("partitioned", message);
    }

    @Bean
    Consumer<Message<Note>> retry() {
        return message -> {
            add("retry", message);
            if (inbox("retry").size() < 3) throw new IllegalStateException("not yet");
        };
    }

    @Bean
    MessageQueueSelector byOrder() {
        return (queues, message, argument) -> queues.get(Integer.parseInt(message.getProperty("order")) % queues.size());
    }

    @Bean
    TransactionListener transactions() {
        return new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(org.apache.rocketmq.common.message.Message message, Object argument) {
                return text(message.getBody()).endsWith("check") ? LocalTransactionState.UNKNOW : outcome(message.getBody());
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                CHECKED.add(text(message.getBody()));
                return outcome(message.getBody());
            }

            private LocalTransactionState outcome(byte[] body) {
                return text(body).startsWith("commit") ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE;
            }
        };
    }
}
