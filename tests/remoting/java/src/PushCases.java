import java.nio.charset.StandardCharsets;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiPredicate;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Push consumers with concurrent listeners. */
final class PushCases {
    private static final int SUBSCRIPTION_PARSE_FAILED = 23;
    /** Below the client's own rebalance interval of 20 s, so only the broker's notification is fast enough. */
    private static final int NOTIFIED_SECONDS = 15;

    private PushCases() {}

    static String concurrent(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        List<String> backlog = c.fill(topic, "backlog", 10), live = Messages.numbered("live", 40);
        DefaultMQPushConsumer consumer = c.push(group, topic);
        Inbox inbox = Case.listen(consumer);
        inbox.await(backlog);
        Map<String, SendResult> results = new HashMap<>();
        for (String body : live) {
            Message message = new Message(topic, "tag", "key-" + body, body.getBytes(StandardCharsets.UTF_8));
            message.putUserProperty("copy", body);
            results.put(body, c.send(message));
        }
        Case.expectExactly(consumer, inbox, Messages.concat(backlog, live));
        for (String body : live) {
            MessageExt m = inbox.deliveries(body).get(0).message();
            Check.equal("id, queue, tag, keys and property", List.of(results.get(body).getMsgId(), results.get(body).getMessageQueue(), "tag", "key-" + body, body),
                Arrays.asList(m.getMsgId(), Messages.queue(m), m.getTags(), m.getKeys(), m.getUserProperty("copy")));
        }
        c.awaitCommitted(group, topic);
        return inbox.messages().size() + " messages, each once";
    }

    static String broadcast(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        List<String> backlog = c.fill(topic, "backlog", 3);
        Map<DefaultMQPushConsumer, Inbox> consumers = new HashMap<>();
        for (int n = 0; n < 2; n++) {
            DefaultMQPushConsumer consumer = c.push(group, topic);
            Release.broadcast(consumer);
            consumers.put(consumer, Case.listen(consumer));
        }
        List<String> all = Messages.concat(backlog, c.fill(topic, "live", 3));
        for (var entry : consumers.entrySet()) Case.expectExactly(entry.getKey(), entry.getValue(), all);
        return "both consumers received " + all.size() + " messages";
    }

    /** Each queue ends with a matching message, so the consumer has passed all the others when it has received those. */
    private static String filter(Case c, MessageSelector selector, BiPredicate<String, Integer> matches) throws Exception {
        String topic = c.topic();
        List<String> expected = new ArrayList<>();
        // "Aa" and "BB" have the same hash code.
        List<String> tags = Arrays.asList(null, "BB", "other", "red", "Aa");
        int sent = 0;
        for (MessageQueue queue : c.cluster.queues(topic)) {
            for (int n = 0; n < 10; n++) {
                String tag = tags.get(n % tags.size()), body = sent++ + ":" + tag + ":" + n;
                Message message = Messages.of(topic, body);
                if (tag != null) message.setTags(tag);
                message.putUserProperty("n", String.valueOf(n));
                Case.sent(c.producer().send(message, queue));
                if (matches.test(tag, n)) expected.add(body);
            }
        }
        DefaultMQPushConsumer consumer = c.push(c.group(), topic);
        consumer.subscribe(topic, selector);
        Case.expectExactly(consumer, Case.listen(consumer), expected);
        return expected.size() + " of " + sent + " messages";
    }

    static String tagFilter(Case c) throws Exception {
        return filter(c, MessageSelector.byTag("Aa || red"), (tag, n) -> "Aa".equals(tag) || "red".equals(tag));
    }

    static String sqlFilter(Case c) throws Exception {
        return filter(c, MessageSelector.bySql("(TAGS IS NOT NULL AND TAGS IN ('Aa', 'red') AND n > 3) OR (n BETWEEN 0 AND 1 AND absent IS NULL)"),
            (tag, n) -> ("Aa".equals(tag) || "red".equals(tag)) && n > 3 || n <= 1);
    }

    static String invalidSql(Case c) throws Exception {
        String topic = c.topic();
        DefaultMQPushConsumer consumer = c.push(c.group(), topic);
        consumer.subscribe(topic, MessageSelector.bySql("n > AND ("));
        MQClientException error = Check.fails("starting with invalid SQL", MQClientException.class, () -> Case.listen(consumer));
        Check.equal("response code", SUBSCRIPTION_PARSE_FAILED, error.getResponseCode());
        return error.getErrorMessage().lines().findFirst().orElseThrow();
    }

