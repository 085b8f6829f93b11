package migration;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.common.protocol.heartbeat.MessageModel;

/** The parts of the API that differ between major versions, for 4.x. */
final class Release {
    private Release() {}

    static void setMode(DefaultMQPushConsumer consumer, String mode) {
        if (mode.equals("broadcasting")) {
            consumer.setMessageModel(MessageModel.BROADCASTING);
        } else if (mode.equals("pop")) {
            throw new IllegalArgumentException("POP mode needs a 5.x client");
        }
    }
}
