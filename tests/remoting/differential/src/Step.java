import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.SortedMap;
import java.util.TreeMap;

/** One call and its normalised result. `changes` is set if later steps of the scenario depend on the call. */
record Step(String scenario, String call, boolean changes, SortedMap<String, String> result) {
    String code() {
        return result.get("code");
    }

    /** Returns one line of tab-separated columns for each step. */
    static List<String> format(Map<Integer, List<Step>> sequences) {
        List<String> lines = new ArrayList<>();
        sequences.forEach((seed, steps) -> steps.forEach(step -> {
            StringBuilder line = new StringBuilder(String.join("\t", seed.toString(), step.scenario, step.call, step.changes ? "write" : "read"));
            step.result.forEach((field, value) -> line.append('\t').append(field).append('=').append(value));
            lines.add(line.toString());
        }));
        return lines;
    }

    static Map<Integer, List<Step>> parse(List<String> lines) {
        Map<Integer, List<Step>> sequences = new TreeMap<>();
        for (String line : lines) {
            List<String> columns = List.of(line.split("\t"));
            SortedMap<String, String> result = new TreeMap<>();
            columns.stream().skip(4).map(column -> column.split("=", 2)).forEach(pair -> result.put(pair[0], pair[1]));
            sequences.computeIfAbsent(Integer.valueOf(columns.get(0)), seed -> new ArrayList<>())
                .add(new Step(columns.get(1), columns.get(2), columns.get(3).equals("write"), result));
        }
        return sequences;
    }
}
