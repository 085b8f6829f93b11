"""One fault on a fresh cluster, shared by all clients."""

import itertools
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass

import results
import wire
from clients import Client, Workload
from cluster import Cluster, wait_until

QUEUES_PER_GROUP = 4
FEED_RATE_PER_GROUP = 40
BATCH = 250
SEND_MODES = {"java": ("sync", "selector"), "go": ("sync", "async"), "spring": ("sync",)}
# Clients poll routes every 30 s from their start, so an early fault is close to the worst case.
WARM_UP_S = 4
COMMIT_AGE_S = 1
# Consumers that start after the fault wait so long, to keep their start-up out of the gap.
LATE_START_S = 3
OUTAGE_S = 12
# Covers a route poll, the timeout of a pull and a rebalance, one after the other.
RECOVERY_S = 90


@dataclass(frozen=True)
class Load:
    send_rate: int
    backlog: int
    # Without this, only synchronous producers and restarted consumers run, and the trial does not wait for the next route poll.
    complete: bool


FULL = Load(send_rate=50, backlog=20_000, complete=True)
LIGHT = Load(send_rate=25, backlog=1_000, complete=True)
QUICK = Load(send_rate=25, backlog=1_000, complete=False)


class Feed:
    """Sends to every broker group through a member that stays up, so that a gap in consumption is not a gap in supply."""

    def __init__(self, addresses: dict[str, str]) -> None:
        self.acked: list[str] = []
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self.run, args=item, daemon=True) for item in addresses.items()]

    def start(self) -> None:
        for thread in self.threads:
            thread.start()

    def run(self, broker_group: str, address: str) -> None:
        with closing(wire.Connection(address)) as connection:
            for number in itertools.count():
                if self.stopping.wait(1 / FEED_RATE_PER_GROUP):
                    return
                with suppress(OSError, wire.Rejected):
                    connection.send("feed", number % QUEUES_PER_GROUP, f"{broker_group}/{number}")
                    self.acked.append(f"{broker_group}/{number}")

    def stop(self) -> None:
        self.stopping.set()
        for thread in self.threads:
            if thread.is_alive():
                thread.join()


