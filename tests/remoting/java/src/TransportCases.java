import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.SerializeType;

/** Other ways to connect. Each case covers requests in both directions, with the name server and the brokers. */
final class TransportCases {
    private TransportCases() {}

    private static String exercise(Case c) throws Exception {
        return String.join("; ", SendCases.sync(c), SendCases.batch(c), PushCases.concurrent(c), TransactionCases.checkBack(c));
    }

    static String binaryHeader(Case c) throws Exception {
        Check.equal("header encoding", SerializeType.ROCKETMQ, RemotingCommand.getSerializeTypeConfigInThisServer());
        return exercise(c);
    }

    /** By default the client does not verify the server's certificate. */
    static String tls(Case c) throws Exception {
        c.transport = client -> client.setUseTLS(true);
        return exercise(c);
    }

    /** The client sends everything except pulls to the broker's port minus 2. */
    static String vipChannel(Case c) throws Exception {
        c.transport = client -> client.setVipChannelEnabled(true);
        return exercise(c);
    }
}
