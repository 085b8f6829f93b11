"""Runs `config check` for every server container, with its own user, command, environment and mounts.

Called by containers.sh inside its sandbox:  containers.py WORK_DIR IMAGE SERVICE_MONITOR
"""

import base64
import json
import os
import shlex
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

USER = 10001

Object = dict[str, Any]


@dataclass
class Container:
    command: list[str]
    # Directory on this machine by mount point.
    mounts: dict[str, Path]
    environment: dict[str, str] = field(default_factory=dict)

    def command_line(self, command: list[str]) -> list[str]:
        steps = [shlex.join(["mount", "--mkdir", "--bind", str(source), target]) for target, source in self.mounts.items()]
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--no-new-privs"]
        script = " && ".join([*steps, 'cd /var/lib/raftmq && exec "$@"'])
        return ["unshare", "--mount", "sh", "-c", script, "sh", *user, "env", "-i", "PATH=/usr/bin", *variables, *command]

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


def pod_volume(spec: Object, objects: dict[tuple[str, str], Object], path: Path) -> Path:
    """Writes the files of a ConfigMap or Secret volume as the kubelet does with `fsGroup`."""
    files, mode = {}, 0o644
    if "configMap" in spec:
        files = {name: text.encode() for name, text in objects["ConfigMap", spec["configMap"]["name"]]["data"].items()}
    elif "secret" in spec:
        data = objects["Secret", spec["secret"]["secretName"]]["data"]
        files, mode = {name: base64.b64decode(text) for name, text in data.items()}, spec["secret"]["defaultMode"]
    volume(path)
    for name, content in files.items():
        (path / name).write_bytes(content)
        (path / name).chmod(mode)
        os.chown(path / name, 0, USER)
    return path


def pod_container(stateful_set: Object, pod: str, objects: dict[tuple[str, str], Object], work: Path) -> Container:
    spec = stateful_set["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    volumes = {entry["name"]: entry for entry in spec["volumes"]}
    volumes |= {claim["metadata"]["name"]: {} for claim in stateful_set["spec"]["volumeClaimTemplates"]}
    mounts = {
        mount["mountPath"]: pod_volume(volumes[mount["name"]], objects, work / "pods" / pod / mount["name"])
        for mount in container["volumeMounts"]
    }
    environment = {entry["name"]: entry.get("value", pod).replace("$(POD_NAME)", pod) for entry in container["env"]}
    return Container([word.replace("$(POD_NAME)", pod) for word in container["command"]], mounts, environment)


def check_kubernetes(work: Path, image: str, monitor: Object) -> None:
    documents = yaml.safe_load_all((work / "kubernetes.yaml").read_text())
    objects = {(document["kind"], document["metadata"]["name"]): document for document in documents}
    (endpoint,) = monitor["spec"]["endpoints"]
    for name in ("namesrv", "broker"):
        stateful_set = objects["StatefulSet", name]
        spec, namespace = stateful_set["spec"], stateful_set["metadata"]["namespace"]
        service, budget = objects["Service", spec["serviceName"]], objects["PodDisruptionBudget", name]
        (container,) = spec["template"]["spec"]["containers"]
        assert container["image"] == image, f"the image is not {image}"
        labels = spec["template"]["metadata"]["labels"]
        assert labels == spec["selector"]["matchLabels"] == service["spec"]["selector"] == budget["spec"]["selector"]["matchLabels"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        assert ports == {port["name"]: port["port"] for port in service["spec"]["ports"]}
        assert all(container[f"{kind}Probe"]["httpGet"]["port"] in ports for kind in ("startup", "liveness", "readiness"))
        assert monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
        assert endpoint["port"] in ports
        for pod in (f"{name}-{ordinal}" for ordinal in range(spec["replicas"])):
            server = pod_container(stateful_set, pod, objects, work)
            check_server(server, f"{pod}.{spec['serviceName']}.{namespace}.svc", set(ports.values()))
            verify = ["openssl", "verify", "-CAfile", "/etc/raftmq/tls/ca.pem", "-verify_hostname", endpoint["tlsConfig"]["serverName"]]
            server.output([*verify, server.environment["MQ_TLS_CERTIFICATE"]])


def main() -> None:
    work, image = Path(sys.argv[1]), sys.argv[2]
    check_compose(work, image)
    check_kubernetes(work, image, yaml.safe_load(Path(sys.argv[3]).read_text()))


if __name__ == "__main__":
    main()
