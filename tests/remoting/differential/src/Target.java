import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.route.BrokerData;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** One of the two systems. It notes the code of every request that its clients send. */
final class Target implements RPCHook {
    /** The broker groups that the sequences use. A cluster may have more. */
    static final List<String> BROKERS = List.of("broker-a", "broker-b");

    final String namesrv;
    final String cluster;
    final DefaultMQAdminExt admin = new DefaultMQAdminExt(this, Client.TIMEOUT);
    final DefaultMQProducer producer = new DefaultMQProducer("differential", this);
    final Set<Integer> requestCodes = ConcurrentHashMap.newKeySet();
    final List<String> addresses;

    Target(String namesrv) throws Exception {
        this.namesrv = namesrv;
        admin.setNamesrvAddr(namesrv);
        admin.setInstanceName("admin-" + namesrv.hashCode());
        admin.start();
        producer.setNamesrvAddr(namesrv);
        producer.setInstanceName("producer-" + namesrv.hashCode());
        producer.setSendMsgTimeout((int) Client.TIMEOUT);
        producer.start();
        var table = Scenario.await(() -> admin.examineBrokerClusterInfo().getBrokerAddrTable(),
            brokers -> BROKERS.stream().allMatch(name -> brokers.containsKey(name) && brokers.get(name).getBrokerAddrs().containsKey(0L)));
        List<BrokerData> brokers = BROKERS.stream().map(table::get).toList();
        cluster = brokers.get(0).getCluster();
        addresses = brokers.stream().map(broker -> broker.getBrokerAddrs().get(0L)).toList();
    }

    @Override
    public void doBeforeRequest(String address, RemotingCommand request) {
        requestCodes.add(request.getCode());
    }

    @Override
    public void doAfterResponse(String address, RemotingCommand request, RemotingCommand response) {
    }
}
