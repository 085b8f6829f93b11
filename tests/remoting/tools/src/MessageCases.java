import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.Message;

/** Commands that send and find messages. */
final class MessageCases {
    private MessageCases() {}

    static void messages(Case c) throws Exception {
        var queues = c.createResources();
        int last = queues.size() - 1;
        SendResult sent = c.sendToEach(queues, "m").get(last);
        String broker = sent.getMessageQueue().getBrokerName();
        String id = c.mqadmin("sendMessage -t %s -p typed -k m-%d -c b -b %s -i 1", c.topic, last, broker).after("SEND_OK");

        Case.eventually(() -> c.mqadmin("queryMsgByKey -t %s -k m-%d", c.topic, last).hasRow(sent.getMsgId(), 1, 0).hasRow(id, 1, 1));
        c.attempt("queryMsgByKey -t %s -k absent", c.topic).has("no message");
        hasBody(c.mqadmin("queryMsgByUniqueKey -t %s -i %s", c.topic, id), "typed").hasRow("Tags:", "[b]");
        hasBody(byId(c, sent.getOffsetMsgId(), ""), "m-" + last).hasRow("Topic:", c.topic).hasRow("Queue ID:", 1);
        hasBody(c.mqadmin("queryMsgByOffset -t %s -b %s -i 1 -o 1", c.topic, broker), "typed");

        c.mqadmin("printMsg -t %s", c.topic).hasRows(queues.size() + 1, "MSGID:");
        c.mqadmin("printMsg -t %s -s b", c.topic).hasRows(1, "MSGID:").hasRow("BODY:", "typed");
        c.mqadmin("printMsgByQueue -t %s -a %s -i 1 -p true -d true", c.topic, broker).hasRows(2, "MSGID:");
        c.mqadmin("consumeMessage -t %s -b %s -i 1 -o 1", c.topic, broker).hasRows(1, "MSGID:").hasRow("BODY:", "typed");
        c.mqadmin("checkMsgSendRT -t %s -a 4", c.topic).hasRows(4, true);
    }

    /** The offset in a send result names the stored message, which enters its queue later. */
    static void delayed(Case c) throws Exception {
        c.requireRaftMq();
        c.createResources();
        Message message = new Message(c.topic, "later".getBytes(StandardCharsets.UTF_8));
        message.setDelayTimeLevel(1);
        SendResult sent = c.producer().send(message);
        Case.eventually(() -> hasBody(byId(c, sent.getOffsetMsgId(), ""), "later").hasRow("Topic:", c.topic));
    }

    static Output byId(Case c, String id, String options) throws Exception {
        return c.mqadmin("queryMsgById -i %s%s%s", id, c.isVersion5 ? " -t " + c.topic : "", options);
    }

    /** Checks and deletes the file to which mqadmin has written a body. Its directory is not configurable. */
    static Output hasBody(Output output, String body) throws Exception {
        Path file = Path.of(output.after("Message Body Path"));
        String found = Files.readString(file);
        Files.delete(file);
        Case.equal(body, found, "the body");
        return output;
    }
}
