import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.PullStatus;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.consumer.store.ReadOffsetType;
import org.apache.rocketmq.client.consumer.store.RemoteBrokerOffsetStore;
import org.apache.rocketmq.client.impl.MQClientManager;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/**
 * The topics, groups and clients of one running case. Every client has its own connections, as if it were a process. The intervals
 * of heartbeats, route updates and rebalancing keep their defaults, so that a missing notification from the server shows.
 */
@SuppressWarnings("deprecation") // DefaultMQPullConsumer
final class Case {
    /** The cluster lacks something that the case needs. */
    static final class Skipped extends Exception {
        private static final long serialVersionUID = 1;

        Skipped(String reason) {
            super(reason);
        }
    }

    /** Above the default of 3 s: on a loaded machine a timeout would make the client retry, and a retry can duplicate. */
    static final int REQUEST_MS = 20_000;
    private static final String RUN = UUID.randomUUID().toString().substring(0, 8);

    final String name;
    final Cluster cluster;
    /** Applied to every client before it starts. */
    Consumer<ClientConfig> transport = client -> {};
    private final AtomicInteger names = new AtomicInteger();
    private final Deque<Check.Action> stops = new ConcurrentLinkedDeque<>();
    private DefaultMQProducer producer;
    private DefaultMQPullConsumer reader;

    Case(String name, Cluster cluster) {
        this.name = name;
        this.cluster = cluster;
    }

    String uniqueName() {
        return "java-" + RUN + "-" + name + "-" + names.incrementAndGet();
    }

    String topic() throws Exception {
        String topic = uniqueName();
        cluster.createTopic(topic);
        return topic;
    }

    String group() throws Exception {
        String group = uniqueName();
        cluster.createGroup(group);
        return group;
    }

    void atEnd(Check.Action stop) {
        stops.push(stop);
    }

    void stopClients() throws Exception {
        while (!stops.isEmpty()) stops.pop().run();
    }

    private void configure(ClientConfig client, Check.Action stop) {
        client.setNamesrvAddr(cluster.namesrv);
        client.setInstanceName(uniqueName());
        client.setMqClientApiTimeout(REQUEST_MS);
        transport.accept(client);
        atEnd(stop);
    }

    <P extends DefaultMQProducer> P start(P custom) throws Exception {
        configure(custom, custom::shutdown);
        custom.setSendMsgTimeout(REQUEST_MS);
        custom.start();
        return custom;
    }

    DefaultMQProducer producer() throws Exception {
        if (producer == null) producer = start(new DefaultMQProducer(uniqueName(), Credentials.USER));
        return producer;
    }

    static SendResult sent(SendResult result) {
        Check.equal("send status", SendStatus.SEND_OK, result.getSendStatus());
        return result;
    }

    SendResult send(Message message) throws Exception {
        loadRoute(message.getTopic());
        return sent(producer().send(message));
    }

    /** A send whose route lookup times out on the client's own lock would use the queues of TBW102 instead. */
    private void loadRoute(String topic) throws Exception {
        var client = MQClientManager.getInstance().getOrCreateMQClientInstance(producer());
        for (int n = 0; n < 10 && client.getAnExistTopicRouteData(topic) == null && !cluster.queues(topic).isEmpty(); n++) {
            client.updateTopicRouteInfoFromNameServer(topic);
        }
    }

    /** Sends to the topic's queues in turn, starting with the first, and returns the bodies. */
    List<String> spread(String topic, List<String> bodies) throws Exception {
        List<MessageQueue> queues = cluster.queues(topic);
        for (int n = 0; n < bodies.size(); n++) sent(producer().send(Messages.of(topic, bodies.get(n)), queues.get(n % queues.size())));
        return bodies;
    }

    /** Sends `count` messages to each queue of the topic and returns the bodies. */
    List<String> fill(String topic, String prefix, int count) throws Exception {
        return spread(topic, Messages.numbered(prefix, count * cluster.queues(topic).size()));
    }

    static DefaultMQPushConsumer pushConsumer(String group, boolean traced) {
        return new DefaultMQPushConsumer(group, Credentials.USER, new AllocateMessageQueueAveragely(), traced, null);
    }

    /** Configures a consumer, but does not start it. Its shutdown waits for running listeners and then commits the offsets. */
    DefaultMQPushConsumer push(DefaultMQPushConsumer consumer, String topic) throws Exception {
        configure(consumer, consumer::shutdown);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(4);
        consumer.setAwaitTerminationMillisWhenShutdown(REQUEST_MS);
        consumer.subscribe(topic, "*");
        return consumer;
    }

