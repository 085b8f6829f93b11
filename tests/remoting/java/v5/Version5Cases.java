import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;

/** Features that only the 5.x client has. */
final class Version5Cases {
    /** RocketMQ rounds delivery times down to its timer's precision. */
    private static final long PRECISION_MS = 1000;

    private Version5Cases() {}

    static String timer(Case c) throws Exception {
        String topic = c.topic();
        Inbox inbox = SendCases.warmInbox(c, topic);
        long start = System.currentTimeMillis();
        Message at = Messages.of(topic, "at"), seconds = Messages.of(topic, "seconds"), millis = Messages.of(topic, "millis");
        at.setDeliverTimeMs(start + 4000);
        seconds.setDelayTimeSec(4);
        millis.setDelayTimeMs(4000);
        Map<String, SendResult> results = Map.of("at", c.send(at), "seconds", c.send(seconds), "millis", c.send(millis));
        List<Long> lateness = new ArrayList<>();
        for (String body : results.keySet()) lateness.add(SendCases.checkArrival(inbox, body, results.get(body), start + 4000 - PRECISION_MS) - PRECISION_MS);
        return "late by " + lateness + " ms";
    }

    /** The message that stays is due later in the same queue, so the recalled one would have arrived before it. */
    static String recall(Case c) throws Exception {
        String topic = c.topic();
        List<MessageQueue> queues = c.cluster.queues(topic);
        MessageQueue queue = queues.get(queues.size() - 1);
        DefaultMQProducer producer = c.producer();
        Message recalled = Messages.of(topic, "recalled"), kept = Messages.of(topic, "kept");
        recalled.setDelayTimeSec(10);
        kept.setDelayTimeSec(12);
        SendResult result = Case.sent(producer.send(recalled, queue));
        Check.that(result.getRecallHandle() != null, "the send result has no recall handle");
        Check.equal("id of the recalled message", result.getMsgId(), producer.recallMessage(topic, result.getRecallHandle()));
        Case.sent(producer.send(kept, queue));
        c.expectStored(topic, List.of("kept"));
        return "1 recalled, 1 delivered";
    }

    /** Without client rebalancing the consumers ask the broker for their queues, and it assigns them in pull mode. */
    static String brokerAssignment(Case c) throws Exception {
        String topic = c.topic(), group = c.group();
        Inbox inbox = new Inbox();
        List<DefaultMQPushConsumer> consumers = List.of(c.push(group, topic), c.push(group, topic));
        for (DefaultMQPushConsumer consumer : consumers) {
            consumer.setClientRebalance(false);
            consumer.registerMessageListener(inbox.concurrently());
            consumer.start();
        }
        PushCases.awaitBalance(c, topic, consumers, Check.WAIT_SECONDS);
        List<String> sent = c.fill(topic, "assigned", 5);
        inbox.await(sent);
        c.awaitCommitted(group, topic);
        consumers.forEach(DefaultMQPushConsumer::shutdown);
        Check.sameElements("received messages", sent, inbox.bodies());
        return sent.size() + " messages shared by 2 consumers";
    }
}
