"""A local cluster of deploy/cluster.sh in one of the layouts."""

import json
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import wire

SCRIPT = Path(__file__).resolve().parents[3] / "deploy" / "cluster.sh"
LAYOUTS = {
    "three-groups": "Three broker groups",
    "one-group": "One broker group",
    "stable-address": "One broker group behind a balancer that passes resets on",
    "haproxy": "One broker group behind HAProxy",
    "gateway": "One broker group behind a gateway",
}
BROKERS = ("b1", "b2", "b3")
GATEWAY = "b4"
# The faults hit the leader of this group.
TARGET = "broker-a"
TIMEOUT_S = 120
# HAProxy 2.6 turns a reset into an orderly close, even with `option nolinger`, so Java 4 waits for its pending requests to time out.
HAPROXY = """
global
    maxconn 1000
listen brokers
    mode tcp
    bind fd@{descriptor}
    balance roundrobin
    option redispatch 1
    retries 3
    timeout connect 500ms
    timeout client 150s
    timeout server 150s
    default-server check inter 1s fall 2 rise 1
"""


def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
    return True


def run(*command: object, check: bool = True) -> str:
    words = [str(word) for word in command]
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    if check and done.returncode != 0:
        raise ChildProcessError(f"{' '.join(words)} exited with {done.returncode}: {done.stderr.strip()}")
    return done.stdout


class Cluster:
    def __init__(self, layout: str, binaries: Path, directory: Path) -> None:
        self.layout, self.binaries, self.directory = layout, binaries, directory
        self.name_servers: list[str] = []
        self.balancer: subprocess.Popen[bytes] | None = None
        self.leader = ""
        self.followers: list[str] = []
        # One remoting address for each broker group: its first leader, and a member other than `leader`.
        self.leader_addresses: dict[str, str] = {}
        self.surviving_addresses: dict[str, str] = {}

    def script(self, *arguments: str, check: bool = True) -> str:
        return run(SCRIPT, *arguments, "--dir", self.directory / "cluster", check=check)

    def mqadmin(self, *arguments: str, check: bool = True) -> str:
        return run(self.binaries / "mqadmin", "--namesrv", ",".join(self.name_servers), *arguments, check=check)

    def start(self, timers: str) -> None:
        groups = "3" if self.layout == "three-groups" else "1"
        self.script("up", "--bin", str(self.binaries), "--port-base", "auto", "--groups", groups, "--timers", timers)
        endpoints = dict(line.split("=", 1) for line in self.script("endpoints").splitlines())
        self.name_servers = endpoints["NAMES"].split(",")

    def spread_leaders(self) -> None:
        """Do at once what the brokers do by themselves some time after their start."""
        for group, node in zip(sorted(wire.broker_addresses(self.name_servers[0])), BROKERS, strict=False):
            self.mqadmin("transfer", "--broker-group", group, "--to", node, check=False)

    def await_layout(self) -> None:
        """Wait until the brokers have spread their leaders, then put the balancer or gateway in front of them."""
        if not wait_until(self.find_leaders, TIMEOUT_S):
            raise TimeoutError(f"the broker groups have no leaders on different nodes after {TIMEOUT_S} s")
        members = wire.broker_addresses(self.name_servers[0])[TARGET]
        follower_addresses = sorted(set(members.values()) - {members["0"]})
        self.surviving_addresses = self.leader_addresses | {TARGET: follower_addresses[0]}
        if self.layout == "gateway":
            self.script("add-gateway", GATEWAY)
        elif self.layout in ("stable-address", "haproxy"):
            self.start_balancer(members["0"], follower_addresses)

    def find_leaders(self) -> bool:
        status = json.loads(self.mqadmin("status", "--json", check=False) or "{}")
        leaders = {group["name"]: group["leader"] for group in status.get("broker_groups", [])}
        if not status.get("healthy") or len(set(leaders.values())) < len(leaders):
            return False
        self.leader = leaders[TARGET]
        self.followers = [node for node in BROKERS if node != self.leader]
        groups = wire.broker_addresses(self.name_servers[0])
        self.leader_addresses = {name: members.get("0", "") for name, members in groups.items()}
        # The ports ascend with the nodes, so this tells whether the routes name the same leaders.
        nodes = {name: dict(zip(sorted(set(members.values())), BROKERS, strict=False)) for name, members in groups.items()}
        return all(len(nodes.get(name, ())) == len(BROKERS) and nodes[name].get(self.leader_addresses[name]) == node for name, node in leaders.items())

    def start_balancer(self, leader: str, followers: list[str]) -> None:
        """Start a balancer that prefers the leader, which is the worst case."""
        with socket.create_server(("127.0.0.1", 0)) as listener, (self.directory / "balancer.log").open("w") as log:
            command = [sys.executable, str(Path(__file__).with_name("balancer.py")), str(listener.fileno()), leader, *followers]
            if self.layout == "haproxy":
                servers = [f"leader {leader} weight 256", *(f"follower{index} {address} weight 1" for index, address in enumerate(followers))]
                configuration = self.directory / "haproxy.cfg"
                configuration.write_text(HAPROXY.format(descriptor=listener.fileno()) + "".join(f"    server {server}\n" for server in servers))
                command = ["haproxy", "-db", "-f", str(configuration)]
            self.balancer = subprocess.Popen(command, pass_fds=[listener.fileno()], stdout=log, stderr=log)
            address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.mqadmin("kv", "put", "--namespace", "CLASSIC_ADDRESS", "--key", TARGET, "--value", address)

    def has_final_route(self, topic: str) -> bool:
        direct = self.layout in ("three-groups", "one-group")
        return all(
            route.keys() == self.leader_addresses.keys() and (route[TARGET].get("0") == self.leader_addresses[TARGET]) == direct
            for route in (wire.route(name_server, topic) for name_server in self.name_servers)
        )

    def has_new_leader(self) -> bool:
        old = self.leader_addresses[TARGET]
        return all(wire.broker_addresses(name_server).get(TARGET, {}).get("0", old) != old for name_server in self.name_servers)

    def signal(self, node: str, name: str) -> None:
        self.script("kill", node, "--signal", name)

    def is_running(self, node: str) -> bool:
        nodes = json.loads(self.script("status", "--json", check=False))["nodes"]
        return any(entry["node"] == node and entry["state"] != "dead" for entry in nodes)

    def restart_gateway(self) -> None:
        self.signal(GATEWAY, "KILL")
        self.script("start", GATEWAY)

    def start_all(self) -> None:
        self.script("start", "all")

    def close(self) -> None:
        if self.balancer:
            self.balancer.kill()
            self.balancer.wait()
        self.script("kill", "all", check=False)
        self.script("down", check=False)
