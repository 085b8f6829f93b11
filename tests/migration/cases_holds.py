"""What holds the new messages of an ordered topic, and what releases them."""

import signal
import time
from collections.abc import Callable

from case import Run, case, expect, expect_equal, wait_until
from cases_finish import GROUP, MASTER, TOPIC, WITHIN, expect_cause
from mqadmin import REJECTED, UNAVAILABLE, UNHEALTHY, Mqadmin
from raftmq import RaftMQ
from rocketmq import RocketMQ

from remoting import READ, WRITE, Client, Code, Rejected


def start(run: Run) -> RaftMQ:
    old = RocketMQ(run, masters=[MASTER], name_servers=1)
    old.create_topic(TOPIC)
    old.create_group(GROUP)
    old.client(MASTER).commit(GROUP, TOPIC, 0, 0)
    new = RaftMQ(run, old)
    new.migrate("start")
    return new


def writable_broker(new: RaftMQ) -> Client:
    [address] = [broker["brokerAddrs"]["0"] for broker in new.source.route(TOPIC).values() if broker["perm"] & WRITE]
    return Client(address)


def is_held_after(new: RaftMQ, command: str, meanwhile: Callable[[], object]) -> bool:
    running = new.spawn_migrate(command, "--all", "--within", "20s")
    while running.status is None:
        meanwhile()
        time.sleep(0.25)
    return running.wait(UNAVAILABLE).lines[-1]["topics"][0]["held"]


@case("move-holds", fast=True)
def move_holds(run: Run) -> str:
    """A destination that takes no sends holds a move, but a delayed message does not hold the consumers of an ordered topic."""
    new = start(run)
    new.source.client(MASTER).send(TOPIC, b"delayed", DELAY=18)
    new.migrate("move", "--all", "--ordered", "--until", "reading")
    new.mqadmin("updateBrokerConfig", "-c", "raftmq", "-k", "brokerPermission", "-v", READ)
    new.migrate("move", "--all", "--ordered", "--until", "switched", *WITHIN, status=UNAVAILABLE)
    expect_equal("the stage with a read-only destination", new.stages()[TOPIC], "reading")
    new.mqadmin("updateBrokerConfig", "-c", "raftmq", "-k", "brokerPermission", "-v", READ | WRITE)
    new.migrate("move", "--all", "--ordered", "--until", "switched", "--within", "2m")
    expect_cause(new.migrate("move", "--all", "--ordered", "--within", "20s", status=UNAVAILABLE).lines[-1], "delayed", topic=TOPIC)
    leader = writable_broker(new)
    sent = [leader.send(TOPIC, b"plain").id, leader.send(TOPIC, b"keyed", __SHARDINGKEY="account").id]
    expect_equal("the deliveries while the delayed message waits", [message.id for message in leader.read_queue(GROUP, TOPIC, 0)], sent)
    return "held by a read-only destination; consumers not held by a delayed message"


def move_under_due_messages(new: RaftMQ, command: str, *options: str) -> None:
    origin = writable_broker(new)
    new.migrate(command, "--all", *options, "--until", "switched", "--within", "2m")
    # RaftMQ takes a new subscription's commits only after a pull.
    for queue in (0, 1):
        origin.send(TOPIC, b"first", queue)
        origin.commit(GROUP, TOPIC, queue, len(list(origin.read_queue(GROUP, TOPIC, queue))))

    def consume(lag: int = 0) -> None:
        origin.commit(GROUP, TOPIC, 0, origin.max_offset(TOPIC) - lag)

    def send_again() -> None:
        origin.send(TOPIC, b"consumed and sent again", REAL_TOPIC=TOPIC)
        consume()

    def flow() -> None:
        origin.send(TOPIC, b"delayed", DELAY=1)
        if new.source.is_version_5:
            origin.send(TOPIC, b"timer", TIMER_DELAY_SEC=3)
        consume(lag=1)

    expect(is_held_after(new, command, send_again), f"`{command}` released the topic despite direct sends")
    origin.send(TOPIC, b"unread", queue=1)
    expect(is_held_after(new, command, flow), f"`{command}` released the topic despite a backlog")
    origin.commit(GROUP, TOPIC, 1, 2)
    expect(not is_held_after(new, command, flow), f"due messages held the topic in `{command}`")
    last = new.spawn_migrate(command, "--all", "--within", "2m")
    wait_until(f"`{command}` to exit", lambda: consume() or last.status is not None)
    last.wait()


