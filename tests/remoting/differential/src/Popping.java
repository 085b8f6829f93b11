import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.consumer.AckCallback;
import org.apache.rocketmq.client.consumer.AckResult;
import org.apache.rocketmq.client.consumer.PopCallback;
import org.apache.rocketmq.client.consumer.PopResult;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageRequestMode;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.header.AckMessageRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.ChangeInvisibleTimeRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.ExtraInfoUtil;
import org.apache.rocketmq.remoting.protocol.header.PopMessageRequestHeader;
import org.apache.rocketmq.remoting.protocol.heartbeat.MessageModel;

/** POP consumption and the assignment of queues by the broker. */
final class Popping {
    private static final long T = Scenario.T;
    private static final long LONG_MS = 600_000;

    private static final class Ack extends CompletableFuture<AckResult> implements AckCallback {
        @Override
        public void onSuccess(AckResult result) {
            complete(result);
        }

        @Override
        public void onException(Throwable error) {
            completeExceptionally(error);
        }
    }

    private static final class Pop extends CompletableFuture<PopResult> implements PopCallback {
        @Override
        public void onSuccess(PopResult result) {
            complete(result);
        }

        @Override
        public void onException(Throwable error) {
            completeExceptionally(error);
        }
    }

    /** With `await`, it waits until the broker knows the route. */
    static void assignment(Scenario s, String input, String client, String strategy, MessageModel model, boolean await) {
        s.read("assignment " + input, () -> {
            Callable<Set<?>> query = () -> s.api.queryAssignment(s.address, s.topic, s.group, s.name(client), strategy, model, T);
            return await ? Scenario.await(query, queues -> !queues.isEmpty()) : query.call();
        });
    }

    private static PopResult popOnce(Scenario s, Consumer<PopMessageRequestHeader> edit) throws Exception {
        PopMessageRequestHeader header = new PopMessageRequestHeader();
        header.setConsumerGroup(s.group);
        header.setTopic(s.topic);
        header.setQueueId(-1);
        header.setMaxMsgNums(32);
        header.setInvisibleTime(LONG_MS);
        header.setBornTime(System.currentTimeMillis());
        header.setExpType("TAG");
        header.setExp("*");
        header.setOrder(false);
        edit.accept(header);
        Pop pop = new Pop();
        s.api.popMessageAsync(s.broker, s.address, header, T, pop);
        return pop.get();
    }

    private static List<MessageExt> pop(Scenario s, String input, boolean await, Consumer<PopMessageRequestHeader> edit) {
        List<MessageExt> messages = new ArrayList<>();
        s.write("pop " + input, () -> {
            PopResult result = await ? Scenario.await(() -> popOnce(s, edit), one -> one.getMsgFoundList() != null) : popOnce(s, edit);
            messages.addAll(result.getMsgFoundList() == null ? List.of() : result.getMsgFoundList());
            messages.sort(Comparator.comparing(MessageExt::getQueueId));
            return Scenario.fields("status", result.getPopStatus(), "rest", result.getRestNum(), "invisible", result.getInvisibleTime(), "messages", messages);
        });
        return messages;
    }

    private static void ack(Scenario s, String input, String receipt, Consumer<AckMessageRequestHeader> edit) {
        s.write("ack " + input, () -> {
            String[] parts = ExtraInfoUtil.split(receipt);
            AckMessageRequestHeader header = new AckMessageRequestHeader();
            header.setConsumerGroup(s.group);
            header.setTopic(ExtraInfoUtil.getRealTopic(parts, s.topic, s.group));
            header.setQueueId(ExtraInfoUtil.getQueueId(parts));
            header.setOffset(ExtraInfoUtil.getQueueOffset(parts));
            header.setExtraInfo(receipt);
            edit.accept(header);
            Ack ack = new Ack();
            s.api.ackMessageAsync(s.address, T, ack, header);
            return ack.get().getStatus();
        });
    }

    private static AckResult extend(Scenario s, String receipt, long millis) {
        return s.write("changeInvisibleTime to " + millis, () -> {
            String[] parts = ExtraInfoUtil.split(receipt);
            ChangeInvisibleTimeRequestHeader header = new ChangeInvisibleTimeRequestHeader();
            header.setConsumerGroup(s.group);
            header.setTopic(s.topic);
            header.setQueueId(ExtraInfoUtil.getQueueId(parts));
            header.setOffset(ExtraInfoUtil.getQueueOffset(parts));
            header.setExtraInfo(receipt);
            header.setInvisibleTime(millis);
            Ack ack = new Ack();
            s.api.changeInvisibleTimeAsync(s.broker, s.address, header, T, ack);
            return ack.get();
        });
    }

    private static String receipt(List<MessageExt> messages, int index) {
        return index < messages.size() ? messages.get(index).getProperty("POP_CK") : null;
    }

    private static void notification(Scenario s, String input, String topic, int queue) {
        s.read("notification " + input, () -> s.raw(s.address, RequestCode.NOTIFICATION, null, "consumerGroup", s.group, "topic", topic, "queueId", queue,
            "pollTime", 0, "bornTime", System.currentTimeMillis()).getExtFields().get("hasMsg"));
    }

