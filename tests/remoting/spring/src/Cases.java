package peer;

import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.MessageConst;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.spring.annotation.ConsumeMode;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.annotation.RocketMQTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQLocalRequestCallback;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionState;
import org.apache.rocketmq.spring.core.RocketMQReplyListener;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.apache.rocketmq.spring.support.RocketMQHeaders;
import org.apache.rocketmq.spring.support.RocketMQUtil;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/** The test cases. Each is also the listener of its topic. */
final class Cases {
    private Cases() {}

    private static String text(byte[] body) {
        return new String(body, StandardCharsets.UTF_8);
    }

    @RocketMQMessageListener(topic = "${prefix}-sync", consumerGroup = "${prefix}-sync", tlsEnable = "${tls}")
    static class Sync extends Case implements RocketMQListener<MessageExt> {
        @Override
        public void onMessage(MessageExt m) {
            received.add(String.join("|", m.getMsgId(), m.getTags(), m.getKeys(), m.getUserProperty("city"), text(m.getBody())));
        }

        @Override
        String run(String topic) throws Exception {
            List<String> payloads = new ArrayList<>(numbered("消息", 20));
            payloads.add("compressible ".repeat(5000));
            List<String> expected = new ArrayList<>();
            for (String payload : payloads) {
                Message<String> message = MessageBuilder.withPayload(payload).setHeader(RocketMQHeaders.KEYS, "key").setHeader("city", "Zürich").build();
                SendResult result = template.syncSend(topic + ":tag", message);
                requireStored(result);
                expected.add(String.join("|", result.getMsgId(), "tag", "key", "Zürich", payload));
            }
            expect(expected);
            return "21 with id, tag, key and header, one of them compressed";
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-async", consumerGroup = "${prefix}-async", tlsEnable = "${tls}")
    static class Async extends Case.Listening {
        @Override
        String run(String topic) throws Exception {
            List<String> payloads = numbered("async", 50);
            List<Completion> results = new ArrayList<>();
            for (String payload : payloads) {
                Completion result = new Completion();
                results.add(result);
                template.asyncSend(topic, payload, result);
            }
            for (Completion result : results) {
                requireStored(result.get(PATIENCE_MS, TimeUnit.MILLISECONDS));
            }
            expect(payloads);
            return "50 acknowledged and received once";
        }

        private static class Completion extends CompletableFuture<SendResult> implements SendCallback {
            @Override
            public void onSuccess(SendResult result) {
                complete(result);
            }

            @Override
            public void onException(Throwable cause) {
                completeExceptionally(cause);
            }
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-oneway", consumerGroup = "${prefix}-oneway", tlsEnable = "${tls}")
    static class OneWay extends Case.Listening {
        @Override
        String run(String topic) throws Exception {
            List<String> payloads = numbered("oneway", 20);
            payloads.forEach(payload -> template.sendOneWay(topic, payload));
            expect(payloads);
            return "20 received once";
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-batch", consumerGroup = "${prefix}-batch", tlsEnable = "${tls}")
    static class Batch extends Case.Listening {
        @Override
        String run(String topic) throws Exception {
            List<String> payloads = numbered("batch", 20);
            requireStored(template.syncSend(topic, payloads.stream().map(Case::message).toList()));
            expect(payloads);
            return "20 received once";
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-orderly", consumerGroup = "${prefix}-orderly", consumeMode = ConsumeMode.ORDERLY, tlsEnable = "${tls}")
    static class Orderly extends Case.Listening {
        @Override
        String run(String topic) throws Exception {
            List<String> keys = numbered("key", 4);
            List<String> payloads = new ArrayList<>();
            for (int i = 0; i < 15; i++) {
                for (String key : keys) {
                    payloads.add(key + "-" + i);
                    requireStored(template.syncSendOrderly(topic, key + "-" + i, key));
                }
            }
            expect(payloads);
            for (String key : keys) {
                List<String> ofKey = received.stream().filter(payload -> payload.startsWith(key)).toList();
                require(ofKey.equals(numbered(key, 15)), "order: " + ofKey);
            }
            return "4 keys of 15 in order";
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-delay", consumerGroup = "${prefix}-delay", tlsEnable = "${tls}")
    static class Delay extends Case implements RocketMQListener<String> {
        private final Map<String, Long> arrivals = new ConcurrentHashMap<>();

        @Override
        public void onMessage(String payload) {
            arrivals.put(payload, System.currentTimeMillis());
            received.add(payload);
        }

        @Override
        String run(String topic) throws Exception {
            long start = System.currentTimeMillis();
            requireStored(template.syncSend(topic, message("level"), PATIENCE_MS, 2));
            requireStored(template.syncSendDelayTimeSeconds(topic, "seconds", 4));
            requireStored(template.syncSendDeliverTimeMills(topic, "timestamp", start + 4000));
            expect(List.of("level", "seconds", "timestamp"));
            arrivals.replaceAll((payload, time) -> time - start);
            // RocketMQ's timers fire up to a second early.
            require(arrivals.get("level") >= 5000 && arrivals.get("seconds") >= 3000 && arrivals.get("timestamp") >= 3000, "too early: " + arrivals);
            return "milliseconds until delivery: " + arrivals;
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-tag", consumerGroup = "${prefix}-tag", selectorExpression = "a || c", tlsEnable = "${tls}")
    static class Tag extends Case.Listening {
        @Override
        String run(String topic) throws Exception {
            List<String> payloads = new ArrayList<>();
            for (String tag : List.of("b", "a", "c")) {
                for (String payload : numbered(tag, 8)) {
                    requireStored(template.syncSend(topic + ":" + tag, payload));
                    payloads.add(payload);
                }
            }
            expect(payloads.subList(8, 24));
            return "16 of 24 match a || c";
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-retry", consumerGroup = "${prefix}-retry", delayLevelWhenNextConsume = 1, tlsEnable = "${tls}")
    static class Retry extends Case implements RocketMQListener<MessageExt> {
        @Override
        public void onMessage(MessageExt message) {
            received.add(message.getTopic() + " " + text(message.getBody()) + " " + message.getReconsumeTimes());
            if (message.getReconsumeTimes() < 2) {
                throw new IllegalStateException("failing on purpose");
            }
        }

        @Override
        String run(String topic) throws Exception {
            requireStored(template.syncSend(topic, "flaky"));
            expect(List.of(topic + " flaky 0", topic + " flaky 1", topic + " flaky 2"));
            return "redelivered after each of 2 exceptions";
        }
    }

    /** Resolves a transaction as its payload says: {@code LOCAL} or {@code LOCAL then CHECKED}. */
    @RocketMQTransactionListener
    static class Decider implements RocketMQLocalTransactionListener {
        final Set<String> checked = ConcurrentHashMap.newKeySet();

        @Override
        public RocketMQLocalTransactionState executeLocalTransaction(@SuppressWarnings("rawtypes") Message message, Object argument) {
            return RocketMQLocalTransactionState.valueOf(text((byte[]) message.getPayload()).replaceAll(" .*", ""));
        }

        @Override
        public RocketMQLocalTransactionState checkLocalTransaction(@SuppressWarnings("rawtypes") Message message) {
            String payload = text((byte[]) message.getPayload());
            checked.add(payload);
            return RocketMQLocalTransactionState.valueOf(payload.replaceAll(".* ", ""));
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-transaction", consumerGroup = "${prefix}-transaction", tlsEnable = "${tls}")
    static class Transaction extends Case.Listening {
        @Override
        String run(String topic) throws Exception {
            for (String payload : List.of("ROLLBACK", "UNKNOWN", "COMMIT")) {
                requireStored(template.sendMessageInTransaction(topic, message(payload), null));
            }
            expect(List.of("COMMIT"));
            return "only the committed message is visible";
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-transaction_check", consumerGroup = "${prefix}-transaction_check", tlsEnable = "${tls}")
    static class TransactionCheck extends Case.Listening {
        @Autowired
        Decider decider;

        @Override
        String run(String topic) throws Exception {
            List<String> payloads = List.of("UNKNOWN then ROLLBACK", "UNKNOWN then COMMIT");
            for (String payload : payloads) {
                Message<String> message = MessageBuilder.withPayload(payload).setHeader(MessageConst.PROPERTY_CHECK_IMMUNITY_TIME_IN_SECONDS, 2).build();
                requireStored(template.sendMessageInTransaction(topic, message, null));
            }
            require(eventually(() -> decider.checked.containsAll(payloads)), "checked only " + decider.checked);
            expect(List.of("UNKNOWN then COMMIT"));
            return "both were checked; only the committed one is visible";
        }
    }

    @RocketMQMessageListener(topic = "${prefix}-request_reply", consumerGroup = "${prefix}-request_reply", tlsEnable = "${tls}")
    static class RequestReply extends Case implements RocketMQReplyListener<String, String> {
        @Override
        public String onMessage(String request) {
            return "re: " + request;
        }

        @Override
        String run(String topic) throws Exception {
            RocketMQLocalRequestCallback<String> collector = new RocketMQLocalRequestCallback<String>() {
                @Override
                public void onSuccess(String reply) {
                    received.add(reply);
                }

                @Override
                public void onException(Throwable cause) {
                    received.add(cause.toString());
                }
            };
            // Only this form, with a callback and a hash key, works in the starter's client 5.3.2, whatever the server: the others
            // stop waiting for the reply as soon as the request is acknowledged.
            for (String request : numbered("request", 6)) {
                template.sendAndReceive(topic, request, collector, request, PATIENCE_MS);
            }
            expect(numbered("re: request", 6));
            return "6 matching replies";
        }
    }

    static class Denied extends Case {
        @Override
        String run(String topic) throws Exception {
            String forbidden = "forbidden-" + topic;
            DefaultMQProducer own = template.getProducer();
            Application.createTopics(own.getNamesrvAddr(), forbidden, List.of(forbidden));
            DefaultMQProducer impostor = RocketMQUtil.createDefaultMQProducer(topic, Application.ACCESS_KEY, "wrong", false, null);
            impostor.setNamesrvAddr(own.getNamesrvAddr());
            impostor.setInstanceName(topic);
            RocketMQTemplate other = new RocketMQTemplate();
            other.setProducer(impostor);
            other.afterPropertiesSet();
            try {
                return "forbidden topic: " + rejection(template, forbidden) + "; wrong secret: " + rejection(other, topic);
            } finally {
                other.destroy();
            }
        }

        /** If a name server rejects the route lookup, a send reports only that there is no route. The lookup itself gives the reason. */
        private static String rejection(RocketMQTemplate sender, String topic) throws Exception {
            String text = failure(() -> sender.syncSend(topic, "denied"));
            if (text.contains("No route info")) {
                text = "no route; " + failure(() -> sender.getProducer().fetchPublishMessageQueues(topic));
            }
            require(text.contains("CODE: 16"), "expected code 16, got " + text);
            return text;
        }

        private static String failure(Callable<?> action) {
            try {
                return "no error, but " + action.call();
            } catch (Exception e) {
                return NestedExceptionUtils.getMostSpecificCause(e).getMessage();
            }
        }
    }

    static class LitePull extends Case {
        @Override
        String run(String topic) throws Exception {
            List<String> payloads = numbered("pull", 30);
            payloads.forEach(payload -> requireStored(template.syncSend(topic, payload)));
            eventually(() -> {
                received.addAll(template.receive(String.class, 100));
                return received.size() >= payloads.size();
            });
            received.addAll(template.receive(String.class, QUIET_MS));
            expect(payloads);
            return "30 received once";
        }
    }
}
