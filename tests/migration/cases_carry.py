"""`--carry`: pending retries, delayed messages and timers move to RaftMQ with their times and attempts, each once."""

import time
from collections import Counter
from dataclasses import dataclass, field

from applications import Recorder
from case import Run, case, expect, expect_equal, wait_until
from cases_clients import install_java
from cases_finish import causes, due_in
from mqadmin import REJECTED, UNAVAILABLE
from raftmq import RaftMQ
from rocketmq import RocketMQ

from remoting import Client, Code

MASTER, DAY_S = "mq1.example.com", 86_400
# The third retry waits for level 5, and the flow uses the levels from 20 on.
RETRY_DELAY_S = 100
FLOW_DELAYS_S = range(1, 100, 5)
LEVELS = ["1s"] * 4 + [f"{RETRY_DELAY_S}s"] + ["1s"] * 13 + ["1d"] + [f"{delay}s" for delay in FLOW_DELAYS_S]
READERS = ("first", "second")
POP_GROUPS = ("running", "stopped")


@dataclass
class Pending:
    """What is sent to RocketMQ before the move, and when it is due."""

    master: Client
    has_timers: bool
    far: dict[str, int] = field(default_factory=dict)
    flow: dict[str, int] = field(default_factory=dict)

    def send_far(self) -> None:
        self.far["level-19"] = due_in(DAY_S)
        self.master.send("reminders", b"far,none,0", DELAY=19, KEYS="level-19")
        if not self.has_timers:
            return
        due = self.far["timer"] = due_in(2 * DAY_S + 3600)
        self.master.send("reminders", b"far,none,0", TIMER_DELIVER_MS=due, KEYS="timer")
        recalled = self.master.send("reminders", b"far,none,0", TIMER_DELIVER_MS=due, KEYS="recalled")
        self.master.send("reminders", b"recall", TIMER_DELIVER_MS=due, TIMER_DEL_UNIQKEY=f"reminders+{recalled.id}")

    def send_flow(self) -> None:
        """Messages become due before, during and after the freeze."""
        for index, delay in enumerate(FLOW_DELAYS_S):
            self.flow[f"level-{delay}"] = due_in(delay)
            self.master.send("reminders", f"level-{delay},none,0".encode(), index % 2, DELAY=20 + index)
        for number in range(400 if self.has_timers else 0):
            due = self.flow[f"timer-{number}"] = due_in(5) + number * 250
            self.master.send("reminders", f"timer-{number},none,0".encode(), number % 2, TIMER_DELIVER_MS=due)


def expect_listing(new: RaftMQ, poison: str, pending: Pending) -> None:
    """Without --carry, the move names what it waits for and its end, and offers the option."""
    new.migrate("move", "--all", "--unordered", "--carry")
    waiting = new.migrate("move", "--all", "--unordered", "--within", "3s", status=UNAVAILABLE)
    found = causes(waiting.lines[-1])
    [retry] = [item for item in found if item["consumer_group"] == "billing"]
    expect(all(text in retry["detail"] for text in (poison, "order-7", "retry 3 of 16")), f"the retry is not described: {retry}")
    # Thirteen retries of one second follow the third.
    expect(0 < retry["until"] - time.time() * 1000 < (RETRY_DELAY_S + 13) * 1000, f"the end of the retries is wrong: {retry}")
    for key, due in pending.far.items():
        expect(any(key in item["detail"] and abs(item["until"] - due) <= 1000 for item in found), f"{key} is not listed with its end: {found}")
    expect("--carry" in waiting.stderr, f"the error does not offer --carry: {waiting.stderr}")


def expect_far_copies(new: RaftMQ, pending: Pending) -> None:
    for key in (*pending.far, "recalled"):
        found = new.mqadmin("--json", "explain", "-t", "reminders", "-g", READERS[0], "-k", key, status=None).lines[-1]["messages"]
        lateness = [0 <= copy["until_ms"] - pending.far[key] < 1000 for copy in found if key in pending.far]
        expect_equal(f"the copies of {key}, and whether each is due at its time", (len(found), all(lateness)), (int(key in pending.far), True))


def expect_flow(application: Recorder, pending: Pending) -> str:
    duplicates, late_ms = 0, 0
    for member in READERS:
        wait_until(f"{member} to receive the flow", lambda member=member: pending.flow.keys() <= set(application.received(member)))
        deliveries = [(at, words[0].partition(",")[0]) for at, words in application.of("received", member)]
        early = [name for at, name in deliveries if at < pending.flow.get(name, float("inf"))]
        expect(not early, f"{member} received {early} early")
        duplicates += len(deliveries) - len(pending.flow)
        late_ms = max(late_ms, *(at - pending.flow[name] for at, name in deliveries if name != "late"))
    sides = Counter(words[1] == MASTER for _, words in application.of("received", READERS[0]))
    expect(sides[True] and sides[False], f"the flow did not span the freeze: {sides}")
    # Timers come in bursts of four, and the freeze can fall between the two groups' pulls of one burst.
    expect(duplicates <= 4, f"{duplicates} duplicates")
    return f"{len(pending.flow)} due messages, {sides[False]} of them from RaftMQ, {duplicates} duplicates, at most {late_ms / 1000:.0f} s late"


