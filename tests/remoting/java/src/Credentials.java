import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.remoting.RPCHook;

/** The hooks that sign requests. They are null if the cluster needs no credentials. */
final class Credentials {
    static final String ACCESS_KEY = System.getenv().getOrDefault("REMOTING_ACCESS_KEY", "");
    static final String SECRET_KEY = System.getenv("REMOTING_SECRET_KEY");
    /** For producers and consumers. */
    static final RPCHook USER = hook(ACCESS_KEY, SECRET_KEY);
    /** For the set-up of topics and groups. */
    static final RPCHook ADMIN = hook(System.getenv().getOrDefault("MQADMIN_ACCESS_KEY", ""), System.getenv("MQADMIN_SECRET_KEY"));

    private Credentials() {}

    static RPCHook hook(String accessKey, String secretKey) {
        return accessKey.isEmpty() ? null : new AclClientRPCHook(new SessionCredentials(accessKey, secretKey));
    }
}
