"""One message that remains on RocketMQ is enough to hold `migrate move` and `migrate finish`, and they name it."""

import time
from dataclasses import dataclass, replace

from case import Run, case, expect, expect_equal, wait_until
from mqadmin import UNAVAILABLE, Invocation
from raftmq import RaftMQ
from rocketmq import RocketMQ

from remoting import ROLLBACK, Client, Code, Message

MASTER, GROUP, TOPIC = "broker-b", "billing", "orders"
# Enough for a command to succeed if it overlooks the message.
WITHIN = ("--within", "12s")
DELAY_S = 30
# No producer answers the checks, so RocketMQ must not give up.
TRANSACTION_CHECKS = {"transactionCheckInterval": 2000, "transactionTimeOut": 1000, "transactionCheckMax": 10_000, "transactionOpBatchInterval": 200}
HALVES = "RMQ_SYS_TRANS_HALF_TOPIC"


def causes(report: dict) -> list[dict]:
    return [item | {"topic": entry.get("topic")} for entry in [report, *report["topics"]] for item in entry["remaining"]]


def expect_cause(report: dict, kind: str, **fields: object) -> None:
    wanted = {"kind": kind, "broker": MASTER} | fields
    expect(not report["finished"] and any(wanted.items() <= item.items() for item in causes(report)), f"{wanted} is not among {causes(report)}")


def console_page(new: RaftMQ) -> str:
    _, page = new.get(8082, "/migration")
    (new.run.directory / "console.html").write_text(page)
    return page


def due_in(seconds: int) -> int:
    return int((time.time() + seconds) * 1000)


@dataclass
class Drained:
    """A migration whose topic has drained. Each method leaves one thing on RocketMQ, and resolves it after `finish` has refused."""

    new: RaftMQ
    master: Client
    offset: int = 0

    def expect_refusal(self, kind: str, finish: Invocation | None = None, **fields: object) -> None:
        report = (finish or self.new.spawn_migrate("finish", *WITHIN)).wait(UNAVAILABLE).lines[-1]
        expect_cause(report, kind, **fields)

    def consume(self) -> Message:
        message = self.master.await_message(GROUP, TOPIC, self.offset)
        self.offset += 1
        self.master.commit(GROUP, TOPIC, 0, self.offset)
        return message

    def lagging_group(self) -> None:
        self.master.commit(GROUP, TOPIC, 0, self.offset - 1)
        self.expect_refusal("backlog", topic=TOPIC, consumer_group=GROUP, messages=1)
        text = self.new.mqadmin("migrate", "finish", *WITHIN, status=UNAVAILABLE).stdout
        expect(all(word in text for word in (TOPIC, GROUP, MASTER)), f"the text output does not name the backlog: {text}")
        page = console_page(self.new)
        expect(all(word in page for word in (TOPIC, "switched", GROUP, MASTER)), "console.html does not name the backlog")
        self.master.commit(GROUP, TOPIC, 0, self.offset)

    def timer(self) -> None:
        self.master.send(TOPIC, b"timer", TIMER_DELIVER_MS=due_in(DELAY_S))
        self.expect_refusal("timers", topic=TOPIC, messages=1)
        self.consume()

    def delayed_message(self) -> None:
        self.master.send(TOPIC, b"delayed", DELAY=1)
        self.expect_refusal("delayed", topic=TOPIC, messages=1)
        self.consume()

    def half_message(self) -> None:
        self.master.send_half(TOPIC, b"open")
        self.expect_refusal("transactions", topic=TOPIC)
        answered = 0

        # Each check appends a copy, and only the outcome of the latest copy ends the checks.
        def roll_back_new_copies() -> bool:
            nonlocal answered
            copies = list(self.master.read_queue(GROUP, HALVES, 0, answered))
            answered += len(copies)
            for copy in copies:
                self.master.end_transaction(replace(copy, topic=TOPIC), ROLLBACK)
            checked = self.master.query(Code.ALL_OFFSETS)["offsetTable"].get(f"{HALVES}@CID_RMQ_SYS_TRANS", {}).get("0")
            return checked == self.master.max_offset(HALVES)

        wait_until("RocketMQ to stop checking the transaction", roll_back_new_copies)

    def retry(self) -> None:
        self.master.send_back(GROUP, self.master.await_message(GROUP, TOPIC), 1)
        self.expect_refusal("retries", consumer_group=GROUP, messages=1)
        self.master.await_message(GROUP, f"%RETRY%{GROUP}")
        self.expect_refusal("retries", consumer_group=GROUP, messages=1)
        self.master.commit(GROUP, f"%RETRY%{GROUP}", 0, 1)

    def late_send(self) -> None:
        """Use a queue in which the group has no offset."""
        self.master.send(TOPIC, b"late", queue=1)
        self.expect_refusal("backlog", topic=TOPIC, consumer_group=GROUP, messages=1)
        self.master.commit(GROUP, TOPIC, 1, 1)

    def stale_producer(self) -> None:
        finish = self.new.spawn_migrate("finish", *WITHIN)

        def send_and_consume() -> bool:
            self.master.send(TOPIC, b"late")
            self.consume()
            return finish.status is not None

        wait_until("finish to exit", send_and_consume)
        self.expect_refusal("late-sends", finish, topic=TOPIC, broker=None)

    def stopped_master(self) -> None:
        self.new.source.masters[MASTER].stop()
        self.expect_refusal("unknown", messages=None)
        self.new.source.masters[MASTER].start()


