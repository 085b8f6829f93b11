"""The registry of cases, and what a case uses to wait and to assert."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
VERSIONS = ("5.5.0", "4.9.7")
# It only detects a hang.
DEADLINE_S = 180


class Failure(Exception):
    """An expectation of a case was not met."""


@dataclass
class Run:
    """One run of a case. Its processes are killed when `stack` closes."""

    binaries: Path
    directory: Path
    version: str
    fast: bool
    stack: ExitStack

    @property
    def route_refresh_s(self) -> int:
        return 2 if self.fast else 30

    def log(self, text: str) -> None:
        with (self.directory / "steps.log").open("a") as file:
            print(time.strftime("%T"), text, file=file)


@dataclass
class Case:
    body: Callable[[Run], str]
    versions: tuple[str, ...]
    install: Callable[[], object] | None
    fast: bool | None


CASES: dict[str, Case] = {}


def case(name: str, versions: tuple[str, ...] = VERSIONS, install: Callable[[], object] | None = None, fast: bool | None = None):
    """Register a function that returns its figures. `install` runs before the network is isolated, and `fast` overrides --fast."""
    def register(body: Callable[[Run], str]) -> Callable[[Run], str]:
        CASES[name] = Case(body, versions, install, fast)
        return body

    return register


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def expect_equal(what: str, actual: object, expected: object) -> None:
    expect(actual == expected, f"{what}: expected {expected}, got {actual}")


def wait_until(what: str, condition: Callable[[], T], seconds: float = DEADLINE_S, interval_s: float = 0.25) -> T:
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        expect(time.monotonic() < deadline, f"waited {seconds:.0f} s for {what}")
        time.sleep(interval_s)
    return result
