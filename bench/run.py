#!/usr/bin/env python3
"""Measures RaftMQ and its peers on this machine. See bench/README.md."""

import argparse
import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

import application
import harness
import network
import plot
import report
import systems
from cases import ALL_RAFTMQ, BY_NAME, NO_SLOWER_THAN_PREVIOUS, SYSTEMS
from harness import absolute, bounded, matching
from processes import BenchError
from report import Sample, WarmUp
from rounds import Rounds
from schedule import Turn, suites


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"cases: {', '.join(BY_NAME)}. systems: {', '.join(SYSTEMS)}.")
    add = parser.add_argument
    add("--cases", type=matching(BY_NAME), default="*", help="names or patterns such as 'send-*', separated by commas (default: all)")
    add("--systems", type=matching(SYSTEMS), default="*", help="names or patterns, separated by commas (default: all)")
    add("--rounds", type=bounded(int, 1, 100), default=3, help="default: %(default)s")
    add("--duration", type=bounded(float, 0.1, 600), help="seconds of each measurement (default: 10 for the Java application, otherwise 3)")
    add("--warm-up", type=bounded(float, 0, 600), default=1, help="seconds of load before each measurement (default: %(default)s)")
    add("--jvm-warm-up", type=bounded(float, 0, 10), default=1, metavar="FACTOR", help="scales the warm-up of the JVMs; 0 skips it")
    add("--previous-bin", type=absolute, help="directory of the binaries of af663d9c (default: built from the Git history)")
    harness.add_directories(parser)
    add("--render", type=absolute, metavar="JSON", help="measure nothing; write the table and the plot of an earlier results.json")
    return parser.parse_args()


def prepare(arguments: argparse.Namespace, turns: list[Turn]) -> dict[str, Path]:
    """Check the arguments and install the peers, and return the directory of each system and Java client."""
    needed = dict.fromkeys(turn.system for turn in turns)
    if not needed:
        raise BenchError("none of the selected cases runs on the selected systems")
    given = {"raftmq": arguments.bin, "raftmq-secure": arguments.bin, "previous": arguments.previous_bin, "bare": arguments.mqbench.parent}
    harness.check_directories(arguments, [given[system] for system in ALL_RAFTMQ if system in needed and given[system]])
    needed |= dict.fromkeys(application.packages(turns))
    return {name: given.get(name) or systems.install(name) for name in needed}


def write(out: Path, about: dict[str, Any], samples: list[Sample], warm_ups: list[WarmUp]) -> None:
    results = {
        "run": about,
        "targets": [asdict(verdict) for verdict in report.verdicts(samples)],
        "previous": [asdict(verdict) for verdict in report.verdicts(samples, NO_SLOWER_THAN_PREVIOUS)],
        "warm_ups": warm_ups,
        "samples": samples,
    }
    (out / "results.json").write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    (out / "results.md").write_text(report.markdown(about, samples, warm_ups), encoding="utf-8")
    (out / "results.svg").write_text(plot.svg(samples), encoding="utf-8")


def finish(out: Path, about: dict[str, Any], samples: list[Sample], warm_ups: list[WarmUp]) -> None:
    write(out, about, samples, warm_ups)
    print(f"{report.summary(samples, warm_ups)}\n\nwrote results.json, results.md and results.svg to {out}")


def benchmark(arguments: argparse.Namespace) -> None:
    arguments.out.mkdir(parents=True, exist_ok=True)
    if arguments.render:
        try:
            results = json.loads(arguments.render.read_text(encoding="utf-8"))
            finish(arguments.out, results["run"], results["samples"], results.get("warm_ups", []))
        except (ValueError, KeyError, TypeError) as error:
            raise BenchError(f"{arguments.render} is not a results.json: {error!r}") from error
        return
    selected = suites(arguments.cases, arguments.systems)
    turns = [turn for suite in selected for turn in suite]
    installed = prepare(arguments, turns)
    # RocketMQ's replication port listens on all interfaces.
    if any(turn.system.startswith("rocketmq") for turn in turns):
        network.isolate()
    durations = sorted({arguments.duration or case.duration_s for turn in turns for case in turn.cases})
    about = harness.describe(arguments) | ({"previous": str(installed["previous"])} if "previous" in installed else {}) | {
        "rounds": arguments.rounds,
        "seconds": f"{' or '.join(f'{seconds:g}' for seconds in durations)} measured after {arguments.warm_up:g} of warm-up; "
                   f"JVM warm-up × {arguments.jvm_warm_up:g}",
        "complete": False,
    }
    rounds = Rounds(arguments, installed)
    try:
        for suite in selected:
            rounds.run(suite, lambda: write(arguments.out, about, rounds.samples, rounds.warm_ups))
        about["complete"] = True
    finally:
        if rounds.samples:
            finish(arguments.out, about, rounds.samples, rounds.warm_ups)


if __name__ == "__main__":
    sys.exit(harness.main(lambda: benchmark(parse_arguments())))
