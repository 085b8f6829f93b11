package peer;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.impl.MQClientManager;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.remoting.protocol.route.BrokerData;
import org.apache.rocketmq.spring.support.RocketMQUtil;
import org.springframework.boot.Banner;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;

/** Starts one application with the selected cases as its beans, and runs them: {@code PEER NAMESRV [CASE...]}. */
@EnableAutoConfiguration
public class Application {
    static final String ACCESS_KEY = System.getenv().getOrDefault("REMOTING_ACCESS_KEY", "");
    private static final int QUEUES_PER_GROUP = 2;
    private static final long TIMEOUT_MS = 10_000;
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final List<String> QUICK = List.of("sync", "async", "orderly", "tag", "transaction", "lite_pull", "denied");
    private static final Map<String, Class<? extends Case>> CASES = Map.ofEntries(
            Map.entry("sync", Cases.Sync.class),
            Map.entry("async", Cases.Async.class),
            Map.entry("oneway", Cases.OneWay.class),
            Map.entry("batch", Cases.Batch.class),
            Map.entry("orderly", Cases.Orderly.class),
            Map.entry("delay", Cases.Delay.class),
            Map.entry("tag", Cases.Tag.class),
            Map.entry("retry", Cases.Retry.class),
            Map.entry("transaction", Cases.Transaction.class),
            Map.entry("transaction_check", Cases.TransactionCheck.class),
            Map.entry("request_reply", Cases.RequestReply.class),
            Map.entry("denied", Cases.Denied.class),
            Map.entry("lite_pull", Cases.LitePull.class));

    public static void main(String[] arguments) {
        boolean passed = false;
        try {
            passed = run(arguments[0], arguments[1].replace(',', ';'), select(List.of(arguments).subList(2, arguments.length)));
        } catch (Exception | AssertionError e) {
            e.printStackTrace();
        }
        // The client's threads would keep the process alive after a failed start.
        System.exit(passed ? 0 : 1);
    }

    private static Map<String, Class<? extends Case>> select(List<String> names) {
        Map<String, Class<? extends Case>> selected = new LinkedHashMap<>();
        for (String name : names) {
            if (name.equals("quick")) {
                QUICK.forEach(quick -> selected.put(quick, CASES.get(quick)));
            } else if (CASES.containsKey(name)) {
                selected.put(name, CASES.get(name));
            } else {
                System.err.println("error: unknown case '" + name + "'");
                System.exit(2);
            }
        }
        if (names.isEmpty()) {
            selected.putAll(CASES);
        }
        if (ACCESS_KEY.isEmpty() && !names.contains("denied")) {
            selected.remove("denied");
        }
        return selected;
    }

    private static boolean run(String peer, String nameServers, Map<String, Class<? extends Case>> selected) throws Exception {
        String prefix = "spring-" + Long.toString(System.currentTimeMillis(), 36) + "-" + ProcessHandle.current().pid();
        createTopics(nameServers, prefix, selected.keySet().stream().map(name -> prefix + "-" + name).toList());
        SpringApplicationBuilder builder = new SpringApplicationBuilder(Application.class, Cases.Decider.class)
                .sources(selected.values().toArray(new Class<?>[0]))
                .bannerMode(Banner.Mode.OFF)
                .properties("prefix=" + prefix, "rocketmq.name-server=" + nameServers, "rocketmq.producer.group=" + prefix,
                        "rocketmq.producer.send-message-timeout=" + TIMEOUT_MS);
        builder.properties("tls=" + Boolean.getBoolean("tls.enable"));
        if (!ACCESS_KEY.isEmpty()) {
            for (String client : List.of("rocketmq.producer", "rocketmq.consumer", "rocketmq.pull-consumer")) {
                builder.properties(client + ".access-key=" + ACCESS_KEY, client + ".secret-key=${REMOTING_SECRET_KEY}", client + ".tls-enable=${tls}");
            }
        }
        if (selected.containsKey("lite_pull")) {
            builder.properties("rocketmq.pull-consumer.group=${prefix}-lite_pull", "rocketmq.pull-consumer.topic=${prefix}-lite_pull");
        }
        try (ConfigurableApplicationContext context = builder.run()) {
            ExecutorService threads = Executors.newCachedThreadPool();
            List<Future<Boolean>> results = new ArrayList<>();
            selected.forEach((name, type) -> results.add(threads.submit(() -> report(peer, name, context.getBean(type), prefix + "-" + name))));
            boolean passed = true;
            for (Future<Boolean> result : results) {
                passed &= result.get();
            }
            return passed;
        }
    }

    private static boolean report(String peer, String name, Case test, String topic) {
        long start = System.nanoTime();
        boolean ok = false;
        String detail;
        try {
            detail = test.run(topic);
            ok = true;
        } catch (Exception | AssertionError e) {
            detail = e.toString();
        }
        ObjectNode line = JSON.createObjectNode().put("peer", peer).put("case", name).put("ok", ok);
        System.out.println(line.put("seconds", Math.round((System.nanoTime() - start) / 1e8) / 10.0).put("detail", detail));
        return ok;
    }

    /** Creates the topics in every broker group before the listeners look for them. */
    static void createTopics(String nameServers, String prefix, List<String> topics) throws Exception {
        DefaultMQProducer producer = RocketMQUtil.createDefaultMQProducer(
                prefix + "-admin", System.getenv("MQADMIN_ACCESS_KEY"), System.getenv("MQADMIN_SECRET_KEY"), false, null);
        producer.setNamesrvAddr(nameServers);
        producer.start();
        MQClientAPIImpl api = MQClientManager.getInstance().getOrCreateMQClientInstance(producer).getMQClientAPIImpl();
        Map<String, BrokerData> groups = api.getBrokerClusterInfo(Case.PATIENCE_MS).getBrokerAddrTable();
        for (String topic : topics) {
            for (BrokerData group : groups.values()) {
                api.createTopic(group.getBrokerAddrs().get(0L), "TBW102", new TopicConfig(topic, QUEUES_PER_GROUP, QUEUES_PER_GROUP), TIMEOUT_MS);
            }
        }
        for (String topic : topics) {
            Case.require(Case.eventually(() -> {
                try {
                    return producer.fetchPublishMessageQueues(topic).size() == QUEUES_PER_GROUP * groups.size();
                } catch (MQClientException noRouteYet) {
                    return false;
                }
            }), "no complete route for " + topic);
        }
        producer.shutdown();
    }
}
