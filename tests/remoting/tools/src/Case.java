import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;
import org.apache.rocketmq.tools.command.MQAdminStartup;

/** One case's topic, consumer group and clients. */
final class Case {
    private static final int WAIT_SECONDS = 60;

    static final class Skipped extends Exception {
        private static final long serialVersionUID = 1;

        Skipped(String reason) {
            super(reason);
        }
    }

    interface Check {
        void run() throws Exception;
    }

    /** Each run of mqadmin appends its commands to a static list, and a command object cannot run twice. */
    private static final class Commands {
        static void clear() throws ReflectiveOperationException {
            for (var field : MQAdminStartup.class.getDeclaredFields()) {
                if (field.getType() == List.class) {
                    field.setAccessible(true);
                    ((List<?>) field.get(null)).clear();
                }
            }
        }
    }

    final Cluster cluster;
    final DefaultMQAdminExt admin;
    final String topic;
    final String group;
    final String producerGroup;
    final boolean isRaftMq;
    final boolean isVersion5;
    final Set<String> commands = new LinkedHashSet<>();
    /** The bodies that the consumer has received. */
    final ConcurrentLinkedQueue<String> received = new ConcurrentLinkedQueue<>();
    private DefaultMQProducer producer;
    private DefaultMQPushConsumer consumer;

    Case(Cluster cluster, String name) {
        this.cluster = cluster;
        admin = cluster.admin;
        // mqadmin truncates names to 32 characters.
        String unique = name.substring(0, Math.min(name.length(), 9)) + "_" + Long.toString(System.currentTimeMillis(), 36);
        topic = "t_" + unique;
        group = "g_" + unique;
        producerGroup = "p_" + unique;
        isRaftMq = cluster.binaries != null;
        isVersion5 = cluster.version.startsWith("5");
    }

    static void check(boolean condition, String problem) {
        if (!condition) throw new AssertionError(problem);
    }

    static void equal(Object expected, Object actual, String what) {
        check(Objects.equals(expected, actual), what + " is " + actual + ", not " + expected);
    }

