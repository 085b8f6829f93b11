import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Consumer;
import java.util.stream.IntStream;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.TopicFilterType;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.subscription.CustomizedRetryPolicy;
import org.apache.rocketmq.remoting.protocol.subscription.ExponentialRetryPolicy;
import org.apache.rocketmq.remoting.protocol.subscription.GroupRetryPolicyType;
import org.apache.rocketmq.remoting.protocol.subscription.SimpleSubscriptionData;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/** The settings of topics and consumer groups. */
final class Metadata {
    private static final long T = Scenario.T;

    static void addTo(Sequence.Catalog catalog) {
        topics(catalog);
        groups(catalog);
    }

    /** Creates a topic without the client's own checks, and reads it back. */
    private static boolean put(Scenario s, String name, int read, int write, int perm, String attributes) {
        boolean created = s.change("createTopic it", () -> s.raw(s.address, RequestCode.UPDATE_AND_CREATE_TOPIC, null, "topic", name, "defaultTopic", "TBW102",
            "readQueueNums", read, "writeQueueNums", write, "perm", perm, "topicFilterType", "SINGLE_TAG", "order", false, "attributes", attributes));
        if (created) {
            s.topicConfig(name);
        }
        return created;
    }

    private static void topics(Sequence.Catalog catalog) {
        catalog.each("topic named", List.of("", "#127", "#128", "@.x", "@ x", "@ü", "@|%-_", "%RETRY%@", "%DLQ%@", "%RETRY%@_t", "%RETRY%@+t", "rmq_sys_@", "%LMQ%@",
            "TBW102", "SCHEDULE_TOPIC_XXXX", "SELF_TEST_TOPIC", "RMQ_SYS_TRANS_HALF_TOPIC", "OFFSET_MOVED_EVENT"), (s, name) -> {
                if (put(s, s.name(name), 1, 1, 6, "")) {
                    s.route(s.name(name), 1);
                }
                s.change("deleteTopic", () -> s.api.deleteTopicInBroker(s.address, s.name(name), T));
            });
        catalog.each("retry topic of a group with characters", List.of(120, 121, 248, 249), (s, length) -> put(s, "%RETRY%" + s.name("#" + length), 1, 1, 6, ""));
        catalog.each("topic with several queues", List.of("%RETRY%@", "%DLQ%@"), (s, name) -> put(s, s.name(name), 8, 8, 6, ""));
        catalog.each("read and write queues", List.of(List.of(0, 0), List.of(1, 0), List.of(0, 1), List.of(-1, -1), List.of(8, 16), List.of(16, 8),
            List.of(1_024, 1_024), List.of(1_025, 1_025)), (s, queues) -> put(s, s.topic, queues.get(0), queues.get(1), 6, ""));
        catalog.each("queues from 4 to", List.of(List.of(2, 2), List.of(4, 2), List.of(4, 0), List.of(8, 4), List.of(4, 8)), (s, queues) -> {
            s.createTopic(4);
            put(s, s.topic, queues.get(0), queues.get(1), 6, "");
        });
        catalog.each("perm", IntStream.rangeClosed(-1, 8).boxed().toList(), (s, perm) -> {
            s.prepare(1, 1);
            if (put(s, s.topic, 1, 1, perm, "")) {
                s.send("with it", s.message("m"), 0);
                s.pull("with it", s.topic);
                s.read("maxOffset with it", () -> s.api.getMaxOffset(s.address, s.queue(s.topic, 0), T));
                s.readOffset("with it", 0);
                s.commit("with it", s.group, s.topic, 0, 1);
            }
        });
        catalog.each("topic attribute", List.of("+message.type=NORMAL", "+message.type=FIFO", "+message.type=UNSPECIFIED", "+message.type=LITE", "+message.type=fifo",
            "+message.type=X", "-message.type", "message.type=FIFO", "+queue.type=SimpleCQ", "+queue.type=BatchCQ", "+cleanup.policy=DELETE",
            "+cleanup.policy=COMPACTION", "+reserve.time=-1", "+reserve.time=24", "+unknown=1"), (s, attribute) -> put(s, s.topic, 1, 1, 6, attribute));
        catalog.each("FIFO topic updated with", List.of("+message.type=NORMAL", "-message.type", "more queues"), (s, update) -> {
            put(s, s.topic, 1, 1, 6, "+message.type=FIFO");
            s.send("plain", s.message("m"), 0);
            int queues = update.equals("more queues") ? 2 : 1;
            put(s, s.topic, queues, queues, 6, queues == 1 ? update : "");
        });
        catalog.each("topic setting", List.of("order", "MULTI_TAG", "unit flag"), (s, setting) -> {
            TopicConfig config = new TopicConfig(s.topic, 1, 1, 6);
            config.setOrder(setting.equals("order"));
            config.setTopicFilterType(setting.equals("MULTI_TAG") ? TopicFilterType.MULTI_TAG : TopicFilterType.SINGLE_TAG);
            config.setTopicSysFlag(setting.equals("unit flag") ? 1 : 0);
            s.createTopic("it", config);
            s.topicConfig(s.topic);
        });
        catalog.each("topic list of", List.of("", "@a @b", "@a @a", "@a @.x"), (s, names) -> {
            s.change("createTopicList", () -> s.api.createTopicList(s.address,
                Arrays.stream(names.split(" ")).filter(name -> !name.isEmpty()).map(name -> new TopicConfig(s.name(name), 2, 2, 6)).toList(), T));
            s.topicConfig(s.name("@a"));
        });
        catalog.add("topic deleted and created again", s -> {
            s.prepare(1, 2);
            s.route(s.topic, 1);
            s.commit("1", s.group, s.topic, 0, 1);
            s.change("deleteTopic", () -> s.api.deleteTopicInBroker(s.address, s.topic, T));
            s.change("deleteTopicInNameServer", () -> s.api.deleteTopicInNameServer(s.target.namesrv.split(";")[0], s.target.cluster, s.topic, T));
            s.topicConfig(s.topic);
            s.pull("deleted", s.topic);
            s.createTopic(1);
            s.read("queryOffset in the new topic", () -> s.offset(s.group, s.topic, 0, false));
            s.send("to the new topic", s.message("m"), 0);
        });
        catalog.add("topic deleted only in the name server", s -> {
            s.createTopic(1);
            s.route(s.topic, 1);
            s.change("deleteTopicInNameServer", () -> s.api.deleteTopicInNameServer(s.target.namesrv.split(";")[0], s.topic, T));
        });
        catalog.each("topic created through the route of", List.of("CLUSTER", "broker-a", "TBW102"), (s, key) -> {
            if (s.change("admin.createTopic", () -> s.target.admin.createTopic(s.name(key), s.topic, 2, Map.of()))) {
                s.topicConfig(s.topic);
            }
        });
    }

