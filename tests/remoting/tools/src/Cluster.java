import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.TreeMap;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** The server under test. */
final class Cluster {
    static final String ACCESS_KEY = System.getenv().getOrDefault("MQADMIN_ACCESS_KEY", "");
    static final String SECRET_KEY = System.getenv("MQADMIN_SECRET_KEY");
    static final boolean SECURE = !ACCESS_KEY.isEmpty();

    final String version;
    final String nameServers;
    final String name;
    /** The directory of RaftMQ's binaries, or null if the server is RocketMQ. */
    final String binaries = System.getenv("MQ_BIN");
    /** Signs requests as a Super user; null if the cluster needs no credentials. */
    final RPCHook hook = SECURE ? new AclClientRPCHook(new SessionCredentials(ACCESS_KEY, SECRET_KEY)) : null;
    final DefaultMQAdminExt admin = new DefaultMQAdminExt(hook);

    Cluster(String version, String nameServers) throws Exception {
        this.version = version;
        this.nameServers = nameServers;
        System.setProperty("rocketmq.namesrv.addr", nameServers);
        if (SECURE) logIn(ACCESS_KEY, SECRET_KEY);
        admin.setNamesrvAddr(nameServers);
        admin.setInstanceName("cases");
        admin.start();
        // On a loaded machine, the JVM's first TLS handshake can outlast the request timeout.
        Case.eventually(admin::examineBrokerClusterInfo);
        name = admin.examineBrokerClusterInfo().getClusterAddrTable().keySet().iterator().next();
    }

    /** Writes the file from which mqadmin reads its credentials for every command. Only the owner can enter its directory. */
    static void logIn(String accessKey, String secretKey) throws Exception {
        Files.writeString(Path.of(System.getProperty("rocketmq.home.dir"), "conf", "tools.yml"),
            "accessKey: '%s'\nsecretKey: '%s'\n".formatted(accessKey.replace("'", "''"), secretKey.replace("'", "''")));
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
