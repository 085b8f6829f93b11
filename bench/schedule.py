"""Decides which cases run on which cluster, and in which order."""

from collections.abc import Collection
from dataclasses import dataclass

from cases import CASES, Case, Client


@dataclass(frozen=True)
class Turn:
    """The cases that run on one cluster in one round."""

    system: str
    client: Client
    broker_groups: int
    cases: list[Case]


def suites(case_names: Collection[str], systems: Collection[str]) -> list[list[Turn]]:
    """Return the turns of each suite. A suite has the cases that are compared with each other, and runs all its rounds before the next."""
    names = set(case_names)
    for case in reversed(CASES):
        if case.name in names and case.follows:
            names.add(case.follows)
    found: dict[tuple[Client, bool], dict[object, Turn]] = {}
    for case in (case for case in CASES if case.name in names):
        for system in (system for system in case.systems if system in systems):
            turns = found.setdefault((case.client, case.growth), {})
            key = (system, case.name if case.growth else case.broker_groups, case.fleet)
            turns.setdefault(key, Turn(system, case.client, case.broker_groups, [])).cases.append(case)
    return [list(turns.values()) for turns in found.values()]


def in_rounds(suite: list[Turn], rounds: int) -> list[tuple[int, Turn]]:
    """Number the turns of all rounds. Every other round runs them in reverse, so that drift favours none."""
    return [(number, turn) for number in range(1, rounds + 1) for turn in suite[::1 if number % 2 else -1]]
