"""Memory, key lookup, restart time and cold reads of a cluster that holds many small keyed messages."""

import random
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import nodes
from cases import BY_NAME
from measure import measure
from nodes import Broker
from processes import disk_read_bytes, wait_until
from remoting_topic import Topic
from report import Sample
from systems import QUEUES, Cluster

SIZES = (2_000_000, 20_000_000)
TOPIC = "backlog"
REPEATS = 3
LOOKUPS = 1000
LIVE_S = 10
WARM_UP_S = 1


def connect(stack: ExitStack, leader: Broker) -> Topic:
    return Topic(stack, leader.settings["api_listen"], TOPIC, int(QUEUES))


def read_cold(leader: Broker, stop: threading.Event) -> Sample:
    """Read the backlog until `stop` is set. At its end, evict it and start again."""
    messages, start, before = 0, time.monotonic(), disk_read_bytes(leader.pid())
    with ExitStack() as stack:
        topic = connect(stack, leader)
        while not stop.is_set():
            for count in topic.pulls("readers"):
                messages += count
                if stop.is_set():
                    break
            else:
                leader.evict_files()
    return {"read_rate": messages / (time.monotonic() - start), "disk_read_mb": (disk_read_bytes(leader.pid()) - before) / 1e6}


def beside_cold_reads(leader: Broker, live_sends: Callable[[], Sample]) -> Sample:
    leader.evict_files()
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        reader = pool.submit(read_cold, leader, stop)
        try:
            sends = live_sends()
        finally:
            stop.set()
        return sends | reader.result()


def run(cluster: Cluster, directory: Path, count: int, scale: float) -> Sample:
    brokers = nodes.brokers(directory)
    leader, follower = brokers[:2]
    live_sends = partial(measure, cluster, BY_NAME["open-loop"], WARM_UP_S, max(1, LIVE_S * scale))
    print(f"storing {count:,} messages", file=sys.stderr)
    assert cluster.create_topic and cluster.applied
    cluster.create_topic(TOPIC)
    with ExitStack() as stack:
        topic, start = connect(stack, leader), time.monotonic()
        topic.store(count)
        store_s = time.monotonic() - start
        wait_until("the key index", lambda: not any(broker.metric("raftmq_index_lag_bytes") for broker in brokers))
        # Before the lookups, which map pages of the index.
        loaded = live_sends()
        lookup_ms = median(topic.look_up(random.randrange(count)) for _ in range(LOOKUPS))
    restarts_s, alone, beside = [], [], []
    for _ in range(REPEATS):
        restarts_s.append(follower.restart_after_kill(cluster.applied))
        cluster.brokers = [broker.pid() for broker in brokers]
    for _ in range(REPEATS):
        alone.append(live_sends())
        beside.append(beside_cold_reads(leader, live_sends))
    return {"stored": count, "store_s": store_s, "loaded": loaded, "lookup_ms": lookup_ms, "restarts_s": restarts_s, "alone": alone, "beside": beside}
