"""What kept files cost: the latency of sends while they are written, and the start of a broker that has many."""

import os
import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import nodes
import sustained
from cases import BY_NAME, Options
from measure import measure
from nodes import Broker
from processes import BenchError, wait_until
from report import Sample
from systems import Cluster, cluster_script

KEPT_FILES = 65_536
IN_MEMORY = Path("/dev/shm")
# The smallest segments, so that 4 GiB of messages leave that many files.
SMALL_SEGMENTS = ("log.segment_size=65536", "log.frame_limit=32768", "limits.body_bytes_max=16384")
# Of these topics, the first three expire, so that 40 % of each segment is copied.
TOPICS, EXPIRING = 5, 3
REPEATS = 3
LIVE_S = 10
WARM_UP_S = 1
FILL_S = 2
POLL_S = 0.5
COPY_TIMEOUT_S = 600


def settings(scale: float) -> tuple[str, ...]:
    return (f"log.segment_size={sustained.segment_size(scale)}",)


def fill(cluster: Cluster, options: Options, is_enough: Callable[[], bool], seconds: float) -> None:
    case = replace(BY_NAME["send-1024"], options=BY_NAME["send-1024"].options | {"topics": TOPICS} | options)
    while not is_enough():
        if measure(cluster, case, 0, seconds)["messages"] == 0:
            raise BenchError("no send was acknowledged")


def expire(cluster: Cluster, name: str) -> None:
    assert cluster.admin
    for number in range(EXPIRING):
        cluster.admin("topic", "create", "--topic", f"{name}-{number}", "--retention", "1s")


def kept_mb(brokers: list[Broker]) -> float:
    return min(sum(file.stat().st_size for file in broker.files("kept")) for broker in brokers) / 1e6


def beside_sends(cluster: Cluster, directory: Path, scale: float) -> Sample:
    """Thin the first segment of a new cluster. In a later one, the live sends would be needed too."""
    assert cluster.admin
    live_sends = partial(measure, cluster, BY_NAME["open-loop"], WARM_UP_S, max(1, LIVE_S * scale))
    brokers, name, size = nodes.brokers(directory), "bench-thinning", sustained.segment_size(scale)
    fill(cluster, {"name": name}, lambda: brokers[0].metric("raftmq_log_bytes") > size, FILL_S * scale)
    wait_until("the key index", lambda: not any(broker.metric("raftmq_index_lag_bytes") for broker in brokers))
    os.sync()
    alone = [live_sends() for _ in range(REPEATS)]
    expire(cluster, name)
    cluster.admin("deleteExpiredCommitLog")
    wait_until("the segment to be thinned", lambda: brokers[0].metric("raftmq_log_floor_bytes"))
    start, beside = time.monotonic(), [live_sends()]
    while not all(broker.files("kept-index") for broker in brokers):
        if time.monotonic() > start + COPY_TIMEOUT_S:
            raise BenchError(f"waited {COPY_TIMEOUT_S} s for the kept file")
        beside.append(live_sends())
    return {"alone": alone, "beside": beside, "copied_mb": kept_mb(brokers), "copy_s": time.monotonic() - start}


def starts(cluster: Cluster, directory: Path, on_disk: Path, scale: float) -> Sample:
    """Measure a cluster in memory, where the syncs of so many files take no time. The follower then moves to `on_disk`."""
    def restarts_s() -> list[float]:
        assert cluster.applied
        seconds = [follower.restart_after_kill(cluster.applied) for _ in range(REPEATS)]
        cluster.brokers = [broker.pid() for broker in brokers]
        return seconds

    def has_enough_files() -> bool:
        # A member deletes a segment only after its file is written and checkpointed.
        wait_until("the members to thin the log", lambda: all(len(broker.files("commitlog")) < count / 8 for broker in brokers), POLL_S)
        files = len(follower.files("kept"))
        print(f"{files:,} kept files", file=sys.stderr)
        return files >= count

    brokers, name, count = nodes.brokers(directory), "bench-kept", round(KEPT_FILES * scale)
    follower = brokers[1]
    empty_s = restarts_s()
    expire(cluster, name)
    fill(cluster, {"name": name, "size": 6000, "in-flight": 16}, has_enough_files, 5 * FILL_S * scale)
    wait_until("the last segments to be thinned", lambda: len(follower.files("commitlog")) <= 3, POLL_S)
    cluster_script(directory, "kill", follower.name)
    data = follower.home / "data"
    data.symlink_to(shutil.move(data, on_disk))
    os.sync()
    cluster_script(directory, "start", follower.name)
    return {"files": len(follower.files("kept")), "empty_s": empty_s, "restarts_s": restarts_s()}
