package peer;

import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/** A bean that tests one feature on a topic of its own. */
abstract class Case {
    /** Limits every wait. It covers the client's 30 s route poll followed by its 20 s rebalance. */
    static final long PATIENCE_MS = 60_000;
    /** How long a listener is watched for messages that it must not receive. */
    static final long QUIET_MS = 500;

    @Autowired
    RocketMQTemplate template;
    final List<String> received = new CopyOnWriteArrayList<>();

    /** Returns what it verified, and throws otherwise. */
    abstract String run(String topic) throws Exception;

    /** A case whose listener collects the payloads as text. */
    abstract static class Listening extends Case implements RocketMQListener<String> {
        @Override
        public void onMessage(String payload) {
            received.add(payload);
        }
    }

    /** Requires exactly these payloads, in any order. */
    void expect(Collection<String> payloads) throws Exception {
        eventually(() -> received.size() >= payloads.size());
        Thread.sleep(QUIET_MS);
        List<String> surplus = new ArrayList<>(received);
        List<String> missing = new ArrayList<>(payloads);
        missing.removeIf(surplus::remove);
        require(missing.isEmpty() && surplus.isEmpty(), String.format("missing %.200s, surplus %.200s", missing, surplus));
    }

    static void require(boolean condition, String failure) {
        if (!condition) {
            throw new AssertionError(failure);
        }
    }

    static void requireStored(SendResult result) {
        require(result.getSendStatus() == SendStatus.SEND_OK, result.toString());
    }

    static boolean eventually(Callable<Boolean> condition) throws Exception {
        for (long deadline = System.nanoTime() + PATIENCE_MS * 1_000_000; !condition.call(); Thread.sleep(100)) {
            if (System.nanoTime() > deadline) {
                return false;
            }
        }
        return true;
    }

    static List<String> numbered(String prefix, int count) {
        return IntStream.range(0, count).mapToObj(i -> prefix + "-" + i).toList();
    }

    static Message<String> message(String payload) {
        return MessageBuilder.withPayload(payload).build();
    }
}
