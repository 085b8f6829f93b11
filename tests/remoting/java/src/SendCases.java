import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.EnumMap;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.Stream;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.RequestTimeoutException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.client.trace.TraceContext;
import org.apache.rocketmq.client.trace.TraceDataEncoder;
import org.apache.rocketmq.client.trace.TraceType;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.UtilAll;
import org.apache.rocketmq.common.compression.CompressionType;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageClientIDSetter;
import org.apache.rocketmq.common.message.MessageDecoder;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.common.topic.TopicValidator;

/** Producer features. */
final class SendCases {
    private static final int MESSAGE_ILLEGAL = 13;
    private static final int BODY_BYTES_MAX = 4 << 20;

    private SendCases() {}

    static String sync(Case c) throws Exception {
        String topic = c.topic();
        List<MessageQueue> queues = c.cluster.queues(topic);
        List<String> bodies = Messages.numbered("正文", 5 * queues.size());
        Map<String, SendResult> results = new HashMap<>();
        long start = System.currentTimeMillis();
        for (String body : bodies) {
            Message message = Messages.of(topic, body);
            message.setTags("tag-" + body);
            message.setKeys(List.of("key", body));
            message.setFlag(-7);
            message.putUserProperty("text", "a=b; \"ü\" 值\n" + body);
            results.put(body, c.send(message));
        }
        long end = System.currentTimeMillis();
        List<MessageExt> stored = c.expectStored(topic, bodies);
        for (MessageExt m : stored) {
            String body = Messages.body(m);
            checkResult(results.get(body), m);
            Check.equal("log offset", Messages.logOffset(results.get(body).getOffsetMsgId()), m.getCommitLogOffset());
            Check.equal("tag", "tag-" + body, m.getTags());
            Check.equal("keys", "key " + body, m.getKeys());
            Check.equal("flag", -7, m.getFlag());
            Check.equal("property", "a=b; \"ü\" 值\n" + body, m.getUserProperty("text"));
            Check.equal("reconsume times", 0, m.getReconsumeTimes());
            Check.equal("body CRC", UtilAll.crc32(m.getBody()), m.getBodyCRC());
            Check.that(start <= m.getBornTimestamp() && m.getBornTimestamp() <= end, "born timestamp " + m.getBornTimestamp() + " is outside " + start + ".." + end);
            Check.that(Math.abs(m.getStoreTimestamp() - m.getBornTimestamp()) < Case.REQUEST_MS, "store timestamp " + m.getStoreTimestamp() + " is far from " + m.getBornTimestamp());
        }
        // Tools connect to the address in an offset message id.
        MessageExt last = stored.get(stored.size() - 1);
        for (SocketAddress host : List.of(last.getStoreHost(), MessageDecoder.decodeMessageId(results.get(Messages.body(last)).getOffsetMsgId()).getAddress())) {
            Check.await("the store host " + host + " to appear in the route", () -> c.cluster.addresses(Messages.queue(last)).values().stream()
                .anyMatch(address -> address.endsWith(":" + ((InetSocketAddress) host).getPort())));
        }
        Check.equal("queues used", queues, stored.stream().map(Messages::queue).distinct().toList());
        return bodies.size() + " messages in " + queues.size() + " queues";
    }

    private static void checkResult(SendResult result, MessageExt stored) {
        Check.equal("message id", result.getMsgId(), stored.getMsgId());
        Check.equal("queue", result.getMessageQueue(), Messages.queue(stored));
        Check.equal("queue offset", result.getQueueOffset(), stored.getQueueOffset());
    }

    static CompletableFuture<SendResult> sendAsync(DefaultMQProducer producer, Message message) throws Exception {
        CompletableFuture<SendResult> future = new CompletableFuture<>();
        producer.send(message, new SendCallback() {
            @Override
            public void onSuccess(SendResult result) {
                future.complete(result);
            }

            @Override
            public void onException(Throwable error) {
                future.completeExceptionally(error);
            }
        });
        return future;
    }

