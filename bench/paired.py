#!/usr/bin/env python3
"""Compares two builds in short windows that alternate between their running clusters. See bench/README.md."""

import argparse
import json
import sys
from contextlib import ExitStack

import harness
import report
import systems
from cases import BOTH_RELEASES, BY_NAME, CASES, NO_SLOWER_THAN_PREVIOUS
from harness import absolute, bounded, matching
from measure import measure
from report import Sample

# The others need a warm JVM or a new cluster for each sample.
NAMES = [case.name for case in CASES if case.client == "own" and not case.growth]
WARM_UP_S = 0.5


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"cases: {', '.join(NAMES)}.")
    add = parser.add_argument
    add("--cases", type=matching(NAMES), default="*", help="names or patterns, separated by commas (default: all)")
    add("--rounds", type=bounded(int, 1, 100), default=8, help="default: %(default)s")
    add("--duration", type=bounded(float, 0.1, 600), default=1.5, help="seconds of each window (default: %(default)s)")
    add("--previous-bin", type=absolute, help="directory of the binaries to compare with (default: 0eff6656, built from the Git history)")
    harness.add_directories(parser)
    return parser.parse_args()


def compare(arguments: argparse.Namespace) -> None:
    arguments.out.mkdir(parents=True, exist_ok=True)
    builds = {"raftmq": arguments.bin, "previous": arguments.previous_bin or systems.install("previous")}
    harness.check_directories(arguments, builds.values())
    samples: list[Sample] = []
    about = harness.describe(arguments) | {"previous": str(builds["previous"]), "rounds": arguments.rounds, "seconds": arguments.duration}
    with ExitStack() as stack:
        clusters = {system: systems.raftmq(systems.Site(*stack.enter_context(harness.workspace(arguments, system)), build, arguments.mqbench, 1))
                    for system, build in builds.items()}
        for number in range(1, arguments.rounds + 1):
            for name in arguments.cases:
                for system in BOTH_RELEASES[::1 if number % 2 else -1]:
                    sample = measure(clusters[system], BY_NAME[name], WARM_UP_S, arguments.duration)
                    samples.append({"case": name, "system": system, "round": number} | sample)
                    print(report.progress(samples[-1]), file=sys.stderr)
            (arguments.out / "paired.json").write_text(json.dumps({"run": about, "samples": samples}, indent=1) + "\n", encoding="utf-8")
    print(f"{report.target_table(samples, NO_SLOWER_THAN_PREVIOUS)}\n\nwrote paired.json to {arguments.out}")


if __name__ == "__main__":
    sys.exit(harness.main(lambda: compare(parse_arguments())))
