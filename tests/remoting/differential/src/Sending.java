import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.compression.CompressionType;
import org.apache.rocketmq.common.compression.CompressorFactory;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageDecoder;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.header.EndTransactionRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.RecallMessageRequestHeader;

/** Sends of every kind, and the queries for messages. */
final class Sending {
    private static final long T = Scenario.T;
    private static final int MIB = 1 << 20;

    static void addTo(Sequence.Catalog catalog) {
        limits(catalog);
        destinations(catalog);
        pending(catalog);
        queries(catalog);
    }

    private static void roundTrip(Scenario s, Message message) {
        s.createTopic(1);
        if (s.send("it", message, 0) != null) {
            s.pull("it", s.topic);
        }
    }

    private static Message with(Scenario s, String key, String value) {
        Message message = s.message("m");
        MessageAccessor.putProperty(message, key, value);
        return message;
    }

    private static void limits(Sequence.Catalog catalog) {
        catalog.each("body bytes", List.of(0, 1, 4 * MIB, 4 * MIB + 1), (s, size) -> roundTrip(s, s.message("b".repeat(size))));
        catalog.each("property bytes", List.of(0, 16_000, 20_000, 32_000, 32_600, 32_768), (s, size) -> roundTrip(s, with(s, "p", "v".repeat(size))));
        catalog.each("property count", List.of(128, 129, 2_000), (s, count) -> {
            Message message = s.message("m");
            IntStream.range(0, count).forEach(index -> message.putUserProperty("p" + index, "v"));
            roundTrip(s, message);
        });
        for (String key : List.of("TAGS", "KEYS", "UNIQ_KEY", "__SHARDINGKEY")) {
            catalog.each(key + " bytes", List.of(128, 256, 2_000, 20_000), (s, size) -> roundTrip(s, with(s, key, "v".repeat(size))));
            catalog.each(key + " value", List.of("a|b", "[ ]", "ü 订单"), (s, value) -> roundTrip(s, with(s, key, value.replaceAll("[\\[\\]]", ""))));
        }
        catalog.add("many keys", s -> roundTrip(s, with(s, "KEYS", String.join(" ", IntStream.range(0, 500).mapToObj(index -> "k" + index).toList()))));
        catalog.each("property", List.of("WAIT=false", "CLUSTER=other", "MSG_REGION=eu", "TRACE_ON=false", "REAL_TOPIC=x", "RETRY_TOPIC=x", "POP_CK=x",
            "MIN_OFFSET=5", "TRAN_MSG=false", "PGROUP=x", "RECONSUME_TIME=3", "_SYS_MSG_PRIORITY_=1", "__LITE_TOPIC=x", "INNER_MULTI_DISPATCH=x", "a b=c d"),
            (s, pair) -> roundTrip(s, with(s, pair.split("=")[0], pair.split("=")[1])));
        catalog.add("no message id", s -> roundTrip(s, new Message(s.topic, Scenario.bytes("m"))));
        catalog.each("batch size", List.of(1, 1_024, 1_025, 5_000), (s, count) ->
            roundTrip(s, Scenario.batch(IntStream.range(0, count).mapToObj(index -> s.message("m" + index)).toList())));
        catalog.each("batch of 1 MiB messages", List.of(3, 5), (s, count) ->
            roundTrip(s, Scenario.batch(IntStream.range(0, count).mapToObj(index -> s.message("b".repeat(MIB))).toList())));
        catalog.add("batch with an empty body", s -> roundTrip(s, Scenario.batch(List.of(s.message("m"), s.message("")))));
        catalog.add("batch with one message twice", s -> {
            Message message = s.message("m");
            roundTrip(s, Scenario.batch(List.of(message, message)));
        });
        catalog.add("batch with a property of its own", s -> {
            Message batch = Scenario.batch(List.of(s.message("m"), s.message("n")));
            batch.putUserProperty("shared", "v");
            roundTrip(s, batch);
        });
        catalog.add("same message twice", s -> {
            Message message = s.message("m");
            roundTrip(s, message);
            s.send("again", message, 0);
        });
        catalog.each("compression", List.of(CompressionType.values()), (s, type) -> {
            Message message = s.message("b".repeat(10_000));
            message.setBody(CompressorFactory.getCompressor(type).compress(message.getBody(), 5));
            s.createTopic(1);
            s.send("it", message, 0, header -> header.setSysFlag(1 | type.getCompressionFlag()));
            s.pull("it", s.topic);
        });
        catalog.each("reconsumeTimes", List.of(-1, 1, 17), (s, times) -> {
            s.createTopic(1);
            s.send("it", s.message("m"), 0, header -> header.setReconsumeTimes(times));
            s.pull("it", s.topic);
        });
        catalog.each("producer group", List.of("", "#255", "#256", "@ ü"), (s, name) -> {
            s.createTopic(1);
            s.send("it", s.message("m"), 0, header -> header.setProducerGroup(s.name(name)));
        });
        catalog.add("long header form", s -> {
            s.createTopic(1);
            s.write("send it", () -> s.raw(s.address, RequestCode.SEND_MESSAGE, Scenario.bytes("m"), header(s, "UNIQ_KEY\1A\2")).getExtFields());
            s.awaitEnd(s.queue(s.topic, 0), 1);
            s.pull("it", s.topic);
            s.read("send without fields", () -> s.raw(s.address, RequestCode.SEND_MESSAGE, Scenario.bytes("m")).getCode());
        });
    }

