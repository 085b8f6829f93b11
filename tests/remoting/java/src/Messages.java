import java.nio.charset.StandardCharsets;
import java.util.Collection;
import java.util.List;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Builds and inspects test messages, whose bodies are text. */
final class Messages {
    private Messages() {}

    static Message of(String topic, String body) {
        return new Message(topic, body.getBytes(StandardCharsets.UTF_8));
    }

    static String body(Message message) {
        return new String(message.getBody(), StandardCharsets.UTF_8);
    }

    static List<String> bodies(Collection<? extends Message> messages) {
        return messages.stream().map(Messages::body).toList();
    }

    /** Returns "PREFIX-0", "PREFIX-1" and so on. */
    static List<String> numbered(String prefix, int count) {
        return IntStream.range(0, count).mapToObj(n -> prefix + "-" + n).toList();
    }

    static List<String> concat(List<String> first, List<String> second) {
        return Stream.concat(first.stream(), second.stream()).toList();
    }

    /** Text that is far above the client's compression threshold of 4 KiB. */
    static String compressible(String prefix) {
        return String.join(" 消息 ", numbered(prefix, 4000));
    }

    static MessageQueue queue(MessageExt message) {
        return new MessageQueue(message.getTopic(), message.getBrokerName(), message.getQueueId());
    }

    /** The log offset in an offset message id. The rest is the master's address, which changes when leadership moves. */
    static long logOffset(String offsetMessageId) {
        return Long.parseUnsignedLong(offsetMessageId.substring(offsetMessageId.length() - 16), 16);
    }

    static MessageExt only(String what, List<MessageExt> messages) {
        Check.equal("number of " + what, 1, messages.size());
        return messages.get(0);
    }
}