    static void addTo(Sequence.Catalog catalog) {
        catalog.add("pop and ack", s -> {
            s.prepare(1, 4);
            notification(s, "with messages", s.topic, -1);
            List<MessageExt> messages = pop(s, "all", false, header -> { });
            notification(s, "all in flight", s.topic, -1);
            pop(s, "all in flight", false, header -> { });
            ack(s, "first", receipt(messages, 0), header -> { });
            ack(s, "again", receipt(messages, 0), header -> { });
            AckResult extended = extend(s, receipt(messages, 1), 2 * LONG_MS);
            ack(s, "extended", extended == null ? null : extended.getExtraInfo(), header -> { });
            s.write("batchAck", () -> {
                Ack ack = new Ack();
                s.api.batchAckMessageAsync(s.address, T, ack, s.topic, s.group, List.of(receipt(messages, 2), receipt(messages, 3)));
                return ack.get().getStatus();
            });
            ack(s, "beyond the end", receipt(messages, 0), header -> header.setOffset(9L));
            ack(s, "unknown queue", receipt(messages, 0), header -> header.setQueueId(1));
            ack(s, "unknown topic", receipt(messages, 0), header -> header.setTopic(s.name("@unknown")));
        });
        catalog.add("notification of", s -> {
            s.prepare(1, 0);
            notification(s, "empty queue", s.topic, 0);
            notification(s, "unknown queue", s.topic, 1);
            notification(s, "unknown topic", s.name("@unknown"), -1);
        });
        catalog.each("pop count", List.of(0, 1, 32, 33), (s, count) -> {
            s.prepare(1, 0);
            s.send("batch", Scenario.batch(IntStream.range(0, 40).mapToObj(index -> s.message("m" + index)).toList()), 0);
            pop(s, "it", false, header -> header.setMaxMsgNums(count));
        });
        catalog.each("pop invisible for", List.of(0L, 5_000L, 86_400_000L), (s, millis) -> {
            s.prepare(1, 1);
            pop(s, "it", false, header -> header.setInvisibleTime(millis));
        });
        catalog.each("pop with", List.of("queue 0", "queue 1", "queue 2", "latest", "unknown topic", "unknown group", "tag", "SQL", "bad SQL", "write-only topic",
            "disabled group"), (s, how) -> {
                s.prepare(2, 1);
                Message tagged = s.message("tagged");
                tagged.setTags("a");
                s.send("tagged", tagged, 1);
                if (how.equals("write-only topic")) {
                    s.createTopic("write-only", new TopicConfig(s.topic, 2, 2, 2));
                } else if (how.equals("disabled group")) {
                    s.createGroup("disabled", s.group, config -> config.setConsumeEnable(false));
                }
                pop(s, "it", false, header -> {
                    switch (how) {
                        case "queue 0", "queue 1", "queue 2" -> header.setQueueId(how.charAt(6) - '0');
                        case "latest" -> header.setInitMode(1);
                        case "unknown topic" -> header.setTopic(s.name("@unknown"));
                        case "unknown group" -> header.setConsumerGroup(s.name("@unknown"));
                        case "tag" -> header.setExp("a");
                        case "SQL", "bad SQL" -> {
                            header.setExpType("SQL92");
                            header.setExp(how.equals("SQL") ? "TAGS = 'a'" : "TAGS =");
                        }
                        default -> { }
                    }
                });
            });
        catalog.add("pop again after the invisible time", s -> {
            s.prepare(1, 1);
            String receipt = receipt(pop(s, "first", false, header -> { }), 0);
            if (extend(s, receipt, 1_000) != null) {
                ack(s, "retried", receipt(pop(s, "retried", true, header -> { }), 0), header -> { });
            }
        });
        catalog.add("pop in order", s -> {
            s.prepare(1, 2);
            s.createGroup("ordered", s.group, config -> config.setConsumeMessageOrderly(true));
            Consumer<PopMessageRequestHeader> ordered = header -> {
                header.setOrder(true);
                header.setMaxMsgNums(1);
            };
            String receipt = receipt(pop(s, "first", false, ordered), 0);
            pop(s, "blocked", false, ordered);
            ack(s, "first", receipt, header -> { });
            s.readOffset("after an ordered ack", 0);
            pop(s, "second", false, ordered);
            s.createGroup("unordered", s.name("@unordered"), config -> { });
            pop(s, "by an unordered group", false, ordered.andThen(header -> header.setConsumerGroup(s.name("@unordered"))));
        });
        catalog.each("request mode and shared queues", List.of("PULL 0", "POP -1", "POP 0", "POP 1"), (s, setting) -> {
            s.prepare(2, 0);
            s.route(s.topic, 1);
            s.join();
            MessageRequestMode mode = MessageRequestMode.valueOf(setting.split(" ")[0]);
            s.change("setRequestMode", () -> s.api.setMessageRequestMode(s.address, s.topic, s.group, mode, Integer.parseInt(setting.split(" ")[1]), T));
            assignment(s, "in that mode", "@c", "AVG", MessageModel.CLUSTERING, true);
        });
        catalog.each("request mode of topic", List.of("%RETRY%@g", "@unknown"), (s, topic) ->
            s.change("setRequestMode", () -> s.api.setMessageRequestMode(s.address, s.name(topic), s.group, MessageRequestMode.POP, 0, T)));
    }
}