    DefaultMQPushConsumer push(String group, String topic) throws Exception {
        return push(pushConsumer(group, false), topic);
    }

    /** Starts the consumer with a concurrent listener. */
    static Inbox listen(DefaultMQPushConsumer consumer) throws Exception {
        Inbox inbox = new Inbox();
        consumer.registerMessageListener(inbox.concurrently());
        consumer.start();
        return inbox;
    }

    /** Waits for the bodies, stops the consumer, and checks that it received nothing else. */
    static void expectExactly(DefaultMQPushConsumer consumer, Inbox inbox, List<String> bodies) throws Exception {
        inbox.await(bodies);
        consumer.shutdown();
        Check.sameElements("received messages", bodies, inbox.bodies());
    }

    /** The queues of the topic that the consumer is pulling from. */
    static List<MessageQueue> assigned(DefaultMQPushConsumer consumer, String topic) {
        return consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().entrySet().stream()
            .filter(entry -> entry.getKey().getTopic().equals(topic) && !entry.getValue().isDropped()).map(Map.Entry::getKey).sorted().toList();
    }

    /** Configures a consumer, but does not start it. */
    DefaultLitePullConsumer litePull(String group) {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer(group, Credentials.USER);
        configure(consumer, consumer::shutdown);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setAutoCommit(false);
        return consumer;
    }

    DefaultMQPullConsumer startPull(String group) throws Exception {
        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer(group, Credentials.USER);
        configure(consumer, consumer::shutdown);
        consumer.start();
        return consumer;
    }

    private DefaultMQPullConsumer reader() throws Exception {
        if (reader == null) reader = startPull(group());
        return reader;
    }

    Map<MessageQueue, Long> maxOffsets(String topic) throws Exception {
        Map<MessageQueue, Long> offsets = new HashMap<>();
        for (MessageQueue queue : cluster.queues(topic)) offsets.put(queue, reader().maxOffset(queue));
        return offsets;
    }

    /** Reads the queue from an offset to its end. */
    List<MessageExt> read(MessageQueue queue, long from) throws Exception {
        List<MessageExt> messages = new ArrayList<>();
        for (long offset = from, end = reader().maxOffset(queue); offset < end; ) {
            PullResult result = reader().pull(queue, "*", offset, 32, REQUEST_MS);
            Check.equal("status of a pull at offset " + offset + " of " + end + " in " + queue, PullStatus.FOUND, result.getPullStatus());
            for (MessageExt message : result.getMsgFoundList()) {
                Check.equal("queue offset", offset++, message.getQueueOffset());
                Check.equal("queue id", queue.getQueueId(), message.getQueueId());
                messages.add(message);
            }
            Check.equal("next offset", offset, result.getNextBeginOffset());
        }
        return messages;
    }

    /** Reads every message of the topic, queue by queue. */
    List<MessageExt> stored(String topic) throws Exception {
        List<MessageExt> messages = new ArrayList<>();
        for (MessageQueue queue : cluster.queues(topic)) messages.addAll(read(queue, 0));
        return messages;
    }

    /** Waits until the topic has at least `count` messages, and reads all of them. */
    List<MessageExt> stored(String topic, int count) throws Exception {
        long[] found = {0};
        Check.await(() -> count + " messages in " + topic + ", which has " + found[0], Check.WAIT_SECONDS,
            () -> (found[0] = maxOffsets(topic).values().stream().mapToLong(Long::longValue).sum()) >= count);
        return stored(topic);
    }

    /** Checks that the topic holds exactly these bodies, and returns its messages. */
    List<MessageExt> expectStored(String topic, List<String> bodies) throws Exception {
        List<MessageExt> messages = stored(topic, bodies.size());
        Check.sameElements("stored messages", bodies, Messages.bodies(messages));
        return messages;
    }

    /** Waits until the brokers report that the group has consumed the whole topic. */
    void awaitCommitted(String group, String topic) throws Exception {
        Map<MessageQueue, Long> ends = maxOffsets(topic), committed = new HashMap<>();
        // A bare offset store reads the group's offsets without joining the group.
        var store = new RemoteBrokerOffsetStore(MQClientManager.getInstance().getOrCreateMQClientInstance(reader()), group);
        Check.await(() -> "the committed offsets " + ends.values() + "; they are " + committed.values(), Check.WAIT_SECONDS, () -> {
            for (MessageQueue queue : ends.keySet()) {
                long offset = store.readOffset(queue, ReadOffsetType.READ_FROM_STORE);
                // -1 means no offset, which is all that an empty queue needs.
                committed.put(queue, offset == -1 ? 0 : offset);
            }
            return committed.equals(ends);
        });
    }
}
