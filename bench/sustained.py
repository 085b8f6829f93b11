"""Ten minutes at half the peak rate, while segments roll and retention purges them."""

import sys
from dataclasses import replace
from pathlib import Path

import nodes
from cases import BY_NAME
from measure import measure
from report import Sample
from systems import Cluster

MINUTES = 10
PEAK_S = 10
WARM_UP_S = 1
# The default, and twice the default limit of a frame.
SEGMENT_MIB, SEGMENT_MIB_MIN = 1024, 16
CLEAN_INTERVAL_MS, CLEAN_INTERVAL_MS_MIN = 10_000, 100


def segment_size(scale: float) -> int:
    return max(SEGMENT_MIB_MIN, round(SEGMENT_MIB * scale)) << 20


def settings(scale: float) -> tuple[str, ...]:
    """Return the brokers' settings. At full scale, only the limit on the log differs from the defaults; it is the lowest allowed."""
    segment = segment_size(scale)
    interval = max(CLEAN_INTERVAL_MS_MIN, round(CLEAN_INTERVAL_MS * scale))
    return f"log.segment_size={segment}", f"retention.log_bytes_max={3 * segment}", f"retention.clean_interval_ms={interval}"


def run(cluster: Cluster, directory: Path, scale: float) -> Sample:
    def metrics(name: str) -> list[float]:
        return [broker.metric(name) for broker in brokers]

    brokers, closed_loop = nodes.brokers(directory), BY_NAME["send-1024"]
    peak = measure(cluster, closed_loop, WARM_UP_S, max(1, PEAK_S * scale))
    rate = round(peak["messages"] / peak["seconds"] / 2)
    # With a name, all minutes send to one topic.
    open_loop = replace(closed_loop, options={"rate": rate, "name": "bench-sustained"})
    term, floor = max(metrics("raftmq_term")), max(metrics("raftmq_log_floor_bytes"))
    minutes = []
    for number in range(1, MINUTES + 1):
        minutes.append(measure(cluster, open_loop, WARM_UP_S * scale, 60 * scale))
        print(f"minute {number} at {rate:,} messages/s: p99 {minutes[-1]['p99_ms']} ms", file=sys.stderr)
    return {"peak": peak, "rate": rate, "minutes": minutes, "elections": max(metrics("raftmq_term")) - term,
            "purged_mb": max(0, min(metrics("raftmq_log_floor_bytes")) - floor) / 1e6}
