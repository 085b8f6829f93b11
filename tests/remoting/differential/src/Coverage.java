import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;

/** Reads the supported request codes from the Rust source. */
final class Coverage {
    /** Returns the names of the supported requests that are not among `sent`. */
    static Set<String> missing(Path root, Set<Integer> sent) throws IOException {
        Map<String, Integer> codes = new TreeMap<>();
        find("(\\w+) = ([\\d_]+);", section(root, "remoting/src/codes.rs", "pub mod request {", "\n}"))
            .forEach(match -> codes.put(match.group(1), Integer.valueOf(match.group(2).replace("_", ""))));
        String tables = section(root, "broker/src/frontend/remoting/requests.rs", "\nrequests! {", "\n}")
            + section(root, "namesrv/src/api/remoting.rs", "async fn handle(", "\n    }")
            + section(root, "remoting/src/routes.rs", "pub fn is_query(", "\n}");
        Set<String> supported = new TreeSet<>();
        for (MatchResult match : find("\\b([A-Z][A-Z0-9_]+)\\b(?:\\.\\.=([A-Z0-9_]+))?", tables)) {
            Integer first = codes.get(match.group(1));
            if (first != null) {
                int last = match.group(2) == null ? first : codes.get(match.group(2));
                codes.keySet().stream().filter(name -> codes.get(name) >= first && codes.get(name) <= last).forEach(supported::add);
            }
        }
        if (!supported.containsAll(List.of("SEND_MESSAGE", "GET_KV_CONFIG", "GET_TOPICS_BY_CLUSTER"))) {
            throw new IOException("cannot read the request tables; found only " + supported);
        }
        supported.removeIf(name -> sent.contains(codes.get(name)));
        return supported;
    }

    private static String section(Path root, String file, String start, String end) throws IOException {
        String source = Files.readString(root.resolve(file));
        int from = source.indexOf(start);
        if (from < 0) {
            throw new IOException(file + " does not contain " + start.strip());
        }
        return source.substring(from, source.indexOf(end, from));
    }

    private static List<MatchResult> find(String pattern, String text) {
        return Pattern.compile(pattern).matcher(text).results().toList();
    }
}