    static String retryToDeadLetter(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        DefaultMQPushConsumer consumer = c.push(group, topic);
        consumer.setMaxReconsumeTimes(2);
        Inbox inbox = new Inbox();
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            inbox.add(messages);
            context.setDelayLevelWhenNextConsume(1);
            String body = Messages.body(messages.get(0));
            boolean fails = body.equals("poison") || body.equals("flaky") && messages.get(0).getReconsumeTimes() == 0;
            return fails ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        Message poison = new Message(topic, "tag", "key", "poison".getBytes(StandardCharsets.UTF_8));
        poison.putUserProperty("text", "值");
        SendResult result = c.send(poison);
        c.spread(topic, List.of("good", "flaky"));
        List<String> expected = List.of("good", "flaky", "flaky", "poison", "poison", "poison");
        inbox.await(expected, 2 * Check.WAIT_SECONDS);
        MessageExt dead = Messages.only("dead letters", c.stored(MixAll.getDLQTopic(group), 1));
        Case.expectExactly(consumer, inbox, expected);

        List<Inbox.Delivery> attempts = inbox.deliveries("poison");
        Check.equal("reconsume times", List.of(0, 1, 2), attempts.stream().map(Inbox.Delivery::reconsumeTimes).toList());
        for (int n = 0; n < attempts.size(); n++) {
            MessageExt m = attempts.get(n).message();
            Check.equal("topic, id, tag, keys and property of attempt " + n, List.of(topic, result.getMsgId(), "tag", "key", "值"),
                Arrays.asList(m.getTopic(), m.getMsgId(), m.getTags(), m.getKeys(), m.getUserProperty("text")));
            if (n > 0) Check.that(attempts.get(n).atMillis() - attempts.get(n - 1).atMillis() >= 1000, "attempt " + n + " came before the delay of 1 s");
        }
        Check.equal("topic, body, id, tag and property of the dead letter", List.of(MixAll.getDLQTopic(group), "poison", result.getMsgId(), "tag", "值"),
            Arrays.asList(dead.getTopic(), Messages.body(dead), dead.getMsgId(), dead.getTags(), dead.getUserProperty("text")));
        Check.equal("RETRY_TOPIC of the dead letter", topic, dead.getProperty(MessageConst.PROPERTY_RETRY_TOPIC));
        // RaftMQ names the original by its message id and RocketMQ by its offset message id. Tools look up either.
        String origin = dead.getProperty(MessageConst.PROPERTY_ORIGIN_MESSAGE_ID);
        Check.that(result.getMsgId().equals(origin) || result.getOffsetMsgId().equals(origin), "ORIGIN_MESSAGE_ID " + origin + " is no id of " + result);
        Check.equal("reconsume times of the dead letter", 3, dead.getReconsumeTimes());
        c.awaitCommitted(group, topic);
        return "first retry after " + (attempts.get(1).atMillis() - attempts.get(0).atMillis()) + " ms";
    }

    /** Waits until the consumers share the topic's queues evenly, and returns the time that took in milliseconds. */
    static long awaitBalance(Case c, String topic, Collection<DefaultMQPushConsumer> consumers, int seconds) throws Exception {
        List<MessageQueue> queues = c.cluster.queues(topic);
        long start = System.currentTimeMillis();
        Supplier<List<List<MessageQueue>>> shares = () -> consumers.stream().map(consumer -> Case.assigned(consumer, topic)).toList();
        Check.await(() -> "an even assignment; queues per consumer: " + shares.get().stream().map(List::size).toList(), seconds, () -> {
            List<List<MessageQueue>> now = shares.get();
            return now.stream().flatMap(List::stream).sorted().toList().equals(queues) && now.stream().allMatch(share -> share.size() >= queues.size() / now.size());
        });
        return System.currentTimeMillis() - start;
    }

    /** Only an idle machine rebalances before the first send arrives, so any other waits for that. */
    static String startTogether(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        c.producer().fetchPublishMessageQueues(topic);
        List<DefaultMQPushConsumer> consumers = List.of(c.push(group, topic), c.push(group, topic), c.push(group, topic));
        Inbox all = new Inbox();
        long start = System.currentTimeMillis();
        for (DefaultMQPushConsumer consumer : consumers) {
            consumer.registerMessageListener(all.concurrently());
            consumer.start();
        }
        long millis = System.currentTimeMillis() - start;
        if (!"1".equals(System.getenv("MQ_SPEED_BOUNDS"))) awaitBalance(c, topic, consumers, NOTIFIED_SECONDS);
        List<String> sent = c.spread(topic, Messages.numbered("together", 100));
        all.await(sent);
        awaitBalance(c, topic, consumers, NOTIFIED_SECONDS);
        c.awaitCommitted(group, topic);
        consumers.forEach(DefaultMQPushConsumer::shutdown);
        Check.sameElements("received messages", sent, all.bodies());
        return "started within " + millis + " ms, " + all.bodies().size() + " deliveries";
    }

    /** One consumer, then three, then two. The offsets are committed before each change, so nothing may be redelivered. */
    static String rebalance(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        Deque<DefaultMQPushConsumer> running = new ArrayDeque<>();
        Inbox all = new Inbox();
        Map<String, DefaultMQPushConsumer> receivers = new ConcurrentHashMap<>();
        List<String> sent = new ArrayList<>();
        List<Long> millis = new ArrayList<>();
        for (int size : List.of(1, 3, 2)) {
            while (running.size() > size) running.removeFirst().shutdown();
            while (running.size() < size) {
                DefaultMQPushConsumer consumer = c.push(group, topic);
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                    receivers.put(Messages.body(messages.get(0)), consumer);
                    return all.concurrently().consumeMessage(messages, context);
                });
                consumer.start();
                running.addLast(consumer);
            }
            millis.add(awaitBalance(c, topic, running, size == 1 ? Check.WAIT_SECONDS : NOTIFIED_SECONDS));
            List<String> round = c.fill(topic, "of-" + size, 3);
            sent.addAll(round);
            all.await(round);
            Check.equal("consumers that received messages", size, round.stream().map(receivers::get).collect(Collectors.toSet()).size());
            c.awaitCommitted(group, topic);
        }
        running.forEach(DefaultMQPushConsumer::shutdown);
        Check.sameElements("received messages", sent, all.bodies());
        return "balanced after " + millis + " ms";
    }
}
