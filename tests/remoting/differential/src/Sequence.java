import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.Set;
import java.util.SplittableRandom;

/** Turns a seed into calls: its share of the fixed scenarios, then a random walk. */
final class Sequence {
    /** Seeds 1 to SEEDS together run every fixed scenario once. */
    static final int SEEDS = 200;
    /** The seed whose scenarios affect a whole broker, so that nothing else may run. */
    static final int ALONE = 0;
    static final List<Integer> QUICK = List.of(1, 2, 3, 24, 41, 46, 48, 92);
    /** Results that a busy machine can cause: no response, SYSTEM_BUSY and SERVICE_NOT_AVAILABLE. */
    private static final Set<String> TRANSIENT = Set.of("RemotingTimeoutException", "2", "14");
    private static final Catalog SHARED = new Catalog();
    private static final Catalog EXCLUSIVE = new Catalog();

    interface Script {
        void run(Scenario scenario) throws Exception;
    }

    interface ScriptOf<T> {
        void run(Scenario scenario, T value) throws Exception;
    }

    static final class Catalog {
        private final Map<String, Script> scripts = new LinkedHashMap<>();

        void add(String name, Script script) {
            if (scripts.put(name, script) != null) {
                throw new IllegalArgumentException("two scenarios are named " + name);
            }
        }

        <T> void each(String name, List<T> values, ScriptOf<T> script) {
            values.forEach(value -> add(name + " " + value, scenario -> script.run(scenario, value)));
        }
    }

    static {
        Consuming.addTo(SHARED);
        Sending.addTo(SHARED);
        Popping.addTo(SHARED);
        Metadata.addTo(SHARED);
        Cluster.addTo(SHARED, EXCLUSIVE);
    }

    static List<Step> run(Target target, int seed) {
        Map<String, Script> scripts = new LinkedHashMap<>(seed == ALONE ? EXCLUSIVE.scripts : Map.of());
        if (seed != ALONE) {
            List<Map.Entry<String, Script>> all = List.copyOf(SHARED.scripts.entrySet());
            for (int index = seed - 1; index < all.size(); index += SEEDS) {
                scripts.put(all.get(index).getKey(), all.get(index).getValue());
            }
            scripts.put("walk", scenario -> new Walk(scenario, new Random(new SplittableRandom(seed).nextLong())).run());
        }
        List<Step> steps = new ArrayList<>();
        scripts.forEach((name, script) -> {
            List<Step> first = attempt(target, name, script);
            steps.addAll(first.stream().anyMatch(step -> TRANSIENT.contains(step.code())) ? attempt(target, name, script) : first);
        });
        return steps;
    }

    private static List<Step> attempt(Target target, String name, Script script) {
        try (Scenario scenario = new Scenario(target, name)) {
            try {
                script.run(scenario);
            } catch (Exception error) {
                scenario.write(Scenario.ABORTED, () -> {
                    throw error;
                });
            }
            return scenario.steps;
        }
    }
}
