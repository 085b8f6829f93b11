"""Runs the cases of the files cases_*.py, each with servers of its own, and prints one line for each."""

import argparse
import importlib
import os
import shutil
import sys
import tempfile
import time
import traceback
from contextlib import ExitStack
from pathlib import Path

import hosts
import installation
from case import CASES, VERSIONS, Run, expect
from processes import INTERRUPTS

MEMORY_BYTES_MIN = 6 << 30


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="BIN_DIR CASE")
    parser.add_argument("--rocketmq", choices=VERSIONS, default=VERSIONS[0], help="the version of RocketMQ's servers")
    parser.add_argument("--fast", action="store_true", help="shorten the route refresh interval")
    parser.add_argument("--keep", action="store_true", help="also keep the directory of a case that passed")
    parser.add_argument("--install", action="store_true", help="only install what the cases need")
    parser.add_argument("--list", action="store_true", help="print the cases that apply to the version")
    options = parser.parse_intermixed_args()
    available = [name for name, entry in CASES.items() if options.rocketmq in entry.versions]
    if options.list:
        print("\n".join(available))
        parser.exit()
    if options.cases and not (options.install and options.cases[0] in CASES):
        options.binaries = Path(options.cases.pop(0)).resolve()
        if not (options.binaries / "mqbroker").is_file():
            parser.error(f"no mqbroker in '{options.binaries}'")
    if not options.cases or set(options.cases) - set(available):
        parser.error(f"the cases for RocketMQ {options.rocketmq} are: {' '.join(available)}")
    return options


def run_case(name: str, options: argparse.Namespace) -> bool:
    in_memory = "TMPDIR" not in os.environ and shutil.disk_usage("/dev/shm").free >= MEMORY_BYTES_MIN
    directory = Path(tempfile.mkdtemp(prefix=f"migration-{name}.", dir="/dev/shm" if in_memory else None))
    fast = options.fast if CASES[name].fast is None else CASES[name].fast
    start, passed = time.monotonic(), False
    try:
        with ExitStack() as stack:
            result = CASES[name].body(Run(options.binaries, directory, options.rocketmq, fast, stack))
        for log in directory.glob("raftmq*/*.log"):
            expect(b"panicked at" not in log.read_bytes(), f"{log} reports a panic")
        passed = True
    except Exception as error:  # noqa: BLE001
        traceback.print_exc()
        result = str(error).partition("\n")[0]
    finally:
        if passed and not options.keep:
            shutil.rmtree(directory)
        else:
            print(f"kept: {directory}", file=sys.stderr)
    print(f"{'pass' if passed else 'FAIL'}  {name}  RocketMQ {options.rocketmq}  {time.monotonic() - start:.0f} s  {result}")
    return passed


def main() -> int:
    for path in sorted(Path(__file__).parent.glob("cases_*.py")):
        importlib.import_module(path.stem)
    options = parse_options()
    if options.install:
        installation.servers(options.rocketmq)
        for install in {CASES[name].install for name in options.cases} - {None}:
            install()
        return 0
    INTERRUPTS.install()
    hosts.create_network()
    results = [run_case(name, options) for name in options.cases]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
