"""The sends and deliveries of one topic, and their check by `mqjepsen`. Times are nanoseconds since 1970."""

import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

from case import DEADLINE_S, Run, expect

MILLISECOND, SECOND = 10**6, 10**9
# Twice the interval at which a client commits its offsets.
UNCOMMITTED_MAX = 10 * SECOND


@dataclass
class Send:
    body: str
    producer: str
    kind: str
    start: int
    key: str | None = None
    due_ms: int | None = None
    end: int | None = None
    # Set by an acknowledgement. After an error, the message may or may not be stored.
    broker: str | None = None
    error: str | None = None
    # When the producer first reported the outcome of its transaction.
    decided: int | None = None

    @property
    def action(self) -> str:
        return self.body.split(",")[1]


class Delivery(NamedTuple):
    time: int
    group: str
    consumer: str
    body: str
    broker: str
    queue: int
    offset: int


def longest_gap_s(series: dict[object, list[int]]) -> float:
    return max(later - earlier for times in series.values() for earlier, later in pairwise(sorted(times))) / SECOND


@dataclass
class History:
    """Other threads may append to the lists."""

    topic: str
    groups: list[str]
    sends: list[Send] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list)
    go_groups: set[str] = field(default_factory=set)

    def acknowledged(self) -> list[Send]:
        return [send for send in self.sends if send.broker]

    def failed(self) -> list[Send]:
        return [send for send in self.sends if send.error]

    def outstanding(self, group: str) -> list[Send]:
        """Return the acknowledged messages that still await their delivery or their rollback."""
        received = {delivery.body for delivery in self.deliveries if delivery.group == group}
        return [send for send in self.acknowledged() if not (send.decided if send.action == "rollback" else send.body in received)]

    def duplicates(self) -> int:
        deliveries = [(delivery.group, delivery.body) for delivery in self.deliveries]
        return len(deliveries) - len(set(deliveries))

    def pauses_s(self, since: int) -> tuple[float, float]:
        """Return the longest time for which a producer had no acknowledgement, and for which a group had no delivery of a key."""
        sends, deliveries = {}, {}
        keys = {send.body: send.key for send in self.sends}
        for send in self.acknowledged():
            sends.setdefault(send.producer, []).append(max(send.end, since))
        for delivery in self.deliveries:
            if delivery.body in keys:
                deliveries.setdefault((delivery.group, keys[delivery.body]), []).append(max(delivery.time, since))
        return longest_gap_s(sends), longest_gap_s(deliveries)

    def without_go_replays(self) -> Iterator[Delivery]:
        """Yield the deliveries, except where a Go consumer repeats the last seconds of its predecessor in a queue, in order.

        When that client gives up one queue, it discards the uncommitted offsets of all others.
        """
        latest: dict[tuple[str, str, int], Delivery] = {}
        first: dict[tuple[str, str], Delivery] = {}
        for delivery in self.deliveries:
            previous = latest.get((delivery.consumer, delivery.broker, delivery.queue))
            latest[delivery.consumer, delivery.broker, delivery.queue] = delivery
            original = first.setdefault((delivery.group, delivery.body), delivery)
            is_handover = original.consumer != delivery.consumer and (previous is None or previous.offset < delivery.offset)
            is_recent = latest[original.consumer, original.broker, original.queue].time - original.time <= UNCOMMITTED_MAX
            if not (delivery.group in self.go_groups and is_handover and is_recent):
                yield delivery

    def operations(self) -> Iterator[tuple[int, int | None, str, dict[str, Any]]]:
        """Yield the start, the time of success, the function and the values of each operation."""
        for send in self.sends:
            end = send.end if send.broker else None
            if send.due_ms or send.kind == "transaction":
                yield send.start, end, "hold", {"mid": send.body, "due_ms": send.due_ms}
            else:
                yield send.start, end, "send", {"mid": send.body, "message_group": send.key}
            if send.decided:
                yield send.decided, send.decided, "end", {"mid": send.body, "commit": send.action == "commit"}
        queues: dict[tuple[str, int], int] = {}
        for delivery in self.without_go_replays():
            queue = queues.setdefault((delivery.broker, delivery.queue), len(queues))
            # The whole body is the id, so a damaged message is reported as a phantom.
            message = {"mid": delivery.body, "queue": queue, "offset": delivery.offset, "attempt": 1, "intact": True}
            yield delivery.time, delivery.time, "receive", {"group": delivery.group, "invisible_ms": 0, "messages": [message]}
            # A push consumer does not learn whether its offset was committed.
            yield delivery.time, None, "ack", {"group": delivery.group, "mid": delivery.body, "attempt": 1}

    def lines(self, kills: bool) -> Iterator[dict[str, Any]]:
        yield {"header": {"schema": 1, "run": self.topic, "seed": 0, "workload": "migration", "faults": ["kill"] if kills else [], "topology": "migration",
                          "groups": self.groups, "planned_sends": len(self.sends), "build": "", "command": "tests/migration/run.sh"}}
        records = [{"w": time, "p": process, "ty": kind, "f": function, "v": values}
                   for process, (start, end, function, values) in enumerate(self.operations())
                   for time, kind in ((start, "invoke"), (end, "ok")) if time]
        records.sort(key=lambda record: record["w"])
        records.append({"w": records[-1]["w"], "p": "harness", "ty": "info", "f": "phase", "v": {"name": "drained"}})
        for index, record in enumerate(records):
            yield {"i": index, "t": record["w"] - records[0]["w"]} | record

    def anomalies(self, run: Run, kills: bool = False) -> list[dict[str, Any]]:
        """Check the finished history. With `kills`, only the first deliveries must be in order."""
        path = run.directory / f"{self.topic}.history.jsonl"
        path.write_text("".join(json.dumps(line) + "\n" for line in self.lines(kills)))
        done = subprocess.run([run.binaries / "mqjepsen", "check", "--json", path], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        expect(done.returncode in (0, 1), f"mqjepsen has no verdict on {path}: {done.stdout}{done.stderr}")
        return json.loads(done.stdout)["findings"]
