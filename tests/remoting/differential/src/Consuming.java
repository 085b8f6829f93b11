import java.nio.ByteBuffer;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.BoundaryType;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageDecoder;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.admin.ConsumeStats;
import org.apache.rocketmq.remoting.protocol.body.LockBatchRequestBody;
import org.apache.rocketmq.remoting.protocol.body.UnlockBatchRequestBody;
import org.apache.rocketmq.remoting.protocol.filter.FilterAPI;
import org.apache.rocketmq.remoting.protocol.heartbeat.ConsumeType;
import org.apache.rocketmq.remoting.protocol.heartbeat.MessageModel;

/** Pulls, offsets, retries, and the members of consumer groups. */
final class Consuming {
    private static final long T = Scenario.T;

    static void addTo(Sequence.Catalog catalog) {
        members(catalog);
        pulls(catalog);
        offsets(catalog);
        retries(catalog);
    }

    static Map<MessageQueue, String> offsets(ConsumeStats stats) {
        Map<MessageQueue, String> offsets = new HashMap<>();
        stats.getOffsetTable().forEach((queue, row) -> offsets.put(queue, row.getConsumerOffset() + " of " + row.getBrokerOffset()));
        return offsets;
    }

    private static void progress(Scenario s, String state, String group, String topic) {
        s.read("consumeStats " + state, () -> s.api.getConsumeStats(s.address, group, T));
        s.read("consumeStats of the topic, " + state, () -> s.api.getConsumeStats(s.address, group, topic, T));
        s.read("timeSpan " + state, () -> s.api.queryConsumeTimeSpan(s.address, topic, group, T));
        s.read("groupsOfTopic " + state, () -> s.api.queryTopicConsumeByWho(s.address, topic, T));
        s.read("topicsOfGroup " + state, () -> s.api.queryTopicsByConsumer(s.address, group, T));
    }

    private static void clients(Scenario s, String state, SendResult sent) {
        String id = s.name("@c");
        s.read("consumerIds " + state, () -> new HashSet<>(s.api.getConsumerIdListByGroup(s.address, s.group, T)));
        s.read("consumerConnections " + state, () -> s.api.getConsumerConnectionList(s.address, s.group, T));
        s.read("subscription " + state, () -> s.api.querySubscriptionByConsumer(s.address, s.group, s.topic, T));
        s.read("producerConnections " + state, () -> s.api.getProducerConnectionList(s.address, s.producers, T));
        s.read("allProducers " + state, () -> s.api.getAllProducerInfo(s.address, T).getData().get(s.producers));
        s.read("runningInfo " + state, () -> s.api.getConsumerRunningInfo(s.address, s.group, id, true, T).getJstack());
        s.read("consumerStatus " + state, () -> s.api.invokeBrokerToGetConsumerStatus(s.address, s.topic, s.group, "", T));
        s.read("consumeDirectly " + state, () -> List.of(s.api.consumeMessageDirectly(s.address, s.group, id, s.topic, sent.getOffsetMsgId(), T),
            MessageDecoder.decode(ByteBuffer.wrap(s.client.received.get(RequestCode.CONSUME_MESSAGE_DIRECTLY).getBody()))));
    }

    private static void lock(Scenario s, String input, String group, String client, MessageQueue... queues) {
        LockBatchRequestBody body = new LockBatchRequestBody();
        body.setConsumerGroup(group);
        body.setClientId(s.name(client));
        body.setMqSet(Set.of(queues));
        s.write("lock " + input, () -> s.api.lockBatchMQ(s.address, body, T));
    }

    private static void unlock(Scenario s, String client, MessageQueue queue) {
        UnlockBatchRequestBody body = new UnlockBatchRequestBody();
        body.setConsumerGroup(s.group);
        body.setClientId(s.name(client));
        body.setMqSet(Set.of(queue));
        s.change("unlock by " + client, () -> s.api.unlockBatchMQ(s.address, body, T, false));
    }

