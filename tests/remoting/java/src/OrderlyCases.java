import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.apache.rocketmq.client.consumer.AllocateMessageQueueStrategy;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.impl.consumer.RebalanceImpl;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Push consumers with orderly listeners, which depend on the broker's queue locks. */
@SuppressWarnings("deprecation") // getDefaultMQPushConsumerImpl
final class OrderlyCases {
    /** Makes every consumer claim every queue, so that only the locks keep them apart. */
    private static final class ClaimAll implements AllocateMessageQueueStrategy {
        volatile boolean claims = true;

        @Override
        public List<MessageQueue> allocate(String group, String clientId, List<MessageQueue> queues, List<String> clientIds) {
            return claims ? queues : List.of();
        }

        @Override
        public String getName() {
            return "ALL";
        }
    }

    private OrderlyCases() {}

    private static DefaultMQPushConsumer start(DefaultMQPushConsumer consumer, MessageListenerOrderly listener) throws Exception {
        consumer.registerMessageListener(listener);
        consumer.start();
        return consumer;
    }

    /** Checks that the messages of each queue arrived once each, in the order in which Case.spread sent them. */
    private static void checkOrder(List<MessageQueue> queues, List<String> sent, Inbox inbox) {
        checkOrder(queues, sent, inbox, false);
    }

    /** With `handedOver`, one message per queue may arrive twice in a row: the client commits before it waits for its listener. */
    private static void checkOrder(List<MessageQueue> queues, List<String> sent, Inbox inbox, boolean handedOver) {
        for (int q = 0; q < queues.size(); q++) {
            MessageQueue queue = queues.get(q);
            List<String> expected = IntStream.iterate(q, n -> n < sent.size(), n -> n + queues.size()).mapToObj(sent::get).toList();
            List<String> got = new ArrayList<>(Messages.bodies(inbox.messages().stream().filter(m -> Messages.queue(m).equals(queue)).toList()));
            if (handedOver) IntStream.range(1, got.size()).filter(n -> got.get(n).equals(got.get(n - 1))).findFirst().ifPresent(n -> got.remove(n));
            Check.equal("order in " + queue, expected, got);
        }
    }

    static String order(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        List<String> backlog = c.fill(topic, "backlog", 40);
        Inbox inbox = new Inbox();
        DefaultMQPushConsumer consumer = start(c.push(group, topic), inbox.orderly());
        List<String> sent = Messages.concat(backlog, c.fill(topic, "live", 10));
        Case.expectExactly(consumer, inbox, sent);
        checkOrder(c.cluster.queues(topic), sent, inbox);
        c.awaitCommitted(group, topic);
        return sent.size() + " messages in order";
    }

    static String locks(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        List<MessageQueue> queues = c.cluster.queues(topic);
        Inbox ofFirst = new Inbox(), ofSecond = new Inbox();
        DefaultMQPushConsumer first = c.push(group, topic), second = c.push(group, topic);
        ClaimAll strategyOfFirst = new ClaimAll();
        first.setAllocateMessageQueueStrategy(strategyOfFirst);
        second.setAllocateMessageQueueStrategy(new ClaimAll());
        start(first, ofFirst.orderly());
        List<String> alone = c.fill(topic, "alone", 2);
        ofFirst.await(alone);
        start(second, ofSecond.orderly());
        for (MessageQueue queue : queues) {
            Check.that(!second.getDefaultMQPushConsumerImpl().getRebalanceImpl().lock(queue), "the second consumer got the lock of " + queue);
            Check.that(first.getDefaultMQPushConsumerImpl().getRebalanceImpl().lock(queue), "the first consumer could not renew the lock of " + queue);
        }
        List<String> contended = c.fill(topic, "contended", 2);
        ofFirst.await(contended);
        Check.equal("messages of the consumer without locks", List.of(), ofSecond.bodies());
        // A shutdown alone would not do: it unlocks before it commits, and 5.5.0 may renew the locks afterwards.
        // The periodic renewal takes this monitor. It could otherwise lock a queue between its unlock and its removal.
        synchronized (first.getDefaultMQPushConsumerImpl().getConsumeMessageService()) {
            strategyOfFirst.claims = false;
            RebalanceImpl rebalance = first.getDefaultMQPushConsumerImpl().getRebalanceImpl();
            Check.await("the first consumer to release its queues", () -> {
                rebalance.getmQClientFactory().rebalanceImmediately();
                return rebalance.getProcessQueueTable().isEmpty();
            });
        }
        Case.expectExactly(first, ofFirst, Messages.concat(alone, contended));
        long stopped = System.currentTimeMillis();
        List<String> later = c.fill(topic, "later", 2);
        // Below the lifetime of a lock (60 s), so the unlock must have worked.
        ofSecond.await(later, 45);
        long millis = System.currentTimeMillis() - stopped;
        Case.expectExactly(second, ofSecond, later);
        checkOrder(queues, later, ofSecond);
        return "taken over after " + millis + " ms";
    }

