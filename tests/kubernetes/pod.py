"""Runs the container of a pod as a process in its own namespaces, with the pod's command, user, environment and volumes."""

import base64
import http.client
import os
import signal
import subprocess
from contextlib import closing
from pathlib import Path

from containers import USER, Container, Object, volume
from network import Network


def find(objects: list[Object], kind: str, name: str) -> Object:
    (found,) = (one for one in objects if (one["kind"], one["metadata"]["name"]) == (kind, name))
    return found


def project(spec: Object, objects: list[Object], path: Path) -> Path:
    """Writes the files of a ConfigMap or Secret volume as the kubelet does with `fsGroup`."""
    files, mode = {}, 0o644
    if "configMap" in spec:
        files = {name: text.encode() for name, text in find(objects, "ConfigMap", spec["configMap"]["name"])["data"].items()}
    elif "secret" in spec:
        data = find(objects, "Secret", spec["secret"]["secretName"])["data"]
        files, mode = {name: base64.b64decode(text) for name, text in data.items()}, spec["secret"]["defaultMode"]
    volume(path)
    for name, content in files.items():
        (path / name).write_bytes(content)
        (path / name).chmod(mode)
        os.chown(path / name, 0, USER)
    return path


class Pod:
    def __init__(self, pod: Object, objects: list[Object], network: Network, work: Path, data: Path) -> None:
        """Prepares the pod. `data` is the directory of its claim."""
        name, (self.spec,) = pod["metadata"]["name"], pod["spec"]["containers"]
        self.endpoint = network.attach(name, pod["metadata"]["namespace"], pod["metadata"]["labels"])
        self.log = work / f"{name}.log"
        own = work / "pods" / self.endpoint.address
        volumes = {entry["name"]: project(entry, objects, own / entry["name"]) for entry in pod["spec"]["volumes"]} | {"data": volume(data)}
        self.container = Container(
            [word.replace("$(POD_NAME)", name) for word in self.spec["command"] + self.spec.get("args", [])],
            {mount["mountPath"]: volumes[mount["name"]] for mount in self.spec["volumeMounts"]},
            {entry["name"]: entry.get("value", name).replace("$(POD_NAME)", name) for entry in self.spec["env"]},
            ["nsenter", f"--net=/run/netns/{name}"],
        )

    def start(self) -> None:
        """Starts the command as process 1 of a PID namespace."""
        command = ["unshare", "--pid", "--fork", "--mount-proc", *self.container.command_line(self.container.command)]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

    def send(self, number: signal.Signals) -> None:
        if self.process.poll() is None:
            # `unshare` outlasts SIGTERM, and waits for the command.
            os.killpg(self.process.pid, number)

    def passes(self, kind: str) -> bool:
        probe = self.spec.get(f"{kind}Probe")
        if probe is None:
            return True
        if "exec" in probe:
            return subprocess.run(self.container.command_line(probe["exec"]["command"]), capture_output=True, check=False).returncode == 0
        ports, port = {port["name"]: port["containerPort"] for port in self.spec["ports"]}, probe["httpGet"]["port"]
        try:
            with closing(http.client.HTTPConnection(self.endpoint.address, ports.get(port, port), probe.get("timeoutSeconds", 1))) as connection:
                connection.request("GET", probe["httpGet"]["path"])
                return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
