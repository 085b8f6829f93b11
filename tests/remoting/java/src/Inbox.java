import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.common.message.MessageExt;

/** Records what listeners receive, in order of arrival. */
final class Inbox {
    /** Holds the reconsume times separately because an orderly consumer changes them in the message. */
    record Delivery(MessageExt message, int reconsumeTimes, long atMillis) {}

    private final List<Delivery> deliveries = new ArrayList<>();

    synchronized void add(List<MessageExt> messages) {
        for (MessageExt m : messages) deliveries.add(new Delivery(m, m.getReconsumeTimes(), System.currentTimeMillis()));
    }

    MessageListenerConcurrently concurrently() {
        return (messages, context) -> {
            add(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        };
    }

    MessageListenerOrderly orderly() {
        return (messages, context) -> {
            add(messages);
            return ConsumeOrderlyStatus.SUCCESS;
        };
    }

    synchronized List<Delivery> deliveries(String body) {
        return deliveries.stream().filter(d -> Messages.body(d.message()).equals(body)).toList();
    }

    synchronized List<MessageExt> messages() {
        return deliveries.stream().map(Delivery::message).toList();
    }

    List<String> bodies() {
        return Messages.bodies(messages());
    }

    /** Waits until each body has arrived as often as it is listed. */
    void await(Collection<String> bodies) throws Exception {
        await(bodies, Check.WAIT_SECONDS);
    }

    void await(Collection<String> bodies, int seconds) throws Exception {
        Check.await(() -> "messages " + Check.brief(Check.without(bodies, bodies())), seconds, () -> Check.without(bodies, bodies()).isEmpty());
    }
}
