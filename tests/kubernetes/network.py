"""Stands in for a cluster's network plugin, kube-proxy and DNS, inside the sandbox of tests/package/sandbox.sh."""

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from containers import Object

PODS, SERVICES = "192.0.2", "198.51.100"
GATEWAY = f"{PODS}.1"


@dataclass
class Endpoint:
    name: str
    namespace: str
    labels: dict[str, str]
    address: str
    is_ready: bool = False


def matches(selector: Object, labels: dict[str, str]) -> bool:
    assert set(selector) <= {"matchLabels"}, f"not emulated: {selector}"
    return bool(selector.get("matchLabels", {}).items() <= labels.items())


def is_peer(peer: Object, namespace: str, source: Endpoint) -> bool:
    assert "ipBlock" not in peer, f"not emulated: {peer}"
    label = "kubernetes.io/metadata.name"
    namespaces = peer.get("namespaceSelector", {"matchLabels": {label: namespace}})
    return matches(namespaces, {label: source.namespace}) and matches(peer.get("podSelector", {}), source.labels)


def ip(*commands: str, namespace: str = "") -> None:
    subprocess.run(["ip", *(["-netns", namespace] if namespace else []), "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Network:
    """Routes between network namespaces. The one named `client` is a pod of an application."""

    def __init__(self) -> None:
        assert subprocess.check_output(["ip", "route"]) == b"", "this must run in the sandbox"
        self.endpoints: list[Endpoint] = []
        self.services: dict[str, str] = {}
        self.unused = iter(range(2, 255))
        self.rules = ""
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        Path("/etc/resolv.conf").unlink(missing_ok=True)
        self.attach("client", "applications", {})

    def attach(self, name: str, namespace: str, labels: dict[str, str]) -> Endpoint:
        """Creates a network namespace with an address that no pod has had."""
        number = next(self.unused)
        link, address = f"pod{number}", f"{PODS}.{number}"
        ip(f"netns add {name}", f"link add name {link} type veth peer name eth0 netns {name}",
           f"address add {GATEWAY} peer {address} dev {link}", f"link set dev {link} up")
        ip("link set lo up", f"address add {address} peer {GATEWAY} dev eth0", "link set eth0 up",
           f"route add default via {GATEWAY}", namespace=name)
        self.endpoints.append(Endpoint(name, namespace, labels, address))
        return self.endpoints[-1]

    def detach(self, endpoint: Endpoint) -> None:
        self.endpoints.remove(endpoint)
        ip(f"link delete dev pod{endpoint.address.rpartition('.')[2]}", f"netns delete {endpoint.name}")

    def filters(self, policy: Object) -> Iterator[str]:
        for target in (one for one in self.endpoints if matches(policy["spec"]["podSelector"], one.labels)):
            for rule in policy["spec"]["ingress"]:
                ports = ", ".join(str(port["port"]) for port in rule.get("ports", [])) or "1-65535"
                for source in self.endpoints:
                    if not rule.get("from") or any(is_peer(peer, target.namespace, source) for peer in rule["from"]):
                        yield f"ip saddr {source.address} ip daddr {target.address} tcp dport {{ {ports} }} accept"
            yield f"ip daddr {target.address} meta l4proto tcp reject with tcp reset"

    def sync(self, objects: list[Object]) -> None:
        hosts, translations = ["127.0.0.1 localhost"], []
        for service in (one for one in objects if one["kind"] == "Service"):
            spec, name = service["spec"], "{name}.{namespace}.svc".format(**service["metadata"])
            pods = [pod for pod in self.endpoints if spec["selector"].items() <= pod.labels.items()]
            pods = [pod for pod in pods if pod.is_ready or spec.get("publishNotReadyAddresses")]
            if spec.get("clusterIP") == "None":
                hosts += [f"{pod.address} {pod.name}.{name}" for pod in pods]
                continue
            address = self.services.setdefault(name, f"{SERVICES}.{len(self.services) + 1}")
            hosts.append(f"{address} {name}")
            targets = ", ".join(f"{index}: {pod.address}" for index, pod in enumerate(pods))
            choice = f"dnat to numgen random mod {len(pods)} map {{ {targets} }}"
            translations += [f"ip daddr {address} tcp dport {port['port']} {choice}" for port in spec["ports"] if pods]
        Path("/etc/hosts.new").write_text("\n".join(hosts) + "\n")
        Path("/etc/hosts.new").replace("/etc/hosts")
        rules = "\n".join([
            "flush ruleset", "table ip cluster {",
            "chain services { type nat hook prerouting priority dstnat;", *translations, "}",
            "chain policies { type filter hook forward priority filter; ct state != new accept",
            *(rule for one in objects if one["kind"] == "NetworkPolicy" for rule in self.filters(one)), "}", "}",
        ])
        if rules != self.rules:
            subprocess.run(["nft", "--file", "-"], input=rules, text=True, check=True)
            self.rules = rules
