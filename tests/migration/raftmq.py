"""The RaftMQ cluster that a case migrates to: three hosts that run from the unchanged files of `mqadmin init`."""

import base64
import shlex
import ssl
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from case import DEADLINE_S, Run, wait_until
from hosts import NETWORK, Server, create_host
from mqadmin import Invocation, Mqadmin
from processes import run as execute
from rocketmq import ADMIN, APPLICATION, RocketMQ

from remoting import Client

HOSTS = [f"{NETWORK}.{number}" for number in (1, 2, 3)]
LOAD_BALANCER = f"{NETWORK}.4"


class RaftMQ:
    """Starts the cluster that `migrate check` proposes, or the one that the arguments `init` describe, and waits for it."""

    def __init__(self, run: Run, source: RocketMQ, *, init: Sequence[str] = (), extra: Sequence[str] = (), timers: str = "wan", users: bool = True,
                 broker_options: Sequence[str] = (), backup: Path | None = None, restored: Sequence[str] = ()) -> None:
        self.run, self.source, self.broker_options = run, source, broker_options
        self.directory = run.directory / f"raftmq-{len(list(run.directory.glob('raftmq-*'))) + 1}"
        self.directory.mkdir()
        self.files = self.directory / "init"
        # A restored broker group has one member.
        hosts = HOSTS[:1] if backup else HOSTS
        self.address = ";".join(f"{host}:9876" for host in hosts)
        self.mqadmin = Mqadmin(run, source)
        init = init or self.mqadmin.check("--hosts", ",".join(HOSTS))["init"][1:]
        self.mqadmin(*init, *extra, "--dir", self.files, "--config-dir", self.directory / "etc", "--data-dir", self.directory / "var", "--timers", timers)
        self.name_servers: dict[str, Server] = {}
        self.brokers: dict[str, Server] = {}
        for host in hosts:
            self.start_host(host, backup, restored)
        if LOAD_BALANCER in extra:
            self.start_load_balancer()
        self.mqadmin("host", "bootstrap", "--dir", self.files)
        self.mqadmin.environment |= dict(word.split("=", 1) for word in shlex.split((self.files / "admin.env").read_text(), comments=True) if "=" in word)
        self.mqadmin.options = ["-n", self.address]
        self.await_health()
        if source.acl and users:
            self.copy_users()

    def start_host(self, host: str, backup: Path | None, restored: Sequence[str]) -> None:
        settings = self.directory / "etc"
        prefix = create_host(self.run, host, {settings: self.files / "hosts" / host, self.directory / "var": self.directory / "data" / host})
        for role in restored:
            execute(*prefix, self.run.binaries / f"mq{role}", "restore", "-c", settings / f"{role}.toml", "--from", backup)
        for role, port, servers in (("namesrv", 9876, self.name_servers), ("broker", 10911, self.brokers)):
            command = [*prefix, self.run.binaries / f"mq{role}", "-c", settings / f"{role}.toml", *(self.broker_options if role == "broker" else ())]
            servers[host] = Server(self.run, f"{host}:{port}", command, self.directory / f"{role}-{host}")

    def start_load_balancer(self) -> None:
        script = 'nft -f "$0/haproxy.nft"; exec haproxy -db -f "$0/haproxy.cfg"'
        Server(self.run, LOAD_BALANCER, [*create_host(self.run, LOAD_BALANCER, {}), "sh", "-ec", script, self.files], self.directory / "haproxy")

    def await_health(self) -> None:
        """Wait until nothing is wrong, except that an interrupted command has paused deliveries."""
        def is_healthy() -> bool:
            reports = self.mqadmin("--json", "status", status=None).lines
            return bool(reports) and all("mqadmin migrate" in text for text in reports[-1]["complaints"])

        wait_until("RaftMQ to be healthy", is_healthy, interval_s=1)

    def get(self, port: int, path: str, logs_in: bool = True) -> tuple[int, str]:
        """Return the status and the body of an HTTPS request to the first broker."""
        environment = self.mqadmin.environment
        login = base64.b64encode("{MQADMIN_ACCESS_KEY}:{MQADMIN_SECRET_KEY}".format_map(environment).encode()).decode()
        context = ssl.create_default_context(cafile=environment["MQADMIN_TLS_CA"])
        with closing(HTTPSConnection(HOSTS[0], port, timeout=DEADLINE_S, context=context)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Basic {login}"} if logs_in else {})
            response = connection.getresponse()
            return response.status, response.read().decode()

    def copy_users(self) -> None:
        if not self.source.is_version_5:
            self.mqadmin("importAcl", self.source.directory / "broker-a" / "conf" / "plain_acl.yml")
            return
        self.mqadmin("createUser", "-u", ADMIN[0], "-p", ADMIN[1], "-t", "Super")
        self.mqadmin("createUser", "-u", APPLICATION[0], "-p", APPLICATION[1])
        self.mqadmin("createAcl", "-s", f"User:{APPLICATION[0]}", "-r", "Topic:*,Group:*", "-a", "Pub,Sub,Get", "-d", "Allow")

    def name_client(self) -> Client:
        return Client(next(server.address for server in self.name_servers.values() if server.is_running()), self.source.credentials)

    def clients(self) -> dict[str, Client]:
        """Return a client for the leader of each broker group."""
        return {name: Client(address, self.source.credentials) for name, address in sorted(self.name_client().masters().items())}

    def leader(self, group: str | None = None) -> Server:
        """Return the broker that leads a broker group, by default the first."""
        def find() -> str | None:
            groups = self.mqadmin("--json", "status", status=None).lines[-1]["broker_groups"]
            return next(entry["leader"] for entry in groups if group in (None, entry["name"]))

        return self.brokers[HOSTS[int(wait_until("a leader", find).removeprefix("b")) - 1]]

    def spawn_migrate(self, command: str, *arguments: object) -> Invocation:
        """Start `mqadmin --json migrate`. The command `start` gets RocketMQ's address and the run's route refresh interval."""
        if command == "start":
            arguments += ("--from", self.source.address)
            if self.run.fast:
                arguments += ("--route-refresh", f"{self.run.route_refresh_s}s")
        return self.mqadmin.spawn("--json", "migrate", command, *arguments)

    def migrate(self, command: str, *arguments: object, status: int | None = 0) -> Invocation:
        return self.spawn_migrate(command, *arguments).wait(status)

    def status(self) -> dict[str, Any]:
        return self.migrate("status").lines[-1]

    def stages(self) -> dict[str, str]:
        return {entry["topic"]: entry["stage"] for entry in self.status()["topics"]}
