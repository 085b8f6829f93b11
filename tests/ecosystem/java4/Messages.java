import java.nio.charset.StandardCharsets;
import java.util.List;
import org.apache.rocketmq.common.message.Message;

/** Messages with text bodies. The class of this name in tests/remoting needs a newer client. */
final class Messages {
    private Messages() {}

    static Message of(String topic, String body) {
        return new Message(topic, body.getBytes(StandardCharsets.UTF_8));
    }

    static String body(Message message) {
        return new String(message.getBody(), StandardCharsets.UTF_8);
    }

    static List<String> bodies(List<? extends Message> messages) {
        return messages.stream().map(Messages::body).toList();
    }
}
