"""Observes and restarts the brokers of a RaftMQ cluster with one broker group."""

import os
import re
import tomllib
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from processes import age_seconds, wait_until
from systems import NODES, cluster_script

HTTP_TIMEOUT_S = 10
POLL_S = 0.005


class Broker:
    def __init__(self, directory: Path, name: str) -> None:
        self.directory, self.name, self.home = directory, name, directory / "cluster" / name
        self.settings = tomllib.loads((self.home / "config.toml").read_text())

    def pid(self) -> int:
        return int((self.home / "pid").read_text().split()[0])

    def get(self, listener: str, path: str) -> str | None:
        """Return the body of a successful response."""
        connection = HTTPConnection(self.settings[listener], timeout=HTTP_TIMEOUT_S)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else None
        except (ConnectionError, HTTPException):
            return None
        finally:
            connection.close()

    def metric(self, name: str) -> float:
        """Return a metric of the broker group, which is absent until the broker has opened the group."""
        def values() -> list[str]:
            return re.findall(rf"^{name}{{.*}} (\S+)$", self.get("metrics_listen", "/metrics") or "", re.MULTILINE)

        return float(wait_until(f"{self.name} to report {name}", values, POLL_S)[0])

    def restart_after_kill(self, applied: Callable[[str], int]) -> float:
        """Return the seconds from the start of the new process until it is ready and has applied as much as before."""
        # The metrics are sampled only once a second, which is longer than a restart.
        before = applied(self.name)
        cluster_script(self.directory, "kill", self.name)
        cluster_script(self.directory, "start", self.name, "--wait", "0")
        wait_until(f"{self.name} to be ready", lambda: self.get("admin_listen", "/readyz") is not None, POLL_S)
        wait_until(f"{self.name} to apply its log", lambda: applied(self.name) >= before, POLL_S)
        return age_seconds(self.pid())

    def files(self, directory: str) -> list[Path]:
        """Return the complete files in a directory of the broker group."""
        return [file for file in self.home.glob(f"data/*/{directory}/*") if re.fullmatch(r"[\d-]+", file.name)]

    def evict_files(self) -> None:
        """Drop this broker's files from the page cache. Pages that it has mapped stay."""
        for directory, _, names in os.walk(self.home / "data"):
            for name in names:
                try:
                    with Path(directory, name).open("rb") as file:
                        os.fdatasync(file)
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                except FileNotFoundError:
                    # A compaction has deleted it.
                    continue


def brokers(directory: Path) -> list[Broker]:
    """Return the brokers, the leader first."""
    return sorted((Broker(directory, f"b{i + 1}") for i in NODES), key=lambda broker: -broker.metric("raftmq_leader"))
