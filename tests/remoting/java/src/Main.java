import java.lang.management.ManagementFactory;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Runs the selected cases concurrently and prints one JSON line for each. */
public final class Main {
    /** Returns a description of what it observed, and throws if the case fails. */
    interface Body {
        String run(Case c) throws Exception;
    }

    private static final int CASE_SECONDS_MAX = 300;
    private static final Set<String> QUICK = Set.of("send_sync", "send_async", "send_oneway", "send_batch", "send_selector",
        "compression", "transaction_check", "request_reply", "push", "orderly_locks", "lite_pull_subscribe", "pull", "tag_filter",
        "sql_invalid", "retry_dead_letter", "dead_letter_copy", "restart", "to_grpc", "from_grpc", "timer", "pop", "denied");
    private static final Set<String> QUICK_OF_4_9_4 = Set.of("send_sync", "send_batch", "push");
    /** 4.9.4 differs from 4.9.8 in that its requests do not name the broker, which these cases cover. */
    private static final Set<String> CASES_OF_4_9_4 = Set.of("send_sync", "send_async", "send_oneway", "send_batch",
        "send_selector", "compression", "push", "restart", "retry_dead_letter", "to_grpc", "from_grpc");
    /** The client reads these system properties once, so their cases need another JVM. */
    private static final Map<String, String> PROPERTIES = Map.of("binary_header", "rocketmq.serialize.type=ROCKETMQ");

    private Main() {}

    /** The slow cases come first, so that the others run while they wait. */
    private static Map<String, Body> cases(String version) {
        Map<String, Body> all = new LinkedHashMap<>();
        if (SkipCases.CLUSTER_DIR != null) return SkipCases.cases();
        if (SharedCases.ENABLED) return SharedCases.cases();
        all.put("reset_running", OffsetCases::resetRunning);
        all.put("retry_dead_letter", PushCases::retryToDeadLetter);
        all.put("orderly_rebalance", OrderlyCases::rebalance);
        all.put("orderly_dead_letter", OrderlyCases::suspendToDeadLetter);
        all.put("dead_letter_restart", c -> DeadLetterCases.restart(c, false));
        all.put("dead_letter_restart_orderly", c -> DeadLetterCases.restart(c, true));
        all.put("dead_letter_copy", DeadLetterCases::fallbackCopy);
        all.put("after_grpc", GrpcCases::pullAfterReceive);
        all.put("trace", SendCases::trace);
        all.put("delay_level", SendCases::delayLevel);
        all.put("transaction_check", TransactionCases::checkBack);
        all.put("transaction_other_producer", TransactionCases::checkByOtherProducer);
        all.put("transaction_rollback", TransactionCases::rollback);
        all.put("transaction_commit", TransactionCases::commit);
        Release.addCases(all);
        all.put("binary_header", TransportCases::binaryHeader);
        all.put("tls", TransportCases::tls);
        all.put("vip_channel", TransportCases::vipChannel);
        all.put("to_grpc", GrpcCases::toGrpc);
        all.put("from_grpc", GrpcCases::fromGrpc);
        all.put("send_sync", SendCases::sync);
        all.put("send_async", SendCases::async);
        all.put("send_oneway", SendCases::oneway);
        all.put("send_batch", SendCases::batch);
        all.put("send_selector", SendCases::selector);
        all.put("send_same_object", SendCases::sameObject);
        all.put("compression", SendCases::compression);
        all.put("auto_create_topic", SendCases::autoCreateTopic);
        all.put("request_reply", SendCases::requestReply);
        all.put("namespace", SendCases::namespace);
        all.put("oversized", SendCases::oversized);
        all.put("push", PushCases::concurrent);
        all.put("broadcast", PushCases::broadcast);
        all.put("tag_filter", PushCases::tagFilter);
        all.put("sql_filter", PushCases::sqlFilter);
        all.put("sql_invalid", PushCases::invalidSql);
        all.put("rebalance", PushCases::rebalance);
        all.put("rebalance_at_start", PushCases::startTogether);
        all.put("orderly", OrderlyCases::order);
        all.put("orderly_locks", OrderlyCases::locks);
        all.put("lite_pull_subscribe", PullCases::liteSubscribe);
        all.put("lite_pull_assign", PullCases::liteAssignAndSeek);
        all.put("pull", PullCases::pull);
        all.put("long_poll", PullCases::longPoll);
        all.put("slave_read", PullCases::slaveRead);
        all.put("consume_from_first", OffsetCases::fromFirst);
        all.put("consume_from_last", OffsetCases::fromLast);
        all.put("consume_from_timestamp", OffsetCases::fromTimestamp);
        all.put("consume_from_timestamp_once", OffsetCases::fromTimestampOnce);
        all.put("restart", OffsetCases::restart);
        all.put("delete_group", OffsetCases::deleteGroup);
        all.put("reset_stopped", OffsetCases::resetStopped);
        if (Credentials.USER != null) all.put("denied", DeniedCase::run);
        if (Credentials.USER != null) all.put("denied_subscription", DeniedCase::subscription);
        if (version.equals("4.9.4")) all.keySet().retainAll(CASES_OF_4_9_4);
        return all;
    }

