"""The cases that are measured, and the targets that are computed from them."""

from dataclasses import dataclass, field, replace
from typing import Literal

SYSTEMS = {
    "raftmq": "RaftMQ",
    "raftmq-secure": "RaftMQ secure",
    "previous": "previous release",
    "bare": "bare log",
    "nats": "NATS",
    "rocketmq-safe": "RocketMQ safe",
    "rocketmq-shipped": "RocketMQ as shipped",
    "rocketmq-proxy": "RocketMQ with proxy",
    "kafka": "Kafka",
}
FSYNCING = ("nats", "rocketmq-safe", "kafka")
BOTH_MODES = ("raftmq", "raftmq-secure")
BOTH_RELEASES = ("raftmq", "previous")
ALL_RAFTMQ = (*BOTH_MODES, "previous")
SENDING_PEERS = ("bare", *FSYNCING)
GROWTH_LIMIT = 1.5
SECURE_LIMIT = 0.8
# RocketMQ keeps a file open and mapped for each queue that has a message, and a process may have only so many.
ROCKETMQ_TOPICS_MAX = 1000

Options = dict[str, int | str]
# The Java application on one of RocketMQ's two clients, each system's own load generator, or a fleet.
Client = Literal["remoting", "grpc", "own", "fleet"]


@dataclass(frozen=True)
class Fleet:
    """The push consumers of a shared cluster."""

    topics: int
    groups: int
    connections: int
    protocol: str = "remoting"


@dataclass(frozen=True)
class Case:
    name: str
    title: str
    systems: tuple[str, ...]
    # A subcommand of the drivers, or "idle".
    workload: str
    options: Options = field(default_factory=dict)
    # The figure that the plot shows, and that is compared with the previous release.
    metric: str = "rate"
    # A growth case gets a new cluster; the others of a round share one.
    growth: bool = False
    broker_groups: int = 1
    client: Client = "own"
    # The default of --duration.
    duration_s: float = 3
    # A factor on --warm-up.
    warm_up_factor: float = 1
    # The case that must run directly before this one.
    follows: str | None = None
    fleet: Fleet | None = None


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
    return Case(f"send-{in_flight}", f"{in_flight:,} in flight", (*ALL_RAFTMQ, *SENDING_PEERS), "send", {"in-flight": in_flight}, metric)


def growth(name: str, title: str, workload: str, options: Options, broker_groups: int = 1) -> Case:
    return Case(f"growth-{name}", title, BOTH_RELEASES, workload, options, "server_cpu_us", True, broker_groups)


def application(name: str, title: str, systems: tuple[str, ...], broker_groups: int = 1, client: Client = "remoting") -> Case:
    return Case(name, f"{title}, 64 threads", systems, "application", {"in-flight": 64}, broker_groups=broker_groups, client=client, duration_s=10)


def peak_then_paced(name: str, title: str, systems: tuple[str, ...], broker_groups: int) -> list[Case]:
    peak = application(name, title, systems, broker_groups)
    paced = replace(peak, options={"in-flight": 16, "rate": 1000}, metric="p99_ms")
    first = replace(paced, name=f"{name}-after-peak", title=f"{title}, 1,000/s after the peak", warm_up_factor=0, follows=name)
    return [peak, first, replace(paced, name=f"{name}-1000", title=f"{title}, 1,000/s", warm_up_factor=5, follows=first.name)]


def shared(name: str, title: str, fleet: Fleet, systems: tuple[str, ...] = ("raftmq",), broker_groups: int = 1, rate: int = 1000) -> list[Case]:
    """Return the cases of one fleet. The workloads are those of shared.py."""
    def case(workload: str, what: str, metric: str, options: Options, on: tuple[str, ...] = systems, follows: str | None = None) -> Case:
        return Case(f"shared-{name}-{workload}", f"{title}: {what}", on, workload, options, metric, broker_groups=broker_groups, client="fleet",
                    duration_s=30, follows=follows, fleet=fleet)

    idle = case("idle", "idle consumers", "broker_cpu_percent", {})
    spread = case("spread", f"{rate:,}/s over all topics", "net_broker_cpu_us", {"rate": rate}, follows=idle.name)
    return [case("before", "one application before them", "p99_ms", {"rate": 200}), idle,
            case("beside", "one more application", "p99_ms", {"rate": 200}),
            replace(spread, systems=systems if fleet.topics <= ROCKETMQ_TOPICS_MAX else ("raftmq",))]