def expect_retries(new: RaftMQ, application: Recorder) -> None:
    wait_until("the dead letter", lambda: new.mqadmin("--json", "dead-letter", "list", "--group", "billing").lines[-1]["pending"], interval_s=1)
    attempts = application.of("rejected", "billing")
    expect_equal("the attempts, and whether RocketMQ delivered each", [(int(words[2]), words[1] == MASTER) for _, words in attempts],
                 [(number, number < 3) for number in range(17)])
    expect(attempts[3][0] - attempts[2][0] >= RETRY_DELAY_S * 1000, "the carried retry was early")


@case("carry", install=install_java, fast=True)
def carry(run: Run) -> str:
    old = RocketMQ(run, masters=[MASTER], name_servers=1, settings={"messageDelayLevel": " ".join(LEVELS), "brokerClusterName": "prod.example.com"})
    master, application = old.client(MASTER), Recorder(run)
    for group, topic in (("billing", "orders"), *((reader, "reminders") for reader in READERS)):
        old.create_topic(topic)
        old.create_group(group)
        for queue in (0, 1):
            master.commit(group, topic, queue, 0)
        application.call("consumer", group, old.address, group, topic, "push")
    new, pending = RaftMQ(run, old), Pending(master, old.is_version_5)
    poison = master.send("orders", b"poison,fail,0", KEYS="order-7").id
    pending.send_far()
    new.migrate("start")
    wait_until("the second retry to fail", lambda: len(application.of("rejected", "billing")) == 3)
    expect_listing(new, poison, pending)
    pending.send_flow()
    new.migrate("move", "--all", "--unordered", "--carry")

    for step in ("frozen", "copied"):
        command = new.spawn_migrate("finish", "--carry")
        wait_until(f"the first line with '{step}'", lambda command=command, step=step: step in command.stdout or command.status is not None, interval_s=0.002)
        command.kill()
    wait_until("`status` to name the pause", lambda: "migrate finish" in new.mqadmin("--json", "status", status=None).stdout)
    new.migrate("back", "--all", status=REJECTED)
    new.migrate("finish")
    expect_far_copies(new, pending)
    # `start` makes the next copy examine every message again, and new copies would now go to another broker group.
    closed = min(new.clients())
    new.mqadmin("topic", "create", "-t", "reminders", "--broker-group", closed, "--perm", "4")
    for command in ("finish", "start", "finish"):
        expect("copied" not in new.migrate(command).stdout, f"a repeated `{command}` has copied messages again")
    master.send("reminders", b"late,none,0")
    pending.flow["late"] = 0
    expect_equal("what remains after a late send", [item["kind"] for item in causes(new.status())], ["late-sends"])
    new.migrate("finish")
    expect_equal("what remains", causes(new.status()), [])
    old.stop_brokers()
    figures = expect_flow(application, pending)
    expect_retries(new, application)
    expect_far_copies(new, pending)
    return f"a failing message had each of its 17 attempts once; {len(pending.far)} far messages keep their times; {figures}"


@case("carry-pop", versions=("5.5.0",), install=install_java, fast=True)
def carry_pop(run: Run) -> str:
    """A running and a stopped POP group have failed on a message that another group has consumed."""
    old = RocketMQ(run, masters=[MASTER], name_servers=1)
    old.create_topic("orders")
    old.create_group("done")
    master, application = old.client(MASTER), Recorder(run)
    for group in POP_GROUPS:
        old.create_group(group)
        old.set_pop_mode(group, "orders")
        master.commit(group, "orders", 0, 0)
        application.call("consumer", group, old.address, group, "orders", "pop")
    new = RaftMQ(run, old)
    master.send("orders", b"poison,fail,0")
    master.commit("done", "orders", 0, 1)
    wait_until("the first attempts", lambda: all(application.of("rejected", group) for group in POP_GROUPS))
    application.call("stop", "stopped")
    new.migrate("start")
    new.migrate("move", "--all", "--unordered", "--carry")
    new.migrate("finish", "--carry")
    expect(master.query(Code.ALL_TOPICS)["topicConfigTable"]["orders"]["perm"] == 0, "the topic is not frozen")
    application.call("consumer", "stopped", old.address, "stopped", "orders", "pop")
    for group in POP_GROUPS:
        wait_until(f"an attempt of {group} on RaftMQ", lambda group=group: any(words[1] != MASTER for _, words in application.of("rejected", group)))
    # `start` makes the next copy examine every message again.
    new.migrate("start")
    expect("copied" not in new.migrate("finish").stdout, "a retry was copied again after its group had started")
    attempts = [int(words[2]) for _, words in application.of("rejected", "running")]
    expect_equal("the running group's retry counts", attempts, list(range(len(attempts))))
    others = [message.id for client in new.clients().values() if client.max_offset("orders") for message in client.read_queue("done", "orders", 0)]
    expect_equal("the deliveries to the other group", others, [])
    return "each retry continues on RaftMQ for its group only, the running group's with its count"