    /** A second consumer joins while messages flow. */
    static String rebalance(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        List<MessageQueue> queues = c.cluster.queues(topic);
        Inbox all = new Inbox(), ofSecond = new Inbox();
        Set<MessageQueue> busy = ConcurrentHashMap.newKeySet(), shared = ConcurrentHashMap.newKeySet();
        MessageListenerOrderly listener = (messages, context) -> {
            if (!busy.add(context.getMessageQueue())) shared.add(context.getMessageQueue());
            all.add(messages);
            // Gives another consumer of the queue the time to overlap.
            LockSupport.parkNanos(20_000_000);
            busy.remove(context.getMessageQueue());
            return ConsumeOrderlyStatus.SUCCESS;
        };
        DefaultMQPushConsumer first = start(c.push(group, topic), listener);
        List<String> sent = new ArrayList<>(c.fill(topic, "before", 10));
        all.await(sent.subList(0, queues.size()));
        DefaultMQPushConsumer second = start(c.push(group, topic), (messages, context) -> {
            ofSecond.add(messages);
            return listener.consumeMessage(messages, context);
        });
        long joined = System.currentTimeMillis();
        Check.await(() -> "the second consumer to receive from half of the queues", 2 * Check.WAIT_SECONDS, () -> {
            sent.addAll(c.fill(topic, "after-" + sent.size(), 1));
            return ofSecond.messages().stream().map(Messages::queue).distinct().count() >= queues.size() / 2;
        });
        long millis = System.currentTimeMillis() - joined;
        all.await(sent);
        Check.equal("queues that both consumers processed at once", Set.of(), shared);
        checkOrder(queues, sent, all, true);
        Check.equal("queues of both consumers", queues, Stream.of(first, second).flatMap(consumer -> Case.assigned(consumer, topic).stream()).sorted().toList());
        return sent.size() + " messages in order; handed over after " + millis + " ms";
    }

    /** The client retries in place, and then sends a copy to the retry topic, which the broker turns into a dead letter. */
    static String suspendToDeadLetter(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        MessageQueue queue = c.cluster.queues(topic).get(0);
        for (String body : List.of("before", "poison", "after")) Case.sent(c.producer().send(Messages.of(topic, body), queue));
        Inbox inbox = new Inbox();
        DefaultMQPushConsumer consumer = c.push(group, topic);
        consumer.setMaxReconsumeTimes(2);
        consumer.setSuspendCurrentQueueTimeMillis(500);
        start(consumer, (messages, context) -> {
            inbox.add(messages);
            return Messages.body(messages.get(0)).equals("poison") ? ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT : ConsumeOrderlyStatus.SUCCESS;
        });
        inbox.await(List.of("after"));
        MessageExt dead = Messages.only("dead letters", c.stored(MixAll.getDLQTopic(group), 1));
        consumer.shutdown();
        Check.equal("deliveries", List.of("before", "poison", "poison", "poison", "after"), inbox.bodies());
        Check.equal("reconsume times", List.of(0, 1, 2), inbox.deliveries("poison").stream().map(Inbox.Delivery::reconsumeTimes).toList());
        Check.equal("body of the dead letter", "poison", Messages.body(dead));
        Check.equal("RETRY_TOPIC of the dead letter", topic, dead.getProperty(MessageConst.PROPERTY_RETRY_TOPIC));
        return "3 attempts, then a dead letter";
    }
}
