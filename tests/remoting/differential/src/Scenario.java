import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.SortedMap;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Consumer;
import java.util.function.Predicate;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.impl.CommunicationMode;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.impl.consumer.PullResultExt;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageBatch;
import org.apache.rocketmq.common.message.MessageClientIDSetter;
import org.apache.rocketmq.common.message.MessageDecoder;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.filter.FilterAPI;
import org.apache.rocketmq.remoting.protocol.header.PullMessageRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.QueryConsumerOffsetRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.SendMessageRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.UpdateConsumerOffsetRequestHeader;
import org.apache.rocketmq.remoting.protocol.heartbeat.ConsumeType;
import org.apache.rocketmq.remoting.protocol.heartbeat.ConsumerData;
import org.apache.rocketmq.remoting.protocol.heartbeat.HeartbeatData;
import org.apache.rocketmq.remoting.protocol.heartbeat.MessageModel;
import org.apache.rocketmq.remoting.protocol.heartbeat.ProducerData;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/** Makes calls against one system under names of its own, and records their results. `@` in a result stands for its prefix. */
final class Scenario implements AutoCloseable {
    static final long T = Client.TIMEOUT;
    static final String ABORTED = "aborted";

    final Target target;
    final Client client;
    final MQClientAPIImpl api;
    final List<Step> steps = new ArrayList<>();
    final String prefix = "d%011x".formatted(ThreadLocalRandom.current().nextLong(1L << 44));
    final String topic = prefix + "t";
    final String group = prefix + "g";
    final String producers = prefix + "p";
    /** The broker group that the calls go to, and its address. */
    String broker;
    String address;
    private final String name;
    private final Normaliser normaliser;

    interface Action {
        void run() throws Exception;
    }

    Scenario(Target target, String name) {
        this.target = target;
        this.name = name;
        client = new Client(target);
        api = client.api;
        normaliser = new Normaliser(text -> text.replace(prefix, "@").replace(target.cluster, "CLUSTER"));
        use(0);
    }

    @Override
    public void close() {
        client.close();
    }

    void use(int index) {
        broker = Target.BROKERS.get(index);
        address = target.addresses.get(index);
    }

    /** Expands the description of a name: `#N` has N characters, and `@` is the prefix. */
    String name(String pattern) {
        return pattern.startsWith("#") ? prefix + "x".repeat(Integer.parseInt(pattern.substring(1)) - prefix.length())
            : pattern.replace("@", prefix).replace("CLUSTER", target.cluster);
    }

    /** Records a call and returns its result, or null if it failed. */
    <R> R read(String call, Callable<R> action) {
        return record(call, false, action);
    }

    /** Like `read`. If only one system accepts the call, the rest of the scenario is not compared. */
    <R> R write(String call, Callable<R> action) {
        return record(call, true, action);
    }

    boolean change(String call, Action action) {
        write(call, () -> {
            action.run();
            return null;
        });
        return steps.get(steps.size() - 1).code().equals("0");
    }

    private <R> R record(String call, boolean changes, Callable<R> action) {
        R value = null;
        SortedMap<String, String> result = new TreeMap<>();
        try {
            value = action.call();
            result.putAll(normaliser.flatten(value));
            result.put("code", "0");
        } catch (Exception error) {
            result.put("code", code(error));
        }
        steps.add(new Step(name, call, changes, result));
        return value;
    }

    static String code(Throwable error) {
        if (error instanceof ExecutionException) {
            return code(error.getCause());
        }
        int code = error instanceof MQBrokerException broker ? broker.getResponseCode()
            : error instanceof MQClientException client ? client.getResponseCode() : 0;
        return code > 0 ? Integer.toString(code) : error.getClass().getSimpleName();
    }

    /** Repeats a call until its result meets the condition. At the deadline, the last result or error counts. */
    static <R> R await(Callable<R> action, Predicate<R> condition) throws Exception {
        long deadline = System.nanoTime() + T * 1_000_000;
        for (long pause = 2; System.nanoTime() < deadline; pause = Math.min(2 * pause, 250)) {
            try {
                R value = action.call();
                if (value != null && condition.test(value)) {
                    return value;
                }
            } catch (MQBrokerException | MQClientException notYet) {
                // The last attempt reports it.
            }
            Thread.sleep(pause);
        }
        return action.call();
    }