    static String async(Case c) throws Exception {
        String topic = c.topic();
        List<String> bodies = Messages.numbered("async", 200);
        Map<String, CompletableFuture<SendResult>> results = new HashMap<>();
        for (String body : bodies) results.put(body, sendAsync(c.producer(), Messages.of(topic, body)));
        for (CompletableFuture<SendResult> result : results.values()) Case.sent(result.get());
        for (MessageExt m : c.expectStored(topic, bodies)) checkResult(results.get(Messages.body(m)).get(), m);
        return bodies.size() + " messages";
    }

    static String oneway(Case c) throws Exception {
        String topic = c.topic();
        List<String> bodies = Messages.numbered("oneway", 100);
        for (String body : bodies) c.producer().sendOneway(Messages.of(topic, body));
        c.expectStored(topic, bodies);
        return bodies.size() + " messages";
    }

    static String batch(Case c) throws Exception {
        String topic = c.topic();
        List<String> bodies = Messages.numbered("batch", 50);
        List<Message> batch = bodies.stream().map(body -> Messages.of(topic, body)).toList();
        for (Message message : batch) {
            message.setTags("tag-" + Messages.body(message));
            message.putUserProperty("copy", Messages.body(message));
        }
        SendResult result = Case.sent(c.producer().send(batch));
        List<MessageExt> stored = c.expectStored(topic, bodies);
        Check.equal("order", bodies, Messages.bodies(stored));
        Check.equal("offset of the first message", 0L, result.getQueueOffset());
        Check.equal("message ids", List.of(result.getMsgId().split(",")), stored.stream().map(MessageExt::getMsgId).toList());
        Check.equal("log offsets", Stream.of(result.getOffsetMsgId().split(",")).map(Messages::logOffset).toList(), stored.stream().map(MessageExt::getCommitLogOffset).toList());
        for (MessageExt m : stored) {
            Check.equal("queue", result.getMessageQueue(), Messages.queue(m));
            Check.equal("tag", "tag-" + Messages.body(m), m.getTags());
            Check.equal("property", Messages.body(m), m.getUserProperty("copy"));
        }
        return bodies.size() + " messages in one queue";
    }

    static String selector(Case c) throws Exception {
        String topic = c.topic();
        List<String> keys = Messages.numbered("order", 8), bodies = new ArrayList<>();
        for (int step = 0; step < 10; step++) {
            for (String key : keys) {
                Message message = Messages.of(topic, key + "-" + step);
                message.setKeys(key);
                Case.sent(c.producer().send(message, new SelectMessageQueueByHash(), key));
                bodies.add(key + "-" + step);
            }
        }
        List<MessageExt> stored = c.expectStored(topic, bodies);
        for (String key : keys) {
            List<MessageExt> ofKey = stored.stream().filter(m -> m.getKeys().equals(key)).toList();
            Check.equal("order of " + key, Messages.numbered(key, 10), Messages.bodies(ofKey));
            Check.equal("number of queues of " + key, 1L, ofKey.stream().map(Messages::queue).distinct().count());
        }
        return keys.size() + " keys in order";
    }

    /** The object keeps its message id, so the server must not take the later sends for retries. */
    static String sameObject(Case c) throws Exception {
        String topic = c.topic();
        Message message = Messages.of(topic, "same");
        Set<String> positions = new HashSet<>();
        for (int n = 0; n < 100; n++) {
            SendResult result = c.send(message);
            positions.add(result.getMessageQueue() + "@" + result.getQueueOffset());
        }
        Check.equal("distinct positions", 100, positions.size());
        List<MessageExt> stored = c.expectStored(topic, Collections.nCopies(100, "same"));
        Check.equal("distinct message ids", 1L, stored.stream().map(MessageExt::getMsgId).distinct().count());
        return "100 copies stored";
    }

    /** Sends one compressed message for each algorithm, and returns the bodies. The tag names the algorithm. */
    static List<String> sendCompressed(Case c, String topic) throws Exception {
        List<String> bodies = new ArrayList<>();
        for (CompressionType type : CompressionType.values()) {
            Message message = Messages.of(topic, Messages.compressible(type.name()));
            message.setTags(type.name());
            bodies.add(Messages.body(message));
            Case.sent(c.start(Release.compressingProducer(c.uniqueName(), type)).send(message));
        }
        return bodies;
    }