    private static void members(Sequence.Catalog catalog) {
        catalog.add("life of a consumer", s -> {
            SendResult sent = s.prepare(1, 2).get(0);
            clients(s, "before joining", sent);
            s.join();
            clients(s, "as a member", sent);
            s.read("runningInfo of another group", () -> s.api.getConsumerRunningInfo(s.address, s.name("@other"), s.name("@c"), false, T).getJstack());
            s.read("consumerStatus of an unknown client", () -> s.api.invokeBrokerToGetConsumerStatus(s.address, s.topic, s.group, "x", T));
            s.topicConfig("%RETRY%" + s.group);
            s.change("unregister", () -> s.api.unregisterClient(s.address, s.name("@c"), s.producers, s.group, T));
            clients(s, "after leaving", sent);
        });
        catalog.add("locks", s -> {
            s.prepare(2, 0);
            s.join();
            MessageQueue first = s.queue(s.topic, 0);
            lock(s, "free", s.group, "@c", first);
            lock(s, "held and free", s.group, "@d", first, s.queue(s.topic, 1));
            unlock(s, "@d", first);
            lock(s, "still held", s.group, "@d", first);
            lock(s, "renewal", s.group, "@c", first);
            unlock(s, "@c", first);
            lock(s, "released", s.group, "@d", first);
            lock(s, "nothing", s.group, "@c");
            lock(s, "in an unknown group", s.name("@other"), "@c", first);
            lock(s, "unknown queue", s.group, "@c", s.queue(s.topic, 2));
            lock(s, "unknown topic", s.group, "@c", s.queue(s.name("@unknown"), 0));
        });
        catalog.add("progress", s -> {
            s.prepare(2, 3);
            progress(s, "new group", s.group, s.topic);
            s.join();
            progress(s, "joined", s.group, s.topic);
            s.pull("all", s.topic);
            s.commit("2", s.group, s.topic, 0, 2);
            progress(s, "committed", s.group, s.topic);
            s.change("unregister", () -> s.api.unregisterClient(s.address, s.name("@c"), null, s.group, T));
            progress(s, "stopped", s.group, s.topic);
            progress(s, "unknown group", s.name("@unknown"), s.topic);
            progress(s, "unknown topic", s.group, s.name("@unknown"));
        });
        catalog.add("two members", s -> {
            s.prepare(3, 0);
            s.route(s.topic, 1);
            s.join();
            try (Client other = new Client(s.target)) {
                s.heartbeat("of another", other, s.name("@d"), "TAG", "*", consumer -> { });
                s.read("notification", () -> Scenario.await(() -> s.client.received.get(RequestCode.NOTIFY_CONSUMER_IDS_CHANGED), request -> true)
                    .getExtFields().get("consumerGroup"));
                s.read("consumerIds", () -> new HashSet<>(s.api.getConsumerIdListByGroup(s.address, s.group, T)));
                Popping.assignment(s, "first", "@c", "AVG", MessageModel.CLUSTERING, true);
                for (String strategy : List.of("AVG", "AVG_BY_CIRCLE", "CONSISTENT_HASH")) {
                    Popping.assignment(s, strategy, "@d", strategy, MessageModel.CLUSTERING, false);
                }
                Popping.assignment(s, "broadcasting", "@d", "AVG", MessageModel.BROADCASTING, false);
                Popping.assignment(s, "of a stranger", "@e", "AVG", MessageModel.CLUSTERING, false);
            }
        });
        catalog.each("heartbeat of group", List.of("#120", "#121", "#255", "#256", "@.x", "@|%", "CID_RMQ_SYS_@"), (s, name) -> {
            s.createTopic(1);
            s.heartbeat("named", s.client, s.name("@c"), "TAG", "*", consumer -> consumer.setGroupName(s.name(name)));
            s.read("consumerIds", () -> s.api.getConsumerIdListByGroup(s.address, s.name(name), T));
        });
        catalog.each("heartbeat of client", List.of("#255", "#256", "#2000", "@ ü#1"), (s, name) -> {
            s.createTopic(1);
            s.heartbeat("named", s.client, s.name(name), "TAG", "*", consumer -> { });
            s.read("consumerIds", () -> s.api.getConsumerIdListByGroup(s.address, s.group, T));
        });
        catalog.each("heartbeat with", List.of("broadcasting", "pull", "pop", "unit", "unknown topic", "CONSUME_FROM_LAST_OFFSET", "CONSUME_FROM_TIMESTAMP"), (s, how) -> {
            if (!how.equals("unknown topic")) {
                s.createTopic(1);
                s.send("plain", s.message("m"), 0);
            }
            s.heartbeat("it", s.client, s.name("@c"), "TAG", "a || b", consumer -> {
                switch (how) {
                    case "broadcasting" -> consumer.setMessageModel(MessageModel.BROADCASTING);
                    case "pull" -> consumer.setConsumeType(ConsumeType.CONSUME_ACTIVELY);
                    case "pop" -> consumer.setConsumeType(ConsumeType.CONSUME_POP);
                    case "unit" -> consumer.setUnitMode(true);
                    case "unknown topic" -> { }
                    default -> consumer.setConsumeFromWhere(ConsumeFromWhere.valueOf(how));
                }
            });
            s.read("consumerConnections", () -> s.api.getConsumerConnectionList(s.address, s.group, T));
            s.read("groupConfig", () -> s.api.getSubscriptionGroupConfig(s.address, s.group, T));
            s.readOffset("new group", 0);
        });
    }

