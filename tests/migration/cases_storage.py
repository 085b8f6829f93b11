"""A migration continues after retention has deleted messages on either side, and after RaftMQ is restored from a backup."""

from contextlib import ExitStack
from dataclasses import replace

from case import Run, case, expect, expect_equal, wait_until
from cases_dead_letters import DEAD, listed
from cases_finish import GROUP, MASTER, TOPIC, WITHIN, expect_cause
from mqadmin import REJECTED, UNAVAILABLE
from raftmq import HOSTS, RaftMQ
from rocketmq import RocketMQ

from remoting import WRITE, Client

SEGMENT_BYTES = 16 << 20
BODY = bytes(1 << 20)
ROCKETMQ_RETENTION = {"mappedFileSizeCommitLog": SEGMENT_BYTES, "fileReservedTime": 0, "cleanResourceInterval": 1000,
                      "deleteWhen": ";".join(f"{hour:02}" for hour in range(24))}
RAFTMQ_RETENTION = [f"log.segment_size={SEGMENT_BYTES}", "retention.file_reserved_s=1", "retention.delete_when=[]", "retention.clean_interval_ms=500"]


def fill_a_segment(broker: Client) -> None:
    for _ in range(SEGMENT_BYTES // len(BODY) + 4):
        broker.send(TOPIC, BODY)


def await_deletion(broker: Client) -> int:
    """Return how many messages are left."""
    return broker.max_offset(TOPIC) - wait_until(f"retention at {broker.address}", lambda: broker.min_offset(TOPIC))


@case("retention", fast=True)
def retention(run: Run) -> str:
    """The consumer group is stopped, and its offsets are below the oldest message."""
    old = RocketMQ(run, masters=[MASTER], name_servers=1, settings=ROCKETMQ_RETENTION)
    old.create_topic(TOPIC)
    old.create_group(GROUP)
    master = old.client(MASTER)
    master.commit(GROUP, TOPIC, 0, 0)
    master.send_back(GROUP, master.send(TOPIC, b"deleted letter"), DEAD)
    master.send(TOPIC, b"deleted before it is due", DELAY=18)
    fill_a_segment(master)
    letter = master.send(TOPIC, b"kept letter")
    master.send_back(GROUP, letter, DEAD)
    new = RaftMQ(run, old, broker_options=[word for setting in RAFTMQ_RETENTION for word in ("--set", setting)])
    new.migrate("start")
    new.migrate("move", "--all", "--unordered", "--until", "switched")
    left_on_rocketmq = await_deletion(master)
    expect_cause(new.migrate("finish", *WITHIN, status=UNAVAILABLE).lines[-1], "backlog", messages=left_on_rocketmq)
    master.commit(GROUP, TOPIC, 0, master.max_offset(TOPIC))
    new.migrate("finish", "--within", "2m")
    expect_equal("the copied dead letters", [entry["message_id"] for entry in listed(new, GROUP)], [letter.id])

    name, leader = next(iter(new.clients().items()))
    fill_a_segment(leader)
    left_on_raftmq = await_deletion(leader)
    new.migrate("back", "--all", "--until", "switched")
    expect_cause(new.migrate("back", "--all", *WITHIN, status=UNAVAILABLE).lines[-1], "backlog", broker=name, messages=left_on_raftmq)
    progress = new.mqadmin("consumerProgress", "-g", GROUP).stdout
    expect(f"{leader.min_offset(TOPIC)} by retention" in progress, f"the deleted messages do not count as skipped: {progress}")
    new.migrate("back", "--all", "--abandon", GROUP, "--within", "2m")
    new.migrate("leave")
    return f"only the stored backlog counted: {left_on_rocketmq} messages on RocketMQ, {left_on_raftmq} on RaftMQ"


def writers(old: RocketMQ, topic: str) -> set[str]:
    return {name for name, broker in old.route(topic).items() if broker["perm"] & WRITE}


def restored(run: Run, old: RocketMQ) -> RaftMQ:
    init = ["init", HOSTS[0], "-c", "raftmq", "--groups", "3", "--group-prefix", "raftmq", "--insecure"]
    return RaftMQ(run, old, init=init, backup=run.directory / "backup", restored=("namesrv", "broker"))


@case("restore", fast=True)
def restore(run: Run) -> str:
    """Each topic is named after its state in the backup. The original cluster completes `finish` before it is lost."""
    old = RocketMQ(run, name_servers=1)
    old.create_group(GROUP)
    retries = f"%RETRY%{GROUP}"
    old.create_topic(retries, 1, None)
    for topic in ("announced", "reading", "held"):
        old.create_topic(topic)
        old.client().commit(GROUP, topic, 0, 0)
    letter = old.client().send("announced", b"letter")
    old.client().send_back(GROUP, letter, DEAD)
    old.client().commit(GROUP, "announced", 0, 1)
    with ExitStack() as stack:
        new = RaftMQ(replace(run, stack=stack), old)
        new.migrate("start")
        new.migrate("move", "--topic", "reading", "--unordered", "--until", "reading")
        new.migrate("move", "--topic", "held", "--ordered", "--until", "switched")
        [home] = writers(old, "held")
        message = new.clients()[home].send("held", b"in the backup")
        new.mqadmin("backup", "--to", "backup")
        new.migrate("move", "--all", "--unordered")
        new.migrate("finish")

    new = restored(run, old)
    new.migrate("move", "--all", "--unordered", status=REJECTED)
    new.migrate("start", "--dry-run")
    expect_equal("the brokers before `start`", old.name_clients()[0].masters().keys(), old.masters.keys())
    expect_equal("the writable brokers before `start`", writers(old, "announced"), set())
    new.migrate("start")
    for topic in ("announced", "reading", retries):
        wait_until(f"RocketMQ to take the sends of {topic}", lambda topic=topic: writers(old, topic) == old.masters.keys(), 30)
    expect_equal("the writable brokers of the held topic", writers(old, "held"), {home})
    new.migrate("move", "--all", "--unordered")
    for command in ("finish", "start", "finish"):
        new.migrate(command)
    expect_equal("the held message", new.clients()[home].await_message(GROUP, "held").id, message.id)
    expect_equal("the copied dead letters", [entry["message_id"] for entry in listed(new, GROUP)], [letter.id])
    return "resumed from 3 stages, and finished again"


@case("restore-after-move", fast=True)
def restore_after_move(run: Run) -> str:
    """A backup with a drained ordered topic is restored after `back`, and again after RocketMQ's broker has stopped."""
    old = RocketMQ(run, masters=[MASTER], name_servers=1)
    old.create_topic(TOPIC)
    with ExitStack() as stack:
        new = RaftMQ(replace(run, stack=stack), old)
        new.migrate("start")
        new.migrate("move", "--all", "--ordered")
        homes = writers(old, TOPIC)
        new.mqadmin("backup", "--to", "backup")
        new.migrate("back", "--all")
    with ExitStack() as stack:
        restored(replace(run, stack=stack), old).migrate("start")
        expect_equal("the writable brokers of the topic that had moved back", writers(old, TOPIC), {MASTER})
    old.stop_brokers()
    new = restored(run, old)
    new.migrate("start", status=UNAVAILABLE)
    new.migrate("start", "--forget-broker", MASTER)
    expect_equal("the writable brokers without RocketMQ's", writers(old, TOPIC), homes)
    new.migrate("back", "--all", status=REJECTED)
    new.migrate("leave")
    return "followed a later `back`, and rejoined without RocketMQ's broker"
