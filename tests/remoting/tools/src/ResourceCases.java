import org.apache.rocketmq.client.exception.MQBrokerException;

/** Commands for topics and consumer groups. */
final class ResourceCases {
    private ResourceCases() {}

    static void topics(Case c) throws Exception {
        var queues = c.createResources();
        var masters = c.cluster.masters();
        String cluster = c.cluster.name;
        c.mqadmin("topicList").hasRow(c.topic);
        c.mqadmin("topicClusterList -t %s", c.topic).hasRow(cluster);
        c.mqadmin("topicRoute -t %s", c.topic).has(masters.keySet().toArray(String[]::new)).has("\"writeQueueNums\":2");
        c.sendToEach(queues.subList(0, 1), "first");
        c.mqadmin("topicStatus -t %s", c.topic).hasRow(masters.firstKey(), 0, 0, 1).hasRow(masters.lastKey(), 1, 0, 0);

        c.mqadmin("updateTopicPerm -c %s -t %s -p 4", cluster, c.topic);
        try {
            c.sendToEach(queues, "rejected");
            throw new AssertionError("a read-only topic took a message");
        } catch (MQBrokerException e) {
            Case.equal(16, e.getResponseCode(), "the response code");
        }
        c.mqadmin("updateTopic -c %s -t %s -r 4 -w 3", cluster, c.topic);
        if (c.isRaftMq) {
            // The fourth queue stays readable.
            c.mqadmin("updateTopic -c %s -t %s -r 3 -w 3 -p 7", cluster, c.topic);
            c.rejected(29, "topicSysFlag", "updateTopic -c %s -t %s -u true", cluster, c.topic);
        }
        for (String address : masters.values()) {
            var config = c.admin.examineTopicConfig(address, c.topic);
            Case.equal("4 3 6", config.getReadQueueNums() + " " + config.getWriteQueueNums() + " " + config.getPerm(), "the topic");
        }

        c.mqadmin("deleteTopic -c %s -t %s", cluster, c.topic).has("from NameServer success");
        for (String address : masters.values()) {
            Case.check(!c.admin.getAllTopicConfig(address, 20_000).getTopicConfigTable().containsKey(c.topic), "a copy remains");
        }
        Case.eventually(() -> c.mqadmin("topicList").hasRows(0, c.topic));
    }

    static void groups(Case c) throws Exception {
        var masters = c.cluster.masters();
        c.mqadmin("updateSubGroup -c %s -g %s -r 3 -s false -d true", c.cluster.name, c.group);
        c.mqadmin("getConsumerConfig -g %s", c.group)
            .hasRows(masters.size(), "retryMaxTimes", "=", 3)
            .hasRows(masters.size(), "consumeEnable", "=", false)
            .hasRows(masters.size(), "consumeBroadcastEnable", "=", true);
        if (c.isRaftMq) {
            c.rejected(29, "retryQueueNums=0", "updateSubGroup -b %s -g %s -q 0", masters.firstEntry().getValue(), c.group);
        }
        c.mqadmin("deleteSubGroup -c %s -g %s -r true", c.cluster.name, c.group).has("success");
        for (String address : masters.values()) {
            Case.check(!c.admin.getAllSubscriptionGroup(address, 20_000).getSubscriptionGroupTable().containsKey(c.group), "a copy remains");
        }
    }
}
