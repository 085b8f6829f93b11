"""A topic's sends move only when its applications work on RaftMQ, and ordinary clients do not keep them from moving."""

from functools import partial

from applications import Recorder, install
from case import Run, case, expect, expect_equal, wait_until
from cases_finish import GROUP, MASTER, TOPIC, causes
from cases_holds import writable_broker
from mqadmin import UNAVAILABLE
from raftmq import RaftMQ
from rocketmq import RocketMQ

from remoting import Client

VERSION_4_4_0 = 293
install_java = partial(install, ["java5"])


def expect_wait(new: RaftMQ, topic: str, kind: str, group: str, text: str) -> None:
    def waits_only_for_the_group() -> bool:
        report = new.migrate("move", "--topic", topic, "--unordered", "--within", "10s", status=UNAVAILABLE).lines[-1]
        return [(item["kind"], item["consumer_group"], text in item["detail"]) for item in causes(report)] == [(kind, group, True)]

    wait_until(f"the move of {topic} to name only {group}", waits_only_for_the_group)
    expect_equal(f"the stage of {topic}", new.stages()[topic], "reading")


def expect_deliveries(application: Recorder, producer: str, member: str, topic: str) -> set[str]:
    """Send five messages, and return the brokers that took them."""
    names = [f"{len(application.events)}-{number}" for number in range(5)]
    brokers = {application.send(producer, topic, name) for name in names}
    wait_until(f"{member} to receive {names}", lambda: set(names) <= set(application.received(member)))
    return brokers


@case("unread-queues", install=install_java, fast=True)
def unread_queues(run: Run) -> str:
    old = RocketMQ(run, masters=[MASTER], name_servers=1)
    old.create_topic(TOPIC)
    old.create_group(GROUP)
    application = Recorder(run)
    application.call("producer", "shop", old.address, "shop", "NORMAL")
    application.call("consumer", "picky", old.address, GROUP, TOPIC, "picky")
    new = RaftMQ(run, old)
    new.migrate("start")
    expect_wait(new, TOPIC, "consumers", GROUP, "allocation strategy")
    expect_equal("the brokers while the move waits", expect_deliveries(application, "shop", "picky", TOPIC), {MASTER})
    application.call("stop", "picky")
    application.call("consumer", "usual", old.address, GROUP, TOPIC, "push")
    new.migrate("move", "--all", "--unordered")
    expect(MASTER not in expect_deliveries(application, "shop", "usual", TOPIC), "the sends have not moved")
    return "a group that takes none of RaftMQ's queues is named, and receives 5 of 5 before and after its correction"


def zoned_producer(run: Run, new: RaftMQ) -> None:
    """The name servers hide the brokers of other zones from it. It holds only the topic to which it sends."""
    application = Recorder(run, options=["-Drocketmq.zone=east", "-Drocketmq.zone.mode=true"])
    application.call("producer", "zoned", new.source.address, "zoned", "NORMAL")
    application.send("zoned", "zoned", "first")
    expect_wait(new, "zoned", "producers", "zoned", "zone mode")
    new.migrate("move", "--topic", "other", "--unordered")
    new.migrate("move", "--topic", "zoned", "--unordered", "--skip-check", "zoned")


def old_producer(new: RaftMQ) -> None:
    """Its heartbeats reach every broker, but it would send to a port that is closed."""
    clients = [Client(client.address, version=VERSION_4_4_0) for client in (new.source.client(MASTER), *new.clients().values())]
    for client in clients:
        new.run.stack.enter_context(client).producer_heartbeat("ancient")
    new.source.client(MASTER).send("old", b"on another connection")
    codes = {finding["code"] for finding in new.mqadmin.check()["findings"]}
    expect({"old-client", "vip-port"} <= codes, f"check has only {codes}")
    expect_wait(new, "old", "producers", "ancient", "VIP port")


@case("stranded-producers", install=install_java, fast=True)
def stranded_producers(run: Run) -> str:
    old = RocketMQ(run, masters=[MASTER], name_servers=1, broker_jvm=["-Drocketmq.zone=east"])
    for topic in ("zoned", "old", "other"):
        old.create_topic(topic)
    new = RaftMQ(run, old, extra=["--set", "remoting.vip_channel=false"])
    new.migrate("start")
    if old.is_version_5:
        zoned_producer(run, new)
    old_producer(new)
    return "a producer in zone mode (RocketMQ 5) and one that needs the VIP port each hold their own topic"


@case("filtered-consumer", install=install_java, fast=True)
def filtered_consumer(run: Run) -> str:
    """The last messages on RocketMQ do not match the filter of a lite pull consumer, so it never commits them."""
    old = RocketMQ(run, masters=[MASTER], name_servers=1)
    old.create_topic(TOPIC, 1)
    old.create_group(GROUP)
    master, application = old.client(MASTER), Recorder(run)
    master.commit(GROUP, TOPIC, 0, 0)
    master.send(TOPIC, b"before,none,0", TAGS="paid")
    with master:
        for _ in range(20_000):
            master.send(TOPIC, b"other,none,0", TAGS="new")
    application.call("consumer", "lite", old.address, GROUP, TOPIC, "lite")
    new = RaftMQ(run, old)
    new.migrate("start")
    new.migrate("move", "--all", "--ordered", "--within", "2m")
    writable_broker(new).send(TOPIC, b"after,none,0", TAGS="paid")
    wait_until("both deliveries", lambda: application.received("lite") == ["before", "after"])
    new.migrate("finish")
    return "20,000 rejected messages hold neither an ordered move nor `finish`"
