"""Checks the rendered chart, and runs its pods without a control plane.

Called by tests/package/containers.sh inside its sandbox:  rendered.py WORK_DIR IMAGE MANIFESTS
"""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import yaml
from containers import Object, check_server
from network import Network
from pod import Pod, find

DEADLINE_S = 180
MQADMIN = ["sh", "/etc/raftmq/settings/mqadmin.sh", "--timeout", "50s"]
AS_CLIENT = ["ip", "netns", "exec", "client"]


def succeeds(mqadmin: Callable[[str], str], arguments: str) -> bool:
    try:
        mqadmin(arguments)
    except subprocess.CalledProcessError:
        return False
    return True


class Cluster:
    def __init__(self, work: Path, objects: list[Object]) -> None:
        self.work, self.objects, self.network = work, objects, Network()
        self.pods: dict[str, Pod] = {}
        self.domain = f"{objects[0]['metadata']['namespace']}.svc"

    def create(self, owner: Object, name: str) -> Pod:
        template = owner["spec"]["template"]
        metadata = template["metadata"] | {"name": name, "namespace": owner["metadata"]["namespace"]}
        pod = Pod(template | {"metadata": metadata}, self.objects, self.network, self.work, self.work / "claims" / name)
        self.network.sync(self.objects)
        return pod

    def wait_until(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            for name, pod in self.pods.items():
                assert pod.process.poll() is None, f"{name} has exited"
            assert time.monotonic() < deadline, f"not within {DEADLINE_S} s: {what}"
            time.sleep(0.5)
        print(f"ok  {what}", flush=True)

    def is_ready(self) -> bool:
        for pod in self.pods.values():
            pod.endpoint.is_ready = pod.passes("readiness")
        self.network.sync(self.objects)
        return all(pod.endpoint.is_ready for pod in self.pods.values()) and succeeds(self.admin, "status")

    def admin(self, arguments: str) -> str:
        return self.pods["namesrv-0"].container.output(MQADMIN + arguments.split())

    def publish_addresses(self) -> str:
        def shell(script: str) -> str:
            return self.pods["namesrv-0"].container.output(["sh", script])

        self.wait_until("the addresses are published", lambda: succeeds(shell, "/etc/raftmq/settings/publish-addresses.sh"))
        return self.admin("kv list --namespace CLASSIC_ADDRESS")

    def client(self, arguments: str) -> str:
        login = ["env", "MQADMIN_ACCESS_KEY=app", "MQADMIN_SECRET_KEY=app-secret", f"MQADMIN_TLS_CA={self.work}/raftmq-cluster/pki/ca.pem"]
        mqadmin = ["mqadmin", "--timeout", "50s", "-n", f"namesrv-1.namesrv.{self.domain}:9876", *arguments.split()]
        return subprocess.check_output([*AS_CLIENT, *login, *mqadmin], text=True, timeout=DEADLINE_S)

    def client_reaches(self, host: str, port: int) -> bool:
        connect = [*AS_CLIENT, "bash", "-c", f": </dev/tcp/{host}.{self.domain}/{port}"]
        return subprocess.run(connect, capture_output=True, timeout=DEADLINE_S, check=False).returncode == 0


def create_servers(cluster: Cluster, server: str, image: str) -> None:
    stateful_set, service, budget = (find(cluster.objects, kind, server) for kind in ("StatefulSet", "Service", "PodDisruptionBudget"))
    spec, monitor = stateful_set["spec"], find(cluster.objects, "ServiceMonitor", "raftmq")["spec"]
    (container,), (endpoint,) = spec["template"]["spec"]["containers"], monitor["endpoints"]
    assert container["image"] == image, f"the image is not {image}"
    labels = spec["template"]["metadata"]["labels"]
    assert labels == spec["selector"]["matchLabels"] == service["spec"]["selector"] == budget["spec"]["selector"]["matchLabels"]
    assert [claim["metadata"]["name"] for claim in spec["volumeClaimTemplates"]] == ["data"], "existing volumes need this name"
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert monitor["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items() and endpoint["port"] in ports
    for name in (f"{server}-{ordinal}" for ordinal in range(spec["replicas"])):
        cluster.pods[name] = cluster.create(stateful_set, name)
        own = cluster.pods[name].container
        program = replace(own, command=own.command[len(container["command"]):])
        check_server(program, f"{name}.{spec['serviceName']}.{cluster.domain}", set(ports.values()))
        for host in (endpoint["tlsConfig"]["serverName"], f"broker-b.{cluster.domain}"):
            own.output(["openssl", "verify", "-CAfile", "/etc/raftmq/tls/ca.pem", "-verify_hostname", host, own.environment["MQ_TLS_CERTIFICATE"]])


def run(cluster: Cluster) -> None:
    for pod in cluster.pods.values():
        pod.start()
    cluster.wait_until("the pods are ready", cluster.is_ready)
    cluster.wait_until("they are live", lambda: all(pod.passes(kind) for pod in cluster.pods.values() for kind in ("startup", "liveness")))
    published = cluster.publish_addresses()
    for group, port in (("broker-a", 10911), ("broker-b", 10921), ("broker-c", 10931)):
        assert f"{group}.{cluster.domain}:{port}" in published and cluster.client_reaches(group, port), published
    custom = f"broker-0.broker.{cluster.domain}:10911"
    cluster.admin(f"kv put --namespace CLASSIC_ADDRESS --key broker-a --value {custom}")
    cluster.admin("kv delete --namespace CLASSIC_ADDRESS --key broker-b")
    published = cluster.publish_addresses()
    assert custom in published and f"broker-b.{cluster.domain}:10921" in published, published
    assert cluster.client_reaches("raftmq", 8081) and cluster.client_reaches("namesrv-0.namesrv", 9876)
    for host, ports in (("broker-0.broker", (10912, 5557, 8082)), ("namesrv-0.namesrv", (9878, 9879))):
        assert not any(cluster.client_reaches(host, port) for port in ports), f"the NetworkPolicy exposes {host}"
    cluster.admin("createUser -u app -t Super -p app-secret")
    cluster.wait_until("a client creates a topic", lambda: succeeds(cluster.client, "topic create -t orders"))
    cluster.wait_until("it sends", lambda: succeeds(cluster.client, "send -t orders --body kept"))
    for pod in cluster.pods.values():
        pod.send(signal.SIGTERM)
    for name, pod in cluster.pods.items():
        assert pod.process.wait(DEADLINE_S) == 0, f"{name} did not stop cleanly"
        cluster.network.detach(pod.endpoint)
    for name in cluster.pods:
        cluster.pods[name] = cluster.create(find(cluster.objects, "StatefulSet", name.partition("-")[0]), name)
        cluster.pods[name].start()
    cluster.wait_until("the pods are ready at new addresses", cluster.is_ready)
    assert "kept" in cluster.client("receive -t orders -g readers --max 1 --wait 50s")


def main() -> None:
    cluster = Cluster(Path(sys.argv[1]), list(yaml.safe_load_all(Path(sys.argv[3]).read_text())))
    for server in ("namesrv", "broker"):
        create_servers(cluster, server, sys.argv[2])
    run(cluster)


if __name__ == "__main__":
    main()
