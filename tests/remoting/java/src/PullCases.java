import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.PullStatus;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.impl.MQClientManager;
import org.apache.rocketmq.client.impl.consumer.PullAPIWrapper;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** DefaultLitePullConsumer and DefaultMQPullConsumer. */
@SuppressWarnings("deprecation") // DefaultMQPullConsumer, commitSync
final class PullCases {
    private static final int SUBSCRIPTION_GROUP_NOT_EXIST = 26;

    private PullCases() {}

    private static List<String> poll(DefaultLitePullConsumer consumer, int count) throws Exception {
        List<String> bodies = new ArrayList<>();
        Check.await(() -> count + " messages; received " + bodies, Check.WAIT_SECONDS, () -> {
            for (List<MessageExt> polled; bodies.size() < count && !(polled = consumer.poll(200)).isEmpty(); ) bodies.addAll(Messages.bodies(polled));
            return bodies.size() >= count;
        });
        return bodies;
    }

    static String liteSubscribe(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        int received = 0;
        for (String round : List.of("first", "second")) {
            List<String> sent = c.fill(topic, round, 5);
            DefaultLitePullConsumer consumer = c.litePull(group);
            consumer.subscribe(topic, "*");
            consumer.start();
            Check.sameElements("messages of the " + round + " consumer", sent, poll(consumer, sent.size()));
            consumer.commitSync();
            consumer.shutdown();
            c.awaitCommitted(group, topic);
            received += sent.size();
        }
        return received + " messages, each once";
    }

    static String liteAssignAndSeek(Case c) throws Exception {
        String topic = c.topic();
        List<MessageQueue> queues = c.cluster.queues(topic);
        MessageQueue queue = queues.get(queues.size() - 1);
        Case.sent(c.producer().send(Messages.of(topic, "unassigned"), queues.get(0)));
        List<String> sent = Messages.numbered("assigned", 20);
        for (String body : sent) Case.sent(c.producer().send(Messages.of(topic, body), queue));
        DefaultLitePullConsumer consumer = c.litePull(c.group());
        consumer.start();
        Check.equal("queues", queues, consumer.fetchMessageQueues(topic).stream().sorted().toList());
        consumer.assign(List.of(queue));
        Check.equal("messages", sent, poll(consumer, 20));
        consumer.seek(queue, 13);
        Check.equal("messages after seeking to 13", sent.subList(13, 20), poll(consumer, 7));
        consumer.seekToBegin(queue);
        Check.equal("messages after seeking to the beginning", sent, poll(consumer, 20));
        Check.fails("seeking beyond the end", MQClientException.class, () -> consumer.seek(queue, 21));
        long boundary = OffsetCases.timeBoundary();
        Case.sent(c.producer().send(Messages.of(topic, "new"), queue));
        Check.equal("messages at the end", List.of("new"), poll(consumer, 1));
        Check.equal("offset for a timestamp", 20L, consumer.offsetForTimestamp(queue, boundary));
        return "3 passes over one queue";
    }

    private static void checkPull(String what, PullResult result, PullStatus status, long next, List<String> bodies) {
        Check.equal("status, next offset and messages of " + what, List.of(status, next, bodies),
            List.of(result.getPullStatus(), result.getNextBeginOffset(), result.getMsgFoundList() == null ? List.of() : Messages.bodies(result.getMsgFoundList())));
    }

    static String pull(Case c) throws Exception {
        String topic = c.topic();
        DefaultMQPullConsumer consumer = c.startPull(c.group());
        List<MessageQueue> queues = c.cluster.queues(topic);
        Check.equal("queues", queues, consumer.fetchSubscribeMessageQueues(topic).stream().sorted().toList());
        MessageQueue queue = queues.get(queues.size() - 1);
        checkPull("a pull from an empty queue", consumer.pull(queue, "*", 0, 32), PullStatus.NO_NEW_MSG, 0, List.of());
        List<String> sent = Messages.numbered("pull", 10);
        for (String body : sent) Case.sent(c.producer().send(new Message(topic, body, body.getBytes(StandardCharsets.UTF_8)), queue));
        Check.await("the max offset to reach 10", () -> consumer.maxOffset(queue) == 10);
        Check.equal("min offset", 0L, consumer.minOffset(queue));

        PullResult some = consumer.pull(queue, "*", 2, 3);
        checkPull("a pull of 3", some, PullStatus.FOUND, 5, sent.subList(2, 5));
        Check.equal("min and max offset of the response", List.of(0L, 10L), List.of(some.getMinOffset(), some.getMaxOffset()));
        checkPull("a pull by tag", consumer.pull(queue, "pull-4 || pull-7", 0, 32), PullStatus.FOUND, 10, List.of("pull-4", "pull-7"));
        checkPull("a pull without a match", consumer.pull(queue, "absent", 0, 32), PullStatus.NO_MATCHED_MSG, 10, List.of());
        checkPull("a pull at the end", consumer.pull(queue, "*", 10, 32), PullStatus.NO_NEW_MSG, 10, List.of());
        checkPull("a pull beyond the end", consumer.pull(queue, "*", 99, 32), PullStatus.OFFSET_ILLEGAL, 10, List.of());

        // An explicit commit may also lower the offset.
        for (long offset : List.of(7L, 3L)) {
            consumer.getDefaultMQPullConsumerImpl().updateConsumeOffsetToBroker(queue, offset, false);
            Check.equal("committed offset", offset, consumer.fetchConsumeOffset(queue, true));
        }
        return "every pull status, and commits";
    }

