import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.ToLongFunction;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Runs the main classes of rocketmq-example and rocketmq-tools, and compares their output with what the cluster has stored. */
final class Examples {
    private static final String TOPIC = "TopicTest", BATCH_TOPIC = "BatchTest", BENCHMARK_TOPIC = "BenchmarkTest";
    private static final String SHARED_GROUP = "please_rename_unique_group_name";
    private static final String SENT = "sendStatus=SEND_OK, msgId=(\\w+)", RECEIVED = "UNIQ_KEY=(\\w+)";

    private static Admin admin;

    private Examples() {}

    public static void main(String[] args) throws Exception {
        Cases cases = new Cases();
        admin = new Admin();
        admin.createTopic(Launcher.TOPIC);
        Cases.Case quickStart = new Cases.Case("quick_start", Examples::quickStart), pop = new Cases.Case("pop", Examples::pop);
        Cases.Case splitBatch = new Cases.Case("split_batch", Examples::splitBatch);
        // Counting the topic's messages first would create it, which is left to the benchmark's sends.
        Cases.Case benchmark = new Cases.Case("benchmark_producer", () -> benchmarkProducer(0));
        if (args[0].equals("quick")) {
            cases.lane(quickStart, pop, benchmark, splitBatch);
        } else {
            // These share a topic or a group. Others separate the consumers of one group, so that a killed one has time to leave.
            cases.lane(quickStart,
                new Cases.Case("tag_filter", Examples::tagFilter),
                new Cases.Case("sync", Examples::sync),
                new Cases.Case("one_way", Examples::oneWay),
                pop,
                new Cases.Case("sql_filter", Examples::sqlFilter),
                new Cases.Case("lite_pull_subscribe", () -> consume("simple.LitePullConsumerSubscribe", RECEIVED, ids(admin.stored(TOPIC)))),
                new Cases.Case("broadcast", Examples::broadcast),
                new Cases.Case("request_reply", Examples::requestReply),
                new Cases.Case("order_producer", Examples::orderProducer),
                new Cases.Case("order_consumer", Examples::orderConsumer),
                new Cases.Case("lite_pull_assign", Examples::litePullAssign),
                new Cases.Case("transaction", Examples::transaction));
            cases.lane(new Cases.Case("schedule", Examples::schedule),
                new Cases.Case("timer", Examples::timer),
                new Cases.Case("async", Examples::async),
                new Cases.Case("namespace", Examples::namespace),
                new Cases.Case("create_topic", Examples::createTopic),
                new Cases.Case("cluster_rt", Examples::clusterRt),
                new Cases.Case("send_msg_status", Examples::sendMsgStatus),
                new Cases.Case("simple_batch", Examples::simpleBatch),
                splitBatch,
                benchmark,
                new Cases.Case("benchmark_consumer", Examples::benchmarkConsumer),
                new Cases.Case("benchmark_batch", Examples::benchmarkBatch),
                new Cases.Case("benchmark_transaction", Examples::benchmarkTransaction));
        }
        cases.runAndExit();
    }

    private static Program example(String name, String... arguments) throws Exception {
        return Program.launch("org.apache.rocketmq.example." + name, arguments);
    }

    private static Program tool(String... arguments) throws Exception {
        return Program.launch("org.apache.rocketmq.tools.command.MQAdminStartup", arguments);
    }

    private static List<String> ids(List<MessageExt> messages) {
        return messages.stream().map(MessageExt::getMsgId).toList();
    }

    private static List<String> bodies(List<MessageExt> messages) {
        return messages.stream().map(m -> new String(m.getBody(), StandardCharsets.UTF_8)).toList();
    }

    /** Runs a producer that prints the id of each message, and returns the stored messages with those ids. */
    private static List<MessageExt> produce(String name, String sent, String topic, int count) throws Exception {
        long before = admin.count(topic);
        try (Program producer = example(name)) {
            producer.await(count, sent);
            Set<String> ids = new HashSet<>(producer.find(sent));
            List<MessageExt> messages = admin.stored(topic, before + count).stream().filter(m -> ids.contains(m.getMsgId())).toList();
            Check.sameElements("stored ids", producer.find(sent), ids(messages));
            return messages;
        }
    }

