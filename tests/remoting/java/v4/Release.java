import java.util.Map;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.compression.CompressionType;
import org.apache.rocketmq.common.protocol.heartbeat.MessageModel;
import org.apache.rocketmq.common.subscription.SubscriptionGroupConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** The parts of the API that differ between major versions, for 4.x. */
final class Release {
    private Release() {}

    static void addCases(Map<String, Main.Body> cases) {
        // 5.x has every feature of 4.x.
    }

    static void createGroup(DefaultMQAdminExt admin, String address, String group) throws Exception {
        SubscriptionGroupConfig config = new SubscriptionGroupConfig();
        config.setGroupName(group);
        admin.createAndUpdateSubscriptionGroupConfig(address, config);
    }

    static void broadcast(DefaultMQPushConsumer consumer) {
        consumer.setMessageModel(MessageModel.BROADCASTING);
    }

    /** The producer reads the system property when it is constructed. Others that see it meanwhile do not depend on the algorithm. */
    static synchronized DefaultMQProducer compressingProducer(String group, CompressionType type) {
        System.setProperty(MixAll.MESSAGE_COMPRESS_TYPE, type.name());
        try {
            return new DefaultMQProducer(group, Credentials.USER);
        } finally {
            System.clearProperty(MixAll.MESSAGE_COMPRESS_TYPE);
        }
    }
}
