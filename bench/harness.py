"""What run.py and long_runs.py share: options, the check and description of the machine, and the life of a cluster."""

import argparse
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import systems
from processes import INTERRUPTS, BenchError, run

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raftmq"
RELEASE = Path(os.environ.get("CARGO_TARGET_DIR") or CACHE / "target") / "release"
FAILURES = (BenchError, OSError, subprocess.TimeoutExpired)


def bounded(kind: Callable[[str], float], low: float, high: float) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not low <= (value := kind(text)) <= high:
            raise argparse.ArgumentTypeError(f"{text} is not between {low} and {high}")
        return value

    return number


def matching(names: Iterable[str]) -> Callable[[str], list[str]]:
    def patterns(text: str) -> list[str]:
        for pattern in text.split(","):
            if not any(fnmatchcase(name, pattern) for name in names):
                raise argparse.ArgumentTypeError(f"'{pattern}' matches none of {', '.join(names)}")
        return [name for name in names if any(fnmatchcase(name, pattern) for pattern in text.split(","))]

    return patterns


def absolute(text: str) -> Path:
    return Path(text).resolve()


def add_directories(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--bin", type=absolute, default=RELEASE, help="directory of RaftMQ's binaries (default: %(default)s)")
    add("--mqbench", type=absolute, default=RELEASE / "mqbench", help="the load generator (default: %(default)s)")
    add("--data", type=absolute, default=CACHE / "bench", help="directory on the disk to measure (default: %(default)s)")
    add("--out", type=absolute, default="bench-results", help="directory for the results (default: %(default)s)")


def check_directories(arguments: argparse.Namespace, releases: Iterable[Path]) -> None:
    servers = [directory / name for directory in releases for name in ("mqbroker", "mqnamesrv", "mqadmin")]
    for program in (arguments.mqbench, *servers):
        if not os.access(program, os.X_OK):
            raise BenchError(f"{program} is missing; `make bench` builds it")
    arguments.data.mkdir(parents=True, exist_ok=True)
    if (kind := file_system(arguments.data)) in ("tmpfs", "ramfs"):
        raise BenchError(f"{arguments.data} is on {kind}, where fsync does nothing; choose another --data")


def file_system(path: Path) -> str:
    return run("df", "--output=fstype", path).split()[-1]


def describe(arguments: argparse.Namespace) -> dict[str, Any]:
    model = Path("/proc/cpuinfo").read_text().partition("model name")[2].partition("\n")[0].strip("\t :") or platform.machine()
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return {
        "date": time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime()),
        "checkout": run("git", "-C", systems.ROOT, "describe", "--always", "--dirty", check=False).strip(),
        "binaries": str(arguments.bin),
        "machine": f"{len(os.sched_getaffinity(0))} CPUs ({model}), {memory:.0f} GiB, {file_system(arguments.data)}, Linux {platform.release()}",
    }


def keep_logs(directory: Path, destination: Path) -> None:
    destination.mkdir(parents=True, exist_ok=True)
    print(f"keeping logs in {destination}", file=sys.stderr)
    for log in (*directory.glob("*.log"), *directory.glob("cluster/*/log")):
        shutil.copy(log, destination / "-".join(log.relative_to(directory).parts))


@contextmanager
def workspace(arguments: argparse.Namespace, name: str) -> Iterator[tuple[ExitStack, Path]]:
    """Yield a stack for processes, and a directory that is deleted after they have stopped."""
    stack = ExitStack()
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="data-", dir=arguments.data)))
    try:
        yield stack, directory
    except FAILURES:
        keep_logs(directory, arguments.out / "logs" / name)
        raise
    finally:
        with INTERRUPTS.deferred():
            stack.close()


def main(program: Callable[[], None]) -> int:
    INTERRUPTS.install()
    try:
        program()
    except FAILURES as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    return 0
