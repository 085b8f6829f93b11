"""Tests of the long runs' verdicts."""

import unittest
from collections.abc import Sequence

from long_report import backlog_verdicts, markdown, sustained_verdicts, verdicts
from report import Sample


def sample(p99_ms: float | None = 5, rss: float = 100, errors: int = 0) -> Sample:
    return {"messages": 600, "seconds": 60, "errors": errors, "p50_ms": 1, "p99_ms": p99_ms, "max_ms": 50, "broker_rss_mb": rss}


def sustained(minutes: Sequence[Sample] = (sample(),) * 10, elections: int = 0, purged_mb: float = 1000) -> list[str]:
    return [verdict.result for verdict in sustained_verdicts({"minutes": minutes, "elections": elections, "purged_mb": purged_mb})]


def backlog(stored: int, rss: float = 100, restart_s: float = 1, lookup_ms: float = 0.2, cold_p99_ms: float = 10, disk_read_mb: float = 9) -> Sample:
    return {"stored": stored, "store_s": 1, "loaded": sample(rss=rss), "restarts_s": [restart_s, 0.1, 0.1], "lookup_ms": lookup_ms,
            "alone": [sample()], "beside": [sample(cold_p99_ms) | {"read_rate": 1000, "disk_read_mb": disk_read_mb}]}


class Sustained(unittest.TestCase):
    def test_an_election_misses(self) -> None:
        self.assertEqual(sustained(), ["met", "met", "met"])
        self.assertEqual(sustained(elections=1), ["missed", "met", "met"])

    def test_memory_may_grow_only_at_first(self) -> None:
        self.assertEqual(sustained([sample(rss=rss) for rss in (40, 70, *[100] * 8)])[1], "met")
        self.assertEqual(sustained([sample(rss=rss) for rss in range(100, 130, 3)])[1], "missed")

    def test_one_slow_or_silent_minute_misses(self) -> None:
        for p99_ms, result in ((10, "met"), (10.1, "missed"), (None, "missed")):
            self.assertEqual(sustained([sample()] * 9 + [sample(p99_ms)])[2], result)

    def test_nothing_is_met_with_errors_or_without_purging(self) -> None:
        self.assertEqual(sustained([sample()] * 9 + [sample(errors=2)]), ["missed: 2 errors"] * 3)
        self.assertEqual(sustained(purged_mb=0), ["incomplete: nothing was purged"] * 3)


class Backlog(unittest.TestCase):
    def test_the_large_backlog_is_compared_with_the_small_one(self) -> None:
        runs = [backlog(2), backlog(20, rss=150, restart_s=2, lookup_ms=0.25, cold_p99_ms=15)]
        self.assertEqual([(verdict.value, verdict.result) for verdict in backlog_verdicts(runs)],
                         [(1.5, "met"), (2, "missed"), (1.25, "met"), (2, "met"), (3, "missed")])
        text = markdown({"run": {}, "sustained": None, "backlog": runs})
        self.assertIn("| 20 to 2 messages: first restart | 2.00 | ≤ 1.5 | missed |", text)

    def test_reads_from_the_page_cache_do_not_count_as_cold(self) -> None:
        [verdict] = backlog_verdicts([backlog(2, disk_read_mb=0)])
        self.assertEqual(verdict.result, "incomplete: nothing was read from the disk")


class KeptFiles(unittest.TestCase):
    def test_thinning_and_starts_are_judged_by_their_medians(self) -> None:
        for p99_ms, restart_s, expected in ((7.5, 6, ["met", "met"]), (8, 6.5, ["missed", "missed"])):
            thinning = [{"alone": [sample()], "beside": [sample(beside)], "copied_mb": 400, "copy_s": 60} for beside in (1, p99_ms, 90)]
            starts = {"files": 65_536, "empty_s": [1, 1, 9], "restarts_s": [0, restart_s, 20]}
            results = {"run": {}, "sustained": None, "backlog": [], "thinning": thinning, "kept-files": starts}
            self.assertEqual([verdict.result for verdict in verdicts(results)], expected)
            self.assertIn("| 65,536 |", markdown(results))
