import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.exception.RemotingException;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** Administers the cluster under test through RocketMQ's admin API. */
final class Cluster {
    static final int TOPIC_NOT_EXIST = 17;

    final String namesrv;
    final DefaultMQAdminExt admin = new DefaultMQAdminExt(Credentials.ADMIN, Case.REQUEST_MS);

    /** Waits for a first response: on a loaded machine, loading classes can exceed the client's fixed connect timeout of 3 s. */
    Cluster(String namesrv) throws Exception {
        this.namesrv = namesrv;
        admin.setNamesrvAddr(namesrv);
        admin.start();
        String[] problem = {"no broker is registered"};
        Check.await(() -> "the cluster at " + namesrv + ": " + problem[0], Case.REQUEST_MS / 1000, () -> {
            try {
                return !admin.examineBrokerClusterInfo().getBrokerAddrTable().isEmpty();
            } catch (RemotingException e) {
                problem[0] = e.getMessage();
                return false;
            }
        });
    }

    /** The address of broker id 0 for each broker name. */
    private Map<String, String> masters() throws Exception {
        Map<String, String> masters = new TreeMap<>();
        admin.examineBrokerClusterInfo().getBrokerAddrTable().forEach((name, data) -> masters.put(name, data.getBrokerAddrs().get(MixAll.MASTER_ID)));
        Check.that(!masters.isEmpty() && !masters.containsValue(null), "every broker group needs a master: " + masters);
        return masters;
    }

    /** Creates the topic in every broker group, with at least four queues in all. */
    void createTopic(String topic) throws Exception {
        createTopic(topic, masters().size() == 1 ? 4 : 2);
    }

    void createTopic(String topic, int queues) throws Exception {
        Map<String, String> masters = masters();
        for (String address : masters.values()) admin.createAndUpdateTopicConfig(address, new TopicConfig(topic, queues, queues, 6));
        Check.await("the route of " + topic, () -> queues(topic).size() == queues * masters.size());
    }

    void createGroup(String group) throws Exception {
        for (String address : masters().values()) Release.createGroup(admin, address, group);
    }

    /** Without `cleanOffset`, this uses the admin API's default. */
    void deleteGroup(String group, boolean cleanOffset) throws Exception {
        for (String address : masters().values()) {
            if (cleanOffset) admin.deleteSubscriptionGroup(address, group, true);
            else admin.deleteSubscriptionGroup(address, group);
        }
    }

    /** The topic's queues in sorted order, or none if it has no route. */
    List<MessageQueue> queues(String topic) throws Exception {
        List<MessageQueue> queues = new ArrayList<>();
        try {
            for (var data : admin.examineTopicRouteInfo(topic).getQueueDatas()) {
                for (int id = 0; id < data.getReadQueueNums(); id++) queues.add(new MessageQueue(topic, data.getBrokerName(), id));
            }
        } catch (MQClientException e) {
            if (e.getResponseCode() != TOPIC_NOT_EXIST) throw e;
        }
        queues.sort(null);
        return queues;
    }

    /** The addresses by broker id in the route of the queue's broker group. */
    Map<Long, String> addresses(MessageQueue queue) throws Exception {
        Map<Long, String> addresses = new HashMap<>();
        for (var data : admin.examineTopicRouteInfo(queue.getTopic()).getBrokerDatas()) {
            if (data.getBrokerName().equals(queue.getBrokerName())) addresses.putAll(data.getBrokerAddrs());
        }
        return addresses;
    }
}
