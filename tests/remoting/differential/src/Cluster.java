import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.stream.Collectors;
import org.apache.rocketmq.remoting.protocol.body.AclInfo;
import org.apache.rocketmq.remoting.protocol.body.UserInfo;

/** Requests about a whole broker or the name servers. */
final class Cluster {
    private static final long T = Scenario.T;
    private static final List<String> SYSTEM_TOPICS = List.of("TBW102", "CLUSTER", "broker-a", "CLUSTER_REPLY_TOPIC", "BenchmarkTest", "SELF_TEST_TOPIC",
        "SCHEDULE_TOPIC_XXXX", "OFFSET_MOVED_EVENT", "RMQ_SYS_TRANS_HALF_TOPIC", "RMQ_SYS_TRACE_TOPIC");

    static void addTo(Sequence.Catalog shared, Sequence.Catalog exclusive) {
        shared.each("route of", SYSTEM_TOPICS, (s, name) -> s.read("route", () -> s.api.getTopicRouteInfoFromNameServer(s.name(name), T).getQueueDatas()
            .stream().filter(data -> data.getBrokerName().equals(s.broker)).findFirst().orElse(null)));
        shared.each("route of unknown", List.of("@", "%RETRY%@", "%DLQ%@", "@.x", "#300", ""), (s, name) ->
            s.read("route", () -> s.api.getTopicRouteInfoFromNameServer(s.name(name), T) != null));
        shared.each("key-value entry of bytes", List.of(0, 1, 5_000, 100_000), (s, size) -> entry(s, s.prefix, "k", "v".repeat(size)));
        shared.each("key-value key", List.of("", "a b/ü", "#255", "#2000"), (s, key) -> entry(s, s.prefix, s.name(key), "v"));
        shared.each("key-value namespace", List.of("@ b/ü", "#255", "#2000"), (s, namespace) -> entry(s, s.name(namespace), "k", "v"));
        shared.each("order configuration", List.of("broker-a:1", "broker-a:1;", "x"), (s, value) -> {
            s.createTopic(2);
            s.change("putKV", () -> s.api.putKVConfigValue("ORDER_TOPIC_CONFIG", s.topic, value, T));
            s.read("route", () -> Scenario.await(() -> s.api.getTopicRouteInfoFromNameServer(s.topic, T).getOrderTopicConf(), order -> true));
        });
        shared.add("users and rules without authentication", s -> {
            UserInfo user = UserInfo.of(s.prefix, "password", "Normal");
            String subject = "User:" + s.prefix;
            AclInfo acl = AclInfo.of(subject, List.of("Topic:" + s.topic), List.of("Pub"), List.of(), "Allow");
            s.change("auth createUser", () -> s.api.createUser(s.address, user, T));
            s.change("auth updateUser", () -> s.api.updateUser(s.address, user, T));
            s.read("auth getUser", () -> s.api.getUser(s.address, s.prefix, T));
            s.read("auth listUser", () -> s.api.listUser(s.address, s.prefix, T));
            s.change("auth createAcl", () -> s.api.createAcl(s.address, acl, T));
            s.change("auth updateAcl", () -> s.api.updateAcl(s.address, acl, T));
            s.read("auth getAcl", () -> s.api.getAcl(s.address, subject, T));
            s.read("auth listAcl", () -> s.api.listAcl(s.address, subject, null, T));
            s.change("auth deleteAcl", () -> s.api.deleteAcl(s.address, subject, null, T));
            s.change("auth deleteUser", () -> s.api.deleteUser(s.address, s.prefix, T));
        });
        shared.add("unknown request code", s -> {
            s.read("unknown to the broker", () -> s.raw(s.address, 9_999, null).getCode());
            s.read("unknown to the name server", () -> s.raw(null, 9_999, null).getCode());
        });
        shared.add("statistics", s -> {
            s.prepare(1, 1);
            s.pull("all", s.topic);
            for (String item : List.of("TOPIC_PUT_NUMS @t", "TOPIC_PUT_SIZE @t", "GROUP_GET_NUMS @t+@g", "BROKER_PUT_NUMS CLUSTER", "TOPIC_PUT_NUMS @unknown", "X @t")) {
                Callable<Boolean> query = () -> s.api.viewBrokerStatsData(s.address, item.split(" ")[0], s.name(item.split(" ")[1]).replace('+', '@'), T) != null;
                s.read("statsData " + item, item.matches("X .*|.*@unknown") ? query : () -> Scenario.await(query, found -> found));
            }
            Map<String, String> runtime = s.api.getBrokerRuntimeInfo(s.address, T).getTable();
            s.read("runtimeInfo", () -> present(runtime.keySet(), List.of("brokerVersionDesc", "putTps", "getTransferredTps", "commitLogDiskRatio", "msgPutTotalTodayNow",
                "earliestMessageTimeStamp", "sendThreadPoolQueueSize", "pageCacheLockTimeMills", "brokerActive", "timerReadBehind", "dispatchBehindBytes")));
        });
        shared.add("configuration", s -> {
            // Only the master reports id 0, and an election can have moved it since the start.
            Callable<String> master = () -> s.api.getBrokerClusterInfo(T).getBrokerAddrTable().get(s.broker).getBrokerAddrs().getOrDefault(0L, s.address);
            Properties broker = Scenario.await(() -> s.api.getBrokerConfig(master.call(), T), config -> "0".equals(config.getProperty("brokerId")));
            s.read("brokerConfig", () -> List.of("brokerClusterName", "brokerName", "brokerId", "brokerPermission", "maxMessageSize", "messageDelayLevel",
                "autoCreateTopicEnable", "autoCreateSubscriptionGroup", "defaultTopicQueueNums", "enablePropertyFilter", "traceTopicEnable", "msgTraceTopicName")
                .stream().collect(Collectors.toMap(key -> key, key -> broker.getProperty(key, "absent"))));
            s.read("nameServerConfig", () -> s.api.getNameServerConfig(nameServer(s), T).values().iterator().next().getProperty("orderMessageEnable"));
        });

        exclusive.add("lists", s -> {
            s.prepare(1, 2);
            s.route(s.topic, 1);
            s.commit("1", s.group, s.topic, 0, 1);
            s.read("clusterInfo", () -> s.api.getBrokerClusterInfo(T).getClusterAddrTable());
            s.read("topicList", () -> s.own(s.api.getTopicListFromNameServer(T).getTopicList()));
            for (String cluster : List.of("CLUSTER", "@unknown")) {
                s.read("topicsOfCluster " + cluster, () -> s.own(s.api.getTopicsByCluster(s.name(cluster), T).getTopicList()));
            }
            s.read("systemTopics", () -> present(s.api.getSystemTopicList(T).getTopicList(), SYSTEM_TOPICS.stream().map(s::name).toList()));
            s.read("systemTopicsOfBroker", () -> s.own(s.api.getSystemTopicListFromBroker(s.address, T).getTopicList()));
            s.read("unitTopics", () -> s.own(s.api.getUnitTopicList(true, T).getTopicList()));
            s.read("unitSubTopics", () -> s.own(s.api.getHasUnitSubTopicList(true, T).getTopicList()));
            s.read("unitSubUnUnitTopics", () -> s.own(s.api.getHasUnitSubUnUnitTopicList(true, T).getTopicList()));
            s.read("allTopics", () -> s.api.getAllTopicConfig(s.address, T).getTopicConfigTable().get(s.topic));
            s.read("allGroups", () -> s.api.getAllSubscriptionGroup(s.address, T).getSubscriptionGroupTable().get(s.group));
            for (boolean ordered : List.of(false, true)) {
                s.read("brokerConsumeStats ordered " + ordered, () -> s.api.fetchConsumeStatsInBroker(s.address, ordered, T).getConsumeStatsList().stream()
                    .flatMap(groups -> groups.getOrDefault(s.group, List.of()).stream()).map(Consuming::offsets).toList());
            }
            s.read("admin.examineConsumeStats", () -> Consuming.offsets(s.target.admin.examineConsumeStats(s.group, s.topic)));
            s.read("admin.examineTopicStats", () -> s.target.admin.examineTopicStats(s.topic));
        });
        exclusive.each("broker setting", List.of("brokerPermission=6", "maxMessageSize=4194304", "autoCreateTopicEnable=true", "autoCreateSubscriptionGroup=true",
            "fileReservedTime=72", "slaveReadEnable=true", "unknown=1", "brokerConfigPath=x"), (s, pair) ->
            s.change("updateBrokerConfig", () -> s.api.updateBrokerConfig(s.address, properties(pair), T)));
        exclusive.each("name server setting", List.of("orderMessageEnable=true", "unknown=1", "kvConfigPath=x"), (s, pair) ->
            s.change("updateNameServerConfig", () -> s.api.updateNameServerConfig(properties(pair), nameServer(s), T)));
        exclusive.add("cleaning", s -> {
            s.read("cleanExpiredQueues", () -> s.api.cleanExpiredConsumeQueue(s.address, T));
            s.read("cleanUnusedTopics", () -> s.api.cleanUnusedTopicByAddr(s.address, T));
            s.read("deleteExpiredLog", () -> s.api.deleteExpiredCommitLog(s.address, T));
        });
        exclusive.add("write permission", s -> {
            s.use(1);
            s.createTopic(1);
            s.route(s.topic, 1);
            String server = nameServer(s).get(0);
            s.read("wipeWritePerm", () -> s.api.wipeWritePermOfBroker(server, s.broker, T) > 0);
            s.read("route wiped", () -> perm(s, 4));
            s.send("while wiped", s.message("m"), 0);
            s.read("addWritePerm", () -> s.api.addWritePermOfBroker(server, s.broker, T) > 0);
            s.read("route restored", () -> perm(s, 6));
            s.read("wipeWritePerm unknown broker", () -> s.api.wipeWritePermOfBroker(server, s.prefix, T));
            s.read("addWritePerm unknown broker", () -> s.api.addWritePermOfBroker(server, s.prefix, T));
        });
    }

