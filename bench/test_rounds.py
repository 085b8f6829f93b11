"""Tests of the order of a run and of the JVMs' warm-up."""

import unittest
from collections.abc import Iterable
from itertools import chain, count, repeat

from cases import BY_NAME, CASES, SYSTEMS
from schedule import in_rounds, suites
from warmup import LIMIT_S, WINDOW_S, until_steady


class Schedule(unittest.TestCase):
    def test_every_case_runs_once_on_each_of_its_systems_and_on_its_kind_of_cluster(self) -> None:
        turns = [turn for suite in suites(BY_NAME, SYSTEMS) for turn in suite]
        self.assertCountEqual([(case.name, turn.system, turn.broker_groups, turn.client) for turn in turns for case in turn.cases],
                              [(case.name, system, case.broker_groups, case.client) for case in CASES for system in case.systems])

    def test_a_case_brings_those_that_must_run_before_it(self) -> None:
        [[turn]] = suites(["application-1000"], ["raftmq"])
        self.assertEqual([case.name for case in turn.cases], ["application", "application-after-peak", "application-1000"])

    def test_a_growth_case_has_its_own_cluster_next_to_the_previous_release(self) -> None:
        [suite] = suites(["growth-topics-1", "growth-topics-100"], SYSTEMS)
        self.assertEqual([(turn.system, [case.options["topics"] for case in turn.cases]) for turn in suite],
                         [("raftmq", [1]), ("previous", [1]), ("raftmq", [100]), ("previous", [100])])

    def test_every_other_round_is_reversed(self) -> None:
        [suite] = suites(["drain"], ["raftmq", "nats"])
        self.assertEqual([(number, turn.system) for number, turn in in_rounds(suite, 3)],
                         [(1, "raftmq"), (1, "nats"), (2, "nats"), (2, "raftmq"), (3, "raftmq"), (3, "nats")])


def warm_up(rates: Iterable[float], floor_s: float, factor: float = 1) -> tuple[float, bool]:
    """Return the seconds of load, and whether the rate became steady."""
    source, windows = iter(rates), []

    def window(seconds: float) -> float:
        windows.append(seconds)
        return next(source)

    steady = until_steady(window, floor_s, factor)["steady"]
    return sum(windows), steady


class WarmUp(unittest.TestCase):
    def test_a_level_rate_is_loaded_until_the_floor(self) -> None:
        self.assertEqual(warm_up(repeat(100), 150), (150, True))

    def test_a_rising_rate_is_loaded_until_it_is_level(self) -> None:
        self.assertEqual(warm_up(chain(range(100, 1300, 100), repeat(2000)), 150), ((12 + 6) * WINDOW_S, True))

    def test_a_rate_that_keeps_rising_or_stays_zero_ends_at_the_limit(self) -> None:
        self.assertEqual(warm_up(count(100, 100), 150), (LIMIT_S, False))
        self.assertEqual(warm_up(repeat(0), 150), (LIMIT_S, False))

    def test_the_factor_scales_the_floor_and_the_limit(self) -> None:
        self.assertEqual(warm_up(repeat(100), 150, 2), (300, True))
        self.assertEqual(warm_up(count(100, 100), 150, 0.5), (LIMIT_S / 2, False))