    private static Object[] header(Scenario s, String properties) {
        return new Object[] {"producerGroup", s.producers, "topic", s.topic, "defaultTopic", "TBW102", "defaultTopicQueueNums", 4, "queueId", 0,
            "sysFlag", 0, "bornTimestamp", 1, "flag", 0, "properties", properties, "reconsumeTimes", 0};
    }

    private static void destinations(Sequence.Catalog catalog) {
        // The topic has 4 read and 2 write queues. For a negative id, RocketMQ picks a queue at random.
        catalog.each("send to queue", List.of(-1, 1, 2, 3, 4), (s, queue) -> {
            s.createTopic("4 read, 2 write", new TopicConfig(s.topic, 4, 2, 6));
            s.write("send it", () -> s.submit(s.message("m"), queue, header -> { }).getMessageQueue().getQueueId() < 2 ? "writable queue" : "other queue");
        });
        catalog.each("send to topic", List.of("#127", "#128", "@.x", "@|%-_", "%RETRY%@g", "%DLQ%@g", "TBW102", "SCHEDULE_TOPIC_XXXX",
            "RMQ_SYS_TRANS_HALF_TOPIC", "SELF_TEST_TOPIC", "OFFSET_MOVED_EVENT", "BenchmarkTest", "CLUSTER", "broker-a", "rmq_sys_@", "RMQ_SYS_TRACE_TOPIC"),
            (s, name) -> s.write("send it", () -> s.submit(new Message(s.name(name), Scenario.bytes("m")), 0, header -> { }).getSendStatus()));
        catalog.each("created by a send with queues", List.of(0, 1, 4, 9), (s, queues) -> {
            if (s.send("it", s.message("m"), 0, header -> header.setDefaultTopicQueueNums(queues)) != null) {
                s.topicConfig(s.topic);
            }
        });
        catalog.each("created by a send from a template with perm", List.of(6, 7), (s, perm) -> {
            s.createTopic("template", new TopicConfig(s.name("@template"), 2, 2, perm));
            s.send("it", s.message("m"), 0, header -> header.setDefaultTopic(s.name("@template")));
        });
        catalog.add("created by a producer", s -> s.write("send it", () -> s.target.producer.send(s.message("m")).getSendStatus()));
        catalog.each("send to a topic of type", List.of("FIFO", "DELAY", "TRANSACTION", "MIXED", "PRIORITY"), (s, type) -> {
            TopicConfig config = new TopicConfig(s.topic, 2, 2, 6);
            config.setAttributes(Map.of("+message.type", type));
            s.createTopic("typed", config);
            s.send("plain", s.message("m"), 1);
            s.pull("it", s.topic, 1, 0, header -> { });
        });
        catalog.each("send to the retry topic with reconsumeTimes", List.of(1, 2, 3), (s, times) -> {
            s.prepare(1, 0);
            s.join();
            s.sendPending("it", new Message("%RETRY%" + s.group, Scenario.bytes("m")), header -> {
                header.setReconsumeTimes(times);
                header.setMaxReconsumeTimes(2);
            });
            Consuming.pullRetryOrDeadLetter(s);
        });
        catalog.each("reply to", List.of("@c", "@absent", ""), (s, requester) -> {
            s.createTopic(1);
            s.join();
            Message reply = with(s, "MSG_TYPE", "reply");
            if (!requester.isEmpty()) {
                MessageAccessor.putProperty(reply, "REPLY_TO_CLIENT", s.name(requester));
            }
            if (s.sendPending("reply", reply, header -> { }) != null) {
                s.read("received reply", () -> s.client.received.get(RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT).getBody());
            }
            s.read("reply in the long form", () -> s.raw(s.address, RequestCode.SEND_REPLY_MESSAGE, Scenario.bytes("m"),
                header(s, MessageDecoder.messageProperties2String(reply.getProperties()))).getCode());
        });
    }