@case("finish-causes", fast=True)
def finish_causes(run: Run) -> str:
    old = RocketMQ(run, settings=TRANSACTION_CHECKS | {"messageDelayLevel": " ".join(f"{DELAY_S + step}s" for step in range(18))})
    old.create_topic(TOPIC)
    old.create_group(GROUP)
    new = RaftMQ(run, old)
    drained = Drained(new, old.client(MASTER))
    drained.master.send(TOPIC, b"first")
    drained.consume()
    new.migrate("start")
    new.migrate("move", "--all", "--unordered")
    steps = [drained.lagging_group, *([drained.timer] if old.is_version_5 else []), drained.delayed_message, drained.half_message, drained.retry,
             drained.late_send, drained.stale_producer, drained.stopped_master]
    for step in steps:
        step()
        new.migrate("move", "--all", "--unordered", "--within", "3m")
        expect_equal(f"what remains after {step.__name__}", causes(new.status()), [])
    new.migrate("finish")
    expect(new.status()["finished"] and "finished" in new.mqadmin("migrate", "status").stderr, "the migration is not finished")
    new.migrate("leave", *WITHIN, status=UNAVAILABLE)
    new.migrate("leave", "--force")
    wait_until("RaftMQ to unregister", lambda: old.route(TOPIC).keys() == old.masters.keys())
    return f"{len(steps)} causes: {', '.join(step.__name__.replace('_', ' ') for step in steps)}"


@case("move-causes", fast=True)
def move_causes(run: Run) -> str:
    """Each topic is named after what it has on RocketMQ before the start."""
    old = RocketMQ(run, acl=True, settings=TRANSACTION_CHECKS)
    held = ["backlog", "delayed", "transactions", "retries", *(["timers"] if old.is_version_5 else [])]
    master = old.client(MASTER)
    for topic in [*held, "nothing"]:
        old.create_topic(topic)
        old.create_group(f"{topic}-group")
        master.send(topic, b"first")
        master.commit(f"{topic}-group", topic, 0, 1)
    master.send("backlog", b"unread")
    master.send("delayed", b"delayed", DELAY=18)
    master.send_half("transactions", b"open")
    master.send_back("retries-group", master.await_message("retries-group", "retries"), 18)
    if old.is_version_5:
        master.send("timers", b"timer", TIMER_DELIVER_MS=due_in(3600))
    new = RaftMQ(run, old)
    new.migrate("start")
    new.migrate("move", "--all", "--unordered", "--until", "switched")
    new.migrate("move", "--topic", "nothing", "--unordered", "--within", "2m")
    new.migrate("move", "--all", "--unordered", *WITHIN, status=UNAVAILABLE)
    expect_equal("the stages", new.stages(), dict.fromkeys(held, "switched") | {"nothing": "drained"})
    for report in (new.status(), new.migrate("finish", *WITHIN, status=UNAVAILABLE).lines[-1]):
        for kind in held:
            expect_cause(report, kind, topic=kind)
    expect(new.migrate("leave", *WITHIN, status=None).status != 0, "leave ended an unfinished migration")
    warnings = new.migrate("move", "--all", "--unordered", "--abandon", "backlog-group", "--until", "switched").stderr
    expect("1 unconsumed messages of backlog-group" in warnings, f"no warning counts the abandoned messages: {warnings}")
    new.migrate("move", "--topic", "backlog", "--within", "2m")
    expect_equal("the stage without the abandoned group", new.stages()["backlog"], "drained")
    progress = new.mqadmin("--json", "consumerProgress").stdout
    expect("nothing-group" in progress and '"backlog"' not in progress, f"only the abandoned group should be unsubscribed: {progress}")
    return f"{len(held)} topics held: {', '.join(held)}"