    /** Repeats a check until it passes. */
    static void eventually(Check check) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(WAIT_SECONDS);
        for (long pause = 50; ; pause = Math.min(2 * pause, 1_000)) {
            try {
                check.run();
                return;
            } catch (AssertionError | Exception e) {
                if (System.nanoTime() > deadline || e instanceof InterruptedException) throw e;
            }
            Thread.sleep(pause);
        }
    }

    void requireRaftMq() throws Skipped {
        if (!isRaftMq) throw new Skipped("needs MQ_BIN");
    }

    /** Runs a command that must succeed. mqadmin has no exit status: it prints the exception. */
    Output mqadmin(String format, Object... values) throws Exception {
        return attempt(format, values).lacks("\tat ").lacks("usage: mqadmin").lacks("not exist.");
    }

    /** Runs a command that the server must reject with a response code and a remark. */
    void rejected(int code, String remark, String format, Object... values) throws Exception {
        attempt(format, values).hasRow("CODE:", code).has(remark);
    }

    /** Runs mqadmin commands with other credentials. */
    static void as(String accessKey, String secretKey, Check commands) throws Exception {
        Cluster.logIn(accessKey, secretKey);
        try {
            commands.run();
        } finally {
            Cluster.logIn(Cluster.ACCESS_KEY, Cluster.SECRET_KEY);
        }
    }

    Output attempt(String format, Object... values) throws Exception {
        String line = String.format(format, values);
        commands.add(line.split(" ")[0]);
        ByteArrayOutputStream bytes = new ByteArrayOutputStream();
        PrintStream capture = new PrintStream(bytes, true, StandardCharsets.UTF_8);
        PrintStream log = System.err;
        Commands.clear();
        long start = System.nanoTime();
        System.setOut(capture);
        System.setErr(capture);
        try {
            MQAdminStartup.main((line + " -n " + cluster.nameServers).split(" "));
        } finally {
            System.setOut(log);
            System.setErr(log);
            log.printf("%5d ms  mqadmin %s%n", (System.nanoTime() - start) / 1_000_000, line);
        }
        return new Output(line, bytes.toString(StandardCharsets.UTF_8));
    }

    /** Runs RaftMQ's mqadmin, which is a gRPC client. */
    Output raftMqAdmin(String format, Object... values) throws Exception {
        String line = String.format(format, values);
        List<String> command = new ArrayList<>(List.of(cluster.binaries + "/mqadmin", "-n", cluster.nameServers));
        command.addAll(List.of(line.split(" ")));
        Path log = Files.createTempFile("mqadmin", ".log");
        Process process = new ProcessBuilder(command).redirectErrorStream(true).redirectOutput(log.toFile()).start();
        try {
            check(process.waitFor(WAIT_SECONDS, TimeUnit.SECONDS), "`" + line + "` did not end");
        } finally {
            process.destroyForcibly();
        }
        equal(0, process.exitValue(), "the exit status of `" + line + "` (" + Files.readString(log) + ")");
        return new Output(line, Files.readString(log));
    }

    /** Creates the consumer group, and the topic with two queues in every broker group. Returns the queues. */
    List<MessageQueue> createResources() throws Exception {
        mqadmin("updateTopic -c %s -t %s -r 2 -w 2", cluster.name, topic);
        mqadmin("updateSubGroup -c %s -g %s", cluster.name, group);
        List<MessageQueue> queues = new ArrayList<>();
        for (String broker : cluster.masters().keySet()) {
            queues.addAll(List.of(new MessageQueue(topic, broker, 0), new MessageQueue(topic, broker, 1)));
        }
        eventually(() -> equal(queues.size() / 2, admin.examineTopicRouteInfo(topic).getQueueDatas().size(), "the number of copies"));
        return queues;
    }

    DefaultMQProducer producer() throws Exception {
        if (producer == null) {
            producer = new DefaultMQProducer(producerGroup, cluster.hook);
            producer.setInstanceName(producerGroup);
            producer.setSendMsgTimeout(15_000);
            producer.setHeartbeatBrokerInterval(1_000);
            producer.start();
        }
        return producer;
    }

    /** Sends one message with the tag "a" to each queue. Key and body are "PREFIX-POSITION". */
    List<SendResult> sendToEach(List<MessageQueue> queues, String prefix) throws Exception {
        List<SendResult> results = new ArrayList<>();
        for (MessageQueue queue : queues) {
            String text = prefix + "-" + results.size();
            results.add(producer().send(new Message(topic, "a", text, text.getBytes(StandardCharsets.UTF_8)), queue));
        }
        return results;
    }

    /** Starts a push consumer and returns its client id. It sends the messages "fail-N" to the dead-letter topic. */
    String startConsumer() throws Exception {
        consumer = new DefaultMQPushConsumer(group, cluster.hook, new AllocateMessageQueueAveragely());
        consumer.setInstanceName(group);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "a||b");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            String body = new String(messages.get(0).getBody(), StandardCharsets.UTF_8);
            received.add(body);
            context.setDelayLevelWhenNextConsume(-1);
            return body.startsWith("fail") ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        return consumer.buildMQClientId();
    }

    /** Waits until the consumer has received this many messages in all, and the brokers show no lag. */
    @SuppressWarnings("deprecation") // The client would wait for 10 s before it first commits.
    void awaitConsumed(int count) throws Exception {
        eventually(() -> {
            equal(count, received.size(), "the number of received messages");
            consumer.getDefaultMQPushConsumerImpl().persistConsumerOffset();
            equal(0L, lag(group), "the lag");
        });
    }

    long lag(String consumerGroup) throws Exception {
        return admin.examineConsumeStats(consumerGroup, topic).computeTotalDiff();
    }

    void stopConsumer() {
        if (consumer != null) consumer.shutdown();
        consumer = null;
    }

    void stopClients() {
        stopConsumer();
        if (producer != null) producer.shutdown();
    }
}