    private static void pending(Sequence.Catalog catalog) {
        catalog.each("due soon", List.of("DELAY=0", "DELAY=-1", "DELAY=1", "TIMER_DELAY_SEC=0", "TIMER_DELAY_SEC=1", "TIMER_DELAY_MS=1500",
            "TIMER_DELAY_MS=-1", "TIMER_DELIVER_MS=1", "TIMER_DELIVER_MS=-1"), (s, pair) -> {
                s.createTopic(1);
                if (s.sendPending("it", with(s, pair.split("=")[0], pair.split("=")[1]), header -> { }) != null) {
                    s.awaitEnd(s.queue(s.topic, 0), 1);
                    s.pull("delayed", s.topic);
                }
            });
        catalog.each("due late", List.of("DELAY=18", "DELAY=19", "DELAY=x", "TIMER_DELAY_SEC=x", "TIMER_DELAY_SEC=259000", "TIMER_DELAY_SEC=259300",
            "TIMER_DELAY_SEC=40000000", "TIMER_DELIVER_MS=x", "TIMER_DELIVER_MS=9223372036854775807"), (s, pair) -> {
                s.createTopic(1);
                s.sendPending("it", with(s, pair.split("=")[0], pair.split("=")[1]), header -> { });
                s.pull("too early", s.topic);
            });
        catalog.each("recall", List.of("once", "twice", "bad handle", "other topic", "unknown topic"), (s, how) -> {
            s.createTopic(1);
            s.createTopic("other", new TopicConfig(s.name("@other"), 1, 1, 6));
            SendResult sent = s.sendPending("timer", with(s, "TIMER_DELAY_SEC", "3600"), header -> { });
            RecallMessageRequestHeader header = new RecallMessageRequestHeader();
            header.setProducerGroup(s.producers);
            header.setTopic(how.endsWith("topic") ? s.name("@" + how.split(" ")[0]) : s.topic);
            header.setRecallHandle(how.equals("bad handle") ? "x" : sent.getRecallHandle());
            for (int round = how.equals("twice") ? 2 : 1; round > 0; round--) {
                s.write("recall", () -> s.api.recallMessage(s.address, header, T).equals(sent.getMsgId()));
            }
        });
        catalog.each("transaction", List.of("commit", "rollback", "unknown", "other group", "delayed"), (s, how) -> {
            s.createTopic(1);
            Message half = with(s, "TRAN_MSG", "true");
            MessageAccessor.putProperty(half, "PGROUP", s.producers);
            if (how.equals("delayed")) {
                half.setDelayTimeLevel(18);
            }
            SendResult sent = s.sendPending("half", half, header -> header.setSysFlag(4));
            if (sent == null) {
                return;
            }
            s.pull("before the end", s.topic);
            EndTransactionRequestHeader end = new EndTransactionRequestHeader();
            end.setTopic(s.topic);
            end.setProducerGroup(how.equals("other group") ? "x" : s.producers);
            end.setTranStateTableOffset(sent.getQueueOffset());
            end.setCommitLogOffset(Scenario.physicalOffset(sent));
            end.setMsgId(sent.getMsgId());
            end.setCommitOrRollback(how.equals("rollback") ? 12 : how.equals("unknown") ? 0 : 8);
            // Clients send this request one way, so only its effect counts. RocketMQ never responds to an unknown outcome.
            if (how.equals("unknown")) {
                s.api.endTransactionOneway(s.address, end, null, T);
            } else {
                s.api.getRemotingClient().invokeSync(s.address, RemotingCommand.createRequestCommand(RequestCode.END_TRANSACTION, end), T);
            }
            s.send("marker", s.message("marker"), 0);
            s.pull("committed or not", s.topic);
        });
    }

