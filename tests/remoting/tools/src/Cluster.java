import java.util.Map;
import java.util.TreeMap;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** The server under test. */
final class Cluster {
    final String version;
    final String nameServers;
    final String name;
    /** The directory of RaftMQ's binaries, or null if the server is RocketMQ. */
    final String binaries = System.getenv("MQ_BIN");
    final DefaultMQAdminExt admin = new DefaultMQAdminExt();

    Cluster(String version, String nameServers) throws Exception {
        this.version = version;
        this.nameServers = nameServers;
        System.setProperty("rocketmq.namesrv.addr", nameServers);
        admin.setNamesrvAddr(nameServers);
        admin.setInstanceName("cases");
        admin.start();
        name = admin.examineBrokerClusterInfo().getClusterAddrTable().keySet().iterator().next();
    }

    /** Returns the master's address by broker name. */
    TreeMap<String, String> masters() throws Exception {
        TreeMap<String, String> masters = new TreeMap<>();
        for (var broker : admin.examineBrokerClusterInfo().getBrokerAddrTable().values()) {
            Map<Long, String> addresses = broker.getBrokerAddrs();
            masters.put(broker.getBrokerName(), addresses.get(0L));
        }
        return masters;
    }
}
