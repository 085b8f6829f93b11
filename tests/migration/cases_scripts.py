"""The cluster that `migrate check` proposes is safe and has RocketMQ's settings, and scripts keep working after `finish`."""

import installation
from applications import Recorder
from case import Run, case, expect, expect_equal, wait_until
from cases_clients import install_java
from cases_finish import MASTER
from mqadmin import INVALID_USAGE
from raftmq import HOSTS, RaftMQ
from rocketmq import CLUSTER, RocketMQ

from remoting import Code

BODY_BYTES = 5 << 20


def install() -> None:
    install_java()
    installation.tools()


def expect_safety(new: RaftMQ) -> None:
    expect_equal("the console without and with a login", [new.get(8082, "/", logs_in)[0] for logs_in in (False, True)], [401, 200])
    expect('[node_tls]\nmode = "required"' in (new.files / "hosts" / HOSTS[0] / "broker.toml").read_text(), "the nodes do not require TLS")


def expect_creation(new: RaftMQ, application: Recorder, topic: str) -> None:
    application.send("shop", topic, "first")
    application.call("consumer", topic, new.source.address, topic, topic, "push")
    wait_until(f"the message of {topic}", lambda: application.received(topic))


def expect_script(new: RaftMQ, address: str, topic: str) -> None:
    """Run RocketMQ's tool with the old cluster name."""
    for arguments in (("updateTopic", "-t", topic), ("updateSubGroup", "-g", topic)):
        text = new.source.tool(*arguments, "-n", address, "-c", CLUSTER)
        expect_equal(f"the broker groups on which {arguments[0]} succeeded at {address}", text.count("success"), 3)
    expect(topic in new.mqadmin("topic", "list").stdout, f"{topic} is missing")


@case("scripts", install=install, fast=True)
def scripts(run: Run) -> str:
    old = RocketMQ(run, masters=[MASTER], name_servers=1)
    old.create_topic("orders")
    old.client(MASTER).call(Code.UPDATE_BROKER_CONFIG, b"maxMessageSize=8388608\nfileReservedTime=168")
    application, new = Recorder(run), RaftMQ(run, old)
    application.call("producer", "shop", old.address, "shop", "NORMAL")
    expect_safety(new)
    expect_equal("the findings about the proposed cluster", [item for item in new.mqadmin.check()["findings"] if item["code"] != "untyped-topic"], [])
    new.migrate("start")
    expect_creation(new, application, "during")
    new.migrate("move", "--all", "--unordered")
    new.mqadmin("updateTopic", "-c", CLUSTER, "-t", "early", status=INVALID_USAGE)
    new.migrate("finish")
    client = next(iter(new.clients().values()))
    sent = client.send("orders", bytes(BODY_BYTES))
    expect_equal("the size of a large body", len(client.await_message("readers", "orders", sent.queue_offset).body), BODY_BYTES)
    expect(old.route("TBW102").keys() == {MASTER}, "RaftMQ offers to create topics while RocketMQ runs")

    old.stop_brokers()
    expect_creation(new, application, "after")
    names = old.name_clients()[0]
    wait_until("all broker groups under the old name", lambda: len(names.query(Code.CLUSTER_INFO)["clusterAddrTable"].get(CLUSTER, [])) == 3)
    expect_script(new, old.address, "at-the-old-address")
    new.migrate("leave")
    expect_script(new, new.address, "at-the-new-address")
    new.mqadmin("updateTopic", "-c", CLUSTER, "-t", "with-our-tool")
    new.source.tool("deleteTopic", "-n", new.address, "-c", CLUSTER, "-t", "with-our-tool")
    expect("with-our-tool" not in new.mqadmin("topic", "list").stdout, "RocketMQ's tool has not deleted the topic")
    return f"the console needs a login; a run-time setting carries over; topics are created on first use and with -c {CLUSTER} at both addresses"
