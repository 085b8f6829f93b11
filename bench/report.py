"""Turns samples into medians, verdicts and Markdown tables."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from cases import BY_NAME, CASES, NO_SLOWER_THAN_PREVIOUS, SYSTEMS, TARGETS, Target

# A driver's result, the resource usage, and the keys "case", "system" and "round".
Sample = dict[str, Any]
# The result of warmup.until_steady, and the keys "system" and "client".
WarmUp = dict[str, Any]
CLIENTS = {"remoting": "Java application", "grpc": "Java gRPC client", "own": "load generator"}
METRICS = {
    "rate": "messages/s",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "max_ms": "highest latency ms",
    "send_max_ms": "longest send ms",
    "server_cpu_us": "server CPU µs/message",
    "broker_cpu_us": "broker CPU µs/message",
    "net_broker_cpu_us": "broker CPU µs/message above idle",
    "client_cpu_us": "client CPU µs/message",
    "broker_cpu_percent": "broker CPU % of a core",
    "broker_rss_mb": "peak broker RSS MB",
    "other_cpu_percent": "other CPU % of a core",
    "steal_percent": "steal % of a core",
}


@dataclass(frozen=True)
class Spread:
    median: float
    low: float
    high: float

    def __str__(self) -> str:
        return number(self.median) + (f" ({number(self.low)}–{number(self.high)})" if self.low != self.high else "")


@dataclass(frozen=True)
class Verdict:
    target: Target
    value: Spread | None
    # The best reference: its name, its figure, and the ratios of the rounds.
    reference: str | None
    reference_value: Spread | None
    ratio: Spread | None
    result: str


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def spread(values: Iterable[float]) -> Spread | None:
    ordered = sorted(values)
    return Spread(median(ordered), ordered[0], ordered[-1]) if ordered else None


def figure(sample: Sample, metric: str) -> float | None:
    if metric == "rate":
        return sample["messages"] / sample["seconds"] if not sample["case"].endswith("idle") else None
    if metric.endswith("_cpu_us"):
        seconds = sample.get(metric.removesuffix("us") + "s")
        return seconds * 1e6 / sample["messages"] if seconds is not None and sample["messages"] else None
    return sample.get(metric)


def select(samples: list[Sample], case: str, system: str) -> list[Sample]:
    return [sample for sample in samples if (sample["case"], sample["system"]) == (case, system)]


def by_round(samples: list[Sample], case: str, system: str, metric: str) -> dict[int, float]:
    return {sample["round"]: value for sample in select(samples, case, system) if (value := figure(sample, metric)) is not None}


def judge(samples: list[Sample], target: Target) -> Verdict:
    """Compare with the reference that has the best median, round by round, so that drift of the machine cancels."""
    ours = by_round(samples, target.case, target.system, target.metric)
    references = {key: rounds for key in target.references if (rounds := by_round(samples, *key, target.metric))}
    name, theirs = None, {}
    if references:
        best = max if target.bound == "min" else min
        case, system = best(references, key=lambda key: median(references[key].values()))
        name, theirs = BY_NAME[case].title if system == target.system else SYSTEMS[system], references[case, system]
    value, ratio = spread(ours.values()), spread(ours[i] / theirs[i] for i in ours if theirs.get(i))
    judged = ratio if target.references else value
    errors = sum(sample["errors"] for sample in select(samples, target.case, target.system))
    if errors:
        result = f"missed: {errors:,} errors"
    elif judged is None:
        result = "not measured"
    elif judged.median < target.limit if target.bound == "min" else judged.median > target.limit:
        result = "missed"
    elif absent := [SYSTEMS[system] for case, system in target.references if (case, system) not in references]:
        result = f"incomplete: no {', '.join(absent)}"
    else:
        result = "met"
    if their_errors := sum(sample["errors"] for key in references for sample in select(samples, *key)):
        result += f"; references had {their_errors:,} errors"
    return Verdict(target, value, name, spread(theirs.values()), ratio, result)


def verdicts(samples: list[Sample], targets: Sequence[Target] = TARGETS) -> list[Verdict]:
    return [judge(samples, target) for target in targets]


def table(heading: list[str], rows: Iterable[Iterable[object]]) -> str:
    lines = ["| " + " | ".join("" if cell is None else str(cell) for cell in row) + " |" for row in (heading, *rows)]
    return "\n".join([lines[0], "|" + "---|" * len(heading), *lines[1:]])


def target_table(samples: list[Sample], targets: Sequence[Target] = TARGETS) -> str:
    def row(verdict: Verdict) -> list[object]:
        target = verdict.target
        limit = f"{'≥' if target.bound == 'min' else '≤'} {target.limit:g}{' ×' if target.references else ''}"
        reference = verdict.reference and f"{verdict.reference}: {verdict.reference_value}"
        return [target.title, METRICS[target.metric], verdict.value, reference, verdict.ratio, limit, verdict.result]

    rows = [row(verdict) for verdict in verdicts(samples, targets) if select(samples, verdict.target.case, verdict.target.system)]
    return table(["Case", "Figure", "RaftMQ", "Reference", "Ratio", "Target", "Result"], rows)


def detail_table(samples: list[Sample]) -> str:
    rows = []
    for case in CASES:
        for system in case.systems:
            if selected := select(samples, case.name, system):
                figures = {metric: spread(by_round(samples, case.name, system, metric).values()) for metric in METRICS}
                cells = [value if metric == case.metric else value and number(value.median) for metric, value in figures.items()]
                rows.append([case.title, SYSTEMS[system], *cells, f"{sum(sample['errors'] for sample in selected):,}"])
    return table(["Case", "System", *METRICS.values(), "errors"], rows)


def warm_up_table(warm_ups: Sequence[WarmUp]) -> str:
    rows = [[SYSTEMS[warm_up["system"]], CLIENTS[warm_up["client"]], number(warm_up["seconds"]), "yes" if warm_up["steady"] else "no",
             "; ".join(map(number, warm_up["rates"]))] for warm_up in warm_ups]
    return table(["System", "Load", "Seconds", "Steady", "Messages/s of each window"], rows)


def summary(samples: list[Sample], warm_ups: Sequence[WarmUp]) -> str:
    sections = ["## Targets", target_table(samples)]
    if any(sample["system"] == "previous" for sample in samples):
        sections += ["## Against the previous release", target_table(samples, NO_SLOWER_THAN_PREVIOUS)]
    return "\n\n".join(sections + (["## JVM warm-up", warm_up_table(warm_ups)] if warm_ups else []))


def facts(run: dict[str, Any]) -> str:
    return "\n".join(f"- {name}: {value}" for name, value in run.items())


def markdown(run: dict[str, Any], samples: list[Sample], warm_ups: Sequence[WarmUp] = ()) -> str:
    errors = [f"- {s['case']}, {SYSTEMS[s['system']]}, round {s['round']}: {s['errors']:,}, first `{s['error']}`" for s in samples if s["errors"]]
    sections = ["# Benchmark results", facts(run), "Medians of the rounds, with their range in parentheses.",
                summary(samples, warm_ups), "## All figures", detail_table(samples)]
    return "\n\n".join(sections + (["## Errors", "\n".join(errors)] if errors else [])) + "\n"


def progress(sample: Sample) -> str:
    metrics = dict.fromkeys([BY_NAME[sample["case"]].metric, "rate", "p50_ms", "server_cpu_us", "client_cpu_us"])
    figures = [f"{METRICS[metric]} {number(value)}" for metric in metrics if (value := figure(sample, metric)) is not None]
    errors = [f"{sample['errors']:,} errors: {sample['error']}"] if sample["errors"] else []
    return f"round {sample['round']}  {sample['system']:16} {sample['case']:31} {', '.join(figures + errors)}"
