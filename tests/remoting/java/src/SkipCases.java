import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;

/** Consumers with the default start and commits miss nothing when an operator changes the cluster that skipping.sh starts. */
final class SkipCases {
    static final String CLUSTER_DIR = System.getenv("SKIPPING_CLUSTER_DIR");
    private static final String BIN = System.getenv("SKIPPING_BIN"), SCRIPT = System.getenv("SKIPPING_CLUSTER_SCRIPT");
    /** A restore costs a client a route update, a heartbeat, the 10 s pause of 4.x after a redirection, and a rebalance. */
    private static final int RESTORE_SECONDS = 3 * Check.WAIT_SECONDS;

    private SkipCases() {}

    static Map<String, Main.Body> cases() {
        return new LinkedHashMap<>(Map.of("extended_topic", SkipCases::extendedTopic, "forced_cleaning", SkipCases::forcedCleaning,
            "lite_pull_reset", SkipCases::litePullReset, "restore", SkipCases::restore));
    }

    private record Result(int status, String output) {}

    private static Result attempt(List<String> command) throws Exception {
        Process process = new ProcessBuilder(command).redirectErrorStream(true).start();
        String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        return new Result(process.waitFor(), output);
    }

    private static String run(List<String> command) throws Exception {
        Result result = attempt(command);
        Check.that(result.status == 0, command + " failed: " + result.output);
        return result.output;
    }

    private static List<String> mqadmin(Case c, String arguments) {
        return Messages.concat(List.of(BIN + "/mqadmin", "-n", c.cluster.namesrv), List.of(arguments.split(" ")));
    }

    /** Sums a field over the queues or topics of a group's progress. */
    private static long progress(Case c, String group, String topic, String field) throws Exception {
        Matcher values = Pattern.compile('"' + field + "\": *([0-9]+)").matcher(run(mqadmin(c, "--json consumerProgress -g " + group + " -t " + topic)));
        return values.results().mapToLong(value -> Long.parseLong(value.group(1))).sum();
    }

    /** Creates a copy of the topic with one queue. */
    private static MessageQueue copy(Case c, String topic, String brokerGroup) throws Exception {
        run(mqadmin(c, "topic create --queues 1 --topic " + topic + " --broker-group " + brokerGroup));
        MessageQueue queue = new MessageQueue(topic, brokerGroup, 0);
        Check.await("the route of " + queue, () -> c.cluster.queues(topic).contains(queue));
        return queue;
    }

    /** Uses a new producer, which has the current route. */
    private static List<String> send(Case c, MessageQueue queue, String prefix, int count, int padding) throws Exception {
        DefaultMQProducer producer = c.start(new DefaultMQProducer(c.uniqueName()));
        List<String> bodies = Messages.numbered(prefix, count);
        for (String body : bodies) {
            Message message = Messages.of(queue.getTopic(), body);
            message.putUserProperty("padding", ".".repeat(padding + 1));
            Case.sent(producer.send(message, queue));
        }
        return bodies;
    }

