import io.netty.channel.ChannelHandlerContext;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.impl.ClientRemotingProcessor;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.netty.NettyClientConfig;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.body.CMResult;
import org.apache.rocketmq.remoting.protocol.body.ConsumeMessageDirectlyResult;
import org.apache.rocketmq.remoting.protocol.body.ConsumerRunningInfo;
import org.apache.rocketmq.remoting.protocol.body.GetConsumerStatusBody;

/** The connections of one client. It keeps the last request of each code that a broker sends it, and gives fixed responses. */
final class Client extends ClientRemotingProcessor implements AutoCloseable {
    static final long TIMEOUT = 20_000;

    final MQClientAPIImpl api;
    final Map<Integer, RemotingCommand> received = new ConcurrentHashMap<>();

    Client(Target target) {
        super(null);
        NettyClientConfig netty = new NettyClientConfig();
        netty.setClientWorkerThreads(1);
        netty.setClientCallbackExecutorThreads(1);
        netty.setConnectTimeoutMillis((int) TIMEOUT);
        api = new MQClientAPIImpl(netty, this, target, new ClientConfig());
        api.updateNameServerAddressList(target.namesrv);
        api.start();
    }

    @Override
    @SuppressWarnings("deprecation") // The client still responds with `messageQueueTable`.
    public RemotingCommand processRequest(ChannelHandlerContext context, RemotingCommand request) {
        received.put(request.getCode(), request);
        RemotingCommand response = RemotingCommand.createResponseCommand(0, null);
        switch (request.getCode()) {
            case RequestCode.GET_CONSUMER_RUNNING_INFO -> {
                ConsumerRunningInfo info = new ConsumerRunningInfo();
                info.setJstack(request.getExtFields().get("jstackEnable"));
                response.setBody(info.encode());
            }
            case RequestCode.CONSUME_MESSAGE_DIRECTLY -> {
                ConsumeMessageDirectlyResult result = new ConsumeMessageDirectlyResult();
                result.setConsumeResult(CMResult.CR_SUCCESS);
                response.setBody(result.encode());
            }
            case RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT -> {
                GetConsumerStatusBody status = new GetConsumerStatusBody();
                status.getMessageQueueTable().put(new MessageQueue(request.getExtFields().get("topic"), "broker-a", 0), 7L);
                response.setBody(status.encode());
            }
            default -> { }
        }
        return response;
    }

    @Override
    public void close() {
        // It closes the connections at once, but then waits for 3 s.
        new Thread(api::shutdown).start();
    }
}
