import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.PullStatus;
import org.apache.rocketmq.client.exception.MQClientException;

/** The calls of rocketmq-exporter, with the formats that it requires. */
final class ExporterCase {
    private static final List<String> INTEGERS = List.of("bootTimestamp", "brokerVersion", "commitLogMaxOffset",
        "commitLogMinOffset", "dispatchBehindBytes", "dispatchMaxBuffer", "earliestMessageTimeStamp", "getMessageEntireTimeMax",
        "msgGetTotalTodayMorning", "msgGetTotalTodayNow", "msgGetTotalYesterdayMorning", "msgPutTotalTodayMorning",
        "msgPutTotalTodayNow", "msgPutTotalYesterdayMorning", "pageCacheLockTimeMills", "pullThreadPoolQueueCapacity",
        "pullThreadPoolQueueHeadWaitTimeMills", "pullThreadPoolQueueSize", "putMessageEntireTimeMax", "putMessageSizeTotal",
        "putMessageTimesTotal", "queryThreadPoolQueueCapacity", "queryThreadPoolQueueHeadWaitTimeMills",
        "queryThreadPoolQueueSize", "remainTransientStoreBufferNumbs", "sendThreadPoolQueueCapacity",
        "sendThreadPoolQueueHeadWaitTimeMills", "sendThreadPoolQueueSize", "startAcceptSendRequestTimeStamp");
    private static final List<String> DECIMALS =
        List.of("commitLogDiskRatio", "consumeQueueDiskRatio", "putLatency99", "putLatency999", "putMessageAverageSize");
    private static final List<String> RATES = List.of("getFoundTps", "getMissTps", "getTotalTps", "getTransferredTps", "putTps");
    private static final String NUMBER = "-?[0-9.]+(E-?[0-9]+)?";

    private ExporterCase() {}

    static void run(Case c) throws Exception {
        // RocketMQ's sums depend on when it samples.
        c.requireRaftMq();
        var queues = c.createResources();
        int count = queues.size();
        c.sendToEach(queues, "m");
        c.startConsumer();
        c.awaitConsumed(count);

        Case.check(c.admin.fetchAllTopicList().getTopicList().contains(c.topic), "the topic is not listed");
        var stored = c.admin.examineTopicStats(c.topic).getOffsetTable().values();
        Case.equal((long) count, stored.stream().mapToLong(queue -> queue.getMaxOffset()).sum(), "the number of messages");
        Case.check(stored.stream().allMatch(queue -> queue.getLastUpdateTimestamp() > 0), "a queue has no store time");
        Case.equal(List.of(c.group), List.copyOf(c.admin.queryTopicConsumeByWho(c.topic).getGroupList()), "the consumer groups");
        var connection = c.admin.examineConsumerConnectionInfo(c.group).getConnectionSet().iterator().next();
        var running = c.admin.getConsumerRunningInfo(c.group, connection.getClientId(), false);
        Case.check(running.getStatusTable().containsKey(c.topic), "the client reports no rates");
        for (String address : c.cluster.masters().values()) {
            Case.eventually(() -> Case.equal(1, c.admin.getAllProducerInfo(address).getData().get(c.producerGroup).size(), "producers"));
            Case.eventually(() -> rates(c, address));
        }
        for (var broker : c.admin.examineBrokerClusterInfo().getBrokerAddrTable().values()) {
            for (String address : broker.getBrokerAddrs().values()) runtime(c.admin.fetchBrokerRuntimeStats(address).getTable());
        }
        c.mqadmin("statsAll -t %s", c.topic).hasRow(c.topic, c.group, 0).hasRow(count, count);
        c.stopConsumer();
        c.sendToEach(queues, "late");
        latency(c);
    }

    /** Each broker group has stored and delivered two messages of three bytes. */
    private static void rates(Case c, String address) throws Exception {
        String subscription = c.topic + "@" + c.group;
        for (var flow : Map.of("TOPIC_PUT", c.topic, "GROUP_GET", subscription).entrySet()) {
            var messages = c.admin.viewBrokerStatsData(address, flow.getKey() + "_NUMS", flow.getValue());
            Case.equal(2L, messages.getStatsDay().getSum(), flow.getKey() + "_NUMS");
            Case.check(messages.getStatsHour().getTps() > 0, flow.getKey() + " has no rate");
            Case.equal(6L, c.admin.viewBrokerStatsData(address, flow.getKey() + "_SIZE", flow.getValue()).getStatsDay().getSum(), "bytes");
        }
        for (String name : List.of("BROKER_PUT_NUMS", "BROKER_GET_NUMS")) {
            Case.check(c.admin.viewBrokerStatsData(address, name, c.cluster.name).getStatsDay().getSum() >= 2, name + " is too low");
        }
        try {
            c.admin.viewBrokerStatsData(address, "SNDBCK_PUT_NUMS", subscription);
            throw new AssertionError("statistics without traffic");
        } catch (MQClientException e) {
            Case.equal(1, e.getResponseCode(), "the response code");
        }
    }

    private static void runtime(Map<String, String> table) {
        INTEGERS.forEach(key -> matches(table, key, "-?[0-9]+"));
        DECIMALS.forEach(key -> matches(table, key, NUMBER));
        RATES.forEach(key -> matches(table, key, NUMBER + " " + NUMBER + " " + NUMBER));
        matches(table, "remainHowManyDataToFlush", NUMBER + " \\w+");
        matches(table, "commitLogDirCapacity", "Total : " + NUMBER + " \\w+, Free : " + NUMBER + " \\w+\\.");
        matches(table, "putMessageDistributeTime", "null|(\\S+:[0-9]+ )+");
    }

    private static void matches(Map<String, String> table, String key, String pattern) {
        Case.check(table.containsKey(key) && table.get(key).matches(pattern), key + " is " + table.get(key));
    }

    /** The exporter derives the consumption latency from the first unconsumed message of each queue. */
    @SuppressWarnings("deprecation") // The exporter uses this class.
    private static void latency(Case c) throws Exception {
        var consumer = new DefaultMQPullConsumer("TOOLS_CONSUMER", c.cluster.hook);
        consumer.setInstanceName(c.topic);
        consumer.start();
        try {
            for (var queue : c.admin.examineConsumeStats(c.group, c.topic).getOffsetTable().entrySet()) {
                var result = consumer.pull(queue.getKey(), "*", queue.getValue().getConsumerOffset(), 1);
                Case.equal(PullStatus.FOUND, result.getPullStatus(), "the pull status");
                Case.check(result.getMsgFoundList().get(0).getKeys().startsWith("late"), "the message was consumed");
            }
        } finally {
            consumer.shutdown();
        }
    }
}