COMPANY = shared("10000", "10,000 topics and groups", Fleet(10_000, 10_000, 2000), ("raftmq", "rocketmq-shipped"))
SHARED = [
    *shared("1000", "1,000 topics and groups", Fleet(1000, 1000, 200), ("raftmq", "rocketmq-shipped")),
    *COMPANY[:-1],
    replace(COMPANY[0], name="shared-10000-control", title="10,000 topics and groups: one application on a second, empty cluster", systems=("raftmq",),
            workload="control"),
    COMPANY[-1],
    replace(COMPANY[0], name="shared-10000-failover", title="10,000 topics and groups: the leader is killed", systems=("raftmq",),
            workload="failover", options={"rate": 200}, metric="max_ms"),
    *shared("grpc", "10,000 topics and gRPC groups", Fleet(10_000, 10_000, 2000, "grpc"), rate=200),
    *shared("3-groups", "3,000 topics and groups, 3 broker groups", Fleet(3000, 3000, 600), broker_groups=3),
    *shared("fan-out", "200 groups on one topic", Fleet(1, 200, 200), ("raftmq", "rocketmq-shipped"), rate=20),
]
TOPICS = [growth(f"topics-{n}", f"{n:,} topic{'s' * (n > 1)}", "send", {"in-flight": 128, "topics": n}) for n in (1, 100, 1000)]
# The usual size of each dimension, and the large one.
GROWTH = [
    TOPICS[:2],
    TOPICS[1:],
    [growth(f"groups-{n}", f"{n} consumer groups", "drain", {"messages": 2000, "groups": n}) for n in (10, 100)],
    [growth(f"connections-{n}", f"{n} connections", "send", {"protocol": "grpc", "in-flight": 500, "connections": n}) for n in (50, 500)],
    [growth(f"backlog-{n}", f"{n} GiB backlog", "drain", {"messages": 100_000, "backlog": round(n * 2**20)}) for n in (0.1, 1)],
    [growth(f"broker-groups-{n}", title, "send", {"in-flight": 128 * n}, n) for n, title in ((1, "1 broker group"), (3, "3 broker groups"))],
    [growth(f"transactions-{n}", f"{n:,} transactions/s", "transact", {"rate": n}) for n in (100, 1000)],
]

# In the order of a round, as are a case's systems. An application starts on RocketMQ, so that both JVMs warm up together.
# 16 KiB comes late, because a process keeps the memory that it needed for those messages.
CASES = [
    *peak_then_paced("application", "Java application", ("rocketmq-shipped", *BOTH_RELEASES, "rocketmq-safe"), 1),
    *peak_then_paced("application-3-groups", "Java application, 3 broker groups", BOTH_RELEASES, 3),
    application("java-grpc", "Java gRPC client", ("rocketmq-proxy", *BOTH_RELEASES), client="grpc"),
    *(send(in_flight) for in_flight in (1, 16, 128, 1024)),
    Case("open-loop", "open loop at 2,000 messages/s", (*BOTH_RELEASES, *SENDING_PEERS), "send", {"rate": 2000}, "p99_ms"),
    Case("classic", "classic protocol, 128 in flight", (*ALL_RAFTMQ, "rocketmq-shipped"), "send", {"protocol": "remoting", "in-flight": 128}),
    Case("grpc-send", "gRPC, one message per call", ALL_RAFTMQ, "send", {"protocol": "grpc", "in-flight": 128}),
    Case("grpc-ack", "gRPC, one ack per call", ALL_RAFTMQ, "drain", {"protocol": "grpc", "in-flight": 512, "messages": 40_000}),
    Case("drain", "one consumer drains and acks 40,000", (*ALL_RAFTMQ, "nats"), "drain", {"messages": 40_000}),
    Case("end-to-end", "end to end at 500 messages/s", (*BOTH_RELEASES, "nats"), "end-to-end", {"rate": 500}, "p50_ms"),
    Case("send-16k", "16 KiB, 128 in flight", (*ALL_RAFTMQ, *SENDING_PEERS), "send", {"in-flight": 128, "size": 16_384}),
    Case("idle", "idle", (*BOTH_RELEASES, "nats"), "idle", metric="broker_cpu_percent"),
    *{case.name: case for pair in GROWTH for case in pair}.values(),
    *SHARED,
]
BY_NAME = {case.name: case for case in CASES}


