"""Measures a cluster that a fleet of consumers shares with one more application."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path

from cases import ROCKETMQ_TOPICS_MAX, Case, Fleet
from measure import SILENCE_MAX_S, measure
from report import Sample
from systems import Cluster, resident

# One long poll, after which a new fleet's load is steady.
SETTLE_S = 15
# Clients query their routes every 30 s, and their last polls at the old address then end.
FOLLOW_ROUTES_S = 30 + SETTLE_S


@contextmanager
def lowest_priority(pid: int) -> Iterator[None]:
    """Lower the priority of a process that leads its session. Linux divides the CPUs among sessions first (autogroups)."""
    def set_niceness(value: int) -> None:
        with suppress(FileNotFoundError):
            Path(f"/proc/{pid}/autogroup").write_text(str(value))

    set_niceness(19)
    yield
    set_niceness(0)


class Applications:
    """Starts the fleet and the other application when a case first needs them."""

    def __init__(self, stack: ExitStack, start: Callable[[ExitStack], Cluster], jvm_warm_up: float) -> None:
        self.stack, self.start, self.cluster, self.jvm_warm_up = stack, start, start(stack), jvm_warm_up
        self.running: dict[Fleet, Cluster] = {}
        self.pids: dict[Fleet, int] = {}
        self.idle_cores = 0.0
        self.terms = [term for _, term in self.cluster.leaders()]

    def driven_by(self, fleet: Fleet, settle_s: float) -> Cluster:
        if fleet not in self.running:
            options = asdict(fleet) | {"address": self.cluster.options["address"]}
            fill = ["--fill"] if not self.cluster.jvms or fleet.topics <= ROCKETMQ_TOPICS_MAX else []
            driver = self.cluster.drive(self.stack, ["shared", *fill, *(f"--{name}={value}" for name, value in options.items())])
            if (line := driver.read_line(SILENCE_MAX_S)) != "ready":
                raise driver.failure(f"printed {line!r} instead of 'ready'")
            self.running[fleet] = replace(self.cluster, drive=resident(driver), options={})
            self.pids[fleet] = driver.pid
            time.sleep(settle_s)
        return self.running[fleet]

    def measure(self, _: Cluster, case: Case, warm_up_s: float, duration_s: float) -> Sample:
        assert case.fleet
        send, jvm_warm_up_s = replace(case, workload="send"), self.cluster.warm_up_floor_s * self.jvm_warm_up
        if case.workload != "before":
            fleet = self.driven_by(case.fleet, max(SETTLE_S, jvm_warm_up_s))
        # A JVM that has only held polls has not compiled the code for messages.
        warm_up_s = max(warm_up_s, jvm_warm_up_s / 5 if case.workload != "idle" else 0)
        other = Fleet(1, 1, 1, case.fleet.protocol)
        if case.workload == "before":
            sample = measure(self.driven_by(other, 0), send, warm_up_s, duration_s)
        elif case.workload == "beside":
            # The fleet stands for other machines, which would not take the servers' CPUs.
            with lowest_priority(self.pids[case.fleet]):
                sample = measure(self.driven_by(other, 0), send, warm_up_s, duration_s)
        elif case.workload == "control":
            with ExitStack() as stack:
                empty = Applications(stack, self.start, self.jvm_warm_up).driven_by(other, SETTLE_S)
                with lowest_priority(self.pids[case.fleet]):
                    sample = measure(empty, send, warm_up_s, duration_s)
        elif case.workload == "idle":
            sample = measure(fleet, replace(case, workload="poll"), warm_up_s, duration_s)
            self.idle_cores = sample["broker_cpu_s"] / sample["seconds"]
        elif case.workload == "spread":
            sample = measure(fleet, send, warm_up_s, duration_s)
            sample["net_broker_cpu_s"] = sample["broker_cpu_s"] - self.idle_cores * sample["seconds"]
        else:
            return self.fail_over(fleet, send, warm_up_s, duration_s)
        return self.with_elections(sample)

    def with_elections(self, sample: Sample, planned: int = 0) -> Sample:
        """Count an unplanned election as an error."""
        before, self.terms = self.terms, [term for _, term in self.cluster.leaders()]
        if None in self.terms or sum(self.terms) > sum(before) + planned:
            return sample | {"errors": sample["errors"] + 1, "error": sample["error"] or f"the terms rose from {before} to {self.terms}"}
        return sample

    def fail_over(self, fleet: Cluster, send: Case, warm_up_s: float, duration_s: float) -> Sample:
        script = self.cluster.script
        assert script
        script("add-gateway", "b4")
        time.sleep(FOLLOW_ROUTES_S)
        [(leader, _)] = self.cluster.leaders()
        survivors = [pid for number, pid in enumerate(fleet.brokers, 1) if f"b{number}" != leader]
        # The first vote can be split.
        return self.with_elections(measure(replace(fleet, brokers=survivors), send, warm_up_s, duration_s, lambda: script("kill", leader)), 2)
