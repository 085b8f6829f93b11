import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.Message;

/** Random calls on one topic and group in both broker groups. The choices never depend on a result. */
final class Walk {
    private static final int STEPS = 24;
    private static final long T = Scenario.T;
    private static final List<String> TAGS = List.of("a", "b", "c");

    private final Scenario s;
    private final Random random;
    private final int[][] ends = new int[2][8];
    private final int[] queues = new int[2];
    private final List<List<SendResult>> sent = List.of(new ArrayList<>(), new ArrayList<>());

    Walk(Scenario scenario, Random random) {
        s = scenario;
        this.random = random;
    }

    void run() {
        int brokers = 1 + random.nextInt(4) / 3;
        for (int broker = 0; broker < brokers; broker++) {
            s.use(broker);
            queues[broker] = 1 + random.nextInt(2);
            s.prepare(queues[broker], 0);
        }
        s.route(s.topic, brokers);
        for (int step = 0; step < STEPS; step++) {
            int broker = random.nextInt(brokers);
            s.use(broker);
            step(broker, random.nextInt(queues[broker]), step < 3 ? random.nextInt(4) : random.nextInt(18));
        }
    }

    private void step(int broker, int queue, int choice) {
        int end = ends[broker][queue];
        int offset = random.nextInt(end + 1);
        String where = " in queue " + queue + " of " + s.broker;
        switch (choice) {
            case 0, 1, 2 -> {
                sent.get(broker).add(s.send("one" + where, message(), queue));
                ends[broker][queue]++;
            }
            case 3 -> {
                int count = 1 + random.nextInt(40);
                s.send("batch of " + count + where, Scenario.batch(IntStream.range(0, count).mapToObj(index -> message()).toList()), queue);
                ends[broker][queue] += count;
            }
            case 4, 5, 6 -> {
                String filter = pick(List.of("*", "*", "a", "a || b", "z"));
                int count = pick(List.of(1, 2, 32, 33));
                s.pull("filter " + filter + ", " + count + " from " + offset + " of " + end + where, s.topic, queue, offset, header -> {
                    header.setSubscription(filter);
                    header.setMaxMsgNums(count);
                });
            }
            case 7, 8 -> s.commit(offset + " of " + end + where, s.group, s.topic, queue, offset);
            case 9, 10 -> s.readOffset("with " + end + " messages" + where, queue);
            case 11 -> s.read("topicStats", () -> s.api.getTopicStatsInfo(s.address, s.topic, T));
            case 12 -> s.read("consumeStats offsets", () -> Consuming.offsets(s.api.getConsumeStats(s.address, s.group, s.topic, T)));
            case 13 -> {
                long time = pick(List.of(0L, Long.MAX_VALUE));
                s.read("searchOffset time " + time + ", " + end + " messages" + where, () -> s.api.searchOffset(s.address, s.queue(s.topic, queue), time, T));
            }
            case 14 -> {
                queues[broker] = Math.min(queues[broker] + 1, ends[broker].length);
                s.createTopic("extended to " + queues[broker], new TopicConfig(s.topic, queues[broker], queues[broker], 6));
            }
            case 15 -> {
                if (!sent.get(broker).isEmpty()) {
                    SendResult one = pick(sent.get(broker));
                    s.read("viewMessage", () -> s.api.viewMessage(s.address, s.topic, Scenario.physicalOffset(one), T));
                }
            }
            case 16 -> s.read("bounds" + where, () -> List.of(s.api.getMinOffset(s.address, s.queue(s.topic, queue), T),
                s.api.getMaxOffset(s.address, s.queue(s.topic, queue), T)));
            default -> s.pull("beyond the end " + end + where, s.topic, queue, end + 1L + offset, header -> { });
        }
    }

    private Message message() {
        Message message = s.message("b".repeat(pick(List.of(1, 10, 70, 5_000))));
        message.setFlag(random.nextInt(3) - 1);
        if (random.nextInt(4) > 0) {
            message.setTags(pick(TAGS));
        }
        if (random.nextBoolean()) {
            message.setKeys(pick(List.of("k", "k l", "订单")));
            message.putUserProperty("n", Integer.toString(random.nextInt(10)));
        }
        return message;
    }

    private <V> V pick(List<V> values) {
        return values.get(random.nextInt(values.size()));
    }
}