    private static void pulls(Sequence.Catalog catalog) {
        catalog.each("pull bounds with messages", List.of(0, 3), (s, count) -> {
            s.prepare(1, count);
            for (long offset : List.of(-1L, 0L, 2L, 3L, 4L, Long.MAX_VALUE)) {
                s.pull("offset " + offset, s.topic, 0, offset, header -> { });
            }
            for (int queue : List.of(-1, 0, 1)) {
                s.pull("queue " + queue, s.topic, queue, 0, header -> { });
                bounds(s, "queue " + queue, s.queue(s.topic, queue));
            }
            s.pull("unknown topic", s.name("@unknown"));
            bounds(s, "unknown topic", s.queue(s.name("@unknown"), 0));
            s.read("topicStats unknown topic", () -> s.api.getTopicStatsInfo(s.address, s.name("@unknown"), T));
            s.pull("unknown group", s.topic, 0, 0, header -> header.setConsumerGroup(s.name("@new")));
            s.pull("illegal group", s.topic, 0, 0, header -> header.setConsumerGroup(s.name("@.x")));
            s.pull("without a subscription", s.topic, 0, 0, header -> header.setSysFlag(0));
            s.pull("lite", s.topic, 0, 0, header -> header.setSysFlag(4 | 16));
            s.pull("unknown expression type", s.topic, 0, 0, header -> header.setExpressionType("X"));
        });
        catalog.add("pull sizes", s -> {
            s.prepare(2, 0);
            s.send("small", Scenario.batch(IntStream.range(0, 100).mapToObj(index -> s.message("m" + index)).toList()), 0);
            s.send("large", Scenario.batch(IntStream.range(0, 5).mapToObj(index -> s.message("b".repeat(100_000))).toList()), 1);
            for (int count : List.of(-1, 0, 1, 32, 33, 1_000)) {
                s.pull("maxMsgNums " + count, s.topic, 0, 0, header -> header.setMaxMsgNums(count));
            }
            for (int size : List.of(0, 1, 150_000, Integer.MAX_VALUE)) {
                s.pull("maxMsgBytes " + size, s.topic, 1, 0, header -> header.setMaxMsgBytes(size));
            }
        });
        catalog.add("pull of a member", s -> {
            s.prepare(1, 2);
            s.join();
            s.pull("registered", s.topic, 0, 0, header -> header.setSysFlag(0));
            s.pull("newer subscription", s.topic, 0, 0, header -> {
                header.setSysFlag(0);
                header.setSubVersion(2L);
            });
            s.pull("that commits and waits", s.topic, 0, 2, header -> {
                header.setSysFlag(1 | 2);
                header.setCommitOffset(1L);
                header.setSuspendTimeoutMillis(50L);
            });
            s.read("queryOffset after the pull", () -> Scenario.await(() -> s.offset(s.group, s.topic, 0, null), offset -> offset == 1));
            s.commit("backwards while a member runs", s.group, s.topic, 0, 0);
            s.readOffset("after a commit backwards", 0);
        });
        catalog.each("tag filter", List.of("", "[ a ]", "a||", "a||BB", "a|b", "a || *", "Aa", "A"), (s, filter) -> filter(s, "TAG", filter.replaceAll("[\\[\\]]", "")));
        catalog.each("SQL filter", List.of("n > 1", "n BETWEEN 1 AND 2", "n NOT BETWEEN 1 AND 2", "TAGS IN ('a', 'BB')", "TAGS NOT IN ('a')", "x IS NULL", "n = '1'",
            "n <> 1", "n > 0.5", "NOT (x = 1)", "TAGS CONTAINS 'a'", "TAGS STARTSWITH 'B'", "TAGS NOT ENDSWITH 'a'", "TRUE", "n = 1 or n = 2", "TAGS > 1", "n > -1",
            "n = 1L", "n > 1e0", "n = 0x1", "n >", "TAGS LIKE 'a%'", "TAGS > 'a'", "n + 1 = 2", "n", "1 = 1", "n = NULL"), (s, filter) -> filter(s, "SQL92", filter));
        catalog.each("group without", List.of("consumeEnable", "consumeBroadcastEnable"), (s, setting) -> {
            s.prepare(1, 1);
            s.createGroup("restricted", s.group, config -> {
                config.setConsumeEnable(!setting.equals("consumeEnable"));
                config.setConsumeBroadcastEnable(false);
            });
            s.heartbeat("broadcasting", s.client, s.name("@c"), "TAG", "*", consumer -> consumer.setMessageModel(MessageModel.BROADCASTING));
            s.pull("registered", s.topic, 0, 0, header -> header.setSysFlag(0));
            s.pull("with a subscription", s.topic);
            s.readOffset("restricted", 0);
            s.commit("restricted", s.group, s.topic, 0, 1);
        });
    }

