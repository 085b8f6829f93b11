#!/usr/bin/env python3
"""Measures RaftMQ and its peers on this machine. See bench/README.md."""

import argparse
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import network
import plot
import report
import systems
from cases import BOTH_MODES, BY_NAME, CASES, SYSTEMS, Case
from measure import measure, warm_up
from processes import INTERRUPTS, BenchError, run
from report import Sample

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raftmq"
RELEASE = Path(os.environ.get("CARGO_TARGET_DIR") or CACHE / "target") / "release"
FAILURES = (BenchError, OSError, subprocess.TimeoutExpired)


def bounded(kind: Callable[[str], float], low: float, high: float) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not low <= (value := kind(text)) <= high:
            raise argparse.ArgumentTypeError(f"{text} is not between {low} and {high}")
        return value

    return number


def matching(names: Iterable[str]) -> Callable[[str], list[str]]:
    def patterns(text: str) -> list[str]:
        for pattern in text.split(","):
            if not any(fnmatchcase(name, pattern) for name in names):
                raise argparse.ArgumentTypeError(f"'{pattern}' matches none of {', '.join(names)}")
        return [name for name in names if any(fnmatchcase(name, pattern) for pattern in text.split(","))]

    return patterns


def absolute(text: str) -> Path:
    return Path(text).resolve()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"cases: {', '.join(BY_NAME)}. systems: {', '.join(SYSTEMS)}.")
    add = parser.add_argument
    add("--cases", type=matching(BY_NAME), default="*", help="names or patterns such as 'send-*', separated by commas (default: all)")
    add("--systems", type=matching(SYSTEMS), default="*", help="names or patterns, separated by commas (default: all)")
    add("--rounds", type=bounded(int, 1, 100), default=3, help="default: %(default)s")
    add("--duration", type=bounded(float, 0.1, 600), default=3, help="seconds of each measurement (default: %(default)s)")
    add("--warm-up", type=bounded(float, 0, 600), default=1, help="seconds of load before each measurement (default: %(default)s)")
    add("--jvm-warm-up", type=bounded(float, 0, 10), default=1, metavar="FACTOR", help="scales the warm-up of RocketMQ (40 s) and Kafka (100 s)")
    add("--bin", type=absolute, default=RELEASE, help="directory of RaftMQ's binaries (default: %(default)s)")
    add("--previous-bin", type=absolute, help="directory of the binaries of b51986c (default: built from the Git history)")
    add("--mqbench", type=absolute, default=RELEASE / "mqbench", help="the load generator (default: %(default)s)")
    add("--data", type=absolute, default=CACHE / "bench", help="directory on the disk to measure (default: %(default)s)")
    add("--out", type=absolute, default="bench-results", help="directory for the results (default: %(default)s)")
    add("--render", type=absolute, metavar="JSON", help="measure nothing; write the table and the plot of an earlier results.json")
    return parser.parse_args()


def plan(arguments: argparse.Namespace, round_number: int) -> list[tuple[str, list[Case]]]:
    """Return the clusters of a round with their cases. Every other round runs them in reverse, so that drift favours none."""
    cases = [case for case in CASES if case.name in arguments.cases]
    starts = [(system, [case for case in cases if system in case.systems and not case.growth]) for system in arguments.systems]
    starts += [("raftmq", [case]) for case in cases if case.growth and "raftmq" in arguments.systems]
    return [start for start in starts if start[1]][::1 if round_number % 2 else -1]


def prepare(arguments: argparse.Namespace) -> dict[str, Path]:
    """Check the arguments and install the peers, and return the directory of each system."""
    needed = dict.fromkeys(system for system, _ in plan(arguments, 1))
    if not needed:
        raise BenchError("none of the selected cases runs on the selected systems")
    given = {"raftmq": arguments.bin, "raftmq-secure": arguments.bin, "previous": arguments.previous_bin, "bare": arguments.mqbench.parent}
    ours = [given[system] for system in (*BOTH_MODES, "previous") if system in needed and given[system]]
    servers = [directory / name for directory in ours for name in ("mqbroker", "mqnamesrv", "mqadmin")]
    for program in (arguments.mqbench, *servers):
        if not os.access(program, os.X_OK):
            raise BenchError(f"{program} is missing; `make bench` builds it")
    arguments.data.mkdir(parents=True, exist_ok=True)
    if (kind := file_system(arguments.data)) in ("tmpfs", "ramfs"):
        raise BenchError(f"{arguments.data} is on {kind}, where fsync does nothing; choose another --data")
    return {system: given.get(system) or systems.install(system) for system in needed}


