import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.rocketmq.client.exception.MQClientException;

/** Commands for brokers and name servers. */
final class BrokerCases {
    private BrokerCases() {}

    static void cluster(Case c) throws Exception {
        var masters = c.cluster.masters();
        // Leader balancing changes the broker ids in a new cluster.
        Case.eventually(() -> clusterList(c));
        String address = masters.lastEntry().getValue();
        Output status = c.mqadmin("brokerStatus -b %s", address);
        long boot = Long.parseLong(status.after("bootTimestamp"));
        Case.check(boot > 1_600_000_000_000L && boot < System.currentTimeMillis(), "bootTimestamp is " + boot);
        Output config = c.mqadmin("getBrokerConfig -b %s", address);
        config.hasRow("brokerName", "=", masters.lastKey()).hasRow("maxMessageSize", "=", 4 << 20);
        if (c.isRaftMq) config.hasRow("raftmq.cluster", "=", c.cluster.name);
    }

    private static void clusterList(Case c) throws Exception {
        Output list = c.mqadmin("clusterList");
        Output totals = c.mqadmin("clusterList -m");
        for (var broker : c.admin.examineBrokerClusterInfo().getBrokerAddrTable().values()) {
            var addresses = broker.getBrokerAddrs();
            for (var member : addresses.entrySet()) {
                list.hasRow(c.cluster.name, broker.getBrokerName(), member.getKey(), member.getValue(),
                    c.admin.fetchBrokerRuntimeStats(member.getValue()).getTable().get("brokerVersionDesc"));
            }
            totals.hasRows(addresses.size(), c.cluster.name, broker.getBrokerName());
        }
    }

    static void unsupported(Case c) throws Exception {
        c.requireRaftMq();
        String address = c.cluster.masters().firstEntry().getValue();
        c.rejected(29, "needs a restart", "updateBrokerConfig -b %s -k listenPort -v 1", address);
        c.rejected(29, "expected 1 to", "updateBrokerConfig -b %s -k maxMessageSize -v 0", address);
        c.mqadmin("updateBrokerConfig -b %s -k transactionCheckMax -v 16", address).has("success");
        c.mqadmin("getBrokerConfig -b %s", address).hasRow("transactionCheckMax", "=", 16);
        c.mqadmin("getBrokerConfig -b %s", address).hasRow("maxMessageSize", "=", 4 << 20);
        c.mqadmin("updateBrokerConfig -b %s -k fileReservedTime -v 96", address).has("success");
        c.mqadmin("getBrokerConfig -b %s", address).hasRow("fileReservedTime", "=", 96);
        c.mqadmin("updateNamesrvConfig -k logging.level -v info").has("success");
        c.rejected(3, "queryMsgByOffset", "queryCq -b %s -t %s -q 0 -i 0", address, c.topic);
        c.rejected(29, "at run time", "updateNamesrvConfig -k orderMessageEnable -v false");
        if (c.isVersion5) {
            c.rejected(3, "mqadmin status", "haStatus -b %s", address);
        }
    }

    static void denied(Case c) throws Exception {
        String address = c.cluster.masters().firstEntry().getValue();
        Case.as(Cluster.ACCESS_KEY, "wrong", () -> c.attempt("updateTopic -b %s -t %s", address, c.topic).hasRow("CODE:", 16));
        c.mqadmin("topicList").lacks(c.topic);
    }

    static void keyValues(Case c) throws Exception {
        c.mqadmin("updateKvConfig -s %s -k key -v value", c.topic).has("success");
        Case.equal("value", c.admin.getKVConfig(c.topic, "key"), "the value");
        c.mqadmin("deleteKvConfig -s %s -k key", c.topic).has("success");
        try {
            throw new AssertionError("the deleted key has the value " + c.admin.getKVConfig(c.topic, "key"));
        } catch (MQClientException e) {
            Case.equal(22, e.getResponseCode(), "the response code");
        }
        String first = c.cluster.masters().firstKey();
        c.mqadmin("updateTopic -c %s -t %s -r 2 -w 2 -o true", c.cluster.name, c.topic);
        c.mqadmin("updateOrderConf -t %s -m get", c.topic).has(first + ":2");
        c.mqadmin("updateOrderConf -t %s -m put -v %s:1", c.topic, first);
        c.mqadmin("updateOrderConf -t %s -m get", c.topic).has("[" + first + ":1]");
        c.mqadmin("updateOrderConf -t %s -m delete", c.topic).has("success");
        c.mqadmin("getNamesrvConfig").has(c.cluster.nameServers.split(";")[0], "=");
    }

    static void writePermission(Case c) throws Exception {
        c.createResources();
        String broker = c.cluster.masters().lastKey();
        try {
            c.mqadmin("wipeWritePerm -b %s", broker).has("OK");
            Case.eventually(() -> Case.equal(4, permission(c, broker), "the permission"));
        } finally {
            c.mqadmin("addWritePerm -b %s", broker).has("OK");
        }
        Case.eventually(() -> Case.equal(6, permission(c, broker), "the permission"));
    }

    private static int permission(Case c, String broker) throws Exception {
        var copies = c.admin.examineTopicRouteInfo(c.topic).getQueueDatas().stream();
        return copies.filter(copy -> copy.getBrokerName().equals(broker)).findFirst().orElseThrow().getPerm();
    }

    static void maintenance(Case c) throws Exception {
        var queues = c.createResources();
        c.sendToEach(queues, "kept");
        for (String command : new String[] {"cleanExpiredCQ", "cleanUnusedTopic", "deleteExpiredCommitLog"}) {
            c.mqadmin("%s -c %s", command, c.cluster.name).has("success");
        }
        c.mqadmin("printMsg -t %s", c.topic).hasRows(queues.size(), "MSGID:");
    }

    static void export(Case c) throws Exception {
        c.createResources();
        Path directory = Files.createTempDirectory("export");
        String broker = c.cluster.masters().firstKey();
        for (String command : new String[] {"exportMetadata", "exportConfigs", "exportMetrics"}) {
            c.mqadmin("%s -c %s -f %s", command, c.cluster.name, directory).has("success");
        }
        read(directory, "metadata.json").has("\"topicName\":\"" + c.topic, "\"groupName\":\"" + c.group);
        read(directory, "configs.json").has("\"brokerName\":\"" + broker, "flushDiskType");
        read(directory, "metrics.json").has(broker, "normalInTps");
    }

    private static Output read(Path directory, String file) throws Exception {
        return new Output(file, Files.readString(directory.resolve(file)));
    }
}