    /** Sends a request that the client has no method for. `fields` are names and values in turn. */
    RemotingCommand raw(String to, int code, byte[] body, Object... fields) throws Exception {
        RemotingCommand request = RemotingCommand.createRequestCommand(code, null);
        for (int index = 0; index < fields.length; index += 2) {
            request.addExtField(fields[index].toString(), fields[index + 1].toString());
        }
        request.setBody(body);
        RemotingCommand response = api.getRemotingClient().invokeSync(to, request, T);
        if (response.getCode() != 0) {
            throw new MQBrokerException(response.getCode(), response.getRemark());
        }
        return response;
    }

    static Map<String, Object> fields(Object... pairs) {
        Map<String, Object> fields = new HashMap<>();
        for (int index = 0; index < pairs.length; index += 2) {
            fields.put(pairs[index].toString(), pairs[index + 1]);
        }
        return fields;
    }

    static byte[] bytes(String text) {
        return text.getBytes(StandardCharsets.UTF_8);
    }

    MessageQueue queue(String name, int id) {
        return new MessageQueue(name, broker, id);
    }

    boolean createTopic(String input, TopicConfig config) {
        return change("createTopic " + input, () -> api.createTopic(address, "TBW102", config, T));
    }

    void createTopic(int queues) {
        createTopic("with " + queues + " queues", new TopicConfig(topic, queues, queues, 6));
    }

    boolean createGroup(String input, String name, Consumer<SubscriptionGroupConfig> edit) {
        SubscriptionGroupConfig config = new SubscriptionGroupConfig();
        config.setGroupName(name);
        edit.accept(config);
        return change("createGroup " + input, () -> api.createSubscriptionGroup(address, config, T));
    }

    /** Creates the topic and the group, and sends messages to queue 0. */
    List<SendResult> prepare(int queues, int messages) {
        createTopic(queues);
        createGroup("with defaults", group, config -> { });
        List<SendResult> sent = new ArrayList<>();
        for (int index = 0; index < messages; index++) {
            sent.add(send("plain", message("m" + index), 0));
        }
        return sent;
    }

    Message message(String body) {
        Message message = new Message(topic, bytes(body));
        MessageClientIDSetter.setUniqID(message);
        return message;
    }

    static MessageBatch batch(List<Message> messages) {
        MessageBatch batch = MessageBatch.generateFromList(messages);
        MessageClientIDSetter.setUniqID(batch);
        batch.setBody(batch.encode());
        return batch;
    }

    /** Sends a message and waits until it is in its queue. */
    SendResult send(String input, Message message, int queue) {
        return send(input, message, queue, header -> { });
    }

    SendResult send(String input, Message message, int queue, Consumer<SendMessageRequestHeader> edit) {
        return write("send " + input, () -> {
            SendResult result = submit(message, queue, edit);
            long end = result.getQueueOffset() + (message instanceof MessageBatch ? result.getOffsetMsgId().split(",").length : 1);
            awaitEnd(result.getMessageQueue(), end);
            return result;
        });
    }

    /** Sends a delayed or transactional message, whose queue offset is that of an internal topic. */
    SendResult sendPending(String input, Message message, Consumer<SendMessageRequestHeader> edit) {
        SendResult[] sent = new SendResult[1];
        write("send " + input, () -> {
            sent[0] = submit(message, 0, edit);
            return fields("status", sent[0].getSendStatus(), "recallHandle", sent[0].getRecallHandle(), "transactionId", sent[0].getTransactionId());
        });
        return sent[0];
    }

    SendResult submit(Message message, int queue, Consumer<SendMessageRequestHeader> edit) throws Exception {
        SendMessageRequestHeader header = new SendMessageRequestHeader();
        header.setProducerGroup(producers);
        header.setTopic(message.getTopic());
        header.setDefaultTopic("TBW102");
        header.setDefaultTopicQueueNums(4);
        header.setQueueId(queue);
        header.setSysFlag(0);
        header.setBornTimestamp(System.currentTimeMillis());
        header.setFlag(message.getFlag());
        header.setProperties(MessageDecoder.messageProperties2String(message.getProperties()));
        header.setReconsumeTimes(0);
        header.setBatch(message instanceof MessageBatch);
        header.setBrokerName(broker);
        edit.accept(header);
        return api.sendMessage(address, broker, message, header, T, CommunicationMode.SYNC, null, null);
    }

    long awaitEnd(MessageQueue queue, long end) throws Exception {
        return await(() -> api.getMaxOffset(address, queue, T), offset -> offset >= end);
    }

    static long physicalOffset(SendResult sent) throws Exception {
        return MessageDecoder.decodeMessageId(sent.getOffsetMsgId().split(",")[0]).getOffset();
    }

