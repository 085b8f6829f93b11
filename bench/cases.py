"""The cases that are measured, and the targets that are computed from them."""

from dataclasses import dataclass, field
from typing import Literal

SYSTEMS = {
    "raftmq": "RaftMQ",
    "raftmq-secure": "RaftMQ secure",
    "previous": "RaftMQ b51986c",
    "bare": "bare log",
    "nats": "NATS",
    "rocketmq-safe": "RocketMQ safe",
    "rocketmq-shipped": "RocketMQ as shipped",
    "kafka": "Kafka",
}
FSYNCING = ("nats", "rocketmq-safe", "kafka")
BOTH_MODES = ("raftmq", "raftmq-secure")
SENDING_PEERS = ("bare", *FSYNCING)
GROWTH_LIMIT = 1.5
SECURE_LIMIT = 0.8

Options = dict[str, int | str]


@dataclass(frozen=True)
class Case:
    name: str
    title: str
    systems: tuple[str, ...]
    # A subcommand of the drivers, or "idle".
    workload: str
    options: Options = field(default_factory=dict)
    # The figure that the plot shows.
    metric: str = "rate"
    # A growth case gets a new cluster; the others of a round share one.
    growth: bool = False
    broker_groups: int = 1


@dataclass(frozen=True)
class Target:
    """A limit on a figure of RaftMQ, or on its ratio to the best of the references."""

    title: str
    case: str
    metric: str
    bound: Literal["min", "max"]
    limit: float
    # Pairs of case and system.
    references: tuple[tuple[str, str], ...] = ()
    system: str = "raftmq"


def send(in_flight: int) -> Case:
    metric = "p50_ms" if in_flight == 1 else "rate"
    return Case(f"send-{in_flight}", f"{in_flight:,} in flight", (*BOTH_MODES, *SENDING_PEERS), "send", {"in-flight": in_flight}, metric)


def growth(name: str, title: str, workload: str, options: Options, broker_groups: int = 1) -> Case:
    return Case(f"growth-{name}", title, ("raftmq",), workload, options, "server_cpu_us", True, broker_groups)


# The usual size of each dimension, and the large one.
GROWTH = [
    [growth(f"topics-{n}", f"{n:,} topics", "send", {"in-flight": 128, "topics": n}) for n in (100, 1000)],
    [growth(f"groups-{n}", f"{n} consumer groups", "drain", {"messages": 2000, "groups": n}) for n in (10, 100)],
    [growth(f"connections-{n}", f"{n} connections", "send", {"protocol": "grpc", "in-flight": 500, "connections": n}) for n in (50, 500)],
    [growth(f"backlog-{n}", f"{n} GiB backlog", "drain", {"messages": 100_000, "backlog": round(n * 2**20)}) for n in (0.1, 1)],
    [growth(f"broker-groups-{n}", title, "send", {"in-flight": 128 * n}, n) for n, title in ((1, "1 broker group"), (3, "3 broker groups"))],
    [growth(f"transactions-{n}", f"{n:,} transactions/s", "transact", {"rate": n}) for n in (100, 1000)],
]

# In the order of a round. 16 KiB comes late, because a process keeps the memory that it needed for those messages.
CASES = [
    *(send(in_flight) for in_flight in (1, 16, 128, 1024)),
    Case("open-loop", "open loop at 2,000 messages/s", ("raftmq", *SENDING_PEERS), "send", {"rate": 2000}, "p99_ms"),
    Case("classic", "classic protocol, 128 in flight", (*BOTH_MODES, "rocketmq-shipped"), "send", {"protocol": "remoting", "in-flight": 128}),
    Case("grpc-send", "gRPC, one message per call", (*BOTH_MODES, "previous"), "send", {"protocol": "grpc", "in-flight": 128}),
    Case("grpc-ack", "gRPC, one ack per call", (*BOTH_MODES, "previous"), "drain", {"protocol": "grpc", "in-flight": 512, "messages": 40_000}),
    Case("drain", "one consumer drains and acks 40,000", (*BOTH_MODES, "nats"), "drain", {"messages": 40_000}),
    Case("end-to-end", "end to end at 500 messages/s", ("raftmq", "nats"), "end-to-end", {"rate": 500}, "p50_ms"),
    Case("send-16k", "16 KiB, 128 in flight", (*BOTH_MODES, *SENDING_PEERS), "send", {"in-flight": 128, "size": 16_384}),
    Case("idle", "idle", ("raftmq", "nats"), "idle", metric="broker_cpu_percent"),
    *(case for pair in GROWTH for case in pair),
]
BY_NAME = {case.name: case for case in CASES}


def versus(name: str, bound: Literal["min", "max"], limit: float, *systems: str) -> Target:
    case = BY_NAME[name]
    return Target(case.title, name, case.metric, bound, limit, tuple((name, system) for system in systems))


TARGETS = [
    versus("send-1", "max", 0.7, "nats"),
    *(target for n in (16, 128, 1024) for target in (versus(f"send-{n}", "min", 2, *FSYNCING), versus(f"send-{n}", "min", 0.5, "bare"))),
    versus("send-16k", "min", 0.45, "bare"),
    versus("classic", "min", 1.2, "rocketmq-shipped"),
    versus("grpc-send", "min", 2, "previous"),
    versus("grpc-ack", "min", 2, "previous"),
    versus("drain", "min", 1.2, "nats"),
    versus("end-to-end", "max", 1, "nats"),
    Target("1,024 in flight", "send-1024", "broker_rss_mb", "max", 130),
    versus("idle", "max", 0.5),
    *(Target(large.title, large.name, large.metric, "max", GROWTH_LIMIT, ((usual.name, "raftmq"),)) for usual, large in GROWTH),
    *(Target(f"secure: {case.title}", case.name, "rate", "min", SECURE_LIMIT, ((case.name, "raftmq"),), "raftmq-secure")
      for case in CASES if "raftmq-secure" in case.systems),
]