    /** A broker that only looked again when the poll expires would take 20 s. */
    static String longPoll(Case c) throws Exception {
        String topic = c.topic();
        DefaultMQPullConsumer consumer = c.startPull(c.group());
        List<Long> millis = new ArrayList<>();
        for (MessageQueue queue : c.cluster.queues(topic)) {
            FutureTask<PullResult> poll = new FutureTask<>(() -> consumer.pullBlockIfNotFound(queue, "*", 0, 32));
            new Thread(poll).start();
            Check.fails("a long poll on an empty queue", TimeoutException.class, () -> poll.get(700, TimeUnit.MILLISECONDS));
            Case.sent(c.producer().send(Messages.of(topic, "wake"), queue));
            long sent = System.nanoTime();
            checkPull("a long poll", poll.get(), PullStatus.FOUND, 1, List.of("wake"));
            millis.add((System.nanoTime() - sent) / 1_000_000);
        }
        millis.sort(null);
        Check.that(millis.get(millis.size() / 2) < 1000 && millis.get(millis.size() - 1) < 10_000, "long polls returned " + millis + " ms after the send");
        return "returned " + millis + " ms after the send";
    }

    /** A slave may lag, with messages and also with topics and groups. */
    private static boolean caughtUp(DefaultMQPullConsumer consumer, MessageQueue queue, long end) throws Exception {
        try {
            return consumer.pull(queue, "*", 0, 32).getNextBeginOffset() == end;
        } catch (MQBrokerException e) {
            if (e.getResponseCode() == Cluster.TOPIC_NOT_EXIST || e.getResponseCode() == SUBSCRIPTION_GROUP_NOT_EXIST) return false;
            throw e;
        }
    }

    static String slaveRead(Case c) throws Exception {
        String topic = c.topic();
        List<MessageQueue> queues = c.cluster.queues(topic);
        boolean hasSlaves = c.cluster.admin.examineBrokerClusterInfo().getBrokerAddrTable().values().stream().allMatch(data -> data.getBrokerAddrs().size() > 1);
        if (!hasSlaves) throw new Case.Skipped("a broker group has no slave");
        c.stored(topic, c.fill(topic, "replicated", 5).size());
        DefaultMQPullConsumer consumer = c.startPull(c.group());
        PullAPIWrapper pulls = consumer.getDefaultMQPullConsumerImpl().getPullAPIWrapper();
        pulls.setConnectBrokerByUser(true);
        MQClientInstance client = MQClientManager.getInstance().getOrCreateMQClientInstance(consumer);
        Check.await("slaves in the route", () -> {
            client.updateTopicRouteInfoFromNameServer(topic);
            return client.getAnExistTopicRouteData(topic).getBrokerDatas().stream().allMatch(data -> data.getBrokerAddrs().size() > 1);
        });
        int reads = 0;
        for (MessageQueue queue : queues) {
            List<String> expected = Messages.bodies(c.read(queue, 0));
            Map<Long, String> addresses = new HashMap<>(client.getAnExistTopicRouteData(topic).getBrokerDatas().stream()
                .filter(data -> data.getBrokerName().equals(queue.getBrokerName())).findAny().orElseThrow().getBrokerAddrs());
            String master = addresses.remove(MixAll.MASTER_ID);
            Check.that(!addresses.isEmpty() && !addresses.containsValue(master), "slaves of " + master + " in the route: " + addresses);
            for (long id : addresses.keySet()) {
                pulls.setDefaultBrokerId(id);
                Check.equal("address of broker id " + id, addresses.get(id), client.findBrokerAddressInSubscribe(queue.getBrokerName(), id, false).getBrokerAddr());
                Check.await("the messages of " + queue + " from broker id " + id, () -> caughtUp(consumer, queue, expected.size()));
                checkPull("a pull from broker id " + id, consumer.pull(queue, "*", 0, 32), PullStatus.FOUND, expected.size(), expected);
                reads++;
            }
        }
        return reads + " reads from slaves";
    }
}
