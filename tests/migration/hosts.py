"""A private network of hosts, each with its own ports and mounts, and the servers that run in it."""

import os
import socket
from pathlib import Path

from case import Run, expect
from processes import Child, Command
from processes import run as execute

NETWORK = "192.0.2"
# RocketMQ, the applications and mqadmin run here.
LOCAL = f"{NETWORK}.10"


def create_network() -> None:
    expect(os.getpid() == 1, "run this through tests/migration/run.sh, which isolates it")
    # Clients resolve the machine's name, and there is no DNS here.
    socket.sethostname("localhost")
    # By default a bridge takes the lowest MAC address of its ports, which changes when one is removed.
    execute("sh", "-ec", f"""ip link set lo up; ip link add name lan address 02:00:00:00:00:10 type bridge
                             ip address add {LOCAL}/24 dev lan; ip link set lan up""")
    # A bridge without ports has no carrier. Java 5 would then put 127.0.0.1 in its client id, which names a broadcasting consumer's offset file.
    execute("sh", "-ec", "ip link add name idle type veth peer name idle-peer; ip link set idle master lan up; ip link set idle-peer up")


def create_host(run: Run, address: str, mounts: dict[Path, Path]) -> list[str]:
    """Return the prefix that runs a command on a new host. `mounts` maps its mount points to their contents."""
    holder = Child(run.stack, ["unshare", "--net", "--mount", "sh", "-c", "echo ready; exec sleep infinity"], run.directory / "hosts.log", driver=True)
    holder.read_line(60)
    link, prefix = f"host{holder.pid}", ["nsenter", "--target", str(holder.pid), "--net", "--mount"]
    # A later host with this address gets the same MAC address, so that ARP caches stay valid.
    mac = "02:00:" + socket.inet_aton(address).hex(":")
    execute("sh", "-ec", f"ip link add name {link} type veth peer name eth0 address {mac} netns {holder.pid}; ip link set {link} master lan up")
    run.stack.callback(execute, "ip", "link", "delete", link)
    execute(*prefix, "sh", "-ec", f"ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up")
    for point, content in mounts.items():
        point.mkdir(parents=True, exist_ok=True)
        content.mkdir(parents=True, exist_ok=True)
        execute(*prefix, "mount", "--bind", content, point)
    return prefix


class Server:
    """A process that starts at once and can be restarted. It is ready when it has printed `ready_text`."""

    def __init__(self, run: Run, address: str, command: Command, log: Path, ready_text: str = "") -> None:
        self.run, self.address, self.command, self.log, self.ready_text = run, address, command, log, ready_text
        self.starts = 0
        self.launch()

    def launch(self) -> None:
        self.starts += 1
        self.run.log(f"starting {self.log.name}")
        self.child = Child(self.run.stack, self.command, Path(f"{self.log}.{self.starts}.log"))

    def await_ready(self) -> None:
        if self.ready_text:
            self.child.await_log(self.ready_text)

    def start(self) -> None:
        self.launch()
        self.await_ready()

    def is_running(self) -> bool:
        return self.child.process.poll() is None

    def kill(self) -> None:
        self.run.log(f"killing {self.log.name}")
        self.child.process.kill()
        self.child.process.wait(60)

    def stop(self) -> None:
        self.run.log(f"stopping {self.log.name}")
        self.child.process.terminate()
        self.child.process.wait(180)
