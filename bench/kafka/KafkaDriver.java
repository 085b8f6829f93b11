import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import org.HdrHistogram.Histogram;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Generates load for Kafka with the official Java client. Options and output are those of `mqbench send`, with times in
 * milliseconds. It reads one command line per run from standard input, so that its JVM stays warm.
 */
public final class KafkaDriver {
    private static final int POOL_BYTES = 8 << 20;
    private static final long GRACE_SECONDS = 20;
    private static final long SECOND = 1_000_000_000L;

    private final Map<String, String> options = new HashMap<>(Map.of("--size", "1024", "--connections", "1"));
    private final String topic = "bench-" + System.nanoTime();
    private final List<KafkaProducer<byte[], byte[]>> producers = new ArrayList<>();
    private final AtomicInteger next = new AtomicInteger();
    private final Histogram micros = new Histogram(3);
    private byte[][] bodies;
    private long errors;
    private String error;
    private long begin;
    private long end;

    private KafkaDriver(String[] words) {
        if (!words[0].equals("send")) {
            throw new IllegalArgumentException("the only workload is send, not " + words[0]);
        }
        for (int i = 1; i < words.length; i += 2) {
            options.put(words[i], words[i + 1]);
        }
    }

    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            new KafkaDriver(line.split(" ")).run();
        }
    }

    private int number(String option) {
        return Integer.parseInt(options.get(option).replace("ms", ""));
    }

    private void run() throws Exception {
        bodies = new byte[POOL_BYTES / number("--size")][number("--size")];
        Arrays.stream(bodies).forEach(new Random(1)::nextBytes);
        connect();
        long start = System.nanoTime();
        begin = start + number("--warm-up") * 1_000_000L;
        end = begin + number("--duration") * 1_000_000L;
        long interval = options.containsKey("--rate") ? openLoop(start, number("--rate")) : closedLoop(number("--in-flight"));
        producers.forEach(producer -> producer.close(Duration.ofSeconds(1)));
        print(interval);
    }

    private void connect() throws Exception {
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", options.get("--address")));
        try (Admin admin = Admin.create(settings)) {
            // The topic can be created only when all three brokers have registered.
            for (long deadline = System.nanoTime() + 60 * SECOND; admin.describeCluster().nodes().get().size() < 3; Thread.sleep(200)) {
                if (System.nanoTime() > deadline) {
                    throw new IllegalStateException("fewer than three brokers after 60 s");
                }
            }
            admin.createTopics(List.of(new NewTopic(topic, 1, (short) 3).configs(Map.of("min.insync.replicas", "2")))).all().get();
        }
        // acks=all and idempotence are defaults.
        settings.putAll(Map.of("linger.ms", 0, "batch.size", 256 << 10));
        for (int i = 0; i < number("--connections"); i++) {
            producers.add(new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer()));
            producers.get(i).send(new ProducerRecord<>(topic, bodies[0])).get();
        }
    }

    private void send(int lane, Callback callback) {
        producers.get(lane % producers.size()).send(new ProducerRecord<>(topic, bodies[next.getAndIncrement() % bodies.length]), callback);
    }

    private synchronized void record(long nanos) {
        micros.recordValue(nanos / 1000);
    }

    private synchronized void fail(long count, String cause) {
        errors += count;
        error = error == null ? cause : error;
    }

    private static void sleepUntil(long time) {
        for (long wait = time - System.nanoTime(); wait > 0; wait = time - System.nanoTime()) {
            LockSupport.parkNanos(wait);
        }
    }

    private void await(CountDownLatch outstanding) throws InterruptedException {
        if (!outstanding.await(GRACE_SECONDS, TimeUnit.SECONDS)) {
            fail(outstanding.getCount(), "a send got no response");
        }
    }

    /** Sends the next message from the callback of the previous one. */
    private void sendUntilEnd(int lane, CountDownLatch lanes) {
        long sent = System.nanoTime();
        send(lane, (metadata, exception) -> {
            long now = System.nanoTime();
            if (exception != null) {
                // The client has already retried, and may call this from send itself.
                fail(1, exception.toString());
            } else if (now >= begin && now < end) {
                record(now - sent);
            }
            if (exception == null && now < end) {
                sendUntilEnd(lane, lanes);
            } else {
                lanes.countDown();
            }
        });
    }

    private long closedLoop(int inFlight) throws InterruptedException {
        var lanes = new CountDownLatch(inFlight);
        for (int lane = 0; lane < inFlight; lane++) {
            sendUntilEnd(lane, lanes);
        }
        sleepUntil(begin);
        System.out.println("begin");
        sleepUntil(end);
        System.out.println("end");
        await(lanes);
        return end - begin;
    }

    private long openLoop(long start, int rate) throws InterruptedException {
        int total = (int) (((end - start) * rate + SECOND - 1) / SECOND);
        var outstanding = new CountDownLatch(total);
        boolean begun = false;
        for (int number = 0; number < total; number++) {
            long due = start + number * SECOND / rate;
            sleepUntil(due);
            if (due >= begin && !begun) {
                System.out.println("begin");
                begun = true;
            }
            send(number, (metadata, exception) -> {
                if (exception != null) {
                    fail(1, exception.toString());
                } else if (due >= begin) {
                    record(System.nanoTime() - due);
                }
                outstanding.countDown();
            });
        }
        await(outstanding);
        System.out.println("end");
        return Math.max(System.nanoTime(), end) - begin;
    }

    private String ms(double percentile) {
        return micros.getTotalCount() == 0 ? "null" : Double.toString(micros.getValueAtPercentile(percentile) / 1000.0);
    }

    private synchronized void print(long interval) {
        String cause = error == null ? "null" : '"' + error.replaceAll("[\\p{Cntrl}\"\\\\]", " ") + '"';
        System.out.println(String.format(Locale.ROOT,
            "{\"messages\":%d,\"seconds\":%f,\"errors\":%d,\"error\":%s,\"p50_ms\":%s,\"p99_ms\":%s,\"max_ms\":%s}",
            micros.getTotalCount(), (double) interval / SECOND, errors, cause, ms(50), ms(99), ms(100)));
    }
}
