import java.util.ArrayList;
import java.util.List;

/** Runs cases and prints one JSON line for each. Lanes run at the same time, and the cases of a lane in turn. */
final class Cases {
    record Case(String name, Check.Action body) {}

    private static final String SELECTED = System.getenv().getOrDefault("ECOSYSTEM_CASES", "");
    private static volatile boolean failed;

    private final List<Thread> lanes = new ArrayList<>();

    /** Call it first: the threads of a client would keep the JVM alive after an error in the main thread. */
    Cases() {
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.err.println("error: " + error);
            Runtime.getRuntime().halt(1);
        });
    }

    static boolean selected(String name) {
        return SELECTED.isEmpty() || List.of(SELECTED.split(",")).contains(name);
    }

    void add(String name, Check.Action body) {
        lane(new Case(name, body));
    }

    void lane(Case... cases) {
        lanes.add(new Thread(() -> List.of(cases).forEach(Cases::run)));
    }

    void runAndExit() throws InterruptedException {
        lanes.forEach(Thread::start);
        for (Thread lane : lanes) lane.join();
        // The shutdown hooks of the clients would wait for servers.
        Runtime.getRuntime().halt(failed ? 1 : 0);
    }

    static void run(Case c) {
        if (!selected(c.name)) return;
        long start = System.nanoTime();
        String problem = null;
        try {
            c.body.run();
        } catch (Exception | AssertionError | LinkageError e) {
            e.printStackTrace();
            problem = e instanceof AssertionError ? e.getMessage() : e.toString();
        }
        report(c.name, problem, (System.nanoTime() - start) / 1_000_000_000);
    }

    /** The problem is null if the case passed. */
    static void report(String name, String problem, long seconds) {
        if (problem != null) failed = true;
        String detail = problem == null ? "" : problem.replaceAll("\\p{Cntrl}+", " ").replaceAll("[\\\\\"]", "\\\\$0");
        System.out.println("{\"case\": \"%s\", \"ok\": %b, \"seconds\": %d, \"detail\": \"%s\"}".formatted(name, problem == null, seconds, detail));
    }

    /** The prefix followed by each number below the count. */
    static List<String> numbered(String prefix, int count) {
        List<String> texts = new ArrayList<>();
        for (int i = 0; i < count; i++) texts.add(prefix + i);
        return texts;
    }
}
