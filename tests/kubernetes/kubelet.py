"""Stands in for the scheduler and the kubelet: runs the pods that run.sh's API server has, and reports their status.

Usage:  kubelet.py WORK_DIR
"""

import http.client
import json
import shlex
import signal
import ssl
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

from containers import Object
from network import Network
from pod import Pod

CORE = "/api/v1/namespaces/raftmq"
COLLECTIONS = [
    *(f"{CORE}/{name}" for name in ("pods", "services", "configmaps", "secrets", "persistentvolumeclaims")),
    "/apis/networking.k8s.io/v1/namespaces/raftmq/networkpolicies",
]
RESTART_DELAY_S = 10
# A pod with an image from here never starts.
MISSING_REGISTRY = "missing.invalid/"
# bin/kubectl runs these scripts.
ENTRANCES = Path("/run/pods")


@dataclass
class Running:
    pod: Pod
    started: float = field(default_factory=time.monotonic)
    has_passed_startup: bool = False
    kill_at: float | None = None
    status: Object | None = None


class Kubelet:
    def __init__(self, work: Path) -> None:
        self.work, self.network = work, Network()
        self.running: dict[str, Running] = {}
        self.api = http.client.HTTPSConnection("127.0.0.1", 6443, timeout=120, context=ssl.create_default_context(cafile=work / "api.pem"))
        ENTRANCES.mkdir()

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        self.api.request(method, path, body and json.dumps(body), {"Authorization": "Bearer test", "Content-Type": kind})
        response = self.api.getresponse()
        result: Object = json.load(response)
        assert response.status < 300 or response.status in (404, 409), result
        return result

    def start(self, pod: Object, objects: list[Object]) -> None:
        name = pod["metadata"]["name"]
        if pod["spec"]["containers"][0]["image"].startswith(MISSING_REGISTRY):
            return
        claims = {one["metadata"]["name"]: one["metadata"] for one in objects if one["kind"] == "PersistentVolumeClaim"}
        data = "none"
        for entry in pod["spec"]["volumes"]:
            if "persistentVolumeClaim" in entry:
                claim = claims.get(entry["persistentVolumeClaim"]["claimName"])
                if not claim or "deletionTimestamp" in claim:
                    return
                data = claim["uid"]
        self.call("POST", f"{CORE}/pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": "sandbox"}})
        own = Pod(pod, objects, self.network, self.work, self.work / "claims" / data)
        own.start()
        (ENTRANCES / name).write_text(f'exec {shlex.join(own.container.command_line([]))} "$@"\n')
        self.running[name] = Running(own)
        print(f"kubelet: started {name} at {own.endpoint.address}", flush=True)

    def stop(self, metadata: Object) -> None:
        name = metadata["name"]
        if own := self.running.get(name):
            own.pod.endpoint.is_ready = False
            if own.kill_at is None:
                own.kill_at = time.monotonic() + metadata["deletionGracePeriodSeconds"]
                own.pod.send(signal.SIGTERM)
            elif time.monotonic() > own.kill_at:
                own.pod.send(signal.SIGKILL)
            if own.pod.process.poll() is None:
                return
            self.remove(name)
        self.call("DELETE", f"{CORE}/pods/{name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}})

    def remove(self, name: str) -> None:
        pod = self.running.pop(name).pod
        pod.send(signal.SIGKILL)
        print(f"kubelet: {name} exited with {pod.process.wait()}", flush=True)
        (ENTRANCES / name).unlink()
        self.network.detach(pod.endpoint)

    def watch(self, pod: Object, own: Running) -> None:
        name, code, endpoint = pod["metadata"]["name"], own.pod.process.poll(), own.pod.endpoint
        if code is not None and time.monotonic() > own.started + RESTART_DELAY_S:
            print(f"kubelet: restarting {name} after exit code {code}", flush=True)
            own.started = time.monotonic()
            own.pod.start()
        own.has_passed_startup = code is None and (own.has_passed_startup or own.pod.passes("startup"))
        endpoint.is_ready = own.has_passed_startup and own.pod.passes("readiness")
        status = {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": str(endpoint.is_ready)}],
            "containerStatuses": [{"name": own.pod.spec["name"], "started": own.has_passed_startup, "ready": endpoint.is_ready}],
        }
        if status != own.status:
            own.status = status
            self.call("PATCH", f"{CORE}/pods/{name}/status", {"status": status})

    def sync(self) -> None:
        lists = [self.call("GET", path) for path in COLLECTIONS]
        objects = [item | {"kind": found["kind"].removesuffix("List")} for found in lists for item in found["items"]]
        pods = {one["metadata"]["name"]: one for one in objects if one["kind"] == "Pod"}
        for name in self.running.keys() - pods.keys():
            self.remove(name)
        for name, pod in pods.items():
            if "deletionTimestamp" in pod["metadata"]:
                self.stop(pod["metadata"])
            elif name in self.running:
                self.watch(pod, self.running[name])
            else:
                self.start(pod, objects)
        self.network.sync(objects)


if __name__ == "__main__":
    kubelet = Kubelet(Path(sys.argv[1]))
    while True:
        kubelet.sync()
        time.sleep(1.5)
