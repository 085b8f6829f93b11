"""Runs a command with the file times of the previous run:  timestamps.py TARGET_DIR COMMAND...

Cargo compares modification times, so it would rebuild every crate of a fresh clone. Files with the same content as at
the end of the previous run get their old time back, and all others the current time.
"""

import hashlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], timeout=60)


def keys() -> dict[Path, str]:
    """Returns a digest of the absolute path and the content of each file and directory that cargo may watch."""
    files = [Path(os.fsdecode(name)) for name in git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split(b"\0")]
    contents = {file: file.read_bytes() for file in files if file.is_file()}
    for directory in {parent for file in contents for parent in file.parents}:
        contents[directory] = repr(sorted(os.listdir(directory))).encode()
    # The binaries watch these for the commit that `--version` prints.
    for file in (Path(".git/index"), Path(".git/logs/HEAD")):
        if file.is_file():
            contents[file] = git("rev-parse", "HEAD")
    return {path: hashlib.sha256(bytes(path.absolute()) + b"\0" + content).hexdigest() for path, content in contents.items()}


def take_times(record: Path) -> dict[str, int]:
    """Reads and deletes the record. Ignores it if a later build, possibly of other sources, has used the directory."""
    try:
        written = record.stat().st_mtime_ns
        times: dict[str, int] = json.loads(record.read_text())
    except (FileNotFoundError, ValueError):
        return {}
    record.unlink()
    builds = (file for depth in ("*", "*/*", "*/*/*") for file in record.parent.glob(f"{depth}/.fingerprint/mq-*/*"))
    return {} if any(file.stat().st_mtime_ns > written for file in builds) else times


def main() -> int:
    record = Path(sys.argv[1]) / "timestamps.json"
    times, now = take_times(record), time.time_ns()
    for path, key in keys().items():
        os.utime(path, ns=(now, times.get(key, now)))
    status = subprocess.call(sys.argv[2:])
    record.parent.mkdir(parents=True, exist_ok=True)
    record.write_text(json.dumps({key: path.stat().st_mtime_ns for path, key in keys().items()}))
    return status


if __name__ == "__main__":
    sys.exit(main())
