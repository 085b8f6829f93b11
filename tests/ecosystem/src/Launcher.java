import java.lang.reflect.InvocationTargetException;
import java.util.Arrays;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;

/**
 * Sends one message with a client of its own, and then calls a main class. On a busy machine, loading the client's classes
 * would otherwise exceed the timeout of 3 s, which the examples do not let us change.
 */
final class Launcher {
    static final String TOPIC = "ecosystem-warm-up";

    private Launcher() {}

    public static void main(String[] args) throws Throwable {
        // The benchmarks select binary headers, but the client reads this property only once.
        if (args[0].contains(".benchmark.")) System.setProperty("rocketmq.serialize.type", "ROCKETMQ");
        DefaultMQProducer producer = new DefaultMQProducer(TOPIC);
        producer.setInstanceName(TOPIC);
        producer.setMqClientApiTimeout(Admin.REQUEST_MS);
        producer.start();
        producer.send(new Message(TOPIC, new byte[1]), Admin.REQUEST_MS);
        producer.shutdown();
        try {
            Class.forName(args[0]).getMethod("main", String[].class).invoke(null, (Object) Arrays.copyOfRange(args, 1, args.length));
        } catch (InvocationTargetException e) {
            throw e.getCause();
        }
    }
}
