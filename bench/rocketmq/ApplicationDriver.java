import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;

/**
 * An ordinary application on a Java client with default settings: threads send keyed messages synchronously, and a
 * push consumer receives them. It reads one command line per run from standard input, so that its JVM stays warm.
 *
 * <pre>
 * application --address A --in-flight THREADS [--rate PER_SECOND] --warm-up 1000ms --duration 3000ms
 * disconnect --address A
 * </pre>
 *
 * The clients of an address stay connected between runs. The percentiles are end to end; those of the sends start with send_.
 * If the consumer falls behind, the measured interval lasts until it has received 99 % of the messages.
 */
final class ApplicationDriver {
    static final String TOPIC = "orders";
    /** The client library prints to System.out, which therefore becomes the log. */
    private static final PrintStream OUTPUT = System.out;
    private static final int BODY_BYTES = 1024;
    private static final long SECOND = 1_000_000_000L;
    private static final long GRACE = 60 * SECOND;

    /** A producer and a consumer. */
    interface Clients extends AutoCloseable {
        void send(String key, byte[] body) throws Exception;

        @Override
        void close();
    }

    /** Connects to an address. The consumer passes each body to the listener. */
    interface Connector {
        Clients connect(String address, Consumer<ByteBuffer> listener) throws Exception;
    }

    private final long connectedAt = System.nanoTime();
    private final Clients clients;
    private final AtomicLong ids = new AtomicLong();
    /** The ids that are acknowledged, and those that are received. Guarded by this. */
    private final BitSet acknowledged = new BitSet();
    private final BitSet received = new BitSet();
    private Latencies sends = new Latencies(0, 0);
    private Latencies deliveries = new Latencies(0, 0);
    private long errors;
    private String error;

    private ApplicationDriver(Connector connector, String address) throws Exception {
        clients = connector.connect(address, this::receive);
    }