def file_system(path: Path) -> str:
    return run("df", "--output=fstype", path).split()[-1]


def describe(arguments: argparse.Namespace) -> dict[str, Any]:
    model = Path("/proc/cpuinfo").read_text().partition("model name")[2].partition("\n")[0].strip("\t :") or platform.machine()
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return {
        "date": time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime()),
        "checkout": run("git", "-C", systems.ROOT, "describe", "--always", "--dirty", check=False).strip(),
        "binaries": str(arguments.bin),
        "machine": f"{len(os.sched_getaffinity(0))} CPUs ({model}), {memory:.0f} GiB, {file_system(arguments.data)}, Linux {platform.release()}",
        "rounds": arguments.rounds,
        "seconds": f"{arguments.duration:g} measured after {arguments.warm_up:g} of warm-up; JVM warm-up × {arguments.jvm_warm_up:g}",
    }


def keep_logs(directory: Path, destination: Path) -> None:
    destination.mkdir(parents=True, exist_ok=True)
    print(f"keeping logs in {destination}", file=sys.stderr)
    for log in (*directory.glob("*.log"), *directory.glob("cluster/*/log")):
        shutil.copy(log, destination / "-".join(log.relative_to(directory).parts))


@contextmanager
def started(arguments: argparse.Namespace, system: str, installed: Path, broker_groups: int) -> Iterator[systems.Cluster]:
    stack = ExitStack()
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="data-", dir=arguments.data)))
    try:
        cluster = systems.START[system](systems.Site(stack, directory, installed, arguments.mqbench, broker_groups))
        warm_up(cluster, cluster.jvm_warm_up_s * arguments.jvm_warm_up)
        yield cluster
    except FAILURES:
        keep_logs(directory, arguments.out / "logs" / system)
        raise
    finally:
        with INTERRUPTS.deferred():
            stack.close()


def signal_brokers(cluster: systems.Cluster, number: signal.Signals) -> None:
    for pid in cluster.brokers:
        os.kill(pid, number)


def run_rounds(arguments: argparse.Namespace, installed: dict[str, Path], samples: list[Sample]) -> None:
    frozen: dict[str, systems.Cluster] = {}
    starts = [(number, *start) for number in range(1, arguments.rounds + 1) for start in plan(arguments, number)]
    with ExitStack() as whole_run:
        for round_number, system, cases in starts:
            with ExitStack() as turn:
                if cluster := frozen.get(system):
                    signal_brokers(cluster, signal.SIGCONT)
                    warm_up(cluster, cluster.jvm_warm_up_s * arguments.jvm_warm_up / 10)
                else:
                    cluster = turn.enter_context(started(arguments, system, installed[system], cases[0].broker_groups))
                for case in cases:
                    # The previous case's dirty pages and deleted files must not cost this one.
                    os.sync()
                    sample = measure(cluster, case, arguments.warm_up, arguments.duration)
                    samples.append({"case": case.name, "system": system, "round": round_number} | sample)
                    print(report.progress(samples[-1]), file=sys.stderr)
                if cluster.freezable:
                    signal_brokers(cluster, signal.SIGSTOP)
                    frozen[system] = cluster
                    whole_run.push(turn.pop_all())


def write(out: Path, about: dict[str, Any], samples: list[Sample]) -> None:
    results = {"run": about, "targets": [asdict(verdict) for verdict in report.verdicts(samples)], "samples": samples}
    (out / "results.json").write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    (out / "results.md").write_text(report.markdown(about, samples), encoding="utf-8")
    (out / "results.svg").write_text(plot.svg(samples), encoding="utf-8")
    print(f"{report.target_table(samples)}\n\nwrote results.json, results.md and results.svg to {out}")


def benchmark(arguments: argparse.Namespace) -> None:
    arguments.out.mkdir(parents=True, exist_ok=True)
    if arguments.render:
        try:
            results = json.loads(arguments.render.read_text(encoding="utf-8"))
            write(arguments.out, results["run"], results["samples"])
        except (ValueError, KeyError, TypeError) as error:
            raise BenchError(f"{arguments.render} is not a results.json: {error!r}") from error
        return
    installed = prepare(arguments)
    # RocketMQ's replication port listens on all interfaces.
    if any(system.startswith("rocketmq") for system in installed):
        network.isolate()
    about = describe(arguments) | {"complete": False}
    samples: list[Sample] = []
    try:
        run_rounds(arguments, installed, samples)
        about["complete"] = True
    finally:
        if samples:
            write(arguments.out, about, samples)


def main() -> int:
    INTERRUPTS.install()
    try:
        benchmark(parse_arguments())
    except FAILURES as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