    private static DefaultMQPushConsumer push(Case c, String group, String topic) throws Exception {
        DefaultMQPushConsumer consumer = c.push(group, topic);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET);
        return consumer;
    }

    private static DefaultLitePullConsumer lite(Case c, String group, String topic) throws Exception {
        DefaultLitePullConsumer consumer = c.litePull(group);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET);
        consumer.setAutoCommit(true);
        consumer.subscribe(topic, "*");
        consumer.start();
        return consumer;
    }

    private static List<String> poll(DefaultLitePullConsumer consumer, List<String> expected) throws Exception {
        List<String> polled = new ArrayList<>();
        Check.await(() -> "messages " + Check.brief(Check.without(expected, polled)), RESTORE_SECONDS, () -> {
            polled.addAll(Messages.bodies(consumer.poll(100)));
            return polled.containsAll(expected);
        });
        return polled;
    }

    /** Polls, because that is when a lite pull consumer commits. */
    private static void awaitOffset(Case c, DefaultLitePullConsumer consumer, String topic, long offset) throws Exception {
        Check.await("offset " + offset, () -> consumer.poll(500).isEmpty() && progress(c, consumer.getConsumerGroup(), topic, "consumer_offset") == offset);
    }

    /** Runs a new group on the empty topic and stops it. */
    private static String stoppedGroup(Case c, String topic) throws Exception {
        DefaultMQPushConsumer consumer = push(c, c.uniqueName(), topic);
        Case.listen(consumer);
        Check.await("a queue", () -> !Case.assigned(consumer, topic).isEmpty());
        consumer.shutdown();
        return consumer.getConsumerGroup();
    }

    static String extendedTopic(Case c) throws Exception {
        String topic = copy(c, c.uniqueName(), "broker-a").getTopic(), pushing = stoppedGroup(c, topic), pulling = stoppedGroup(c, topic);
        MessageQueue added = copy(c, topic, "broker-b");
        List<String> sent = send(c, added, "m", 400, 12_000);
        run(mqadmin(c, "deleteExpiredCommitLog --past-members"));
        long min = c.cluster.admin.minOffset(added);
        Check.that(min > 0, "retention has removed nothing");
        List<String> retained = sent.subList((int) min, sent.size());
        DefaultLitePullConsumer lite = lite(c, pulling, topic);
        DefaultMQPushConsumer consumer = push(c, pushing, topic);
        Case.expectExactly(consumer, Case.listen(consumer), retained);
        Check.equal("polled messages", retained, poll(lite, retained));
        Check.equal("skipped by retention", min, progress(c, pushing, topic, "retention"));
        return retained.size() + " of " + retained.size() + " retained messages, " + min + " counted as skipped";
    }

    /** The slow group knows the topic only from another broker group. */
    static String forcedCleaning(Case c) throws Exception {
        String topic = copy(c, c.uniqueName(), "broker-a").getTopic(), slow = stoppedGroup(c, topic);
        MessageQueue queue = copy(c, topic, "broker-c");
        List<String> sent = send(c, queue, "m", 500, 4_000);
        for (String group : List.of(c.uniqueName(), slow)) {
            Check.equal("first offset", 0L, c.cluster.admin.minOffset(queue));
            DefaultMQPushConsumer consumer = push(c, group, topic);
            Case.expectExactly(consumer, Case.listen(consumer), sent);
            Check.await("the commit", () -> progress(c, group, topic, "lag") == 0);
            run(mqadmin(c, "deleteExpiredCommitLog --past-members"));
        }
        Check.that(c.cluster.admin.minOffset(queue) > 0, "the consumed messages were not cleaned");
        return "500 of 500 messages";
    }

    static String litePullReset(Case c) throws Exception {
        MessageQueue queue = copy(c, c.uniqueName(), "broker-a"), witness = copy(c, c.uniqueName(), "broker-a");
        String topic = queue.getTopic(), group = c.uniqueName();
        DefaultLitePullConsumer consumer = lite(c, group, topic);
        consumer.subscribe(witness.getTopic(), "*");
        poll(consumer, send(c, queue, "old", 5, 0));
        awaitOffset(c, consumer, topic, 5);
        consumer.pause(List.of(queue));
        // A pull that was already waiting may still fetch some of these.
        send(c, queue, "backlog", 30, 0);
        String output = run(mqadmin(c, "resetOffsetByTime -s now -g " + group + " -t " + topic));
        Check.that(output.contains(consumer.buildMQClientId()), "no warning names the consumer: " + output);
        consumer.resume(List.of(queue));
        // The consumer commits all its queues together, so the other topic shows when it has repeated its old offset.
        for (int round = 1; round <= 2; round++) {
            poll(consumer, send(c, witness, "round" + round, 1, 0));
            awaitOffset(c, consumer, witness.getTopic(), round);
        }
        Check.equal("offset after the reset", 35L, progress(c, group, topic, "consumer_offset"));
        poll(consumer, send(c, queue, "new", 1, 0));
        awaitOffset(c, consumer, topic, 36);
        return "the reset lasted, with a warning";
    }

    static String restore(Case c) throws Exception {
        MessageQueue queue = copy(c, c.uniqueName(), "broker-a");
        String topic = queue.getTopic(), group = c.uniqueName(), backup = CLUSTER_DIR + "/backup";
        Inbox early = Case.listen(push(c, group, topic));
        DefaultLitePullConsumer lite = lite(c, c.uniqueName(), topic);
        poll(lite, send(c, queue, "kept", 10, 0));
        awaitOffset(c, lite, topic, 10);
        Check.await("the commit", () -> progress(c, group, topic, "consumer_offset") == 10);
        run(Messages.concat(mqadmin(c, "backup --to"), List.of(backup)));
        Inbox late = Case.listen(push(c, c.uniqueName(), topic));
        List<String> lost = send(c, queue, "lost", 10, 0);
        poll(lite, lost);
        awaitOffset(c, lite, topic, 20);
        for (Inbox inbox : List.of(early, late)) inbox.await(lost);

        for (String node : List.of("b1", "b2", "b3")) run(List.of(SCRIPT, "kill", node, "--dir", CLUSTER_DIR));
        Files.move(Path.of(CLUSTER_DIR, "b1/data"), Path.of(CLUSTER_DIR, "lost"));
        run(List.of(BIN + "/mqbroker", "restore", "-c", CLUSTER_DIR + "/b1/config.toml", "--from", backup));
        for (String name : List.of("broker-a", "broker-b", "broker-c")) {
            Check.await(name + " to be forgotten", () -> attempt(mqadmin(c, "forgetBrokerGroup -b " + name)).status == 0);
        }
        run(List.of(SCRIPT, "start", "b1", "--wait", "0", "--dir", CLUSTER_DIR));
        Check.await("the restored route", () -> !c.cluster.queues(topic).isEmpty());
        List<String> fresh = send(c, queue, "new", 15, 0);
        for (Inbox inbox : List.of(early, late)) inbox.await(fresh, RESTORE_SECONDS);
        Check.await("the commit", () -> progress(c, group, topic, "consumer_offset") == 25);
        Check.equal("offset of the consumer that has only prefetched", 10L, progress(c, lite.getConsumerGroup(), topic, "consumer_offset"));
        poll(lite, fresh);
        awaitOffset(c, lite, topic, 25);
        Check.equal("deliveries to the push consumer", 35, early.bodies().size());
        return "15 of 15 messages for a push consumer, a lite pull consumer and a group that is newer than the backup";
    }
}