    private static void consume(String name, String received, List<String> ids) throws Exception {
        try (Program consumer = example(name)) {
            receives(consumer, received, ids);
        }
    }

    private static void receives(Program consumer, String received, List<String> ids) throws Exception {
        Check.that(!ids.isEmpty(), "there are no messages to consume; the case needs quick_start");
        consumer.await(ids.size(), received);
        Check.sameElements("received ids", ids, consumer.find(received));
    }

    private static void quickStart() throws Exception {
        Check.equal("queues before the first send", List.of(), admin.queues(TOPIC));
        List<MessageExt> messages = produce("quickstart.Producer", SENT, TOPIC, 1000);
        Check.sameElements("stored bodies", Cases.numbered("Hello RocketMQ ", 1000), bodies(messages));
        consume("quickstart.Consumer", RECEIVED, ids(messages));
    }

    private static void sync() throws Exception {
        Check.equal("stored bodies", Collections.nCopies(128, "Hello world"), bodies(produce("simple.Producer", SENT, TOPIC, 128)));
    }

    private static void async() throws Exception {
        Check.equal("stored bodies", Collections.nCopies(100, "Hello world"), bodies(produce("simple.AsyncProducer", " OK (\\w+)", "Jodie_topic_1023", 100)));
    }

    private static void oneWay() throws Exception {
        List<String> before = bodies(admin.stored(TOPIC));
        try (Program producer = example("simple.OnewayProducer")) {
            producer.await("100 stored messages", () -> admin.count(TOPIC) >= before.size() + 100);
        }
        Check.sameElements("new bodies", Cases.numbered("Hello RocketMQ ", 100), Check.without(bodies(admin.stored(TOPIC, before.size() + 100)), before));
    }

    private static void pop() throws Exception {
        List<String> ids = ids(admin.stored(TOPIC));
        try (Program consumer = example("simple.PopConsumer")) {
            receives(consumer, RECEIVED, ids);
            Check.equal("messages with a receipt handle", ids.size(), consumer.matches("POP_CK=").size());
            consumer.await("the acks", () -> admin.committed("CID_JODIE_1", TOPIC) == ids.size());
        }
    }

    /** The example takes half of the queues, and starts at offset 10 in one of them. */
    private static void litePullAssign() throws Exception {
        Map<MessageQueue, Integer> sizes = new HashMap<>();
        for (MessageExt m : admin.stored(TOPIC)) sizes.merge(new MessageQueue(TOPIC, m.getBrokerName(), m.getQueueId()), 1, Integer::sum);
        Check.that(!sizes.isEmpty(), "there are no messages to consume; the case needs quick_start");
        try (Program consumer = example("simple.LitePullConsumerAssign")) {
            consumer.await("the last messages of half of the queues", () ->
                offsets(consumer).entrySet().stream().filter(e -> e.getValue().contains(sizes.get(e.getKey()) - 1)).count() == sizes.size() / 2);
            Map<MessageQueue, List<Integer>> offsets = offsets(consumer);
            offsets.forEach((queue, received) -> Check.equal("offsets of " + queue, range(received.get(0), sizes.get(queue)), received));
            List<Integer> starts = new ArrayList<>(Collections.nCopies(sizes.size() / 2 - 1, 0));
            starts.add(10);
            Check.equal("first offsets", starts, offsets.values().stream().map(received -> received.get(0)).sorted().toList());
        }
    }

    /** The offsets that a consumer has printed, in order. */
    private static Map<MessageQueue, List<Integer>> offsets(Program consumer) {
        Map<MessageQueue, List<Integer>> offsets = new HashMap<>();
        for (MatchResult m : consumer.matches("brokerName=([\\w-]+), queueId=(\\d+), storeSize=\\d+, queueOffset=(\\d+)")) {
            offsets.computeIfAbsent(new MessageQueue(TOPIC, m.group(1), Integer.parseInt(m.group(2))), queue -> new ArrayList<>()).add(Integer.valueOf(m.group(3)));
        }
        return offsets;
    }

