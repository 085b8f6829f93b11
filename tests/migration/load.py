"""Producers and consumers that run throughout a migration and record a history for each topic."""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

from applications import CLIENTS, FAST_CLIENTS, Application, ClientError
from case import DEADLINE_S, Failure, Run, expect, wait_until
from history import MILLISECOND, SECOND, Delivery, History, Send
from rocketmq import APPLICATION, RocketMQ

T = TypeVar("T")
SEND_INTERVAL_S = 1
KEYS = 3
LEVEL_SECONDS = {1: 1, 3: 10, 6: 120}
PROBE = "probe,none,0"


@dataclass(eq=False)
class Topic:
    """Every client sends to it and has a consumer group on it."""

    name: str
    type: str
    queues: Mapping[str, int] = field(default_factory=lambda: {"broker-a": 3, "broker-b": 2})
    # Further groups, each as (client, role). A role is a consumer's mode, or `stopped`.
    groups: Sequence[tuple[str, str]] = ()
    # Whether all producers use the same key.
    shared_key: bool = False

    @property
    def is_ordered(self) -> bool:
        return self.type == "FIFO"


def in_parallel(action: Callable[[T], object], items: Iterable[T]) -> None:
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(action, items))


class Group:
    """A consumer group whose members are in one application."""

    def __init__(self, application: Application, topic: Topic, role: str) -> None:
        self.application, self.topic, self.role = application, topic, role
        self.name = f"{topic.name}-{application.client}-{role}"
        self.members: list[str] = []
        self.numbers = itertools.count()
        self.probed: set[tuple[str, int]] = set()

    def add_member(self, name_servers: str) -> None:
        member = f"{self.name}/{next(self.numbers)}"
        self.application.call("consumer", member, name_servers, self.name, self.topic.name, "push" if self.role == "stopped" else self.role)
        self.members.append(member)

    def stop_oldest_member(self) -> None:
        self.application.call("stop", self.members.pop(0))


class Producer:
    """Sends one message at a time, and never repeats a failed send."""

    def __init__(self, application: Application, topic: Topic) -> None:
        self.application, self.topic = application, topic
        self.name = f"{topic.name}-{application.client}"
        self.id: str | None = None
        self.lock = threading.Lock()

    def connect(self, name_servers: str) -> None:
        """Start a client, and then stop the previous one."""
        previous, new = self.id, f"{self.name}/{name_servers}"
        self.application.call("producer", new, name_servers, self.name, self.topic.type)
        with self.lock:
            self.id = new
        if previous:
            self.application.call("stop", previous)

    def send(self, kind: str, argument: int, body: str) -> str:
        """Return the broker that has stored the message."""
        with self.lock:
            return self.application.call("send", self.id, self.topic.name, kind, argument, body)[0]