def versus(name: str, bound: Literal["min", "max"], limit: float, *systems: str) -> Target:
    case = BY_NAME[name]
    return Target(case.title, name, case.metric, bound, limit, tuple((name, system) for system in systems))


def against(name: str, bound: Literal["min", "max"], limit: float, other_case: str, system: str = "raftmq") -> Target:
    return replace(versus(name, bound, limit), references=((other_case, system),))


TARGETS = [
    versus("application", "min", 1.2, "rocketmq-shipped"),
    versus("application", "min", 3, "rocketmq-safe"),
    replace(versus("application", "max", 0.65, "rocketmq-shipped"), metric="broker_cpu_us"),
    against("application-3-groups", "min", 0.75, "application"),
    versus("application-1000", "max", 1.5, "rocketmq-shipped"),
    against("application-3-groups-1000", "max", 2, "application-1000", "rocketmq-shipped"),
    against("application-after-peak", "max", 2, "application-1000"),
    versus("java-grpc", "min", 1.5, "rocketmq-proxy"),
    versus("send-1", "max", 0.7, "nats"),
    versus("send-1", "max", 1.6, "bare"),
    *(target for n, limit in ((16, 2), (128, 2.5), (1024, 2))
      for target in (versus(f"send-{n}", "min", limit, *FSYNCING), versus(f"send-{n}", "min", 0.5, "bare"))),
    versus("send-16k", "min", 0.45, "bare"),
    versus("classic", "min", 1.2, "rocketmq-shipped"),
    versus("drain", "min", 1.2, "nats"),
    versus("end-to-end", "max", 1, "nats"),
    Target("1,024 in flight", "send-1024", "broker_rss_mb", "max", 130),
    versus("idle", "max", 0.5),
    *(against(large.name, "max", GROWTH_LIMIT, usual.name) for usual, large in GROWTH),
    against("shared-10000-beside", "max", 2, "shared-10000-before"),
    against("shared-10000-spread", "max", 1.5, "shared-1000-spread"),
    versus("shared-10000-idle", "max", 1, "rocketmq-shipped"),
    replace(versus("shared-10000-idle", "max", 0.5, "rocketmq-shipped"), metric="broker_rss_mb"),
    replace(versus("shared-10000-failover", "max", 1000), metric="send_max_ms"),
    versus("shared-10000-failover", "max", 15_000),
    *(Target(f"secure: {case.title}", case.name, "rate", "min", SECURE_LIMIT, ((case.name, "raftmq"),), "raftmq-secure")
      for case in CASES if "raftmq-secure" in case.systems),
]
NO_SLOWER_THAN_PREVIOUS = [versus(case.name, "min" if case.metric == "rate" else "max", 1, "previous") for case in CASES
                           if "previous" in case.systems] + [
    Target(f"{case.title}: rate", case.name, "rate", "min", 1, ((case.name, "previous"),))
    for case in CASES if case.name.startswith("growth-") and "in-flight" in case.options]