    private static List<Integer> range(int from, int to) {
        return IntStream.range(from, to).boxed().toList();
    }

    private static void broadcast() throws Exception {
        List<String> ids = ids(admin.stored(TOPIC));
        try (Program first = example("broadcast.PushConsumer"); Program second = example("broadcast.PushConsumer")) {
            receives(first, RECEIVED, ids);
            receives(second, RECEIVED, ids);
        }
    }

    /** Message i belongs to order i % 10. */
    private static void orderProducer() throws Exception {
        // The example's choice of a queue depends on their number, which automatic creation changes.
        admin.createTopic("TopicTestjjj");
        List<MessageExt> messages = produce("ordermessage.Producer", SENT, "TopicTestjjj", 100);
        for (int order = 0; order < 10; order++) {
            String digit = String.valueOf(order);
            List<MessageExt> steps = messages.stream().filter(m -> m.getKeys().endsWith(digit)).toList();
            Check.equal("order " + order, Cases.numbered("Hello RocketMQ ", 100).stream().filter(body -> body.endsWith(digit)).toList(), bodies(steps));
            Check.equal("queues of order " + order, 1L, steps.stream().map(m -> m.getBrokerName() + m.getQueueId()).distinct().count());
        }
    }

    /** The example suspends a queue for 3 s at every tenth delivery, so the case ends before the topic does. */
    private static void orderConsumer() throws Exception {
        int queues = admin.queues(TOPIC).size();
        Check.that(queues > 0, "there are no messages to consume; the case needs quick_start");
        try (Program consumer = example("ordermessage.Consumer")) {
            consumer.await(100, RECEIVED);
            consumer.await("a repeated delivery", () -> !consumer.matches("reconsumeTimes=1").isEmpty());
            consumer.await("messages of every queue", () -> offsets(consumer).size() == queues);
            offsets(consumer).forEach((queue, received) -> {
                Check.equal("order of " + queue, received.stream().sorted().toList(), received);
                Check.equal("offsets of " + queue, range(0, received.get(received.size() - 1) + 1), received.stream().distinct().toList());
            });
        }
    }

    /** Checks commit every third message, roll back the next, and leave the rest open. */
    private static void transaction() throws Exception {
        try (Program producer = example("transaction.TransactionProducer")) {
            producer.await(10, SENT);
            producer.await("three commits", () -> admin.count("TopicTest1234") >= 3);
            // Gives the other checks of this round time to have a wrong effect.
            Thread.sleep(2000);
            Check.sameElements("committed", List.of("Hello RocketMQ 1", "Hello RocketMQ 4", "Hello RocketMQ 7"), bodies(admin.stored("TopicTest1234")));
        }
    }

    private static void simpleBatch() throws Exception {
        batch("batch.SimpleBatchProducer", 3);
    }

    private static void splitBatch() throws Exception {
        batch("batch.SplitBatchProducer", 100_000);
    }

    private static void batch(String name, int count) throws Exception {
        List<String> before = ids(admin.stored(BATCH_TOPIC));
        try (Program producer = example(name)) {
            producer.await(count + " stored messages", () -> admin.count(BATCH_TOPIC) >= before.size() + count);
        }
        List<MessageExt> messages = admin.stored(BATCH_TOPIC, before.size() + count).stream().filter(m -> !before.contains(m.getMsgId())).toList();
        Set<String> missing = new HashSet<>(Cases.numbered("Hello world ", count));
        Map<String, Integer> last = new HashMap<>();
        for (MessageExt m : messages) {
            String body = new String(m.getBody(), StandardCharsets.UTF_8);
            Check.that(missing.remove(body), "unexpected or duplicate: " + body);
            int number = Integer.parseInt(body.substring("Hello world ".length()));
            Integer previous = last.put(m.getBrokerName() + m.getQueueId(), number);
            Check.that(previous == null || previous < number, number + " is stored after " + previous);
        }
        Check.equal("missing", Set.of(), missing);
    }

