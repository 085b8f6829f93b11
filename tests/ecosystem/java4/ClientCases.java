import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** An application of the Java client 4.3.2, which connects to the VIP ports by default. Its groups are named after their topics. */
final class ClientCases {
    private static final int SEND_MS = 30_000;
    private static final DefaultMQProducer PRODUCER = new DefaultMQProducer("java4-producer");

    private ClientCases() {}

    public static void main(String[] args) throws Exception {
        Cases cases = new Cases();
        Check.that(PRODUCER.isVipChannelEnabled(), "the client does not use the VIP channel");
        PRODUCER.setSendMsgTimeout(SEND_MS);
        PRODUCER.start();
        cases.add("send", ClientCases::send);
        cases.add("auto_create_topic", ClientCases::autoCreateTopic);
        cases.add("batch", ClientCases::batch);
        cases.add("delay", ClientCases::delay);
        cases.add("transaction", ClientCases::transaction);
        cases.add("orderly", ClientCases::orderly);
        cases.add("sql", ClientCases::sql);
        cases.add("dead_letter", ClientCases::deadLetter);
        cases.add("query", ClientCases::query);
        cases.runAndExit();
    }

    private static DefaultMQPushConsumer consumer(String group, String topic) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group);
        consumer.setInstanceName(group);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        return consumer;
    }

    private static Inbox start(DefaultMQPushConsumer consumer) throws Exception {
        Inbox inbox = new Inbox();
        consumer.registerMessageListener(inbox.concurrently());
        consumer.start();
        return inbox;
    }

    private static Inbox consume(String topic) throws Exception {
        return start(consumer(topic, topic));
    }

    private static void receives(Inbox inbox, List<String> bodies) throws Exception {
        inbox.await(bodies);
        Check.sameElements("received", bodies, inbox.bodies());
    }

    private static void send() throws Exception {
        String topic = "java4-send";
        Inbox inbox = consume(topic);
        List<String> bodies = Cases.numbered("sync-", 30);
        bodies.add("compressible text ".repeat(10_000));
        for (String body : bodies) PRODUCER.send(Messages.of(topic, body));
        CompletableFuture<SendResult> async = new CompletableFuture<>();
        PRODUCER.send(Messages.of(topic, "async"), new SendCallback() {
            @Override
            public void onSuccess(SendResult result) {
                async.complete(result);
            }

            @Override
            public void onException(Throwable error) {
                async.completeExceptionally(error);
            }
        });
        String id = async.get(SEND_MS, TimeUnit.MILLISECONDS).getMsgId();
        PRODUCER.sendOneway(Messages.of(topic, "one-way"));
        bodies.addAll(List.of("async", "one-way"));
        receives(inbox, bodies);
        Check.equal("id", id, inbox.deliveries("async").get(0).message().getMsgId());
    }

    private static void autoCreateTopic() throws Exception {
        PRODUCER.send(Messages.of("java4-new", "first"));
        awaitRoute("java4-new");
        receives(consume("java4-new"), List.of("first"));
    }

    /** A consumer that starts before its topic has a route would wait for 30 s. */
    private static void awaitRoute(String topic) throws Exception {
        Check.await("the route of " + topic, () -> {
            try {
                return !PRODUCER.fetchPublishMessageQueues(topic).isEmpty();
            } catch (MQClientException e) {
                return false;
            }
        });
    }

    private static void batch() throws Exception {
        List<String> bodies = Cases.numbered("batch-", 100);
        PRODUCER.send(bodies.stream().map(body -> Messages.of("java4-batch", body)).toList());
        Inbox inbox = consume("java4-batch");
        receives(inbox, bodies);
        for (MessageExt m : inbox.messages()) Check.equal("body at its offset", "batch-" + m.getQueueOffset(), Messages.body(m));
    }

    private static void delay() throws Exception {
        Inbox inbox = consume("java4-delay");
        Message message = Messages.of("java4-delay", "later");
        message.setDelayTimeLevel(2);
        long start = System.currentTimeMillis();
        PRODUCER.send(message);
        receives(inbox, List.of("later"));
        long delay = inbox.deliveries("later").get(0).atMillis() - start;
        Check.that(delay >= 5000, "level 2 arrived after " + delay + " ms");
    }

    /** Each body names its outcome and who decides it. */
    private static void transaction() throws Exception {
        Set<String> checked = ConcurrentHashMap.newKeySet();
        TransactionMQProducer producer = new TransactionMQProducer("java4-transactions");
        producer.setSendMsgTimeout(SEND_MS);
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return Messages.body(message).endsWith("check") ? LocalTransactionState.UNKNOW : outcome(message);
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                checked.add(Messages.body(message));
                return outcome(message);
            }

            private LocalTransactionState outcome(Message message) {
                return Messages.body(message).startsWith("commit") ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE;
            }
        });
        producer.start();
        Inbox inbox = consume("java4-transaction");
        for (String body : List.of("rollback", "rollback at check", "commit", "commit at check")) {
            producer.sendMessageInTransaction(Messages.of("java4-transaction", body), null);
        }
        Check.await("both checks", () -> checked.containsAll(List.of("rollback at check", "commit at check")));
        // Gives the rollback time to have a wrong effect.
        Thread.sleep(2000);
        receives(inbox, List.of("commit", "commit at check"));
    }

    private static void orderly() throws Exception {
        List<String> all = new ArrayList<>();
        for (int i = 0; i < 60; i++) {
            all.add(i % 6 + ":" + i);
            PRODUCER.send(Messages.of("java4-orderly", all.get(i)), (queues, message, order) -> queues.get((Integer) order % queues.size()), i % 6);
        }
        Inbox inbox = new Inbox();
        DefaultMQPushConsumer consumer = consumer("java4-orderly", "java4-orderly");
        consumer.registerMessageListener(inbox.orderly());
        consumer.start();
        receives(inbox, all);
        for (String order : Cases.numbered("", 6)) {
            Check.equal("order " + order, all.stream().filter(body -> body.startsWith(order)).toList(),
                inbox.bodies().stream().filter(body -> body.startsWith(order)).toList());
        }
    }

    private static void sql() throws Exception {
        DefaultMQPushConsumer consumer = consumer("java4-sql", "java4-sql");
        consumer.subscribe("java4-sql", MessageSelector.bySql("n >= 12"));
        Inbox inbox = start(consumer);
        List<String> bodies = Cases.numbered("sql-", 24);
        for (int n = 0; n < bodies.size(); n++) {
            Message message = Messages.of("java4-sql", bodies.get(n));
            message.putUserProperty("n", String.valueOf(n));
            PRODUCER.send(message);
        }
        receives(inbox, bodies.subList(12, 24));
    }

    private static void deadLetter() throws Exception {
        String topic = "java4-dead-letter";
        Inbox attempts = new Inbox();
        DefaultMQPushConsumer consumer = consumer(topic, topic);
        consumer.setMaxReconsumeTimes(2);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            attempts.add(messages);
            context.setDelayLevelWhenNextConsume(1);
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        });
        consumer.start();
        String id = PRODUCER.send(Messages.of(topic, "poison")).getMsgId();
        attempts.await(List.of("poison", "poison", "poison"));
        awaitRoute("%DLQ%" + topic);
        Inbox dead = start(consumer("java4-dead-letter-reader", "%DLQ%" + topic));
        receives(dead, List.of("poison"));
        Check.equal("id of the dead letter", id, dead.messages().get(0).getMsgId());
        Check.equal("reconsume times", List.of(0, 1, 2), attempts.deliveries("poison").stream().map(Inbox.Delivery::reconsumeTimes).toList());
    }

    private static void query() throws Exception {
        String topic = "java4-query";
        PRODUCER.send(Messages.of(topic, "other"));
        Message message = Messages.of(topic, "wanted");
        message.setKeys("order-7");
        SendResult sent = PRODUCER.send(message);
        List<MessageExt> byKey = new ArrayList<>();
        Check.await("the message with the key", () -> {
            try {
                return byKey.addAll(PRODUCER.queryMessage(topic, "order-7", 10, 0, Long.MAX_VALUE).getMessageList());
            } catch (MQClientException e) {
                return false;
            }
        });
        Check.equal("by key", List.of("wanted"), Messages.bodies(byKey));
        Check.equal("by offset id", "wanted", Messages.body(PRODUCER.viewMessage(sent.getOffsetMsgId())));
        // viewMessage(topic, id) would first take the id for an address and connect to it.
        Check.equal("by id", "wanted", Messages.body(PRODUCER.getDefaultMQProducerImpl().queryMessageByUniqKey(topic, sent.getMsgId())));
        Check.equal("maximum offset", sent.getQueueOffset() + 1, PRODUCER.maxOffset(sent.getMessageQueue()));
        Check.equal("offset by time", 0L, PRODUCER.searchOffset(sent.getMessageQueue(), 0));
    }
}
