"""Turns the results of the long runs into verdicts and Markdown tables."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import Any

from cases import GROWTH_LIMIT
from report import Sample, facts, number, spread, table

LATENCY_LIMIT = 2
LEVEL_MEMORY_LIMIT = 1.1
THINNING_LIMIT = 1.5
START_DELAY_LIMIT_S = 5


@dataclass(frozen=True)
class Verdict:
    title: str
    # None if a run acknowledged no message.
    value: float | None
    limit: float
    result: str


def judge(title: str, value: float, limit: float, samples: Iterable[Sample], missing: str | None = None) -> Verdict:
    """Judge an upper limit. `missing` names a condition of the run that did not hold."""
    if errors := sum(sample["errors"] for sample in samples):
        result = f"missed: {errors:,} errors"
    else:
        result = "missed" if not value <= limit else f"incomplete: {missing}" if missing else "met"
    return Verdict(title, value if math.isfinite(value) else None, limit, result)


def p99(sample: Sample) -> float:
    return math.inf if sample["p99_ms"] is None else float(sample["p99_ms"])


def sustained_verdicts(run: Sample) -> list[Verdict]:
    minutes, missing = run["minutes"], None if run["purged_mb"] else "nothing was purged"
    latencies, memory = [p99(minute) for minute in minutes], [minute["broker_rss_mb"] for minute in minutes]
    return [judge(f"sustained: {title}", value, limit, minutes, missing) for title, value, limit in (
        ("elections", run["elections"], 0),
        # The first two minutes fill caches.
        ("RSS of the last three minutes to minutes 3 to 5", median(memory[-3:]) / median(memory[2:5]), LEVEL_MEMORY_LIMIT),
        ("highest p99 of a minute to the median", max(latencies) / median(latencies), LATENCY_LIMIT),
    )]


def backlog_verdicts(runs: list[Sample]) -> list[Verdict]:
    def cold_reads(run: Sample) -> Verdict:
        ratio = median(p99(beside) / p99(alone) for alone, beside in zip(run["alone"], run["beside"], strict=True))
        missing = None if all(sample["disk_read_mb"] for sample in run["beside"]) else "nothing was read from the disk"
        return judge(f"{run['stored']:,} messages: p99 of sends beside cold reads, to without", ratio, LATENCY_LIMIT, run["alone"] + run["beside"], missing)

    growth = []
    for small, large in pairwise(runs):
        sizes = f"{large['stored']:,} to {small['stored']:,} messages"
        growth += [judge(f"{sizes}: {title}", ratio, GROWTH_LIMIT, (small["loaded"], large["loaded"])) for title, ratio in (
            ("RSS", large["loaded"]["broker_rss_mb"] / small["loaded"]["broker_rss_mb"]),
            # Later restarts benefit from the work of the first.
            ("first restart", large["restarts_s"][0] / small["restarts_s"][0]),
            ("key lookup", large["lookup_ms"] / small["lookup_ms"]),
        )]
    return growth + [cold_reads(run) for run in runs]


def thinning_verdict(runs: list[Sample]) -> Verdict:
    ratio = median(median(map(p99, run["beside"])) / median(map(p99, run["alone"])) for run in runs)
    return judge("p99 of sends while a segment is thinned, to without", ratio, THINNING_LIMIT, (one for run in runs for one in run["alone"] + run["beside"]))


def start_verdict(run: Sample) -> Verdict:
    delay_s = median(run["restarts_s"]) - median(run["empty_s"])
    return judge(f"seconds that {run['files']:,} kept files add to a restart", delay_s, START_DELAY_LIMIT_S, [])


def verdicts(results: dict[str, Any]) -> list[Verdict]:
    found = (sustained_verdicts(results["sustained"]) if results["sustained"] else []) + backlog_verdicts(results["backlog"])
    return found + [verdict(results[case]) for case, verdict in (("thinning", thinning_verdict), ("kept-files", start_verdict)) if results.get(case)]


def verdict_table(results: dict[str, Any]) -> str:
    rows = [[verdict.title, None if verdict.value is None else number(verdict.value), f"≤ {verdict.limit:g}", verdict.result]
            for verdict in verdicts(results)]
    return table(["Figure", "Value", "Target", "Result"], rows)


def sustained_table(run: Sample) -> str:
    rows = [[i, number(minute["messages"] / minute["seconds"]), minute["p50_ms"], minute["p99_ms"], minute["max_ms"],
             number(minute["broker_rss_mb"]), number(minute["steal_percent"]), minute["errors"]] for i, minute in enumerate(run["minutes"], 1)]
    return table(["Minute", "messages/s", "p50 ms", "p99 ms", "max ms", "peak broker RSS MB", "steal % of a core", "errors"], rows)


def backlog_table(runs: list[Sample]) -> str:
    rows = [[f"{run['stored']:,}", number(run["store_s"]), number(run["loaded"]["broker_rss_mb"]), spread(run["restarts_s"]), f"{run['lookup_ms']:.3f}",
             spread(map(p99, run["alone"])), spread(map(p99, run["beside"])),
             *(spread(sample[key] for sample in run["beside"]) for key in ("read_rate", "disk_read_mb"))] for run in runs]
    return table(["Messages", "storing s", "peak broker RSS MB", "restart s", "key lookup p50 ms", "send p99 ms", "the same beside cold reads",
                  "messages read/s", "MB read from disk"], rows)


def markdown(results: dict[str, Any]) -> str:
    sections = ["# Results of the long runs", facts(results["run"]), "## Targets", verdict_table(results)]
    if run := results["sustained"]:
        sections += ["## Sustained load", f"Offered: {run['rate']:,} messages/s. Each broker purged at least {run['purged_mb']:,.0f} MB.", sustained_table(run)]
    if results["backlog"]:
        sections += ["## Backlog", backlog_table(results["backlog"])]
    if runs := results.get("thinning"):
        rows = [[number(run["copied_mb"]), number(run["copy_s"]), spread(map(p99, run["alone"])), spread(map(p99, run["beside"]))] for run in runs]
        sections += ["## Thinning", table(["MB copied", "copy s", "send p99 ms", "the same during the copy"], rows)]
    if run := results.get("kept-files"):
        sections += ["## Kept files", table(["Kept files", "restart s"], [["0", spread(run["empty_s"])], [f"{run['files']:,}", spread(run["restarts_s"])]])]
    return "\n\n".join(sections) + "\n"
