#!/usr/bin/env python3
"""Measures what a few seconds cannot show: sustained load, a large backlog, and kept files. See bench/README.md."""

import argparse
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import backlog
import harness
import long_report
import sustained
import systems
import thinning

CASES = ("sustained", "backlog", "thinning", "kept-files")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", type=harness.matching(CASES), default="*", help=f"{', '.join(CASES)} (default: all)")
    parser.add_argument("--scale", type=harness.bounded(float, 0.005, 1), default=1, metavar="FACTOR",
                        help="scales times, message counts and the segment size, for a smoke test (default: %(default)s)")
    harness.add_directories(parser)
    return parser.parse_args()


@contextmanager
def started(arguments: argparse.Namespace, case: str, settings: tuple[str, ...] = ()) -> Iterator[tuple[systems.Cluster, Path]]:
    with harness.workspace(arguments, case) as (stack, directory):
        yield systems.raftmq(systems.Site(stack, directory, arguments.bin, arguments.mqbench, 1, settings)), directory


def write(out: Path, results: dict[str, Any]) -> None:
    targets = [asdict(verdict) for verdict in long_report.verdicts(results)]
    (out / "long.json").write_text(json.dumps(results | {"targets": targets}, indent=1) + "\n", encoding="utf-8")
    (out / "long.md").write_text(long_report.markdown(results), encoding="utf-8")
    print(f"{long_report.verdict_table(results)}\n\nwrote long.json and long.md to {out}")


def benchmark(arguments: argparse.Namespace) -> None:
    arguments.out.mkdir(parents=True, exist_ok=True)
    harness.check_directories(arguments, [arguments.bin])
    scale = arguments.scale
    results: dict[str, Any] = {"run": harness.describe(arguments) | {"scale": scale, "complete": False}, "sustained": None, "backlog": []}
    try:
        if "sustained" in arguments.cases:
            with started(arguments, "sustained", sustained.settings(scale)) as (cluster, directory):
                results["sustained"] = sustained.run(cluster, directory, scale)
        for size in backlog.SIZES if "backlog" in arguments.cases else ():
            with started(arguments, "backlog") as (cluster, directory):
                results["backlog"].append(backlog.run(cluster, directory, round(size * scale), scale))
        for _ in range(thinning.REPEATS if "thinning" in arguments.cases else 0):
            with started(arguments, "thinning", thinning.settings(scale)) as (cluster, directory):
                results.setdefault("thinning", []).append(thinning.beside_sends(cluster, directory, scale))
        if "kept-files" in arguments.cases:
            with harness.workspace(arguments, "kept-files") as (stack, on_disk):
                directory = Path(stack.enter_context(TemporaryDirectory(dir=thinning.IN_MEMORY)))
                cluster = systems.raftmq(systems.Site(stack, directory, arguments.bin, arguments.mqbench, 1, thinning.SMALL_SEGMENTS))
                results["kept-files"] = thinning.starts(cluster, directory, on_disk, scale)
        results["run"]["complete"] = True
    finally:
        if any(results.get(case) for case in CASES):
            write(arguments.out, results)


if __name__ == "__main__":
    sys.exit(harness.main(lambda: benchmark(parse_arguments())))
