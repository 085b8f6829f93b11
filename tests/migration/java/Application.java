package migration;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.message.MessageExt;

/** Runs the requests of the test driver; ../applications.py describes them and the events. */
abstract class Application {
    interface Client {
        void stop();
    }

    interface Sender {
        SendResult send(String topic, String kind, long argument, String body) throws Exception;
    }

    record Producer(Sender sender, Client client) implements Client {
        @Override
        public void stop() {
            client.stop();
        }
    }

    static final String ACCESS_KEY = System.getenv().getOrDefault("REMOTING_ACCESS_KEY", "");
    static final String SECRET_KEY = System.getenv("REMOTING_SECRET_KEY");

    private final Map<String, Client> clients = new ConcurrentHashMap<>();

    abstract Producer startProducer(String nameServers, String group) throws Exception;

    abstract Client startConsumer(String id, String nameServers, String group, String topic, String mode) throws Exception;

    void serve() {
        ExecutorService threads = Executors.newCachedThreadPool();
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8)).lines().forEach(line -> threads.execute(() -> {
            String[] words = line.split(" ");
            try {
                emit("done", words[0], execute(words));
            } catch (Exception e) {
                emit("failed", words[0], (e + ", cause: " + e.getCause()).replaceAll("\\s+", " "));
            }
        }));
        Runtime.getRuntime().halt(0);
    }

    private String execute(String[] words) throws Exception {
        String id = words[2];
        switch (words[1]) {
            case "producer" -> clients.put(id, startProducer(words[3], words[4]));
            case "consumer" -> clients.put(id, startConsumer(id, words[3], words[4], words[5], words[6]));
            case "stop" -> clients.remove(id).stop();
            case "send" -> {
                SendResult result = ((Producer) clients.get(id)).sender().send(words[3], words[4], Long.parseLong(words[5]), words[6]);
                if (result.getSendStatus() != SendStatus.SEND_OK) {
                    throw new IllegalStateException(result.getSendStatus().name());
                }
                return result.getMessageQueue().getBrokerName();
            }
            default -> throw new IllegalArgumentException("unknown request " + words[1]);
        }
        return "";
    }

    /** Returns whether the consumer accepts the message. */
    static boolean consume(String id, String mode, MessageExt message) {
        String body = new String(message.getBody(), StandardCharsets.UTF_8);
        String[] fields = body.split(",");
        if (fields[1].equals("fail")) {
            emit("rejected", id, body + " " + message.getBrokerName() + " " + message.getReconsumeTimes());
            return false;
        }
        if (fields[1].equals("retry") && message.getReconsumeTimes() == 0 && !mode.equals("broadcasting")) {
            return false;
        }
        long time = Long.parseLong(fields[2]);
        while (mode.equals("lagging") && System.currentTimeMillis() < time) {
            LockSupport.parkUntil(time);
        }
        emit("received", id, body + " " + message.getBrokerName() + " " + message.getQueueId() + " " + message.getQueueOffset());
        return true;
    }

    /** Returns the state of a local transaction. */
    static <T> T decide(byte[] bytes, T commit, T rollback, T unknown) {
        String body = new String(bytes, StandardCharsets.UTF_8);
        String[] fields = body.split(",");
        if (System.currentTimeMillis() < Long.parseLong(fields[2])) {
            return unknown;
        }
        emit("decided", body, fields[1]);
        return fields[1].equals("commit") ? commit : rollback;
    }

    private static void emit(String event, String subject, String values) {
        System.out.println(ChronoUnit.NANOS.between(Instant.EPOCH, Instant.now()) + " " + event + " " + subject + " " + values);
    }
}