    static String compression(Case c) throws Exception {
        String topic = c.topic();
        List<String> sizes = new ArrayList<>();
        for (MessageExt m : c.expectStored(topic, sendCompressed(c, topic))) sizes.add(m.getTags() + " " + m.getStoreSize() + " of " + m.getBody().length + " bytes");
        return String.join(", ", sizes);
    }

    /** Starts a consumer and waits until it has received from every queue, so that later arrival times are those of the server. */
    static Inbox warmInbox(Case c, String topic) throws Exception {
        Inbox inbox = Case.listen(c.push(c.group(), topic));
        inbox.await(c.fill(topic, "warm-up", 1));
        return inbox;
    }

    /** Checks that the message arrived once, not before it was due and not much later. Returns its lateness in milliseconds. */
    static long checkArrival(Inbox inbox, String body, SendResult result, long dueMillis) throws Exception {
        inbox.await(List.of(body));
        Check.equal("deliveries of " + body, 1, inbox.deliveries(body).size());
        Inbox.Delivery delivery = inbox.deliveries(body).get(0);
        Check.equal("message id", result.getMsgId(), delivery.message().getMsgId());
        Check.equal("queue", result.getMessageQueue(), Messages.queue(delivery.message()));
        long lateness = delivery.atMillis() - dueMillis;
        Check.that(0 <= lateness && lateness < Case.REQUEST_MS, body + " arrived " + lateness + " ms after it was due");
        return lateness;
    }

    static String delayLevel(Case c) throws Exception {
        String topic = c.topic();
        Inbox inbox = warmInbox(c, topic);
        Message hours = Messages.of(topic, "2 h"), five = Messages.of(topic, "5 s"), one = Messages.of(topic, "1 s");
        // Levels above the highest, 18, count as 18.
        hours.setDelayTimeLevel(99);
        five.setDelayTimeLevel(2);
        one.setDelayTimeLevel(1);
        c.send(hours);
        long start = System.currentTimeMillis();
        SendResult first = c.send(one), second = c.send(five);
        List<Long> lateness = List.of(checkArrival(inbox, "1 s", first, start + 1000), checkArrival(inbox, "5 s", second, start + 5000));
        Check.that(!Messages.bodies(c.stored(topic)).contains("2 h"), "the message with level 99 was not delayed");
        return "late by " + lateness + " ms";
    }

    static String autoCreateTopic(Case c) throws Exception {
        String topic = c.uniqueName();
        Check.equal("queues before the first send", List.of(), c.cluster.queues(topic));
        List<String> bodies = Messages.numbered("auto", 24);
        for (String body : bodies) c.send(Messages.of(topic, body));
        c.expectStored(topic, bodies);
        return c.cluster.queues(topic).size() + " queues created";
    }