    /** Pulls with the subscription `*` in the request, and returns the messages. */
    List<MessageExt> pull(String input, String from, int queue, long offset, Consumer<PullMessageRequestHeader> edit) {
        PullMessageRequestHeader header = new PullMessageRequestHeader();
        header.setConsumerGroup(group);
        header.setTopic(from);
        header.setQueueId(queue);
        header.setQueueOffset(offset);
        header.setMaxMsgNums(32);
        header.setMaxMsgBytes(Integer.MAX_VALUE);
        header.setSysFlag(4);
        header.setCommitOffset(0L);
        header.setSuspendTimeoutMillis(0L);
        header.setSubscription("*");
        header.setSubVersion(0L);
        header.setExpressionType("TAG");
        edit.accept(header);
        List<MessageExt> messages = new ArrayList<>();
        read("pull " + input, () -> {
            PullResult result = api.pullMessage(address, header, T, CommunicationMode.SYNC, null);
            byte[] body = ((PullResultExt) result).getMessageBinary();
            messages.addAll(body == null ? List.of() : MessageDecoder.decodes(ByteBuffer.wrap(body)));
            return fields("status", result.getPullStatus(), "next", result.getNextBeginOffset(), "min", result.getMinOffset(),
                "max", result.getMaxOffset(), "messages", messages);
        });
        return messages;
    }

    List<MessageExt> pull(String input, String from) {
        return pull(input, from, 0, 0, header -> { });
    }

    boolean commit(String input, String by, String of, int queue, long offset) {
        UpdateConsumerOffsetRequestHeader header = new UpdateConsumerOffsetRequestHeader();
        header.setConsumerGroup(by);
        header.setTopic(of);
        header.setQueueId(queue);
        header.setCommitOffset(offset);
        return change("commit " + input, () -> api.updateConsumerOffset(address, header, T));
    }

    long offset(String by, String of, int queue, Boolean zeroIfNotFound) throws Exception {
        QueryConsumerOffsetRequestHeader header = new QueryConsumerOffsetRequestHeader();
        header.setConsumerGroup(by);
        header.setTopic(of);
        header.setQueueId(queue);
        header.setSetZeroIfNotFound(zeroIfNotFound);
        return api.queryConsumerOffset(address, header, T);
    }

    void readOffset(String input, int queue) {
        read("queryOffset " + input, () -> offset(group, topic, queue, null));
    }

    /** Registers a producer and a push consumer of the topic. */
    boolean heartbeat(String input, Client from, String clientId, String type, String expression, Consumer<ConsumerData> edit) {
        return change("heartbeat " + input, () -> {
            ConsumerData consumer = new ConsumerData();
            consumer.setGroupName(group);
            consumer.setConsumeType(ConsumeType.CONSUME_PASSIVELY);
            consumer.setMessageModel(MessageModel.CLUSTERING);
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            consumer.getSubscriptionDataSet().add(FilterAPI.build(topic, expression, type));
            consumer.getSubscriptionDataSet().forEach(subscription -> subscription.setSubVersion(1));
            edit.accept(consumer);
            ProducerData producer = new ProducerData();
            producer.setGroupName(producers);
            HeartbeatData heartbeat = new HeartbeatData();
            heartbeat.setClientID(clientId);
            heartbeat.getConsumerDataSet().add(consumer);
            heartbeat.getProducerDataSet().add(producer);
            from.api.sendHeartbeat(address, heartbeat, T);
        });
    }

    /** Joins the group as the client `@c`. */
    void join() {
        heartbeat("of a push consumer", client, name("@c"), "TAG", "*", consumer -> { });
    }

    /** Records the queues of a route, once that many broker groups are in it. */
    void route(String of, int brokers) {
        read("route", () -> {
            var route = await(() -> api.getTopicRouteInfoFromNameServer(of, T), found -> found.getQueueDatas().size() >= brokers);
            Map<String, Object> queues = fields("order", route.getOrderTopicConf());
            route.getQueueDatas().stream().filter(data -> Target.BROKERS.contains(data.getBrokerName())).forEach(data -> queues.put(data.getBrokerName(), data));
            return queues;
        });
    }

    void topicConfig(String of) {
        read("topicConfig", () -> new TopicConfig(api.getTopicConfig(address, of, T)));
    }

    /** Keeps the names that belong to this scenario. */
    List<String> own(Collection<String> names) {
        return names.stream().filter(one -> one.contains(prefix)).sorted().toList();
    }
}
