"""Runs `config check` for every server of the compose file, with its own user, command, environment and mounts.

Called by containers.sh inside its sandbox:  containers.py WORK_DIR IMAGE
"""

import json
import os
import shlex
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

USER = 10001

Object = dict[str, Any]


@dataclass
class Container:
    command: list[str]
    # Directory on this machine by mount point.
    mounts: dict[str, Path]
    environment: dict[str, str] = field(default_factory=dict)
    # The command that enters its network namespace.
    network: list[str] = field(default_factory=list)

    def command_line(self, command: list[str]) -> list[str]:
        steps = [shlex.join(["mount", "--mkdir", "--bind", str(source), target]) for target, source in self.mounts.items()]
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--no-new-privs"]
        script = " && ".join([*steps, 'cd /var/lib/raftmq && exec "$@"'])
        return [*self.network, "unshare", "--mount", "sh", "-c", script, "sh", *user, "env", "-i", "PATH=/usr/bin", *variables, *command]

    def output(self, command: list[str]) -> str:
        return subprocess.check_output(self.command_line(command), text=True, timeout=60)


def volume(path: Path) -> Path:
    path.mkdir(parents=True, exist_ok=True)
    os.chown(path, USER, USER)
    return path


def check_server(container: Container, host: str, ports: set[int] | None = None) -> None:
    """Checks the settings, that they are secure, and that they belong to `host`, which exposes `ports`."""
    program, *options = container.command
    container.output([program, "config", "check", *options])
    settings = tomllib.loads(container.output(["cat", options[-1]]))
    for table in ("tls", "node_tls", "auth"):
        assert settings[table]["mode"] == "required", f"{host}: [{table}] is not required"
    assert str(Path(settings["data"]).parent) in container.mounts, f"{host}: the data is not on a volume"
    members = settings["broker"]["group"][0]["members"] if program == "mqbroker" else settings["name"]["members"]
    own = next(member for member in members if member["node"] == settings["node"])
    addresses = [own[kind] for kind in ("raft", "api", "client") if kind in own]
    assert {address.rpartition(":")[0] for address in addresses} == {host}, f"{host} has the settings of {own}"
    addresses += [port["listen"] for port in settings.get("remoting", {}).get("port", [])]
    used = {int(address.rpartition(":")[2]) for address in addresses}
    assert ports is None or used <= ports, f"{host} does not expose {used - ports}"
    print(f"ok  {host}")


def compose_container(service: Object, volumes: Path) -> Container:
    mounts = {
        mount["target"]: volume(volumes / mount["source"]) / mount.get("volume", {}).get("subpath", "")
        for mount in service["volumes"]
    }
    words = (service.get("entrypoint") or []) + service["command"]
    return Container([word.replace("$$", "$") for word in words], mounts)


def check_compose(work: Path, image: str) -> None:
    services = json.loads((work / "compose.json").read_text())["services"]
    assert {service["image"] for service in services.values()} == {image}, f"the image is not {image}"
    containers = {name: compose_container(service, work / "volumes") for name, service in services.items()}
    # Compose runs it at every start.
    for _ in range(2):
        containers["init"].output(containers["init"].command)
    assert "Usage:" in containers["admin"].output([*containers["admin"].command, "--help"])
    servers = [name for name, service in services.items() if "healthcheck" in service]
    assert len(servers) == 6, servers
    for name in servers:
        check_server(containers[name], name)


if __name__ == "__main__":
    check_compose(Path(sys.argv[1]), sys.argv[2])
