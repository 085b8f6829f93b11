import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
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

    /**
     * A JVM's first handshake can outlast the 3 s for which a send waits for its route. The send would then use the route of TBW102,
     * which has more queues than the topic.
     */
    private static void awaitFirstHandshake(Case c) throws Exception {
        String topic = c.topic();
        DefaultMQProducer producer = c.producer();
        Throwable[] problem = {null};
        Check.await(() -> "a route over TLS: " + problem[0], Check.WAIT_SECONDS, () -> {
            try {
                return !producer.fetchPublishMessageQueues(topic).isEmpty();
            } catch (MQClientException e) {
                problem[0] = e.getCause();
                return false;
            }
        });
    }

    /** By default the client does not verify the server's certificate. */
    static String tls(Case c) throws Exception {
        c.transport = client -> client.setUseTLS(true);
        awaitFirstHandshake(c);
        return exercise(c);
    }

    /** The client sends everything except pulls to the broker's port minus 2. */
    static String vipChannel(Case c) throws Exception {
        c.transport = client -> client.setVipChannelEnabled(true);
        return exercise(c);
    }
}