    private static void tagFilter() throws Exception {
        List<MessageExt> wanted = produce("filter.TagFilterProducer", SENT, "TagFilterTest", 60).stream().filter(m -> !m.getTags().equals("TagB")).toList();
        Check.equal("messages with TagA or TagC", 40, wanted.size());
        consume("filter.TagFilterConsumer", RECEIVED, ids(wanted));
    }

    private static void sqlFilter() throws Exception {
        admin.createTopic("SqlFilterTest");
        try (Program consumer = example("filter.SqlFilterConsumer")) {
            consumer.await("its queues", () -> admin.consumes(SHARED_GROUP, "SqlFilterTest"));
            List<MessageExt> messages = produce("filter.SqlFilterProducer", SENT, "SqlFilterTest", 10);
            receives(consumer, RECEIVED, ids(messages.stream().filter(m -> Set.of("0", "1", "3").contains(m.getUserProperty("a"))).toList()));
        }
    }

    private static void requestReply() throws Exception {
        admin.createTopic("RequestTopic");
        String reply = "replyMessage: .*body=" + Pattern.quote(Arrays.toString("reply message contents.".getBytes(StandardCharsets.UTF_8)));
        try (Program consumer = example("rpc.ResponseConsumer")) {
            consumer.await("its queues", () -> admin.consumes(SHARED_GROUP, "RequestTopic"));
            for (String name : List.of("rpc.RequestProducer", "rpc.AsyncRequestProducer")) {
                try (Program producer = example(name)) {
                    producer.await(1, reply);
                }
            }
            Check.equal("requests", 2, consumer.matches("handle message").size());
        }
    }

    private static void namespace() throws Exception {
        List<MessageExt> messages = produce("namespace.ProducerWithNamespace", "misId is:(\\w+)", "NAMESPACE_TOPIC", 100);
        consume("namespace.PushConsumerWithNamespace", "MsgId is:(\\w+)", ids(messages));
    }

    private static void schedule() throws Exception {
        delayed("schedule.ScheduledMessage", "TestTopic", 100, m -> m.getBornTimestamp() + 10_000);
    }

    private static void timer() throws Exception {
        // RocketMQ rounds the time down to a second.
        delayed("schedule.TimerMessage", "TimerTopic", 10, m -> Long.parseLong(m.getProperty("TIMER_DELIVER_MS")) - 1000);
    }

    private static void delayed(String prefix, String topic, int count, ToLongFunction<MessageExt> due) throws Exception {
        admin.createTopic(topic);
        try (Program consumer = example(prefix + "Consumer")) {
            List<MessageExt> messages = produce(prefix + "Producer", SENT, topic, count);
            receives(consumer, "msgId=(\\w+)", ids(messages));
            for (MessageExt m : messages) {
                long early = due.applyAsLong(m) - consumer.printedAt(m.getMsgId());
                Check.that(early <= 0, m.getMsgId() + " arrived " + early + " ms early");
            }
        }
    }