    public static void main(String[] args) throws Exception {
        String version = args[0], namesrv = args[1];
        Map<String, Body> cases = cases(version);
        if (namesrv.equals("--list")) {
            cases.keySet().forEach(System.out::println);
            return;
        }
        List<String> wanted = List.of(args).subList(2, args.length);
        for (String name : wanted) {
            if (!name.equals("quick") && !cases.containsKey(name)) usage("no case '" + name + "'; available: quick " + String.join(" ", cases.keySet()));
        }
        Set<String> quick = version.equals("4.9.4") ? QUICK_OF_4_9_4 : QUICK;
        if (!wanted.isEmpty()) cases.keySet().removeIf(name -> !wanted.contains(name) && !(wanted.contains("quick") && quick.contains(name)));
        String jobs = System.getenv().getOrDefault("REMOTING_JOBS", "12");
        if (!jobs.matches("[1-9][0-9]{0,2}")) usage("REMOTING_JOBS must be a number from 1 to 999, not '" + jobs + "'");

        // The client's threads would keep the JVM alive after an error in this one.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            System.err.println("error: " + describe(error));
            Runtime.getRuntime().halt(1);
        });
        Cluster cluster = new Cluster(namesrv);
        ExecutorService pool = Executors.newFixedThreadPool(Integer.parseInt(jobs));
        List<Future<Boolean>> results = new ArrayList<>();
        cases.forEach((name, body) -> results.add(pool.submit(
            () -> lacksProperty(name) ? runInOwnJvm(version, namesrv, name) : run(version, new Case(name, cluster), body))));
        boolean passed = true;
        for (Future<Boolean> result : results) passed &= result.get();
        // The shutdown hooks of the clients would wait for servers and for threads of failed cases.
        Runtime.getRuntime().halt(passed ? 0 : 1);
    }

    private static void usage(String problem) {
        System.err.println("error: " + problem);
        System.exit(2);
    }

    private static boolean lacksProperty(String name) {
        return PROPERTIES.containsKey(name) && System.getProperty(PROPERTIES.get(name).split("=")[0]) == null;
    }

    private static boolean runInOwnJvm(String version, String namesrv, String name) throws Exception {
        List<String> command = new ArrayList<>(List.of(Path.of(System.getProperty("java.home"), "bin", "java").toString()));
        command.addAll(ManagementFactory.getRuntimeMXBean().getInputArguments());
        command.addAll(List.of("-D" + PROPERTIES.get(name), "-cp", System.getProperty("java.class.path"), "Main", version, namesrv, name));
        Process child = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.INHERIT).start();
        System.out.print(new String(child.getInputStream().readAllBytes(), StandardCharsets.UTF_8));
        System.out.flush();
        return child.waitFor() == 0;
    }

    private static boolean run(String version, Case c, Body body) throws InterruptedException {
        long start = System.nanoTime();
        FutureTask<String> task = new FutureTask<>(() -> {
            try {
                return body.run(c);
            } finally {
                c.stopClients();
            }
        });
        new Thread(task, c.name).start();
        boolean ok = false, skipped = false;
        String detail;
        try {
            detail = task.get(CASE_SECONDS_MAX, TimeUnit.SECONDS);
            ok = true;
        } catch (TimeoutException e) {
            task.cancel(true);
            detail = "no result within " + CASE_SECONDS_MAX + " s";
        } catch (ExecutionException e) {
            skipped = e.getCause() instanceof Case.Skipped;
            ok = skipped;
            detail = skipped ? e.getCause().getMessage() : describe(e.getCause());
            if (!skipped) e.getCause().printStackTrace();
        }
        System.out.println(String.format(Locale.ROOT, "{\"peer\":\"java-%s\",\"case\":\"%s\",\"ok\":%b,%s\"seconds\":%.1f,\"detail\":%s}",
            version, c.name, ok, skipped ? "\"skipped\":true," : "", (System.nanoTime() - start) / 1e9, quote(detail)));
        return ok;
    }

    static String describe(Throwable error) {
        String text = error instanceof AssertionError ? error.getMessage() : error.toString();
        return error.getCause() == null ? text : text + "; caused by " + describe(error.getCause());
    }

    private static String quote(String text) {
        StringBuilder out = new StringBuilder("\"");
        for (char ch : text.toCharArray()) {
            if (ch == '"' || ch == '\\') out.append('\\').append(ch);
            else if (ch < ' ' || ch > '~') out.append(String.format("\\u%04x", (int) ch));
            else out.append(ch);
        }
        return out.append('"').toString();
    }
}
