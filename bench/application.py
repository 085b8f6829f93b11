"""Starts the Java application, and connects it to one cluster after another."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from cases import Client
from processes import START_TIMEOUT_S, Child
from schedule import Turn
from systems import Cluster, resident

# As in ApplicationDriver.java.
TOPIC = "orders"
WARM_UP_FLOOR_S = 90


class Driver(NamedTuple):
    # The argument of install.sh.
    package: str
    main_class: str


DRIVERS: dict[Client, Driver] = {"remoting": Driver("rocketmq", "RemotingDriver"), "grpc": Driver("grpc", "GrpcDriver")}


def packages(turns: list[Turn]) -> list[str]:
    """Return the packages of the Java clients that the turns use."""
    return sorted({DRIVERS[turn.client].package for turn in turns if turn.client in DRIVERS})


class Application:
    def __init__(self, stack: ExitStack, directory: Path, client: Client, installed: dict[str, Path]) -> None:
        package, main_class = DRIVERS[client]
        java = ["java", "-Xms1g", "-Xmx1g", f"-Duser.home={directory}", "-cp", f"{installed[package]}/lib/*:{installed[package]}/classes"]
        self.client = client
        self.driver = Child(stack, [*java, main_class], directory / "application.log", driver=True)

    @contextmanager
    def connected(self, cluster: Cluster) -> Iterator[Cluster]:
        """Yield the cluster with this application as its driver."""
        address = cluster.grpc_address if self.client == "grpc" else cluster.options["address"]
        yield replace(cluster, drive=resident(self.driver), options={"address": address})
        self.driver.write_line(f"disconnect --address {address}")
        if (line := self.driver.read_line(START_TIMEOUT_S)) != "disconnected":
            raise self.driver.failure(f"printed {line!r} instead of 'disconnected'")