    private static int query(Scenario s, String topic, String key, int max, long begin, long end, Object... more) throws Exception {
        List<Object> fields = new ArrayList<>(List.of("topic", topic, "key", key, "maxNum", max, "beginTimestamp", begin, "endTimestamp", end));
        fields.addAll(List.of(more));
        return MessageDecoder.decodes(ByteBuffer.wrap(s.raw(s.address, RequestCode.QUERY_MESSAGE, null, fields.toArray()).getBody())).size();
    }

    private static void queries(Sequence.Catalog catalog) {
        catalog.add("query by key", s -> {
            long never = Long.MAX_VALUE;
            s.createTopic(1);
            s.send("batch", Scenario.batch(IntStream.range(0, 70).mapToObj(index -> with(s, "KEYS", "k k" + index)).toList()), 0);
            Message last = with(s, "KEYS", "last");
            last.setTags("tag");
            s.send("last", last, 0);
            s.read("query last", () -> Scenario.await(() -> query(s, s.topic, "last", 32, 0, never), count -> count > 0));
            for (int max : List.of(-1, 0, 1, 64, 65)) {
                s.read("query maxNum " + max, () -> query(s, s.topic, "k", max, 0, never));
            }
            s.read("query unknown key", () -> query(s, s.topic, "z", 32, 0, never));
            s.read("query empty key", () -> query(s, s.topic, "", 32, 0, never));
            s.read("query unknown topic", () -> query(s, s.name("@unknown"), "k", 32, 0, never));
            s.read("query in the past", () -> query(s, s.topic, "k", 32, 0, 1));
            s.read("query with begin after end", () -> query(s, s.topic, "k", 32, never, 1));
            s.read("query by id", () -> query(s, s.topic, last.getProperty("UNIQ_KEY"), 32, 0, never, "_UNIQUE_KEY_QUERY", true));
            s.read("query id as key", () -> query(s, s.topic, last.getProperty("UNIQ_KEY"), 32, 0, never));
            s.read("query by tag", () -> query(s, s.topic, "tag", 32, 0, never, "indexType", "T"));
            s.route(s.topic, 1);
            s.read("admin.queryMessage", () -> s.target.admin.queryMessage(s.topic, "last", 32, 0, never).getMessageList());
            s.read("admin.viewMessage", () -> s.target.admin.viewMessage(s.topic, last.getProperty("UNIQ_KEY")));
        });
        catalog.add("view", s -> {
            long offset = Scenario.physicalOffset(s.prepare(1, 1).get(0));
            s.read("viewMessage with another topic", () -> s.api.viewMessage(s.address, s.name("@other"), offset, T));
            for (long wrong : List.of(-1L, Long.MAX_VALUE)) {
                s.read("viewMessage at " + wrong, () -> s.api.viewMessage(s.address, s.topic, wrong, T));
            }
            SendResult delayed = s.sendPending("delayed", with(s, "DELAY", "18"), header -> { });
            s.read("viewMessage that is delayed", () -> s.api.viewMessage(s.address, s.topic, Scenario.physicalOffset(delayed), T).getBody());
        });
    }
}
