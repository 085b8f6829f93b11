import java.io.PrintStream;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Runs the cases one after another, because mqadmin keeps its state and output in static fields. */
public final class Main {
    private static final int CASE_SECONDS_MAX = 240;
    private static final List<String> QUICK = List.of("cluster", "groups", "consumers", "unsupported", "denied", "users");

    interface Body {
        void run(Case c) throws Exception;
    }

    private Main() {}

    public static void main(String[] arguments) throws Exception {
        Map<String, Body> cases = new LinkedHashMap<>();
        cases.put("cluster", BrokerCases::cluster);
        cases.put("topics", ResourceCases::topics);
        cases.put("groups", ResourceCases::groups);
        cases.put("messages", MessageCases::messages);
        cases.put("consumers", ConsumerCases::consumers);
        cases.put("unsupported", BrokerCases::unsupported);
        cases.put("delayed_message", MessageCases::delayed);
        cases.put("offsets", ConsumerCases::offsets);
        cases.put("grpc_progress", ConsumerCases::grpcProgress);
        cases.put("dead_letters", ConsumerCases::deadLetters);
        cases.put("key_values", BrokerCases::keyValues);
        cases.put("maintenance", BrokerCases::maintenance);
        cases.put("export", BrokerCases::export);
        cases.put("exporter_calls", ExporterCase::run);
        if (Cluster.SECURE) cases.put("denied", BrokerCases::denied);
        VersionCases.add(cases);
        List<String> selected = new ArrayList<>(arguments.length > 2 ? List.of() : cases.keySet());
        cases.put("write_permission", BrokerCases::writePermission);
        for (String name : List.of(arguments).subList(2, arguments.length)) {
            selected.addAll(name.equals("quick") ? QUICK.stream().filter(cases::containsKey).toList() : List.of(name));
        }
        if (!cases.keySet().containsAll(selected)) {
            System.err.println("error: unknown case in " + selected + "; the cases are " + cases.keySet());
            System.exit(2);
        }
        PrintStream results = System.out;
        System.setOut(System.err);
        boolean ok = true;
        try {
            Cluster cluster = new Cluster(arguments[0], arguments[1]);
            for (String name : selected) {
                ok &= run(cluster, name, cases.get(name), results);
            }
        } catch (Exception | Error e) {
            ok = false;
            e.printStackTrace();
        }
        // The clients leave threads behind.
        Runtime.getRuntime().halt(ok ? 0 : 1);
    }

    private static boolean run(Cluster cluster, String name, Body body, PrintStream results) throws InterruptedException {
        long start = System.nanoTime();
        FutureTask<String> task = new FutureTask<>(() -> {
            Case c = new Case(cluster, name);
            try {
                body.run(c);
            } finally {
                c.stopClients();
            }
            return String.join(" ", c.commands);
        });
        new Thread(task, name).start();
        boolean ok = false;
        boolean skipped = false;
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
            detail = skipped ? e.getCause().getMessage() : e.getCause().toString();
            if (!skipped) e.getCause().printStackTrace();
        }
        results.printf(Locale.ROOT, "{\"peer\":\"tools-%s\",\"case\":\"%s\",\"ok\":%b,%s\"seconds\":%.1f,\"detail\":%s}%n",
            cluster.version, name, ok, skipped ? "\"skipped\":true," : "", (System.nanoTime() - start) / 1e9, quote(detail));
        return ok;
    }

    private static String quote(String text) {
        StringBuilder json = new StringBuilder("\"");
        text.chars().limit(600).forEach(c -> json.append(
            c < ' ' || c > '~' || c == '"' || c == '\\' ? String.format("\\u%04x", c) : Character.toString(c)));
        return json.append('"').toString();
    }
}