    private static void bounds(Scenario s, String input, MessageQueue queue) {
        s.read("minOffset " + input, () -> s.api.getMinOffset(s.address, queue, T));
        s.read("maxOffset " + input, () -> s.api.getMaxOffset(s.address, queue, T));
        s.read("earliestTime " + input, () -> Map.of("timestamp", s.api.getEarliestMsgStoretime(s.address, queue, T)));
        for (BoundaryType boundary : BoundaryType.values()) {
            for (long time : List.of(-1L, Long.MAX_VALUE)) {
                s.read("searchOffset " + input + ", " + boundary + " " + time, () -> s.api.searchOffset(s.address, queue, time, boundary, T));
            }
        }
    }

    private static void filter(Scenario s, String type, String expression) {
        s.createTopic(1);
        List<String> tags = List.of("a", "BB", "a|b", "");
        s.send("tagged", Scenario.batch(IntStream.range(0, tags.size()).mapToObj(index -> {
            Message message = s.message("m" + index);
            message.setTags(tags.get(index));
            message.putUserProperty("n", Integer.toString(index));
            return message;
        }).toList()), 0);
        if (s.change("checkFilter", () -> s.api.checkClientInBroker(s.address, s.group, s.name("@c"), FilterAPI.build(s.topic, expression, type), T))) {
            s.heartbeat("filtering", s.client, s.name("@c"), type, expression, consumer -> { });
            s.pull("filtered", s.topic, 0, 0, header -> {
                header.setSysFlag(0);
                header.setExpressionType(type);
            });
        }
    }

