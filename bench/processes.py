"""Child processes, their ports, and what Linux reports about them."""

import os
import random
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
Command = Sequence[str | Path]
START_TIMEOUT_S = 120


class BenchError(Exception):
    """The benchmark cannot continue."""


class Interrupts:
    """Turns stop signals into KeyboardInterrupt, but not while servers start or stop, which could leave some running."""

    def __init__(self) -> None:
        self.depth, self.pending = 0, False

    def install(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self.handle)

    def handle(self, *_: object) -> None:
        self.pending = True
        self.deliver()

    def deliver(self) -> None:
        # An exception that is being handled is already stopping everything.
        if self.pending and not self.depth and not isinstance(sys.exc_info()[1], KeyboardInterrupt):
            raise KeyboardInterrupt

    @contextmanager
    def deferred(self) -> Iterator[None]:
        self.depth += 1
        try:
            yield
        finally:
            self.depth -= 1
        self.deliver()


INTERRUPTS = Interrupts()


def run(*command: str | Path, check: bool = True, env: dict[str, str] | None = None) -> str:
    with INTERRUPTS.deferred():
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=START_TIMEOUT_S,
                              check=False, env=os.environ | (env or {}), start_new_session=True)
    if check and done.returncode != 0:
        raise BenchError(f"{' '.join(map(str, command))} exited with {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def wait_until(what: str, condition: Callable[[], T], interval_s: float = 0.1) -> T:
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise BenchError(f"waited {START_TIMEOUT_S} s for {what}")
        time.sleep(interval_s)
    return result


def free_ports(count: int) -> range:
    """Return consecutive free ports below those of deploy/cluster.sh and of outgoing connections."""
    for first in random.sample(range(12_000, 20_000 - count), 100):
        try:
            for port in range(first, first + count):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue
        return range(first, first + count)
    raise BenchError(f"no {count} consecutive free ports between 12000 and 20000")


class Child:
    """A process that is killed when `stack` closes. Its output goes to `log`, except a driver's standard output."""

    def __init__(self, stack: ExitStack, command: Command, log: Path, *, driver: bool = False, env: dict[str, str] | None = None) -> None:
        self.log = log
        with log.open("ab") as file, INTERRUPTS.deferred():
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE if driver else file, stderr=file,
                                            bufsize=0, cwd=log.parent, env=os.environ | (env or {}), start_new_session=True)
            stack.enter_context(self.process)
            stack.callback(self.process.kill)
        self.pid = self.process.pid

    def failure(self, what: str) -> BenchError:
        tail = "\n".join(self.log.read_text(errors="replace").splitlines()[-10:])
        return BenchError(f"{self.log.stem} {what}:\n{tail}")

    def await_log(self, text: str) -> str:
        """Wait until the log contains `text`, and return the rest of that line."""
        def logged() -> bool:
            if self.process.poll() is not None:
                raise self.failure(f"exited with {self.process.returncode}")
            return "\n" in self.log.read_text(errors="replace").partition(text)[2]

        wait_until(f"{self.log.stem} to start", logged)
        return self.log.read_text(errors="replace").partition(text)[2].splitlines()[0]

    def write_line(self, line: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(f"{line}\n".encode())

    def read_line(self, timeout_s: float) -> str:
        assert self.process.stdout
        if not select.select([self.process.stdout], [], [], timeout_s)[0]:
            raise self.failure(f"printed nothing for {timeout_s:.0f} s")
        if not (line := self.process.stdout.readline()):
            raise self.failure("ended without a result")
        return line.decode().strip()


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads. /proc has it only in ticks of 10 ms, so this uses the id of clock_getcpuclockid(3)."""
    return time.clock_gettime(~pid << 3 | 2)


def machine_cpu_seconds() -> float:
    """Return the time that all CPUs spent in processes."""
    user, nice, system = Path("/proc/stat").read_text().split()[1:4]
    return (int(user) + int(nice) + int(system)) / os.sysconf("SC_CLK_TCK")


def steal_seconds() -> float:
    """Return the time that all virtual CPUs waited for the host."""
    return int(Path("/proc/stat").read_text().split()[8]) / os.sysconf("SC_CLK_TCK")


def reset_peak_rss(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def peak_rss_bytes(pid: int) -> int:
    _, found, rest = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")
    if not found:
        raise BenchError(f"server process {pid} has exited")
    return int(rest.split()[0]) * 1024


def disk_read_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/io").read_text().partition("\nread_bytes:")[2].split()[0])


def age_seconds(pid: int) -> float:
    """Return the time since a process started, to 10 ms."""
    ticks = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
