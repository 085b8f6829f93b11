"""Runs one case on a running cluster."""

import json
import time
from collections.abc import Callable
from contextlib import ExitStack

from cases import Case
from processes import (
    cpu_seconds,
    machine_cpu_seconds,
    peak_rss_bytes,
    reset_peak_rss,
    steal_seconds,
)
from report import Sample
from systems import Cluster

# Covers the setup of the largest case, which stores 1 GiB.
SILENCE_MAX_S = 600


class Usage:
    """The CPU time and peak memory of a cluster and its client, from now on."""

    def __init__(self, cluster: Cluster, clients: list[int]) -> None:
        self.cluster, self.clients = cluster, clients
        self.start, self.machine, self.steal = time.monotonic(), machine_cpu_seconds(), steal_seconds()
        self.before = {pid: cpu_seconds(pid) for pid in (*cluster.brokers, *cluster.name_servers, *cluster.proxies, *clients)}
        for pid in cluster.brokers:
            reset_peak_rss(pid)

    def finish(self) -> Sample:
        used = {pid: cpu_seconds(pid) - before for pid, before in self.before.items()}
        seconds, client = time.monotonic() - self.start, sum(used[pid] for pid in self.clients)
        return {
            "server_cpu_s": sum(used.values()) - client,
            "broker_cpu_s": sum(used[pid] for pid in self.cluster.brokers),
            "client_cpu_s": client,
            "broker_cpu_percent": 100 * max(used[pid] for pid in self.cluster.brokers) / seconds,
            "other_cpu_percent": 100 * max(0, machine_cpu_seconds() - self.machine - sum(used.values())) / seconds,
            "steal_percent": 100 * (steal_seconds() - self.steal) / seconds,
            "broker_rss_mb": max(peak_rss_bytes(pid) for pid in self.cluster.brokers) / 1e6,
        }


def idle(cluster: Cluster, duration_s: float) -> Sample:
    # Lets the work of the previous case end.
    time.sleep(2 * duration_s)
    usage = Usage(cluster, [])
    time.sleep(3 * duration_s)
    return usage.finish() | {"messages": 0, "seconds": 3 * duration_s, "errors": 0}


def measure(cluster: Cluster, case: Case, warm_up_s: float, duration_s: float, at_begin: Callable[[], object] = lambda: None) -> Sample:
    if case.workload == "idle":
        return idle(cluster, duration_s)
    options = cluster.options | case.options
    if cluster.bulk_connections > 1 and int(options.get("in-flight", 0)) * int(options.get("size", 1024)) >= 2**20:
        options["connections"] = cluster.bulk_connections
    if case.workload != "drain":
        options |= {"warm-up": f"{warm_up_s * 1000:.0f}ms", "duration": f"{duration_s * 1000:.0f}ms"}
    with ExitStack() as stack:
        driver = cluster.drive(stack, [case.workload, *(word for name, value in options.items() for word in (f"--{name}", str(value)))])

        def expect(marker: str) -> None:
            if (line := driver.read_line(SILENCE_MAX_S + warm_up_s + duration_s)) != marker:
                raise driver.failure(f"printed {line!r} instead of {marker!r}")

        expect("begin")
        usage = Usage(cluster, [driver.pid])
        at_begin()
        expect("end")
        used = usage.finish()
        result: Sample = json.loads(driver.read_line(SILENCE_MAX_S))
        return used | result
