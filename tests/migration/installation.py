"""Installs Java programs into RaftMQ's cache. Once they are there, these functions need no network."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable
from functools import cache
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raftmq" / "migration"
# Without bytecode verification, a JVM starts sooner.
JVM = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote"]
TIMEOUT_S = 900


def output(*command: str | Path) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S, check=False)
    if done.returncode != 0:
        raise ChildProcessError(f"{command[0]} exited with {done.returncode}: {done.stdout}")
    return done.stdout.strip()


def cached(name: str, inputs: bytes, fill: Callable[[Path], object]) -> Path:
    """Return a directory that is filled once. It is named after its inputs, so that checkouts can share the cache."""
    directory = CACHE / f"{name}-{hashlib.sha256(inputs).hexdigest()[:16]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.is_dir():
            new = CACHE / f"{name}.new"
            shutil.rmtree(new, ignore_errors=True)
            fill(new)
            new.rename(directory)
    return directory


def compiled(name: str, class_path: str, *sources: Path) -> str:
    """Compile the sources, and return the class path with which they run."""
    inputs = class_path.encode() + b"".join(source.read_bytes() for source in sources)
    # The path and classfile warnings are about the libraries' manifests and annotations.
    javac = ["javac", *(f"-J{option}" for option in JVM), "-Xlint:all,-path,-classfile", "-Werror", "-proc:none", "-cp", class_path]
    return f"{cached(name, inputs, lambda new: output(*javac, '-d', new, *sources))}:{class_path}"


@cache
def bench_peer(name: str) -> str:
    return f"{output(ROOT / 'bench' / 'install.sh', name)}/lib/*"


@cache
def tools() -> str:
    """Return the class path of RocketMQ's mqadmin."""
    return f"{output(ROOT / 'tests' / 'remoting' / 'tools' / 'run.sh', '5.5.0', '--install')}/*"


def servers(version: str) -> str:
    """Return the class path of RocketMQ's name server and broker."""
    if version == "5.5.0":
        return bench_peer("rocketmq")
    pom = HERE / "rocketmq4" / "pom.xml"
    maven = ["mvn", "-q", "-B", "-f", pom, "org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies", "-DincludeScope=runtime"]
    return f"{cached('rocketmq4', pom.read_bytes(), lambda new: output(*maven, f'-DoutputDirectory={new}'))}/*"