class Load:
    """Creates the topics and groups on RocketMQ, and starts the applications on its address."""

    def __init__(self, run: Run, old: RocketMQ, topics: Sequence[Topic]) -> None:
        self.run, self.old, self.topics = run, old, topics
        # Delays and open transactions outlast the fixed waits of a move, so that only its measurements can protect them.
        self.delay_level = 3 if run.fast else 6
        self.stopping = threading.Event()
        self.sends: dict[str, Send] = {}
        applications = {client: Application(run, client, APPLICATION if old.acl else (), self.observe) for client in (FAST_CLIENTS if run.fast else CLIENTS)}
        self.producers = [Producer(application, topic) for topic in topics for application in applications.values()]
        self.groups: dict[str, Group] = {}
        self.histories: dict[Topic, History] = {}
        for topic in topics:
            roles = [*((client, "orderly" if topic.is_ordered else "push") for client in applications), *topic.groups]
            self.create(topic, [Group(applications[client], topic, role) for client, role in roles if role != "pop" or old.is_version_5])
        in_parallel(lambda producer: producer.connect(old.address), self.producers)
        in_parallel(self.warm_up, self.producers)
        in_parallel(lambda group: group.add_member(old.address), self.groups.values())
        wait_until("every group to read every queue", self.probe, interval_s=1)
        threads = run.stack.enter_context(ThreadPoolExecutor(len(self.producers)))
        run.stack.callback(self.stopping.set)
        self.sending = [threads.submit(self.produce, producer) for producer in self.producers]
        run.log("the load has started")

    def create(self, topic: Topic, groups: list[Group]) -> None:
        self.old.create_topic(topic.name, topic.queues, topic.type)
        go_groups = {group.name for group in groups if group.application.client == "go"}
        self.histories[topic] = History(topic.name, [group.name for group in groups], go_groups=go_groups)
        for group in groups:
            self.groups[group.name] = group
            self.old.create_group(group.name)
            if group.role == "pop":
                self.old.set_pop_mode(group.name, topic.name)

    def warm_up(self, producer: Producer) -> None:
        """Send a message that is not recorded. On a busy machine, loading the classes for the first one can exceed its timeout."""
        def send() -> str | None:
            try:
                return producer.send("transaction" if producer.topic.type == "TRANSACTION" else "plain", 0, "probe,rollback,0")
            except ClientError as error:
                return self.run.log(f"warming up: {error}")

        wait_until(f"the first send of {producer.name}", send)

    def probe(self) -> bool:
        """Send to the queues that a group has not read yet, because a new consumer may start at their end. Return whether there are none."""
        unread = {(group.topic.name, master, queue) for group in self.groups.values()
                  for master, count in group.topic.queues.items() for queue in range(count) if (master, queue) not in group.probed}
        for topic, master, queue in unread:
            self.old.client(master).send(topic, PROBE.encode(), queue)
        return not unread

    def observe(self, now: int, words: list[str]) -> None:
        match words:
            case ["received", member, body, broker, queue, offset]:
                group = self.groups[member.partition("/")[0]]
                if body.startswith("probe,"):
                    group.probed.add((broker, int(queue)))
                else:
                    self.histories[group.topic].deliveries.append(Delivery(now, group.name, member, body, broker, int(queue), int(offset)))
            case ["decided", body, _] if body in self.sends:
                self.sends[body].decided = self.sends[body].decided or now

    def next_send(self, producer: Producer, number: int) -> tuple[Send, int]:
        """Return a producer's next message, and the argument of its request."""
        now, level = time.time_ns(), self.delay_level
        now_ms, delay_ms = now // MILLISECOND, LEVEL_SECONDS[level] * 1000

        def message(kind: str, action: str = "none", time_ms: int = 0, **fields: object) -> Send:
            return Send(f"{producer.name}-{number},{action},{time_ms}", producer.name, kind, now, **fields)

        match producer.topic.type:
            case "FIFO" if producer.topic.shared_key:
                # The Go client has another hash function, so it cannot share a key with Java.
                return message("ordered", key="go" if producer.application.client == "go" else "shared"), 0
            case "FIFO":
                key = CLIENTS.index(producer.application.client) * KEYS + number % KEYS
                return message("ordered", key=str(key)), key
            case "DELAY" if number % 2 and self.old.is_version_5:
                return message("timer", due_ms=now_ms + delay_ms), now_ms + delay_ms
            case "DELAY":
                return message("level", due_ms=now_ms + delay_ms), level
            case "TRANSACTION":
                stays_open = number % 2 and level > 1
                return message("transaction", "commit" if number % 3 else "rollback", now_ms + delay_ms if stays_open else 0), 0
            case _:
                return message("plain", "none" if number % 7 else "retry", now_ms + delay_ms // 3), 0

    def produce(self, producer: Producer) -> None:
        for number in itertools.count():
            send, argument = self.next_send(producer, number)
            self.sends[send.body] = send
            self.histories[producer.topic].sends.append(send)
            try:
                broker = producer.send(send.kind, argument, send.body)
                send.end, send.broker = time.time_ns(), broker
            except ClientError as error:
                send.error = str(error)
            if self.stopping.wait(SEND_INTERVAL_S):
                return

    def with_role(self, *roles: str) -> list[Group]:
        return [group for group in self.groups.values() if group.role in roles]

    def shorten_delays(self) -> None:
        self.delay_level = 1

    def await_traffic(self, topics: Sequence[Topic], on_rocketmq: bool) -> None:
        """Wait for more acknowledgements for each producer, and require that they all come from one side."""
        since = time.time_ns()

        def recent() -> list[Send]:
            return [send for topic in topics for send in self.histories[topic].acknowledged() if send.start > since]

        needed = Counter({producer.name: 10 for producer in self.producers if producer.topic in topics})
        wait_until("acknowledgements for every producer", lambda: Counter(send.producer for send in recent()) >= needed)
        for send in recent():
            expect((send.broker in self.old.masters) == on_rocketmq, f"{send.body} went to the wrong side: {send.broker}")

    def outstanding(self, topics: Sequence[Topic], on_rocketmq: bool) -> list[tuple[Group, Send]]:
        """Return what one side still owes to the groups whose offsets it stores."""
        return [(group, send) for group in self.groups.values() if group.topic in topics and group.role != "broadcasting"
                for send in self.histories[group.topic].outstanding(group.name) if (send.broker in self.old.masters) == on_rocketmq]

    def duplicates(self) -> int:
        return sum(history.duplicates() for history in self.histories.values())

    def stop(self) -> None:
        """Stop sending, and give the consumers time to receive the rest. The check reports what they have not."""
        self.stopping.set()
        for producer in self.sending:
            producer.result()
        with suppress(Failure):
            wait_until("the last deliveries", lambda: not any(self.histories[group.topic].outstanding(name) for name, group in self.groups.items()),
                       DEADLINE_S + max(LEVEL_SECONDS.values()), interval_s=1)

    def verify(self, kills: bool = False) -> str:
        """Stop the load, check the histories and return their figures."""
        self.stop()
        problems, counts = [], Counter()
        for topic, history in self.histories.items():
            anomalies, failed = history.anomalies(self.run, kills), history.failed()
            for name, count in Counter(anomaly["name"] for anomaly in anomalies).items():
                problems.append(f"{topic.name}: {count} {name}, first: {next(anomaly['text'] for anomaly in anomalies if anomaly['name'] == name)}")
            if failed and not topic.is_ordered and not kills:
                problems.append(f"{topic.name}: {len(failed)} failed sends, first: {failed[0].body}: {failed[0].error}")
            for send in [] if topic.is_ordered else failed:
                print(f"{topic.name}: {send.body} failed at {time.ctime(send.start / SECOND)}: {send.error}")
            kind = "ordered" if topic.is_ordered else "unordered"
            figures = {"acknowledged sends": len(history.acknowledged()), "deliveries": len(history.deliveries),
                       f"failed {kind} sends": len(failed), f"{kind} duplicates": history.duplicates()}
            self.run.log(f"{topic.name}: {figures}")
            counts.update(figures)
        expect(not problems, "; ".join(problems))
        return ", ".join(f"{count} {name}" for name, count in counts.items())
