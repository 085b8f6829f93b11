import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.regex.Pattern;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/**
 * Sends to every queue of the topic "load", and consumes it in a concurrent and an orderly group: Load QUEUES SETTERS.
 *
 * <p>For each line of input, waits until every queue has delivered a new message and all earlier acknowledged ones. Then prints
 * "ok SEND_MS DELIVERY_MS FAILED ACKNOWLEDGED", with the longest pauses of any queue since the previous line, or an error.
 */
public final class Load {
    private static final String TOPIC = "load";
    private static final long INTERVAL_MS = 100;
    private static final long DEADLINE_MS = 120_000;
    private static final Map<MessageQueue, Queue> QUEUES = new TreeMap<>();
    private static final List<String> ERRORS = new CopyOnWriteArrayList<>();

    /** The numbers that were acknowledged, or delivered to one group. */
    private static final class Events {
        final Set<Long> numbers = new HashSet<>();
        final List<Long> order = new ArrayList<>();
        long last = now();
        long longestPause;

        boolean add(long number) {
            longestPause = Math.max(longestPause, now() - last);
            last = now();
            order.add(number);
            return numbers.add(number);
        }

        long takePause() {
            long pause = longestPause;
            longestPause = 0;
            return pause;
        }
    }

    private static final class Queue {
        final Events acknowledged = new Events();
        final Events concurrent = new Events();
        final Events orderly = new Events();
        long failed;
    }

    private Load() {}

    private static long now() {
        return System.nanoTime() / 1_000_000;
    }

    /** Applies calls such as "setPollNameServerInterval(1000)" that the client has a method for. */
    private static void configure(Object client, String setters) throws Exception {
        for (var call : Pattern.compile("(set\\w+)\\((\\d+|true)\\)").matcher(setters).results().toList()) {
            if (!call.group(2).equals("true")) {
                client.getClass().getMethod(call.group(1), int.class).invoke(client, Integer.parseInt(call.group(2)));
            } else if (client instanceof DefaultMQProducer) {
                client.getClass().getMethod(call.group(1), boolean.class).invoke(client, true);
            }
        }
    }

    private static void send(DefaultMQProducer producer, MessageQueue target, Queue queue) {
        for (long number = 0; ; number++) {
            try {
                Thread.sleep(INTERVAL_MS);
                var result = producer.send(new Message(TOPIC, Long.toString(number).getBytes(StandardCharsets.UTF_8)), target);
                if (result.getSendStatus() != SendStatus.SEND_OK) throw new IllegalStateException(result.toString());
                synchronized (queue) {
                    queue.acknowledged.add(number);
                }
            } catch (Exception error) {
                System.err.println(java.time.Instant.now() + " " + target + ": " + error);
                synchronized (queue) {
                    queue.failed++;
                }
            }
        }
    }

    private static void deliver(MessageQueue source, List<MessageExt> messages, boolean orderly) {
        Queue queue = QUEUES.get(source);
        if (queue == null) {
            ERRORS.add("a delivery from " + source);
            return;
        }
        synchronized (queue) {
            for (var message : messages) {
                long number = Long.parseLong(new String(message.getBody(), StandardCharsets.UTF_8));
                if (!(orderly ? queue.orderly : queue.concurrent).add(number)) ERRORS.add(source + " delivered " + number + " again");
            }
        }
    }

    /** Waits for two more acknowledgements, since the first can be of an earlier send, and for all deliveries up to them. */
    private static void check(MessageQueue name, Queue queue, long deadline) throws InterruptedException {
        synchronized (queue) {
            int count = queue.acknowledged.order.size() + 2;
            while (queue.acknowledged.order.size() < count && now() < deadline) queue.wait(20);
            var sent = List.copyOf(queue.acknowledged.order);
            if (sent.size() < count) ERRORS.add(name + " accepts no sends");
            for (var group : List.of(queue.concurrent, queue.orderly)) {
                while (!group.numbers.containsAll(sent) && now() < deadline) queue.wait(20);
                sent.stream().filter(number -> !group.numbers.contains(number)).findFirst()
                        .ifPresent(number -> ERRORS.add(name + " has not delivered " + number));
            }
            // A failed send may be stored at any later position.
            if (!queue.orderly.order.stream().filter(Set.copyOf(sent)::contains).toList().equals(sent)) ERRORS.add(name + " is out of order");
        }
    }

    private static String report() throws InterruptedException {
        long deadline = now() + DEADLINE_MS, sends = 0, deliveries = 0, failed = 0, acknowledged = 0;
        for (var entry : QUEUES.entrySet()) {
            Queue queue = entry.getValue();
            check(entry.getKey(), queue, deadline);
            synchronized (queue) {
                sends = Math.max(sends, queue.acknowledged.takePause());
                deliveries = Math.max(deliveries, Math.max(queue.concurrent.takePause(), queue.orderly.takePause()));
                acknowledged += queue.acknowledged.order.size();
                failed += queue.failed;
                queue.failed = 0;
            }
        }
        return ERRORS.isEmpty() ? "ok %d %d %d %d".formatted(sends, deliveries, failed, acknowledged) : "error " + ERRORS.stream().limit(10).toList();
    }

    private static void run(int queues, String setters) throws Exception {
        var hook = new AclClientRPCHook(new SessionCredentials("load", System.getenv("LOAD_SECRET")));
        var producer = new DefaultMQProducer("load", hook);
        configure(producer, setters);
        producer.start();
        for (long deadline = now() + DEADLINE_MS; QUEUES.size() < queues; Thread.sleep(INTERVAL_MS)) {
            if (now() > deadline) throw new IllegalStateException("the route has only " + QUEUES.keySet());
            try {
                producer.fetchPublishMessageQueues(TOPIC).forEach(queue -> QUEUES.put(queue, new Queue()));
            } catch (Exception error) {
                System.err.println(error);
            }
        }
        for (String group : List.of("concurrent", "orderly")) {
            var consumer = new DefaultMQPushConsumer(group, hook, new AllocateMessageQueueAveragely());
            configure(consumer, setters);
            consumer.subscribe(TOPIC, "*");
            if (group.equals("orderly")) {
                consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                    deliver(context.getMessageQueue(), messages, true);
                    return ConsumeOrderlyStatus.SUCCESS;
                });
            } else {
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                    deliver(context.getMessageQueue(), messages, false);
                    return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
                });
            }
            consumer.start();
        }
        QUEUES.forEach((target, queue) -> new Thread(() -> send(producer, target, queue)).start());
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        while (input.readLine() != null) System.out.println(report());
    }

    public static void main(String[] arguments) {
        try {
            run(Integer.parseInt(arguments[0]), arguments[1]);
        } catch (Exception error) {
            System.out.println("error " + error);
        }
        System.exit(0);
    }
}
