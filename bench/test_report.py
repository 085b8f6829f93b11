"""Tests of the figures and verdicts."""

import unittest
from xml.etree import ElementTree

import plot
import report
from cases import BY_NAME, FSYNCING, NO_SLOWER_THAN_PREVIOUS, TARGETS, Target, versus
from report import Sample, Spread, judge


def rounds(case: str, system: str, rates: list[int], **figures: object) -> list[Sample]:
    defaults = {"seconds": 2, "errors": 0, "error": None, "server_cpu_s": 3, "client_cpu_s": 1}
    return [{"case": case, "system": system, "round": i, "messages": 2 * rate} | defaults | figures for i, rate in enumerate(rates, 1)]


def peers(nats: list[int], rocketmq: list[int], kafka: list[int]) -> list[Sample]:
    return [sample for system, rates in zip(FSYNCING, (nats, rocketmq, kafka), strict=True) for sample in rounds("send-16", system, rates)]


TWICE_THE_BEST = versus("send-16", "min", 2, *FSYNCING)


class Verdicts(unittest.TestCase):
    def test_the_ratio_is_the_median_of_the_rounds_against_the_peer_with_the_best_median(self) -> None:
        samples = rounds("send-16", "raftmq", [100, 600, 450]) + peers([10, 10, 900], [100, 200, 300], [150, 150, 150])
        verdict = judge(samples, TWICE_THE_BEST)
        self.assertEqual((verdict.reference, verdict.ratio, verdict.result), ("RocketMQ safe", Spread(1.5, 1, 3), "missed"))
        self.assertEqual((verdict.value, verdict.reference_value), (Spread(450, 100, 600), Spread(200, 100, 300)))

    def test_limits_are_inclusive_in_both_directions(self) -> None:
        for rate, result in ((200, "met"), (199, "missed")):
            self.assertEqual(judge(rounds("send-16", "raftmq", [rate]) + peers([100], [1], [1]), TWICE_THE_BEST).result, result)
        for latency, result in ((0.7, "met"), (0.71, "missed")):
            samples = rounds("send-1", "raftmq", [1], p50_ms=latency) + rounds("send-1", "nats", [1], p50_ms=1)
            self.assertEqual(judge(samples, versus("send-1", "max", 0.7, "nats")).result, result)

    def test_an_absolute_limit_needs_no_reference(self) -> None:
        target = Target("RSS", "send-1024", "broker_rss_mb", "max", 130)
        for megabytes, result in ((130, "met"), (131, "missed")):
            self.assertEqual(judge(rounds("send-1024", "raftmq", [1], broker_rss_mb=megabytes), target).result, result)

    def test_a_target_is_not_met_without_all_of_its_peers(self) -> None:
        ours = rounds("send-16", "raftmq", [900])
        self.assertEqual(judge(ours, TWICE_THE_BEST).result, "not measured")
        self.assertEqual(judge(ours + peers([100], [100], []), TWICE_THE_BEST).result, "incomplete: no Kafka")
        self.assertEqual(judge(ours + peers([500], [], []), TWICE_THE_BEST).result, "missed")

    def test_errors_miss_the_target_and_those_of_a_peer_are_shown(self) -> None:
        samples = rounds("send-16", "raftmq", [900, 900], errors=2, error="busy") + peers([1], [1], [1])
        self.assertEqual(judge(samples, TWICE_THE_BEST).result, "missed: 4 errors")
        self.assertIn("send-16, RaftMQ, round 2: 2, first `busy`", report.markdown({}, samples))
        samples = rounds("send-16", "raftmq", [900]) + peers([1], [1], []) + rounds("send-16", "kafka", [1], errors=5)
        self.assertEqual(judge(samples, TWICE_THE_BEST).result, "met; references had 5 errors")

    def test_growth_compares_server_cpu_per_message(self) -> None:
        samples = rounds("growth-topics-100", "raftmq", [15_000]) + rounds("growth-topics-1000", "raftmq", [5000], server_cpu_s=2)
        verdict = judge(samples, next(target for target in TARGETS if target.case == "growth-topics-1000"))
        self.assertEqual((verdict.value, verdict.ratio, verdict.result), (Spread(200, 200, 200), Spread(2, 2, 2), "missed"))
        self.assertIn("| 1,000 topics | server CPU µs/message | 200 | 100 topics: 100 | 2.00 | ≤ 1.5 × | missed |", report.target_table(samples))

    def test_the_secure_cluster_is_judged_by_its_own_rate_and_errors(self) -> None:
        target = next(target for target in TARGETS if (target.case, target.system) == ("classic", "raftmq-secure"))
        plaintext = rounds("classic", "raftmq", [100, 200, 400])
        self.assertNotIn("secure", report.target_table(plaintext))
        table = report.target_table(plaintext + rounds("classic", "raftmq-secure", [90, 160, 200]))
        self.assertIn("| 160 (90.0–200) | RaftMQ: 200 (100–400) | 0.80 (0.50–0.90) | ≥ 0.8 × | met |", table)
        self.assertEqual(judge(plaintext + rounds("classic", "raftmq-secure", [79]), target).result, "missed")
        self.assertEqual(judge(plaintext + rounds("classic", "raftmq-secure", [99], errors=1), target).result, "missed: 1 errors")

    def test_a_peer_without_messages_gives_no_ratio(self) -> None:
        samples = rounds("send-16", "raftmq", [1]) + peers([0], [0], [0])
        self.assertEqual(judge(samples, TWICE_THE_BEST).result, "not measured")
        self.assertIn("| NATS | 0.00 |", report.detail_table(samples))

    def test_every_target_refers_to_cases_that_run_on_its_systems(self) -> None:
        for target in (*TARGETS, *NO_SLOWER_THAN_PREVIOUS):
            for case, system in ((target.case, target.system), *target.references):
                self.assertIn(system, BY_NAME[case].systems, target)

    def test_broker_cpu_omits_the_other_servers_and_may_be_absent_from_earlier_results(self) -> None:
        target = next(target for target in TARGETS if target.metric == "broker_cpu_us")
        theirs = rounds("application", "rocketmq-shipped", [5000], broker_cpu_s=2)
        verdict = judge(rounds("application", "raftmq", [5000], broker_cpu_s=1) + theirs, target)
        self.assertEqual((verdict.value, verdict.ratio, verdict.result), (Spread(100, 100, 100), Spread(0.5, 0.5, 0.5), "met"))
        self.assertEqual(judge(rounds("application", "raftmq", [5000]) + theirs, target).result, "not measured")

    def test_three_broker_groups_are_compared_with_one_group_of_rocketmq(self) -> None:
        samples = rounds("application-3-groups-1000", "raftmq", [1000], p99_ms=9) + rounds("application-1000", "rocketmq-shipped", [1000], p99_ms=4)
        self.assertIn("| p99 ms | 9.00 | RocketMQ as shipped: 4.00 | 2.25 | ≤ 2 × | missed |", report.target_table(samples))

    def test_the_previous_release_is_compared_in_the_direction_of_each_figure(self) -> None:
        ours = rounds("send-16", "raftmq", [200]) + rounds("send-1", "raftmq", [1], p50_ms=2)
        self.assertNotIn("previous", report.markdown({}, ours))
        text = report.markdown({}, ours + rounds("send-16", "previous", [100]) + rounds("send-1", "previous", [1], p50_ms=1))
        self.assertIn("| previous release: 100 | 2.00 | ≥ 1 × | met |", text)
        self.assertIn("| previous release: 1.00 | 2.00 | ≤ 1 × | missed |", text)

    def test_a_warm_up_that_did_not_become_steady_is_shown(self) -> None:
        warm_up = {"system": "kafka", "client": "own", "seconds": 361.2, "steady": False, "rates": [900, 1200]}
        self.assertIn("| Kafka | load generator | 361 | no | 900; 1,200 |", report.markdown({}, [], [warm_up]))


class Plot(unittest.TestCase):
    def test_bars_are_proportional_to_the_medians(self) -> None:
        samples = rounds("send-16", "raftmq", [100, 200, 400]) + rounds("send-16", "nats", [50])
        bars = ElementTree.fromstring(plot.svg(samples)).findall("{*}g/{*}rect")
        self.assertEqual([float(bar.attrib["width"]) for bar in bars], [plot.BAR_WIDTH / 2, plot.BAR_WIDTH / 8])