    static String requestReply(Case c) throws Exception {
        String topic = c.topic();
        DefaultMQProducer replier = c.start(new DefaultMQProducer(c.uniqueName(), Credentials.USER));
        DefaultMQPushConsumer consumer = c.push(c.group(), topic);
        List<Exception> errors = new CopyOnWriteArrayList<>();
        consumer.registerMessageListener((MessageListenerConcurrently) (requests, context) -> {
            try {
                for (MessageExt request : requests) {
                    Message reply = MessageUtil.createReplyMessage(request, ("re: " + Messages.body(request)).getBytes(StandardCharsets.UTF_8));
                    reply.putUserProperty("request", request.getMsgId());
                    Case.sent(replier.send(reply));
                }
            } catch (Exception e) {
                errors.add(e);
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        List<String> bodies = Messages.numbered("request", 12);
        for (String body : bodies) {
            Message request = Messages.of(topic, body), reply;
            try {
                reply = c.producer().request(request, 40_000);
            } catch (RequestTimeoutException e) {
                throw new AssertionError("no reply to " + body + "; errors of the replier: " + errors, e);
            }
            Check.equal("reply", "re: " + body, Messages.body(reply));
            Check.equal("property of the reply", MessageClientIDSetter.getUniqID(request), reply.getUserProperty("request"));
        }
        consumer.shutdown();
        Check.equal("errors of the replier", List.of(), errors);
        return bodies.size() + " replies";
    }

    static String trace(Case c) throws Exception {
        String topic = c.topic(), producerGroup = c.uniqueName(), group = c.group();
        Map<MessageQueue, Long> offsets = c.maxOffsets(TopicValidator.RMQ_SYS_TRACE_TOPIC);
        Check.that(!offsets.isEmpty(), TopicValidator.RMQ_SYS_TRACE_TOPIC + " has no route");
        Inbox inbox = Case.listen(c.push(Case.pushConsumer(group, true), topic));
        String id = Case.sent(c.start(new DefaultMQProducer(producerGroup, Credentials.USER, true, null)).send(Messages.of(topic, "traced"))).getMsgId();
        inbox.await(List.of("traced"));
        Map<TraceType, TraceContext> traces = new EnumMap<>(TraceType.class);
        Check.await(() -> "three trace records; found " + traces.keySet(), Check.WAIT_SECONDS, () -> {
            for (Map.Entry<MessageQueue, Long> position : offsets.entrySet()) {
                for (MessageExt m : c.read(position.getKey(), position.getValue())) {
                    position.setValue(m.getQueueOffset() + 1);
                    if (!m.getKeys().contains(id)) continue;
                    for (TraceContext trace : TraceDataEncoder.decoderFromTraceDataString(Messages.body(m))) traces.put(trace.getTraceType(), trace);
                }
            }
            return traces.keySet().equals(Set.of(TraceType.Pub, TraceType.SubBefore, TraceType.SubAfter));
        });
        Check.equal("traced producer group", producerGroup, traces.get(TraceType.Pub).getGroupName());
        Check.equal("traced topic", topic, traces.get(TraceType.Pub).getTraceBeans().get(0).getTopic());
        Check.equal("traced consumer group", group, traces.get(TraceType.SubBefore).getGroupName());
        Check.that(traces.get(TraceType.SubAfter).isSuccess(), "the trace reports that consumption failed");
        return traces.keySet().toString();
    }

    @SuppressWarnings("deprecation") // setNamespace
    static String namespace(Case c) throws Exception {
        String topic = c.topic(), group = c.uniqueName();
        c.cluster.createTopic("tenant%" + topic);
        c.cluster.createGroup("tenant%" + group);
        List<String> outside = c.fill(topic, "outside", 1), inside = Messages.numbered("inside", 12);
        DefaultMQProducer producer = new DefaultMQProducer(c.uniqueName(), Credentials.USER);
        producer.setNamespace("tenant");
        c.start(producer);
        for (String body : inside) Case.sent(producer.send(Messages.of(topic, body)));
        DefaultMQPushConsumer consumer = Case.pushConsumer(group, false);
        consumer.setNamespace("tenant");
        Inbox inbox = Case.listen(c.push(consumer, topic));
        Case.expectExactly(consumer, inbox, inside);
        Check.equal("topic in the listener", topic, inbox.messages().get(0).getTopic());
        c.expectStored("tenant%" + topic, inside);
        c.expectStored(topic, outside);
        return inside.size() + " messages in the namespace";
    }

    static String oversized(Case c) throws Exception {
        String topic = c.topic();
        DefaultMQProducer producer = c.producer();
        producer.setMaxMessageSize(2 * BODY_BYTES_MAX);
        producer.setCompressMsgBodyOverHowmuch(Integer.MAX_VALUE);
        MQBrokerException error = Check.fails("sending 4 MiB + 1 byte", MQBrokerException.class,
            () -> producer.send(new Message(topic, new byte[BODY_BYTES_MAX + 1])));
        Check.equal("response code", MESSAGE_ILLEGAL, error.getResponseCode());
        byte[] largest = new byte[BODY_BYTES_MAX];
        new Random(1).nextBytes(largest);
        c.send(new Message(topic, largest));
        Check.that(Arrays.equals(largest, Messages.only("stored messages", c.stored(topic, 1)).getBody()), "the body of 4 MiB changed");
        return error.getErrorMessage();
    }
}