class Trial:
    def __init__(self, cluster: Cluster, clients: list[Client], fault: str, load: Load) -> None:
        self.cluster, self.clients, self.fault, self.load = cluster, clients, fault, load
        self.addresses = cluster.leader_addresses if fault == "no-majority" else cluster.surviving_addresses
        self.feed = Feed(self.addresses)
        self.markers: set[str] = set()
        self.producers: list[Workload] = []
        # The members of each consumer group, by client and workload name.
        self.groups: dict[tuple[Client, str], list[Workload]] = {}
        self.restarted: list[Workload] = []

    def run(self) -> list[results.Row]:
        try:
            self.create_topics()
            backlog_consumers = self.consume_backlog()
            self.start_load()
            self.stop(backlog_consumers)
            commit_time = time.time()
            self.send_markers()
            time.sleep(max(0.0, commit_time + COMMIT_AGE_S - time.time()))
            fault_time = time.time()
            self.inject_fault()
            self.await_recovery()
            return list(self.evaluate(fault_time))
        finally:
            self.feed.stop()

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        if not self.eventually(condition):
            raise TimeoutError(f"timed out waiting for {what}")

    def eventually(self, condition: Callable[[], bool]) -> bool:
        def checked() -> bool:
            for client in self.clients:
                if not client.reader.is_alive():
                    raise ChildProcessError(f"the program of {client.name} has ended")
            return condition()

        return wait_until(checked, RECOVERY_S)

    def wait_for_each(self, what: str, workloads: list[Workload], condition: Callable[[Workload], bool]) -> None:
        if not self.eventually(lambda: all(map(condition, workloads))):
            raise TimeoutError(f"timed out waiting for {what}: {', '.join(w.id for w in workloads if not condition(w))}")

    def stop(self, workloads: list[Workload]) -> None:
        for workload in workloads:
            workload.stop()
        self.wait_for_each("the stop", workloads, lambda workload: workload.stopped)

    def send_modes(self, client: Client) -> tuple[str, ...]:
        return SEND_MODES[client.family] if self.load.complete else ("sync",)

    def queues(self) -> Iterable[tuple[str, wire.Connection, int]]:
        for broker_group, address in self.addresses.items():
            with closing(wire.Connection(address)) as connection:
                for queue in range(QUEUES_PER_GROUP):
                    yield broker_group, connection, queue

    def create_topics(self) -> None:
        topics = ["feed", "backlog", *(client.unique(mode) for client in self.clients for mode in self.send_modes(client))]
        for address in self.addresses.values():
            with closing(wire.Connection(address)) as connection:
                for topic in topics:
                    connection.create_topic(topic, QUEUES_PER_GROUP)
        self.wait("the routes", lambda: all(self.cluster.has_final_route(topic) for topic in topics))

    def consume_backlog(self) -> list[Workload]:
        stride = QUEUES_PER_GROUP * len(self.addresses)
        for index, (_, connection, queue) in enumerate(self.queues()):
            keys = [str(key) for key in range(index, self.load.backlog, stride)]
            for start in range(0, len(keys), BATCH):
                connection.send_batch("backlog", queue, keys[start:start + BATCH])
        self.wait("the programs", lambda: all(client.ready for client in self.clients))
        consumers = [client.consume("backlog", "push", "backlog", "backlog") for client in self.clients]
        self.wait_for_each("the backlog", consumers, lambda consumer: consumer.started and len(consumer.received) == self.load.backlog)
        return consumers

    def send_markers(self) -> None:
        """Append a message to each queue of the backlog. A restarted consumer that receives it has passed all that it would receive again."""
        for broker_group, connection, queue in self.queues():
            marker = f"marker/{broker_group}/{queue}"
            connection.send("backlog", queue, marker)
            self.markers.add(marker)

    def start_load(self) -> None:
        if self.load.complete:
            self.feed.start()
            self.wait("the feed", lambda: len(self.feed.acked) >= 2 * QUEUES_PER_GROUP * len(self.addresses))
        for client in self.clients:
            self.producers += [client.produce(mode, self.load.send_rate) for mode in self.send_modes(client)]
            if self.load.complete:
                self.join(client, "push")
                if client.family != "spring":
                    self.join(client, "orderly")
                    if self.fault == "no-majority":
                        self.join(client, "retry")
        warm = time.time() + (WARM_UP_S if self.load.complete else 1)
        self.await_sends(after=0)
        # Retries are left out: a client can take 30 s to find its new retry topic.
        consumers = [members[0] for (_, mode), members in self.groups.items() if mode != "retry"]
        fed = set(self.feed.acked)
        self.wait_for_each("the first deliveries", consumers, lambda consumer: fed <= consumer.received)
        time.sleep(max(0.0, warm - time.time()))

    def join(self, client: Client, mode: str) -> None:
        members = self.groups.setdefault((client, mode), [])
        members.append(client.consume(f"{mode}-{len(members) + 1}", mode, "feed", mode))

    def await_sends(self, after: float) -> None:
        def reaches_every_group(producer: Workload) -> bool:
            return {ack.broker_group for ack in producer.acks[-200:] if ack.time > after} == set(self.addresses)

        self.wait_for_each("acknowledgements from every broker group", self.producers, reaches_every_group)

    def inject_fault(self) -> None:
        cluster = self.cluster
        match self.fault:
            case "kill" | "freeze" | "stop":
                cluster.signal(cluster.leader, {"kill": "KILL", "freeze": "STOP", "stop": "TERM"}[self.fault])
            case "gateway-restart":
                cluster.restart_gateway()
            case "no-majority":
                # The clients stay connected to the former leader, which must not make them skip messages.
                for node in cluster.followers:
                    cluster.signal(node, "KILL")
        time.sleep(LATE_START_S)
        if self.fault == "kill":
            self.wait("the new leader's route", cluster.has_new_leader)
        self.start_late_consumers()
        if self.fault == "stop":
            self.wait("the end of the stopped broker", lambda: not cluster.is_running(cluster.leader))
        elif self.fault == "no-majority":
            time.sleep(OUTAGE_S - LATE_START_S)
            cluster.start_all()

    def start_late_consumers(self) -> None:
        # Go does not unregister, so a consumer that stopped just before the fault can stay in its group until its heartbeats are missed.
        self.restarted = [client.consume("restarted", "alone" if client.family == "go" else "push", "backlog", "backlog") for client in self.clients]
        for client, mode in list(self.groups):
            if mode == "orderly" or (mode == "push" and self.fault == "no-majority"):
                self.join(client, mode)

    def await_recovery(self) -> None:
        """Wait until everything flows again, stop the load and let the consumers finish. What they miss then counts as lost."""
        if self.load.complete:
            self.await_sends(after=time.time() + 2)
            self.wait_for_each("the start", [member for members in self.groups.values() for member in members], lambda member: member.started)
        complete = self.eventually(self.caught_up_with(set(self.feed.acked)))
        self.stop(self.producers)
        self.feed.stop()
        if complete:
            self.eventually(self.caught_up_with(set(self.feed.acked)))
        # Deliveries are concurrent, so a redelivery can trail the marker of its queue.
        time.sleep(0.5)

    def caught_up_with(self, fed: set[str]) -> Callable[[], bool]:
        return lambda: (all(self.markers <= consumer.received for consumer in self.restarted)
                        and not any(fed.difference(*(member.received for member in members)) for members in self.groups.values()))

    def evaluate(self, fault_time: float) -> Iterable[results.Row]:
        for producer in self.producers:
            stored = [(broker_group, key) for broker_group, connection, queue in self.queues() for key in connection.read_queue(producer.id, queue)]
            yield results.of_producer(producer, stored, fault_time)
        for members in self.groups.values():
            yield results.of_consumers(members, self.feed.acked, fault_time)
        for consumer in self.restarted:
            yield results.of_restarted(consumer, self.markers, self.load.backlog)