    private static void put(Scenario s, String name, Consumer<SubscriptionGroupConfig> edit) {
        if (s.createGroup("it", name, edit)) {
            s.read("groupConfig", () -> s.api.getSubscriptionGroupConfig(s.address, name, T));
        }
    }

    private static void groups(Sequence.Catalog catalog) {
        catalog.each("group named", List.of("", "#120", "#121", "#255", "#256", "@.x", "@|%-_", "CID_RMQ_SYS_@", "%RETRY%@"), (s, name) -> {
            put(s, s.name(name), config -> { });
            s.change("deleteGroup", () -> s.api.deleteSubscriptionGroup(s.address, s.name(name), true, T));
        });
        catalog.each("settings of group", List.of("@unknown", "TOOLS_CONSUMER", "DEFAULT_CONSUMER", "SELF_TEST_C_GROUP"), (s, name) ->
            s.read("groupConfig", () -> s.api.getSubscriptionGroupConfig(s.address, s.name(name), T)));
        Map<String, Consumer<SubscriptionGroupConfig>> settings = new LinkedHashMap<>();
        for (int value : List.of(-1, 0, 1_000, Integer.MAX_VALUE)) {
            settings.put("retryMaxTimes " + value, config -> config.setRetryMaxTimes(value));
        }
        for (int value : List.of(0, 2)) {
            settings.put("retryQueueNums " + value, config -> config.setRetryQueueNums(value));
            settings.put("whichBrokerWhenConsumeSlowly " + value, config -> config.setWhichBrokerWhenConsumeSlowly(value));
        }
        settings.put("brokerId", config -> config.setBrokerId(1));
        settings.put("consumeFromMinEnable", config -> config.setConsumeFromMinEnable(false));
        settings.put("consumeMessageOrderly", config -> config.setConsumeMessageOrderly(true));
        settings.put("consumeTimeoutMinute", config -> config.setConsumeTimeoutMinute(5));
        settings.put("notifyConsumerIdsChangedEnable", config -> config.setNotifyConsumerIdsChangedEnable(false));
        settings.put("groupSysFlag", config -> config.setGroupSysFlag(1));
        settings.put("subscriptionDataSet", config -> config.setSubscriptionDataSet(Set.of(new SimpleSubscriptionData("t", "TAG", "*", 1))));
        for (String attribute : List.of("+priority.factor=100", "+priority.factor=50", "+unknown=1")) {
            settings.put(attribute, config -> config.setAttributes(Map.of(attribute.split("=")[0], attribute.split("=")[1])));
        }
        for (int count : List.of(0, 2, 100)) {
            settings.put(count + " retry pauses", config -> config.getGroupRetryPolicy()
                .setCustomizedRetryPolicy(new CustomizedRetryPolicy(IntStream.range(0, count).mapToLong(index -> 1_000L * (index + 1)).toArray())));
        }
        for (int multiplier : List.of(0, 1, 2)) {
            settings.put("retry multiplier " + multiplier, config -> {
                config.getGroupRetryPolicy().setType(GroupRetryPolicyType.EXPONENTIAL);
                config.getGroupRetryPolicy().setExponentialRetryPolicy(new ExponentialRetryPolicy(1_000, 60_000, multiplier));
            });
        }
        settings.put("exponential retries", config -> config.getGroupRetryPolicy().setType(GroupRetryPolicyType.EXPONENTIAL));
        settings.forEach((name, edit) -> catalog.add("group with " + name, s -> put(s, s.group, edit)));
        catalog.each("group list of", List.of(0, 2), (s, count) -> {
            s.change("createGroupList", () -> s.api.createSubscriptionGroupList(s.address, IntStream.range(0, count).mapToObj(index -> {
                SubscriptionGroupConfig config = new SubscriptionGroupConfig();
                config.setGroupName(s.group + index);
                return config;
            }).toList(), T));
        });
        catalog.each("group deleted with its offsets", List.of(true, false), (s, clean) -> {
            s.prepare(1, 2);
            s.commit("1", s.group, s.topic, 0, 1);
            s.change("deleteGroup", () -> s.api.deleteSubscriptionGroup(s.address, s.group, clean, T));
            s.createGroup("again", s.group, config -> { });
            s.read("queryOffset of the new group", () -> s.offset(s.group, s.topic, 0, false));
        });
    }
}
