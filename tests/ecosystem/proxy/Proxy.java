import com.alibaba.fastjson2.JSON;
import com.alibaba.fastjson2.JSONObject;
import java.io.BufferedReader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/** Runs cases of tests/compat with the Java gRPC client through RocketMQ's proxy in cluster mode. */
final class Proxy {
    private static final String ENDPOINT = "127.0.0.1:18081", PREFIX = "compat-java-";
    private static final List<String> CASES = List.of("change_invisible", "tx_check", "retry", "retry_push", "dlq", "dlq_push", "fifo_dlq",
        "tx_commit", "tx_rollback", "delay", "recall", "fifo_simple", "fifo_push", "push", "send_sync", "send_async", "tag_filter", "sql_filter", "roundtrip");

    private Proxy() {}

    /** Takes the proxy's class path, its settings file, and the directory tests/compat. */
    public static void main(String[] args) throws Exception {
        Cases cases = new Cases();
        Path compat = Path.of(args[2]);
        List<String> selected = CASES.stream().filter(Cases::selected).toList();
        createTopicsAndGroups(new Admin(), compat, selected);
        try (Program proxy = new Program("org.apache.rocketmq.proxy.ProxyStartup", List.of("-cp", args[0]), "-pc", args[1])) {
            proxy.await(1, "startup successfully");
            if (!selected.isEmpty()) runClient(compat, selected);
        }
        cases.runAndExit();
    }

    private static void createTopicsAndGroups(Admin admin, Path compat, List<String> selected) throws Exception {
        List<String> masters = List.copyOf(admin.masters.values());
        int next = 0;
        for (String[] row : rows(compat.resolve("topics.tsv"))) {
            if (Collections.disjoint(selected, List.of(row[3].split(" ")))) continue;
            // Through the proxy, a receive waits at one broker group, which delays simple consumers of a topic that has several.
            boolean everywhere = List.of(PREFIX + "normal", PREFIX + "push").contains(row[0]);
            int queues = everywhere ? 1 : Integer.parseInt(row[2]);
            TopicConfig topic = new TopicConfig(row[0], queues, queues, 6);
            topic.setAttributes(new HashMap<>(Map.of("+message.type", row[1])));
            admin.createTopic(topic, everywhere ? masters : List.of(masters.get(next++ % masters.size())));
        }
        for (String[] row : rows(compat.resolve("groups.tsv"))) {
            // The client must get this group on first use.
            if (row[0].equals(PREFIX + "push")) continue;
            SubscriptionGroupConfig group = new SubscriptionGroupConfig();
            group.setGroupName(row[0]);
            group.setConsumeMessageOrderly(Boolean.parseBoolean(row[1]));
            group.setRetryMaxTimes(Integer.parseInt(row[2]) - 1);
            admin.createGroup(group);
        }
    }

    private static List<String[]> rows(Path table) throws Exception {
        return Files.readAllLines(table).stream().filter(line -> line.startsWith(PREFIX)).map(line -> line.split("\t")).toList();
    }

    private static void runClient(Path compat, List<String> selected) throws Exception {
        ProcessBuilder command = new ProcessBuilder(compat.resolve("run.sh").toString(), "java", ENDPOINT, String.join(",", selected));
        command.environment().keySet().removeAll(List.of("COMPAT_TLS", "COMPAT_ACCESS_KEY", "COMPAT_SECRET_KEY"));
        command.environment().put("COMPAT_JOBS", "10");
        // The deadlines only need to detect a hang.
        command.environment().putIfAbsent("COMPAT_EXTRA_S", "60");
        List<String> missing = new ArrayList<>(selected);
        try (BufferedReader output = command.redirectError(ProcessBuilder.Redirect.INHERIT).start().inputReader()) {
            for (String line; (line = output.readLine()) != null; ) {
                JSONObject row = JSON.parseObject(line);
                missing.remove(row.getString("cell"));
                Cases.report(row.getString("cell"), row.getString("result").equals("pass") ? null : line, row.getLongValue("seconds"));
            }
        }
        for (String name : missing) Cases.report(name, "the client ended without a result", 0);
    }
}
