import java.net.InetSocketAddress;
import java.util.Collections;
import java.util.List;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.MessageDecoder;

/** Commands for consumers and their offsets. */
final class ConsumerCases {
    private ConsumerCases() {}

    static void consumers(Case c) throws Exception {
        var queues = c.createResources();
        int count = queues.size();
        var first = c.cluster.masters().firstEntry();
        SendResult sent = c.sendToEach(queues, "m").get(0);
        String client = c.startConsumer();
        c.awaitConsumed(count);

        String version = "V" + c.cluster.version.replace('.', '_');
        c.mqadmin("consumerConnection -g %s", c.group).hasRows(1, client).hasRows(1, "JAVA", version)
            .has("CONSUME_PASSIVELY", "CLUSTERING", "CONSUME_FROM_FIRST_OFFSET").hasRow(c.topic, "a||b");
        for (String address : c.cluster.masters().values()) {
            Case.equal(1, c.admin.examineConsumerConnectionInfo(c.group, address).getConnectionSet().size(), "the number of consumers");
        }
        c.mqadmin("consumerStatus -g %s", c.group).has(client, "Rebalance OK");
        c.mqadmin("consumerStatus -g %s -i %s", c.group, client).has("PROP_CONSUME_TYPE").hasRow(c.topic, first.getKey(), 0, 1);
        var offsets = c.admin.getConsumeStatus(c.topic, c.group, null).get(client);
        Case.equal(Collections.nCopies(count, 1L), queues.stream().map(offsets::get).toList(), "the client's offsets");
        String producer = c.producer().buildMQClientId();
        Case.eventually(() -> c.mqadmin("producerConnection -g %s -t %s", c.producerGroup, c.topic).hasRows(1, producer));
        Case.eventually(() -> c.mqadmin("producer -b %s", first.getValue()).has("(" + c.producerGroup + ")", producer));

        // The tool tracks a message only if its id has the master's address, and the leader may have changed since the send.
        long physicalOffset = MessageDecoder.decodeMessageId(sent.getOffsetMsgId()).getOffset();
        Case.eventually(() -> {
            String[] master = c.cluster.masters().get(sent.getMessageQueue().getBrokerName()).split(":");
            String id = MessageDecoder.createMessageId(new InetSocketAddress(master[0], Integer.parseInt(master[1])), physicalOffset);
            MessageCases.hasBody(MessageCases.byId(c, id, ""), "m-0").has(c.group, "trackType=CONSUMED,");
        });
        MessageCases.byId(c, sent.getOffsetMsgId(), " -g " + c.group + " -d " + client).has("CR_SUCCESS");
        Case.equal(2, Collections.frequency(c.received, "m-0"), "the number of deliveries");

        c.stopConsumer();
        c.sendToEach(queues, "late");
        Case.eventually(() -> c.attempt("consumerConnection -g %s", c.group).hasRow("CODE:", 206));
        Output progress = c.mqadmin("consumerProgress -g %s", c.group).hasRow("Diff Total:", count);
        queues.forEach(queue -> progress.hasRow(c.topic, queue.getBrokerName(), queue.getQueueId(), 2, 1, 1));
        c.mqadmin("brokerConsumeStats -b %s", first.getValue()).hasRow(c.topic, c.group, first.getKey(), 1, 2, 1, 1);
    }

    static void offsets(Case c) throws Exception {
        var queues = c.createResources();
        int count = queues.size();
        c.sendToEach(queues, "m");
        c.startConsumer();
        c.awaitConsumed(count);
        c.stopConsumer();
        c.sendToEach(queues, "late");
        c.mqadmin("consumerProgress").hasRow(c.group, 0, "OFFLINE");
        c.mqadmin("topicList -c").hasRow(c.topic, c.group);
        for (var span : c.admin.queryConsumeTimeSpan(c.topic, c.group)) {
            Case.equal(span.getMinTimeStamp(), span.getConsumeTimeStamp(), "the time of the last consumed message");
            Case.check(span.getMaxTimeStamp() > span.getMinTimeStamp() && span.getDelayTime() > 0, "no delay in " + span.getMessageQueue());
        }

        // The command copies the offsets itself, while the method asks the brokers to.
        for (String copy : List.of("_a", "_b")) c.mqadmin("updateSubGroup -c %s -g %s", c.cluster.name, c.group + copy);
        c.mqadmin("cloneGroupOffset -s %s -d %s_a -t %s", c.group, c.group, c.topic).has("success");
        c.admin.cloneGroupOffset(c.group, c.group + "_b", c.topic, true);
        for (String copy : List.of("_a", "_b")) Case.equal((long) count, c.lag(c.group + copy), "the lag of the copy");

        c.mqadmin("skipAccumulatedMessage -g %s -t %s", c.group, c.topic);
        Case.equal(0L, c.lag(c.group), "the lag after skipping");
        c.mqadmin("resetOffsetByTime -g %s -t %s -s 1", c.group, c.topic);
        Case.equal(2L * count, c.lag(c.group), "the lag after the reset");
        c.startConsumer();
        c.awaitConsumed(3 * count);
    }

    static void grpcProgress(Case c) throws Exception {
        c.requireRaftMq();
        var queues = c.createResources();
        int count = queues.size();
        c.sendToEach(queues, "m");
        c.raftMqAdmin("receive -t %s -g %s --max %d --wait 30s", c.topic, c.group, count).has("m-0");
        c.sendToEach(queues, "held");
        c.raftMqAdmin("receive -t %s -g %s --max %d --wait 30s --no-ack --invisible 10m", c.topic, c.group, count).has("held-0");
        c.sendToEach(queues, "late");
        Output progress = c.mqadmin("consumerProgress -g %s", c.group).hasRow("Diff Total:", 2 * count);
        queues.forEach(queue -> progress.hasRow(c.topic, queue.getBrokerName(), queue.getQueueId(), 3, 1, 2));
        if (c.isVersion5) progress.hasRow("Inflight Total:", count);
        Case.check(c.admin.queryTopicConsumeByWho(c.topic).getGroupList().contains(c.group), "the group is not a consumer");
    }

    static void deadLetters(Case c) throws Exception {
        var queues = c.createResources();
        String deadLetters = "%DLQ%" + c.group;
        SendResult sent = c.sendToEach(queues.subList(0, 1), "fail").get(0);
        c.startConsumer();
        c.awaitConsumed(1);
        c.stopConsumer();
        var master = c.cluster.masters().firstEntry();
        Case.eventually(() -> c.mqadmin("topicStatus -t %s", deadLetters).hasRow(master.getKey(), 0, 0, 1));
        for (int permission : new int[] {2, 6}) {
            c.mqadmin("updateTopicPerm -c %s -t %s -p %d", c.cluster.name, deadLetters, permission);
            Case.equal(permission, c.admin.examineTopicConfig(master.getValue(), deadLetters).getPerm(), "the permission");
        }
        Case.eventually(() -> c.mqadmin("printMsg -t %s", deadLetters).hasRows(1, "BODY:", "fail-0"));
        MessageCases.hasBody(c.mqadmin("queryMsgByUniqueKey -t %s -i %s", deadLetters, sent.getMsgId()), "fail-0").hasRow("Topic:", deadLetters);
        c.mqadmin("deleteSubGroup -c %s -g %s", c.cluster.name, c.group);
        Case.eventually(() -> c.mqadmin("topicList").lacks(c.group));
    }
}
