"""Runs the rounds of a suite, and keeps its JVMs warm between their turns."""

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import application
import report
import shared
import systems
import warmup
from application import Application
from cases import Case, Client
from harness import workspace
from measure import measure
from processes import BenchError
from report import Sample, WarmUp
from schedule import Turn, in_rounds
from systems import Cluster

# From this usage on, RaftMQ and RocketMQ reject sends.
DISK_FULL = 0.9


def signal_jvms(cluster: Cluster, number: signal.Signals) -> None:
    for pid in cluster.jvms:
        os.kill(pid, number)


class Rounds:
    def __init__(self, arguments: argparse.Namespace, installed: dict[str, Path]) -> None:
        self.arguments, self.installed = arguments, installed
        self.samples: list[Sample] = []
        self.warm_ups: list[WarmUp] = []
        self.refreshed: dict[tuple[str, str, int], float] = {}

    def run(self, suite: list[Turn], after_turn: Callable[[], None]) -> None:
        if suite[0].client == "fleet":
            self.run_fleets(suite, after_turn)
            return
        frozen: dict[str, Cluster] = {}
        with ExitStack() as whole_suite:
            java = self.start_application(whole_suite, suite[0].client)
            client_floor_s = application.WARM_UP_FLOOR_S if java else 0
            for number, turn in in_rounds(suite, self.arguments.rounds):
                with ExitStack() as this_turn:
                    if cluster := frozen.get(turn.system):
                        signal_jvms(cluster, signal.SIGCONT)
                        cluster.await_recovery()
                        floor_s = 0.0
                    else:
                        cluster = self.start(this_turn, turn)
                        floor_s = max(cluster.warm_up_floor_s, client_floor_s)
                    client_floor_s = 0
                    with ExitStack() as connection:
                        driven = connection.enter_context(java.connected(cluster)) if java else cluster
                        self.warm_up(driven, turn, floor_s)
                        self.measure(driven, turn, number)
                    if cluster.jvms:
                        signal_jvms(cluster, signal.SIGSTOP)
                        frozen[turn.system] = cluster
                        whole_suite.push(this_turn.pop_all())
                after_turn()

    def run_fleets(self, suite: list[Turn], after_turn: Callable[[], None]) -> None:
        """Give every turn a new cluster, because a fleet leaves its topics and groups behind."""
        for number, turn in in_rounds(suite, self.arguments.rounds):
            with ExitStack() as stack:
                applications = shared.Applications(stack, partial(self.start, turn=turn), self.arguments.jvm_warm_up)
                self.measure(applications.cluster, turn, number, applications.measure)
            after_turn()

    def start_application(self, stack: ExitStack, client: Client) -> Application | None:
        if client not in application.DRIVERS:
            return None
        return Application(*stack.enter_context(workspace(self.arguments, "application")), client, self.installed)

    def start(self, this_turn: ExitStack, turn: Turn) -> Cluster:
        stack, directory = this_turn.enter_context(workspace(self.arguments, turn.system))
        site = systems.Site(stack, directory, self.installed[turn.system], self.arguments.mqbench, turn.broker_groups)
        cluster = systems.START[turn.system](replace(site, heap_max="4g") if turn.client == "fleet" else site)
        if turn.client in application.DRIVERS:
            assert cluster.create_topic
            cluster.create_topic(application.TOPIC)
        return cluster

    def warm_up(self, cluster: Cluster, turn: Turn, floor_s: float) -> None:
        """Warm up the JVMs of a turn, if it has any. `floor_s` is 0 if they were warm before."""
        factor, loads = self.arguments.jvm_warm_up, warmup.loads(cluster, turn.cases[0])
        if not factor or not loads:
            return
        if floor_s:
            print(f"warming up for {turn.system}: {floor_s * factor:g} to {warmup.LIMIT_S * factor:g} s", file=sys.stderr)
            small = warmup.loads(cluster, turn.cases[0], warmup.SMALL_BODY_BYTES)
            result = warmup.until_steady(lambda seconds: warmup.window(cluster, small, seconds), floor_s, factor)
            self.warm_ups.append({"system": turn.system, "client": turn.client} | result)
        for _ in range(warmup.REFRESHES_MAX):
            rate = warmup.window(cluster, loads, warmup.REFRESH_S * factor)
            first = self.refreshed.setdefault((turn.system, turn.client, turn.broker_groups), rate)
            print(f"refreshed {turn.system}: {rate:,.0f} messages/s", file=sys.stderr)
            if not cluster.jvms or rate >= warmup.REFRESHED_SHARE * first:
                break

    def measure(self, cluster: Cluster, turn: Turn, round_number: int,
                measure_case: Callable[[Cluster, Case, float, float], Sample] = measure) -> None:
        for case in turn.cases:
            if not case.follows:
                # The previous case's dirty pages and deleted files must not cost this one.
                os.sync()
                disk = shutil.disk_usage(self.arguments.data)
                if disk.used >= DISK_FULL * (disk.used + disk.free):
                    raise BenchError(f"the disk of {self.arguments.data} is {DISK_FULL:.0%} full; select fewer systems or rounds, or another --data")
            sample = measure_case(cluster, case, self.arguments.warm_up * case.warm_up_factor, self.arguments.duration or case.duration_s)
            self.samples.append({"case": case.name, "system": turn.system, "round": round_number} | sample)
            print(report.progress(self.samples[-1]), file=sys.stderr)