    @SuppressWarnings("deprecation") // Applications still call it.
    private static void createTopic() throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("ecosystem-creator");
        producer.start();
        try {
            producer.createTopic("DefaultCluster", "CreatedByProducer", 5, null);
            Check.await("five queues in every broker group", () -> admin.queues("CreatedByProducer").size() == 5 * admin.masters.size());
            String id = producer.send(new Message("CreatedByProducer", new byte[1]), Admin.REQUEST_MS).getMsgId();
            Check.equal("stored ids", List.of(id), ids(admin.stored("CreatedByProducer", 1)));
        } finally {
            producer.shutdown();
        }
    }

    /** Without such a route, a send would still succeed: it would create the topic, in any broker group. */
    private static void requireOwnRoute(String brokerName) throws Exception {
        Check.equal("broker groups in the route of " + brokerName, List.of(brokerName),
            admin.queues(brokerName).stream().map(MessageQueue::getBrokerName).distinct().toList());
    }

    private static void clusterRt() throws Exception {
        for (String name : admin.masters.keySet()) requireOwnRoute(name);
        try (Program tool = tool("clusterRT", "-a", "5", "-s", "16", "-i", "3600")) {
            List<MatchResult> rows = tool.await(admin.masters.size(), "^DefaultCluster +(\\S+) +\\S+ +(\\d+) +(\\d+)");
            Check.sameElements("rows", admin.masters.keySet().stream().map(name -> name + ": 5 sent, 0 failed").toList(),
                rows.stream().map(row -> row.group(1) + ": " + row.group(2) + " sent, " + row.group(3) + " failed").toList());
        }
    }

    private static void sendMsgStatus() throws Exception {
        requireOwnRoute("broker-a");
        long before = admin.count("broker-a");
        try (Program tool = tool("sendMsgStatus", "-b", "broker-a", "-c", "5")) {
            tool.await(5, "sendStatus=SEND_OK.*brokerName=broker-a");
        }
        // The tool does not report its first send.
        admin.awaitCount("broker-a", before + 6);
    }

    private static void benchmarkProducer(long before) throws Exception {
        try (Program producer = example("benchmark.Producer", "-q", "128")) {
            MatchResult report = producer.await(1, "\\[Complete] Send Total: (\\d+).*Send Failed: (\\d+).*Response Failed: (\\d+)").get(0);
            Check.equal("sends, failed sends and failed responses", List.of("128", "0", "0"), List.of(report.group(1), report.group(2), report.group(3)));
        }
        admin.awaitCount(BENCHMARK_TOPIC, before + 128);
    }

    /** The consumer prints only rates, so its offsets tell what it has consumed. */
    private static void benchmarkConsumer() throws Exception {
        Check.that(!admin.queues(BENCHMARK_TOPIC).isEmpty(), BENCHMARK_TOPIC + " has no route");
        try (Program consumer = example("benchmark.Consumer", "-ri", "1000")) {
            consumer.await("its queues", () -> admin.consumes("benchmark_consumer", BENCHMARK_TOPIC));
            benchmarkProducer(admin.count(BENCHMARK_TOPIC));
            long count = admin.count(BENCHMARK_TOPIC);
            consumer.await("offsets at the end", () -> admin.committed("benchmark_consumer", BENCHMARK_TOPIC) == count);
            consumer.await(1, "MAX\\(B2C\\) RT\\(ms\\): \\d+ .*Consume Fail: 0$");
        }
    }

    private static void benchmarkBatch() throws Exception {
        long before = admin.count(BENCHMARK_TOPIC);
        try (Program producer = example("benchmark.BatchProducer", "-w", "1", "-ri", "1000")) {
            Check.equal("failed sends", "0", producer.await(1, "Send Failed: (\\d+)").get(0).group(1));
        }
        Check.await("whole batches of 16 messages", () -> {
            long added = admin.count(BENCHMARK_TOPIC) - before;
            return added > 0 && added % 16 == 0;
        });
    }

    /** Every transaction is left to a check, which commits it. */
    private static void benchmarkTransaction() throws Exception {
        long before = admin.count(BENCHMARK_TOPIC);
        try (Program producer = example("benchmark.TransactionProducer", "-w", "1", "-i", "100", "-su", "1", "-ri", "1000")) {
            producer.await(1, "Send Failed: [1-9]|\\| Check: [1-9]");
            Check.equal("failed sends and unexpected checks", List.of(), producer.find("((Send Failed|UnexpectedCheck): [1-9]\\d*)"));
            // The last batch of the previous case can still add 16 messages.
            producer.await("committed messages", () -> admin.count(BENCHMARK_TOPIC) >= before + 16 + 10);
        }
    }
}
