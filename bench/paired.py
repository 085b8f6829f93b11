#!/usr/bin/env python3
"""Compares two builds in short windows that alternate between their running clusters. See bench/README.md."""

import argparse
import json
import sys
from contextlib import ExitStack, nullcontext
from dataclasses import replace

import application
import harness
import report
import systems
from cases import BOTH_RELEASES, CASES, NO_SLOWER_THAN_PREVIOUS
from harness import absolute, bounded, matching
from rounds import Rounds
from schedule import Turn, in_rounds, suites

# The other cases need a new cluster for each sample.
NAMES = [case.name for case in CASES if not case.growth and not case.fleet]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"cases: {', '.join(NAMES)}.")
    add = parser.add_argument
    add("--cases", type=matching(NAMES), default=[case.name for case in CASES if case.client == "own" and not case.growth],
        help="names or patterns, separated by commas (default: the load generator's)")
    add("--rounds", type=bounded(int, 1, 100), default=8, help="default: %(default)s")
    add("--duration", type=bounded(float, 0.1, 600), default=1.5, help="seconds of each window (default: %(default)s)")
    add("--warm-up", type=bounded(float, 0, 600), default=0.5, help="seconds before each window (default: %(default)s)")
    add("--jvm-warm-up", type=bounded(float, 0, 10), default=1, metavar="FACTOR", help="scales the Java application's warm-up (default: %(default)s)")
    add("--previous-bin", type=absolute, help="directory of the binaries to compare with (default: af663d9c, built from the Git history)")
    harness.add_directories(parser)
    return parser.parse_args()


def alternate(rounds: Rounds, turn: Turn) -> None:
    """Run the cases of a turn on a cluster of each build."""
    with ExitStack() as stack:
        if java := rounds.start_application(stack, turn.client):
            # On a cluster of its own, so that both builds start with the same data.
            with ExitStack() as temporary, java.connected(rounds.start(temporary, turn)) as driven:
                rounds.warm_up(driven, turn, application.WARM_UP_FLOOR_S)
        clusters = {system: rounds.start(stack, replace(turn, system=system)) for system in BOTH_RELEASES}
        # The application's cases must follow each other.
        for cases in [turn.cases] if java else [[case] for case in turn.cases]:
            for number, window in in_rounds([replace(turn, system=system, cases=cases) for system in clusters], rounds.arguments.rounds):
                cluster = clusters[window.system]
                with java.connected(cluster) if java else nullcontext(cluster) as driven:
                    rounds.measure(driven, window, number)


def compare(arguments: argparse.Namespace) -> None:
    arguments.out.mkdir(parents=True, exist_ok=True)
    builds = {"raftmq": arguments.bin, "previous": arguments.previous_bin or systems.install("previous")}
    harness.check_directories(arguments, builds.values())
    about = harness.describe(arguments) | {"previous": str(builds["previous"]), "rounds": arguments.rounds, "seconds": arguments.duration,
                                           "warm-up": arguments.warm_up, "JVM warm-up": arguments.jvm_warm_up}
    turns = [turn for suite in suites(arguments.cases, ["raftmq"]) for turn in suite]
    rounds = Rounds(arguments, builds | {package: systems.install(package) for package in application.packages(turns)})
    try:
        for turn in turns:
            alternate(rounds, turn)
    finally:
        if rounds.samples:
            results = {"run": about, "samples": rounds.samples, "warm_ups": rounds.warm_ups}
            (arguments.out / "paired.json").write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    print(f"{report.target_table(rounds.samples, NO_SLOWER_THAN_PREVIOUS)}\n\nwrote paired.json to {arguments.out}")


if __name__ == "__main__":
    sys.exit(harness.main(lambda: compare(parse_arguments())))
