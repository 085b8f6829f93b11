"""In every stage of a migration under load, mqadmin, a master, one of RocketMQ's name servers and a RaftMQ leader are killed."""

import itertools
import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from applications import FAST_CLIENTS, install
from case import Run, case, expect, expect_equal, wait_until
from cases_moves import PAYMENTS, REMINDERS
from hosts import Server
from load import Topic
from moves import Migration
from mqadmin import TIMEOUT_S, UNAVAILABLE, Invocation
from raftmq import LOAD_BALANCER

MASTER = "broker-a"
EVENTS = Topic("events", "NORMAL", groups=[("java4", "broadcasting"), ("java5", "pop")])
# With several masters, the loss of one would move keys to other queues, also without a migration.
ORDERS = Topic("orders", "FIFO", {MASTER: 3})
LEDGER = Topic("ledger", "FIFO", {MASTER: 3}, shared_key=True)
TOPICS = [EVENTS, REMINDERS, PAYMENTS, ORDERS, LEDGER]
# An unordered topic has the first name of a stage, and an ordered one the last.
STAGES = [("announced",), ("reading",), ("opening", "closing"), ("switched",), ("drained",)]
GET_KV = 101


class Repeated:
    """A command that is repeated whenever it reports that a server is down."""

    def __init__(self, spawn: Callable[[], Invocation]) -> None:
        self.spawn, self.command = spawn, spawn()

    def has_succeeded(self) -> bool:
        if self.command.status == UNAVAILABLE:
            self.command.wait(UNAVAILABLE)
            self.command = self.spawn()
        return self.command.status not in (None, UNAVAILABLE) and bool(self.command.wait())


class Kills(Migration):
    def stage(self, topic: Topic) -> str:
        """Read the stored state, because `migrate status` is too slow to catch a brief stage."""
        fields, _ = self.new.name_client().call(GET_KV, namespace="MIGRATION", key=f"topic/{topic.name}")
        return json.loads(fields["value"])["stage"]

    def stages(self) -> dict[str, str]:
        return {topic.name: self.stage(topic) for topic in TOPICS}

    @contextmanager
    def outage(self, server: Server) -> Iterator[None]:
        server.kill()
        yield
        server.start()
        self.old.await_registration()

    def leader(self) -> Server:
        """Return the leader of the broker group that has an ordered topic."""
        return self.new.leader(min(self.new.name_client().route(ORDERS.name), default=None))

    def kill_rocketmq(self, name_server: int, spawn: Callable[..., list[Invocation]]) -> None:
        """Kill a master and then a name server. Commands must fail while either is down, and advance no stage."""
        for server in (self.old.masters[MASTER], self.old.name_servers[name_server]):
            stages = self.stages()
            with self.outage(server):
                for command in spawn("--within", "5s"):
                    command.wait(UNAVAILABLE)
                expect_equal(f"the stages while {server.log.name} is down", self.stages(), stages)

    def advance(self, stage: tuple[str, ...]) -> None:
        """Start the moves during an election, and kill each mqadmin as soon as it has stored the next stage."""
        before, leader = self.stages(), self.leader()
        leader.kill()
        restart_at = time.monotonic() + 10
        running = {topic: Repeated(partial(self.spawn, "move", [topic])) for topic in TOPICS if before[topic.name] not in stage}

        def poll() -> bool:
            if not leader.is_running() and time.monotonic() > restart_at:
                leader.start()
            for topic, move in list(running.items()):
                if move.has_succeeded() or self.stage(topic) != before[topic.name]:
                    running.pop(topic).command.kill()
                    if self.stage(topic) == "drained":
                        self.expect_drained("move", [topic])
            return not running and leader.is_running()

        wait_until(f"the stage {stage}", poll, TIMEOUT_S, interval_s=0.05)
        self.new.await_health()
        self.run.log(f"stages: {self.stages()}")
        expect(set(stage) <= set(self.stages().values()), f"mqadmin was not killed in the stage {stage}: {self.stages()}")

    def await_next_stage(self, commands: list[Invocation]) -> bool:
        """Wait until a topic changes its stage. Return False if the commands have exited."""
        def is_running() -> bool:
            return any(command.status is None for command in commands)

        before = self.stages()
        wait_until("another stage", lambda: not is_running() or self.stages() != before, TIMEOUT_S, interval_s=0.05)
        return is_running()

    def interrupt_and_repeat(self, name: str) -> None:
        """Kill a command after its first line, and repeat it during an election."""
        leader, command = self.leader(), self.new.spawn_migrate(name)
        wait_until(f"the first line of `{name}`", lambda: command.lines or command.status is not None, interval_s=0.005)
        command.kill()
        leader.kill()
        repeated = Repeated(partial(self.new.spawn_migrate, name))
        time.sleep(5)
        leader.start()
        wait_until(f"`{name}` to succeed", repeated.has_succeeded, TIMEOUT_S)
        self.new.await_health()

    def complete(self) -> str:
        self.load.shorten_delays()
        self.interrupt_and_repeat("finish")
        self.old.stop_brokers()
        self.change_addresses()
        self.interrupt_and_repeat("leave")
        self.expect_left()
        return self.load.verify(kills=True)


@case("kills", install=install)
def kills(run: Run) -> str:
    migration = Kills(run, TOPICS)
    migration.interrupt_and_repeat("start")
    for number, stage in enumerate(STAGES[1:]):
        migration.kill_rocketmq(number % 2, lambda *options: [migration.spawn("move", [topic], *options) for topic in TOPICS])
        migration.advance(stage)
    migration.kill_rocketmq(0, lambda *options: [migration.new.spawn_migrate("finish", *options)])
    return migration.complete()


@case("kills-during-commands", install=partial(install, FAST_CLIENTS), fast=True)
def kills_during_commands(run: Run) -> str:
    """Servers are killed in turn while `move` and `back` run. No command needs repeating."""
    migration = Kills(run, TOPICS)
    old, new = migration.old, migration.new
    new.migrate("start")
    migration.load.shorten_delays()
    victims, count = itertools.cycle([migration.leader, lambda: old.masters[MASTER], lambda: old.name_servers[0]]), 0
    for command in ("move", "back"):
        # The time limit spans every restart of RocketMQ. Each stage has its own deadline.
        running = [migration.spawn(command, [topic], "--within", "1h") for topic in TOPICS]
        while migration.await_next_stage(running):
            with migration.outage(next(victims)()):
                time.sleep(2)
            count += 1
        for invocation in running:
            invocation.wait()
        migration.load.await_traffic(TOPICS, on_rocketmq=command == "back")
    expect(count >= 3, f"only {count} servers were killed")
    return f"{count} kills; {migration.load.verify(kills=True)}"


@case("kills-behind-load-balancer", install=install)
def kills_behind_load_balancer(run: Run) -> str:
    """Kill only mqadmin and the leader. RocketMQ's name servers must list nothing but the stable addresses."""
    migration = Kills(run, TOPICS, init_options=["--load-balancer", LOAD_BALANCER])
    migration.interrupt_and_repeat("start")
    for stage in STAGES[1:]:
        migration.advance(stage)
        hosts = {address.partition(":")[0] for names in migration.old.name_clients() for name, broker in names.route(EVENTS.name).items()
                 if name not in migration.old.masters for address in broker["brokerAddrs"].values()}
        expect_equal("RaftMQ's hosts in RocketMQ's routes", hosts, {LOAD_BALANCER})
    return migration.complete()
