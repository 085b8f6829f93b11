import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.TreeSet;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.PullStatus;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.exception.RemotingException;
import org.apache.rocketmq.remoting.protocol.ResponseCode;
import org.apache.rocketmq.remoting.protocol.body.Connection;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** Prepares and observes the cluster through RocketMQ's API, so that the cases also run against RocketMQ. */
@SuppressWarnings("deprecation") // Only the old pull consumer reads a queue without joining a group.
final class Admin {
    static final int REQUEST_MS = 30_000;
    private static final int START_SECONDS = 300;

    /** The address of broker id 0 for each broker name. */
    final Map<String, String> masters = new TreeMap<>();
    private final DefaultMQAdminExt admin = new DefaultMQAdminExt(REQUEST_MS);
    private final org.apache.rocketmq.client.consumer.DefaultMQPullConsumer reader =
        new org.apache.rocketmq.client.consumer.DefaultMQPullConsumer("ecosystem-reader");

    /** Creates the topics that a file lists. */
    public static void main(String[] args) {
        try {
            Admin admin = new Admin();
            for (String topic : Files.readAllLines(Path.of(args[0]))) admin.createTopic(topic);
            Runtime.getRuntime().halt(0);
        } catch (Exception | AssertionError e) {
            System.err.println("error: " + e);
            Runtime.getRuntime().halt(1);
        }
    }

    Admin() throws Exception {
        admin.start();
        reader.setConsumerPullTimeoutMillis(REQUEST_MS);
        reader.start();
        Check.await(() -> "three broker groups", START_SECONDS, () -> {
            try {
                admin.examineBrokerClusterInfo().getBrokerAddrTable().forEach((name, data) -> masters.put(name, data.getBrokerAddrs().get(MixAll.MASTER_ID)));
            } catch (RemotingException e) {
                System.err.println(e);
            }
            return masters.size() == 3;
        });
    }

    void createTopic(String topic) throws Exception {
        createTopic(new TopicConfig(topic, 2, 2, 6), List.copyOf(masters.values()));
    }

    void createTopic(TopicConfig config, List<String> addresses) throws Exception {
        for (String address : addresses) admin.createAndUpdateTopicConfig(address, config);
        Check.await("the route of " + config.getTopicName(), () -> queues(config.getTopicName()).size() == config.getReadQueueNums() * addresses.size());
    }

    void createGroup(SubscriptionGroupConfig config) throws Exception {
        for (String address : masters.values()) admin.createAndUpdateSubscriptionGroupConfig(address, config);
    }

    /** The topic's queues in sorted order, or none if it has no route. */
    List<MessageQueue> queues(String topic) throws Exception {
        TreeSet<MessageQueue> queues = new TreeSet<>();
        try {
            for (var data : admin.examineTopicRouteInfo(topic).getQueueDatas()) {
                for (int id = 0; id < data.getReadQueueNums(); id++) queues.add(new MessageQueue(topic, data.getBrokerName(), id));
            }
        } catch (MQClientException e) {
            if (e.getResponseCode() != ResponseCode.TOPIC_NOT_EXIST) throw e;
        }
        return List.copyOf(queues);
    }

    /** The number of stored messages. */
    long count(String topic) throws Exception {
        if (queues(topic).isEmpty()) return 0;
        return admin.examineTopicStats(topic).getOffsetTable().values().stream().mapToLong(offsets -> offsets.getMaxOffset()).sum();
    }

    void awaitCount(String topic, long count) throws Exception {
        long[] stored = {0};
        Check.await(() -> count + " messages in " + topic + ", which has " + stored[0], Check.WAIT_SECONDS, () -> (stored[0] = count(topic)) >= count);
        Check.equal("messages in " + topic, count, stored[0]);
    }

    /** Waits until the topic has exactly that many messages, and returns them. */
    List<MessageExt> stored(String topic, long count) throws Exception {
        awaitCount(topic, count);
        List<MessageExt> messages = stored(topic);
        Check.equal("messages read from " + topic, count, (long) messages.size());
        return messages;
    }

    /** The topic's messages, queue by queue. */
    List<MessageExt> stored(String topic) throws Exception {
        List<MessageExt> messages = new ArrayList<>();
        if (queues(topic).isEmpty()) return messages;
        for (var entry : new TreeMap<>(admin.examineTopicStats(topic).getOffsetTable()).entrySet()) {
            for (long offset = 0; offset < entry.getValue().getMaxOffset(); ) {
                PullResult result = reader.pull(entry.getKey(), "*", offset, 32);
                Check.equal("pull from " + entry.getKey() + " at " + offset, PullStatus.FOUND, result.getPullStatus());
                messages.addAll(result.getMsgFoundList());
                offset = result.getNextBeginOffset();
            }
        }
        return messages;
    }

    /** The sum of the group's committed offsets. */
    long committed(String group, String topic) throws Exception {
        return admin.examineConsumeStats(group, topic).getOffsetTable().entrySet().stream()
            .filter(entry -> entry.getKey().getTopic().equals(topic)).mapToLong(entry -> entry.getValue().getConsumerOffset()).sum();
    }

    /** Whether the group has one member, which has taken all queues of the topic. */
    boolean consumes(String group, String topic) throws Exception {
        try {
            List<Connection> members = List.copyOf(admin.examineConsumerConnectionInfo(group).getConnectionSet());
            return members.size() == 1
                && admin.getConsumerRunningInfo(group, members.get(0).getClientId(), false).getMqTable().keySet().containsAll(queues(topic));
        } catch (MQBrokerException | MQClientException e) {
            // The new member has not arrived yet, or the previous one has not left.
            System.err.println(e);
            return false;
        }
    }
}