    static void serve(Connector connector) throws Exception {
        System.setOut(System.err);
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        Map<String, ApplicationDriver> connected = new HashMap<>();
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            Map<String, String> options = new HashMap<>();
            for (int i = 1; i < words.length; i += 2) {
                options.put(words[i], words[i + 1]);
            }
            String address = options.get("--address");
            if (words[0].equals("disconnect")) {
                if (connected.containsKey(address)) {
                    connected.remove(address).clients.close();
                }
                OUTPUT.println("disconnected");
            } else if (words[0].equals("application")) {
                if (!connected.containsKey(address)) {
                    connected.put(address, new ApplicationDriver(connector, address));
                }
                connected.get(address).run(number(options, "--in-flight"), number(options, "--rate"),
                    number(options, "--warm-up") * 1_000_000L, number(options, "--duration") * 1_000_000L);
            } else {
                throw new IllegalArgumentException("the commands are application and disconnect, not " + words[0]);
            }
        }
        System.exit(0);
    }

    private static int number(Map<String, String> options, String name) {
        return Integer.parseInt(options.getOrDefault(name, "0").replace("ms", ""));
    }

    private static void sleepUntil(long time) {
        for (long wait = time - System.nanoTime(); wait > 0; wait = time - System.nanoTime()) {
            LockSupport.parkNanos(wait);
        }
    }

    /** A rate of 0 is a closed loop. Otherwise latency starts when the message was due. */
    private void run(int threads, int rate, long warmUp, long duration) throws InterruptedException {
        long start = System.nanoTime();
        long begin = start + warmUp;
        long end = begin + duration;
        synchronized (this) {
            sends = new Latencies(begin, end);
            deliveries = new Latencies(begin, end);
        }
        var slot = new AtomicLong();
        List<Thread> senders = new ArrayList<>();
        for (int i = 0; i < threads; i++) {
            senders.add(new Thread(() -> {
                byte[] body = new byte[BODY_BYTES];
                new Random().nextBytes(body);
                while (true) {
                    long due = rate == 0 ? System.nanoTime() : start + slot.getAndIncrement() * SECOND / rate;
                    if (due >= end || System.nanoTime() > end + GRACE) {
                        return;
                    }
                    sleepUntil(due);
                    send(due, body);
                }
            }));
        }
        senders.forEach(Thread::start);
        sleepUntil(begin);
        OUTPUT.println("begin");
        sleepUntil(end);
        for (Thread sender : senders) {
            sender.join(Math.max(1, (end + 2 * GRACE - System.nanoTime()) / 1_000_000));
            if (sender.isAlive()) {
                throw new IllegalStateException("a send did not return");
            }
        }
        if (rate > 0 && start + slot.get() * SECOND / rate < end) {
            fail(1, "the senders fell too far behind the rate to finish");
        }
        long deadline = System.nanoTime() + GRACE;
        // A few late deliveries say little about the rate. They count in the percentiles.
        awaitDeliveries(sends.count / 100, deadline);
        long interval = System.nanoTime() - begin;
        OUTPUT.println("end");
        awaitDeliveries(0, deadline);
        print(interval);
    }

    private void awaitDeliveries(int missingMax, long deadline) throws InterruptedException {
        while (undelivered() > missingMax && System.nanoTime() < deadline) {
            Thread.sleep(5);
        }
    }

    private void send(long due, byte[] body) {
        int id = Math.toIntExact(ids.getAndIncrement());
        ByteBuffer.wrap(body).putLong(due).putInt(id);
        try {
            clients.send("order-" + id, body);
            long now = System.nanoTime();
            synchronized (this) {
                acknowledged.set(id);
                sends.record(due, now);
            }
        } catch (Exception exception) {
            fail(1, exception.toString());
        }
    }

    private void receive(ByteBuffer body) {
        long now = System.nanoTime();
        long due = body.getLong();
        int id = body.getInt();
        if (due < connectedAt) {
            // An earlier connection was closed before it had committed this message.
            return;
        }
        synchronized (this) {
            if (received.get(id)) {
                fail(1, "a message was delivered twice");
            }
            received.set(id);
            deliveries.record(due, now);
        }
    }

    private synchronized void fail(long count, String cause) {
        errors += count;
        error = error == null ? cause : error;
    }

    private synchronized int undelivered() {
        var missing = (BitSet) acknowledged.clone();
        missing.andNot(received);
        return missing.cardinality();
    }

    private synchronized void print(long duration) {
        if (undelivered() > 0) {
            fail(undelivered(), "an acknowledged message was not delivered");
        }
        String cause = error == null ? "null" : '"' + error.replaceAll("[\\p{Cntrl}\"\\\\]", " ") + '"';
        OUTPUT.println(String.format(Locale.ROOT, "{\"messages\":%d,\"seconds\":%f,\"errors\":%d,\"error\":%s,%s,%s}",
            sends.count, (double) duration / SECOND, errors, cause, deliveries.json(""), sends.json("send_")));
        acknowledged.clear();
        errors = 0;
        error = null;
    }

    /** The latencies of the messages that were due within an interval. */
    private static final class Latencies {
        private final long begin;
        private final long end;
        private long[] nanos = new long[1 << 18];
        private int count;

        Latencies(long begin, long end) {
            this.begin = begin;
            this.end = end;
        }

        void record(long due, long now) {
            if (due >= begin && due < end) {
                nanos = count < nanos.length ? nanos : Arrays.copyOf(nanos, 2 * count);
                nanos[count++] = now - due;
            }
        }

        String json(String prefix) {
            Arrays.sort(nanos, 0, count);
            return String.format("\"%1$sp50_ms\":%2$s,\"%1$sp99_ms\":%3$s,\"%1$smax_ms\":%4$s", prefix, ms(0.5), ms(0.99), ms(1));
        }

        private String ms(double quantile) {
            return count == 0 ? "null" : Double.toString(nanos[Math.min(count - 1, (int) (count * quantile))] / 1000 / 1000.0);
        }
    }
}
