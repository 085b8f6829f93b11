import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.stream.IntStream;

/** Runs the sequences and reports the differences. Arguments: mode, repository, both name server addresses, seeds. */
final class Main {
    private static final int CONCURRENT_SEQUENCES = 16;

    public static void main(String[] arguments) {
        boolean passed = false;
        try {
            passed = run(arguments[0], Path.of(arguments[1]), arguments[2], arguments[3], arguments[4]);
        } catch (Exception error) {
            error.printStackTrace();
        }
        System.exit(passed ? 0 : 1);
    }

    private static boolean run(String mode, Path root, String raftmq, String rocketmq, String only) throws Exception {
        Path directory = root.resolve("tests/remoting/differential");
        // A recording of the caller's own has all seeds.
        String own = System.getenv().getOrDefault("RECORDING", "");
        Path recording = own.isEmpty() ? directory.resolve("rocketmq-5.5.0.txt") : Path.of(own);
        boolean complete = only.isEmpty() && (mode.equals("full") || !own.isEmpty());
        List<Integer> seeds = complete ? IntStream.rangeClosed(0, Sequence.SEEDS).boxed().toList()
            : only.isEmpty() ? Sequence.QUICK : Arrays.stream(only.split(",")).map(Integer::valueOf).toList();
        if (mode.equals("record")) {
            Files.write(recording, Step.format(runAll(new Target(rocketmq), seeds)));
            return true;
        }
        Comparison comparison = new Comparison(directory.resolve("accepted.txt"));
        Map<Integer, List<Step>> recorded = Step.parse(Files.readAllLines(recording));
        Map<Integer, List<Step>> expected = mode.equals("quick") ? recorded : runAll(new Target(rocketmq), seeds);
        Target target = new Target(raftmq);
        Map<Integer, List<Step>> actual = runAll(target, seeds);
        for (int seed : seeds) {
            comparison.compare(seed, expected.getOrDefault(seed, List.of()), actual.get(seed), !only.isEmpty());
        }
        List<String> problems = new ArrayList<>(comparison.report(root.resolve("docs/reference/rocketmq-differences.md"), complete));
        if (complete) {
            Coverage.missing(root, target.requestCodes).forEach(name -> problems.add("no sequence sends " + name));
            recorded.keySet().stream().filter(seed -> !expected.get(seed).equals(recorded.get(seed)))
                .forEach(seed -> problems.add("the recording of seed " + seed + " is not what RocketMQ does; run the mode record"));
        }
        problems.forEach(problem -> System.out.println("not passed: " + problem));
        System.out.printf("differential: %d sequences, %d steps compared, %d request codes, %s%n", seeds.size(), comparison.steps,
            target.requestCodes.size(), problems.isEmpty() ? "passed" : "failed");
        return problems.isEmpty();
    }

    private static Map<Integer, List<Step>> runAll(Target target, List<Integer> seeds) throws Exception {
        ExecutorService pool = Executors.newFixedThreadPool(CONCURRENT_SEQUENCES);
        Map<Integer, Future<List<Step>>> running = new TreeMap<>();
        seeds.stream().filter(seed -> seed != Sequence.ALONE).forEach(seed -> running.put(seed, pool.submit(() -> Sequence.run(target, seed))));
        Map<Integer, List<Step>> steps = new TreeMap<>();
        for (var entry : running.entrySet()) {
            steps.put(entry.getKey(), entry.getValue().get());
        }
        if (seeds.contains(Sequence.ALONE)) {
            steps.put(Sequence.ALONE, Sequence.run(target, Sequence.ALONE));
        }
        pool.shutdown();
        return steps;
    }
}