    private static int perm(Scenario s, int expected) throws Exception {
        return Scenario.await(() -> s.api.getTopicRouteInfoFromNameServer(s.topic, T).getQueueDatas().get(0).getPerm(), perm -> perm == expected);
    }

    private static List<String> nameServer(Scenario s) {
        return List.of(s.target.namesrv.split(";")[0]);
    }

    private static Map<String, Boolean> present(Set<String> names, List<String> wanted) {
        return wanted.stream().collect(Collectors.toMap(name -> name, names::contains));
    }

    private static Properties properties(String pair) {
        Properties properties = new Properties();
        properties.setProperty(pair.split("=")[0], pair.split("=")[1]);
        return properties;
    }

    private static void entry(Scenario s, String namespace, String key, String value) {
        s.change("putKV", () -> s.api.putKVConfigValue(namespace, key, value, T));
        s.read("getKV", () -> s.api.getKVConfigValue(namespace, key, T));
        s.read("listKV", () -> s.api.getKVListByNamespace(namespace, T));
        s.change("deleteKV", () -> s.api.deleteKVConfigValue(namespace, key, T));
        s.read("getKV deleted", () -> s.api.getKVConfigValue(namespace, key, T));
        s.read("listKV emptied", () -> s.api.getKVListByNamespace(namespace, T));
    }
}
