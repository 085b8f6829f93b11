"""Loads JVMs until they have compiled their hot paths."""

import math
import time
from collections.abc import Callable, Sequence
from statistics import fmean

from cases import Case
from measure import measure
from report import WarmUp
from systems import Cluster

WINDOW_S = 15
COMPARED_WINDOWS = 3
GAIN_MAX = 1.03
LIMIT_S = 360
# Before every turn. New connections, and the timers that a freeze has delayed, take paths that are not compiled.
REFRESH_S = 10
# A refresh is repeated while its rate is below this share of the first turn's.
REFRESHED_SHARE, REFRESHES_MAX = 0.9, 3
# Compilation depends on the number of calls, not on bytes. At the full size, the load generator's warm-ups would fill the disk.
SMALL_BODY_BYTES = 128


def loads(cluster: Cluster, first_case: Case, body_bytes: int = 1024) -> list[Case]:
    """Return the loads that share a window. The Java application has one, its peak."""
    if first_case.client != "own":
        return [first_case]
    return [Case("warm-up", "warm-up", (), "send", {"in-flight": n, "size": body_bytes}) for n in cluster.warm_up_in_flight]


def window(cluster: Cluster, cases: Sequence[Case], seconds: float) -> float:
    """Run each load for its share of the time, and return the geometric mean of their rates."""
    samples = [measure(cluster, case, 0, seconds / len(cases)) for case in cases]
    return math.pow(math.prod(sample["messages"] / sample["seconds"] for sample in samples), 1 / len(samples))


def is_steady(rates: Sequence[float]) -> bool:
    """Return whether the rate has stopped rising. A fall is the machine's drift, which more load does not cure."""
    last = rates[-2 * COMPARED_WINDOWS:]
    return len(last) == 2 * COMPARED_WINDOWS and min(last) > 0 and fmean(last[COMPARED_WINDOWS:]) <= GAIN_MAX * fmean(last[:COMPARED_WINDOWS])


def until_steady(rate_of_window: Callable[[float], float], floor_s: float, factor: float) -> WarmUp:
    """Run windows for at least `floor_s`, and then until the rate is steady or the limit is reached. `factor` scales all times."""
    rates: list[float] = []
    start = time.monotonic()
    while (loaded_s := len(rates) * WINDOW_S) < floor_s or (max(loaded_s, (time.monotonic() - start) / factor) < LIMIT_S and not is_steady(rates)):
        rates.append(rate_of_window(WINDOW_S * factor))
    return {"seconds": time.monotonic() - start, "steady": is_steady(rates), "rates": rates}
