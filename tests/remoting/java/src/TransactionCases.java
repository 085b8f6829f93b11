import static org.apache.rocketmq.client.producer.LocalTransactionState.COMMIT_MESSAGE;
import static org.apache.rocketmq.client.producer.LocalTransactionState.ROLLBACK_MESSAGE;
import static org.apache.rocketmq.client.producer.LocalTransactionState.UNKNOW;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.common.message.MessageExt;

/** Transactional messages. The brokers should check transactions after a few seconds, or these cases time out. */
final class TransactionCases {
    /** Decides by message body, and records the checks. */
    private record Listener(Function<String, LocalTransactionState> execute, Function<String, LocalTransactionState> check, Inbox checks)
        implements TransactionListener {
        @Override
        public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
            return execute.apply(Messages.body(message));
        }

        @Override
        public LocalTransactionState checkLocalTransaction(MessageExt message) {
            checks.add(List.of(message));
            return check.apply(Messages.body(message));
        }
    }

    private TransactionCases() {}

    private static TransactionMQProducer start(Case c, String group, Listener listener) throws Exception {
        TransactionMQProducer producer = new TransactionMQProducer(group, Credentials.USER);
        producer.setTransactionListener(listener);
        // RocketMQ checks only producers that have sent a heartbeat since they learned the route.
        producer.setHeartbeatBrokerInterval(2000);
        return c.start(producer);
    }

    private static SendResult send(TransactionMQProducer producer, String topic, String body) throws Exception {
        Message message = Messages.of(topic, body);
        message.setTags("transaction");
        message.putUserProperty("copy", body);
        return Case.sent(producer.sendMessageInTransaction(message, null));
    }

    private static void checkMessage(SendResult result, MessageExt m) {
        Check.equal("message id", result.getMsgId(), m.getProperty(MessageConst.PROPERTY_UNIQ_CLIENT_MESSAGE_ID_KEYIDX));
        Check.equal("topic", result.getMessageQueue().getTopic(), m.getTopic());
        Check.equal("queue id", result.getMessageQueue().getQueueId(), m.getQueueId());
        Check.equal("tag", "transaction", m.getTags());
        Check.equal("property", Messages.body(m), m.getUserProperty("copy"));
    }

    /** Checks never decide here, so only the producer's own commit can make a message visible. */
    static String commit(Case c) throws Exception {
        String topic = c.topic();
        TransactionMQProducer producer = start(c, c.uniqueName(),
            new Listener(body -> body.equals("open") ? UNKNOW : COMMIT_MESSAGE, body -> UNKNOW, new Inbox()));
        send(producer, topic, "open");
        List<String> bodies = Messages.numbered("commit", 12);
        Map<String, SendResult> results = new HashMap<>();
        for (String body : bodies) results.put(body, send(producer, topic, body));
        for (MessageExt m : c.expectStored(topic, bodies)) checkMessage(results.get(Messages.body(m)), m);
        return bodies.size() + " committed, 1 invisible";
    }

    /** A lost rollback would be checked and committed, like the marker that follows it in every queue. */
    static String rollback(Case c) throws Exception {
        String topic = c.topic();
        int queues = c.cluster.queues(topic).size();
        AtomicBoolean allSent = new AtomicBoolean();
        TransactionMQProducer producer = start(c, c.uniqueName(),
            new Listener(body -> body.startsWith("rollback") ? ROLLBACK_MESSAGE : UNKNOW, body -> allSent.get() ? COMMIT_MESSAGE : UNKNOW, new Inbox()));
        List<String> markers = Messages.numbered("marker", queues);
        for (String body : Messages.concat(Messages.numbered("rollback", queues), markers)) send(producer, topic, body);
        allSent.set(true);
        c.expectStored(topic, markers);
        return queues + " rolled back";
    }

    static String checkBack(Case c) throws Exception {
        String topic = c.topic();
        Inbox checks = new Inbox();
        TransactionMQProducer producer = start(c, c.uniqueName(), new Listener(body -> UNKNOW, body -> switch (body) {
            case "rollback" -> ROLLBACK_MESSAGE;
            case "second check" -> checks.deliveries(body).size() < 2 ? UNKNOW : COMMIT_MESSAGE;
            default -> COMMIT_MESSAGE;
        }, checks));
        Map<String, SendResult> results = new HashMap<>();
        for (String body : List.of("rollback", "first check", "second check")) results.put(body, send(producer, topic, body));
        checks.await(List.of("rollback", "first check", "second check", "second check"));
        for (MessageExt m : checks.messages()) {
            checkMessage(results.get(Messages.body(m)), m);
            Check.equal("transaction id", results.get(Messages.body(m)).getMsgId(), m.getTransactionId());
        }
        for (MessageExt m : c.expectStored(topic, List.of("first check", "second check"))) checkMessage(results.get(Messages.body(m)), m);
        return checks.messages().size() + " checks";
    }

    /** The second producer sends no transactional message, so the brokers know it from its heartbeats only. */
    static String checkByOtherProducer(Case c) throws Exception {
        String topic = c.topic(), group = c.uniqueName();
        TransactionMQProducer first = start(c, group, new Listener(body -> UNKNOW, body -> UNKNOW, new Inbox()));
        List<String> bodies = Messages.numbered("orphan", c.cluster.queues(topic).size());
        for (String body : bodies) send(first, topic, body);
        first.shutdown();
        Inbox checks = new Inbox();
        TransactionMQProducer second = start(c, group, new Listener(body -> UNKNOW, body -> COMMIT_MESSAGE, checks));
        Case.sent(second.send(Messages.of(topic, "plain")));
        checks.await(bodies);
        c.expectStored(topic, Messages.concat(bodies, List.of("plain")));
        return bodies.size() + " committed by the other producer";
    }
}