    private static void offsets(Sequence.Catalog catalog) {
        catalog.each("commit of 3 messages at", List.of(-2L, -1L, 0L, 3L, 4L, Long.MAX_VALUE), (s, offset) -> {
            s.prepare(1, 3);
            s.commit("1", s.group, s.topic, 0, 1);
            s.commit("it", s.group, s.topic, 0, offset);
            s.readOffset("after it", 0);
        });
        catalog.each("offset of", List.of("new group", "unknown group", "unknown topic", "queue -1", "queue 1"), (s, what) -> {
            s.prepare(1, 2);
            String group = what.equals("unknown group") ? s.name("@unknown") : s.group;
            String topic = what.equals("unknown topic") ? s.name("@unknown") : s.topic;
            int queue = what.startsWith("queue") ? Integer.parseInt(what.split(" ")[1]) : 0;
            s.read("queryOffset only if stored", () -> s.offset(group, topic, queue, false));
            s.read("queryOffset or zero", () -> s.offset(group, topic, queue, null));
            s.read("queryOffset only if stored, again", () -> s.offset(group, topic, queue, false));
            s.commit("1", group, topic, queue, 1);
            s.read("queryOffset committed", () -> s.offset(group, topic, queue, null));
        });
        catalog.each("reset", List.of("to time 0", "to time -1", "to the future", "to the future without force", "to offset 0", "to offset 3", "to offset 4",
            "to offset -2", "unknown queue", "unknown group", "unknown topic"), (s, how) -> {
                s.prepare(2, 3);
                s.commit("1", s.group, s.topic, 0, 1);
                String group = how.equals("unknown group") ? s.name("@unknown") : s.group;
                String topic = how.equals("unknown topic") ? s.name("@unknown") : s.topic;
                long number = how.matches(".*\\d") ? Long.parseLong(how.split(" ")[2]) : Long.MAX_VALUE;
                s.write("reset", () -> how.startsWith("to offset") ? s.api.invokeBrokerToResetOffset(s.address, topic, group, 0, 0, number, T)
                    : how.equals("unknown queue") ? s.api.invokeBrokerToResetOffset(s.address, topic, group, 0, 2, 0L, T)
                    : s.api.invokeBrokerToResetOffset(s.address, topic, group, number, !how.endsWith("force"), T));
                s.readOffset("after the reset", 0);
            });
        catalog.add("reset under a member", s -> {
            s.prepare(1, 3);
            s.join();
            s.commit("3", s.group, s.topic, 0, 3);
            s.write("reset", () -> s.api.invokeBrokerToResetOffset(s.address, s.topic, s.group, 0, true, T));
            s.commit("stale", s.group, s.topic, 0, 3);
            s.readOffset("after a stale commit", 0);
            s.pull("at the old offset", s.topic, 0, 3, header -> header.setSysFlag(0));
            s.pull("at the new offset", s.topic, 0, 0, header -> header.setSysFlag(0));
        });
        catalog.each("clone", List.of("one topic", "all topics", "online", "to an unknown group", "from an unknown group"), (s, how) -> {
            s.prepare(1, 3);
            s.commit("2", s.group, s.topic, 0, 2);
            String copy = s.name("@copy");
            if (!how.startsWith("to")) {
                s.createGroup("copy", copy, config -> { });
            }
            s.change("cloneOffsets", () -> s.api.cloneGroupOffset(s.address, how.startsWith("from") ? s.name("@unknown") : s.group, copy,
                how.equals("all topics") ? null : s.topic, !how.equals("online"), T));
            s.read("queryOffset of the copy", () -> s.offset(copy, s.topic, 0, false));
        });
    }

    /** Waits for a message in the group's retry or dead-letter topic, and pulls it from there. */
    static void pullRetryOrDeadLetter(Scenario s) throws Exception {
        Map<String, MessageQueue> found = s.write("destination", () -> Scenario.await(() -> {
            for (String topic : List.of("%RETRY%" + s.group, "%DLQ%" + s.group)) {
                if (s.api.getMaxOffset(s.address, s.queue(topic, 0), T) > 0) {
                    return Map.of("messageQueue", s.queue(topic, 0));
                }
            }
            return null;
        }, queue -> true));
        if (found != null) {
            s.topicConfig(found.get("messageQueue").getTopic());
            s.pull("retried", found.get("messageQueue").getTopic());
        }
    }

    private static void retries(Sequence.Catalog catalog) {
        catalog.each("send back with level and maximum", List.of(List.of(1, 16), List.of(-1, 16), List.of(1, 0), List.of(1, -1), List.of(19, 0)), (s, values) -> {
            s.prepare(1, 1);
            s.join();
            MessageExt message = s.pull("first", s.topic).get(0);
            s.change("sendBack", () -> s.api.consumerSendMessageBack(s.address, s.broker, message, s.group, values.get(0), T, values.get(1)));
            pullRetryOrDeadLetter(s);
        });
        catalog.each("send back", List.of("unknown offset", "unknown group", "from a topic that is read-only"), (s, how) -> {
            s.prepare(1, 1);
            MessageExt message = s.pull("first", s.topic).get(0);
            if (how.equals("unknown offset")) {
                message.setCommitLogOffset(Long.MAX_VALUE);
            } else if (how.startsWith("from")) {
                s.createTopic("read-only", new TopicConfig(s.topic, 1, 1, 4));
            }
            s.change("sendBack", () -> s.api.consumerSendMessageBack(s.address, s.broker, message, how.endsWith("group") ? s.name("@new") : s.group, 0, T, 16));
        });
    }
}