@case("due-messages", fast=True)
def due_messages(run: Run) -> str:
    new = start(run)
    move_under_due_messages(new, "move", "--ordered")
    move_under_due_messages(new, "back")
    return "held by direct sends and backlog, and not by due messages, in both directions"


@case("forced-leave", fast=True)
def forced_leave(run: Run) -> str:
    """RocketMQ is lost while a topic is held."""
    new = start(run)
    moving = new.migrate("move", "--all", "--ordered", "--until", "switched")
    expect("if interrupted" in moving.stderr and "held topics" in new.migrate("status").stderr, "no warning names the hold")
    error = Mqadmin(run, new.source)("-n", new.source.address, "migrate", "status", status=UNAVAILABLE).stderr
    expect("not RocketMQ's" in error, f"the error does not suspect the address: {error}")
    leader = writable_broker(new)
    message = leader.send(TOPIC, b"held")
    for server in (*new.source.masters.values(), *new.source.name_servers):
        server.kill()
    warnings = new.migrate("leave", "--force").stderr
    expect_equal("the released message", leader.await_message(GROUP, TOPIC).id, message.id)
    expect(f"{TOPIC} stays closed on {MASTER}" in warnings, f"no warning names the closed topic: {warnings}")
    return "the held message was released"


def expect_guard(new: RaftMQ, leader: Client) -> None:
    for arguments in (("updateTopicPerm", "-t", TOPIC, "-p", READ | WRITE), ("updateTopic", "-t", TOPIC, "-p", READ | WRITE), ("deleteTopic", "-t", TOPIC)):
        error = new.mqadmin(*arguments, "-c", "raftmq", status=REJECTED).stderr
        expect("migrate move" in error, f"{arguments[0]} does not name the move: {error}")
    for name, client in new.clients().items():
        try:
            client.call(Code.UPDATE_TOPIC, topic=TOPIC, defaultTopic="TBW102", readQueueNums=2, writeQueueNums=2, perm=READ | WRITE,
                        topicFilterType="SINGLE_TAG", order="false")
        except Rejected as error:
            expect("migrate move" in str(error), f"{name} does not name the move: {error}")
    copies = new.mqadmin("--json", "topic", "show", "--topic", TOPIC).lines[-1]
    expect_equal(f"the copies after the attempts, of which {leader.address} has one", [copy["permission"] for copy in copies], [WRITE])


@case("interruption", fast=True)
def interruption(run: Run) -> str:
    """A backlog holds an ordered topic when its move loses the terminal, and then the process."""
    new = start(run)
    master = new.source.client(MASTER)
    new.migrate("move", "--all", "--ordered", "--until", "switched")
    master.send(TOPIC, b"earlier")
    leader = writable_broker(new)
    held = leader.send(TOPIC, b"held")
    moving = new.spawn_migrate("move", "--all")
    wait_until("the first line of `move`", lambda: moving.lines)
    moving.process.send_signal(signal.SIGHUP)
    time.sleep(2)
    expect(moving.status is None, "SIGHUP has ended the move")
    moving.kill()

    wait_until("`status` to fail", lambda: new.mqadmin("status", status=None).status == UNHEALTHY, interval_s=1)
    status = new.mqadmin("status", status=UNHEALTHY)
    expect(f"topic {TOPIC}" in status.stdout + status.stderr, "status does not name the topic")
    expect(f"topic {TOPIC}" in new.get(8082, "/")[1], "the console does not name the topic")
    expect(any('check="migration"' in line and line.endswith(" 1") for line in new.get(5557, "/metrics")[1].splitlines()), "no metric shows the hold")
    reason = new.mqadmin("--json", "explain", "-t", TOPIC, "-g", GROUP, "-i", held.id).lines[-1]["messages"][0]["reason"]
    expect("migrate move" in reason, f"explain does not name the move: {reason}")
    expect_guard(new, leader)

    master.commit(GROUP, TOPIC, 0, 1)
    new.migrate("move", "--all")
    expect_equal("the released message", leader.await_message(GROUP, TOPIC).id, held.id)
    wait_until("`status` to pass", lambda: new.mqadmin("status", status=None).status == 0)
    return "the move outlasts SIGHUP; after SIGKILL, status, the console, the metrics and explain name it, and the hold stays"
