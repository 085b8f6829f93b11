import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.stream.Collectors;

/** Compares the steps of both systems, and sorts the differences into accepted and unlisted ones. */
final class Comparison {
    private static final Set<String> REASONS =
        Set.of("protects messages", "avoids a fault of RocketMQ", "keeps released behaviour", "missing feature");
    private static final List<String> PATTERNS = List.of("scenario", "call", "field", "rocketmq", "raftmq");

    private final List<Map<String, String>> accepted = new ArrayList<>();
    private final Map<String, Integer> matches = new TreeMap<>();
    private final Map<String, List<String>> unlisted = new TreeMap<>();
    private final List<String> problems = new ArrayList<>();
    int steps;

    Comparison(Path table) throws IOException {
        for (String block : Files.readString(table).replaceAll("(?m)^#.*\n", "").strip().split("\n\n+")) {
            Map<String, String> entry = new HashMap<>();
            block.lines().map(line -> line.split(": +", 2)).forEach(pair -> entry.put(pair[0], pair[pair.length - 1]));
            if (!entry.keySet().containsAll(PATTERNS) || !entry.keySet().containsAll(List.of("id", "phrase"))
                || !REASONS.contains(entry.getOrDefault("reason", "")) || matches.put(entry.get("id"), 0) != null) {
                throw new IOException(table + ": an entry needs a unique id, a phrase, " + PATTERNS + " and a reason of " + REASONS + ":\n" + block);
            }
            accepted.add(entry);
        }
    }

    void compare(int seed, List<Step> rocketmq, List<Step> raftmq, boolean print) {
        Map<String, List<Step>> theirs = rocketmq.stream().collect(Collectors.groupingBy(Step::scenario));
        raftmq.stream().map(Step::scenario).distinct().forEach(name -> {
            List<Step> expected = theirs.getOrDefault(name, List.of());
            List<Step> actual = raftmq.stream().filter(step -> step.scenario().equals(name)).toList();
            for (int index = 0; index < Math.max(expected.size(), actual.size()); index++) {
                Step left = index < expected.size() ? expected.get(index) : null;
                Step right = index < actual.size() ? actual.get(index) : null;
                if (left == null || right == null || !left.call().equals(right.call()) || left.call().equals(Scenario.ABORTED)) {
                    problems.add("seed %d, %s: step %d is %s on RocketMQ and %s on RaftMQ".formatted(seed, name, index, brief(left), brief(right)));
                    return;
                }
                steps++;
                if (print) {
                    System.out.printf("%d | %s | %s | %s%n", seed, name, left.call(), left.result());
                    if (!left.equals(right)) {
                        System.out.println("    RaftMQ: " + right.result());
                    }
                }
                // After a write with different effects, the states differ. Two rejections have the same effect.
                if (differs(seed, left, right) && left.changes() && (left.code().equals("0") != right.code().equals("0") || moved(left, right))) {
                    return;
                }
            }
        });
    }

    private static String brief(Step step) {
        return step == null ? "missing" : step.call() + " (" + step.code() + ")";
    }

    /** Returns whether a write has put messages or offsets in different places. */
    private static boolean moved(Step left, Step right) {
        return left.result().entrySet().stream().anyMatch(field ->
            field.getKey().matches("result\\.(queueOffset|messageQueue|.*/\\d+)") && !field.getValue().equals(right.result().get(field.getKey())));
    }

    private boolean differs(int seed, Step left, Step right) {
        Set<String> fields = new TreeSet<>(left.result().keySet());
        fields.addAll(right.result().keySet());
        Set<String> different = new HashSet<>();
        for (String field : left.code().equals(right.code()) ? fields : Set.of("code")) {
            String expected = left.result().getOrDefault(field, "absent");
            String actual = right.result().getOrDefault(field, "absent");
            if (!expected.equals(actual) && different.stream().noneMatch(parent -> field.startsWith(parent + "."))) {
                different.add(field);
                note(seed, List.of(left.scenario(), left.call(), field, expected, actual));
            }
        }
        return !different.isEmpty();
    }

    /** `values` are in the order of PATTERNS. */
    private void note(int seed, List<String> values) {
        for (Map<String, String> entry : accepted) {
            if (PATTERNS.stream().allMatch(key -> values.get(PATTERNS.indexOf(key)).matches(entry.get(key)))) {
                matches.merge(entry.get("id"), 1, Integer::sum);
                return;
            }
        }
        String field = values.get(2).replaceAll("(?<=[./])\\d+", "N").replaceAll("broker-[ab]", "broker-N");
        String results = values.get(3) + " on RocketMQ, " + values.get(4) + " on RaftMQ";
        String kind = values.get(1).split(" ")[0] + " " + field + ": " + (field.equals("code") ? results : results.replaceAll("\\d+", "N"));
        unlisted.computeIfAbsent(kind, key -> new ArrayList<>())
            .add("%s: %s [%s / %s]\t%d".formatted(values.get(0), values.get(1), values.get(3), values.get(4), seed));
    }

    /** Prints the differences and returns the reasons for which the run fails. */
    List<String> report(Path page, boolean complete) throws IOException {
        unlisted.forEach((kind, cases) -> {
            System.out.printf("%s (%d times)%n", kind, cases.size());
            Map<String, String> examples = new TreeMap<>();
            cases.forEach(one -> examples.putIfAbsent(one.replaceAll("^(walk: \\D*).*| \\[[^\\[]*$", "$1"), one.replace("\t", ", SEED=")));
            examples.values().stream().limit(kind.contains(" code: ") ? 30 : 3).forEach(example -> System.out.println("    " + example));
        });
        if (!unlisted.isEmpty()) {
            problems.add(unlisted.size() + " kinds of unlisted differences");
        }
        String text = Files.readString(page).replaceAll("\\s+", " ");
        for (Map<String, String> entry : accepted) {
            String id = entry.get("id");
            if (complete) {
                System.out.printf("accepted: %s, %d times (%s)%n", id, matches.get(id), entry.get("reason"));
            }
            if (complete && matches.get(id) == 0) {
                problems.add("the accepted difference " + id + " does not occur");
            }
            if (!text.contains(entry.get("phrase"))) {
                problems.add(page.getFileName() + " lacks the phrase of " + id + ": " + entry.get("phrase"));
            }
        }
        return problems;
    }
}
