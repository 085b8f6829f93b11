"""Starts a three-node cluster of each system, and the driver that loads it."""

import json
import re
import secrets
import shlex
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from cases import Options
from processes import BenchError, Child, Command, free_ports, run, wait_until

ROOT = Path(__file__).resolve().parents[1]
HOST = "127.0.0.1"
NODES = (0, 1, 2)
# Every node has a change of users or rules within this time.
ACL_PROPAGATION_S = 5
# A fleet stands for other machines. These settings save a third of its CPU time.
FLEET_ENV = {"TOKIO_WORKER_THREADS": "1", "GLIBC_TUNABLES": "glibc.malloc.tcache_count=2000:glibc.malloc.mxfast=0:glibc.malloc.hugetlb=1"}
# The default of `mqadmin updateTopic` for each broker group, in RaftMQ and in RocketMQ.
QUEUES = "8"
DAY_MS = 86_400_000


@dataclass
class Cluster:
    brokers: list[int]
    # Starts a run with the given arguments, and returns the process that prints its result.
    drive: Callable[[ExitStack, list[str]], Child]
    options: Options
    name_servers: list[int] = field(default_factory=list)
    proxies: list[int] = field(default_factory=list)
    # For the Java application.
    create_topic: Callable[[str], object] | None = None
    grpc_address: str = ""
    # Returns the index that a node of the first broker group has applied.
    applied: Callable[[str], int] | None = None
    # Returns the leader and the term of each of RaftMQ's broker groups.
    leaders: Callable[[], list[tuple[str, int]]] = list
    # Runs RaftMQ's mqadmin.
    admin: Callable[..., str] | None = None
    # Runs deploy/cluster.sh on a cluster of RaftMQ.
    script: Callable[..., str] | None = None
    # The servers' JVMs. They are warmed up once, and frozen with SIGSTOP between their turns.
    jvms: list[int] = field(default_factory=list)
    warm_up_floor_s: float = 0
    warm_up_in_flight: tuple[int, ...] = ()
    # Waits until the cluster has recovered from a freeze.
    await_recovery: Callable[[], None] = lambda: None
    # Connections with 1 MiB or more in flight. Otherwise every system is fastest with one.
    bulk_connections: int = 1


@dataclass
class Site:
    """What a cluster is started from. Closing `stack` stops it."""

    stack: ExitStack
    directory: Path
    installed: Path
    mqbench: Path
    broker_groups: int
    # KEY=VALUE for RaftMQ's brokers.
    settings: tuple[str, ...] = ()
    # The heap that a RocketMQ broker may grow to.
    heap_max: str = "1g"

    def start(self, name: str, command: Command, env: dict[str, str] | None = None) -> Child:
        return Child(self.stack, command, self.directory / f"{name}.log", env=env)

    def driver(self, program: Path, env: dict[str, str] | None = None) -> Callable[[ExitStack, list[str]], Child]:
        def start(stack: ExitStack, arguments: list[str]) -> Child:
            lean = FLEET_ENV if arguments[0] == "shared" else {}
            return Child(stack, [program, *arguments], self.directory / "driver.log", driver=True, env=(env or {}) | lean)

        return start

    def properties(self, name: str, settings: dict[str, object]) -> Path:
        path = self.directory / f"{name}.properties"
        path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return path


def install(name: str) -> Path:
    peer = name.removesuffix("-safe").removesuffix("-shipped")
    done = subprocess.run([ROOT / "bench" / "install.sh", peer], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        raise BenchError(f"cannot install {peer}")
    return Path(done.stdout.strip())


def resident(driver: Child) -> Callable[[ExitStack, list[str]], Child]:
    """Return the `drive` of a driver that keeps running and reads a line of arguments for each run."""
    def drive(_stack: ExitStack, arguments: list[str]) -> Child:
        driver.write_line(" ".join(arguments))
        return driver

    return drive


def create_user(site: Site, mqadmin: Command, admin: dict[str, str]) -> dict[str, str]:
    """Create an ordinary user who may use only mqbench's topics and groups, and return mqbench's environment for it."""
    user, secret, file = "bench", secrets.token_hex(16), site.directory / "bench.secret"
    file.touch(mode=0o600)
    file.write_text(secret)
    run(*mqadmin, "createUser", "-u", user, "--password-file", file, env=admin)
    run(*mqadmin, "createAcl", "-s", f"User:{user}", "-r", "Topic:bench-*,Group:bench-*", "-a", "Pub,Sub,Create,Update", "-d", "Allow", env=admin)
    time.sleep(ACL_PROPAGATION_S)
    return {"MQBENCH_ACCESS_KEY": user, "MQBENCH_SECRET_KEY": secret, "MQBENCH_TLS_CA": admin["MQADMIN_TLS_CA"]}


def cluster_script(directory: Path, *arguments: str | Path, check: bool = True) -> str:
    return run("bash", ROOT / "deploy" / "cluster.sh", *arguments, "--dir", directory / "cluster", check=check)


def follower_access_point(client_addresses: str, leader: str) -> str:
    """Return one follower, by host name.

    With an IP address, the Java gRPC client is routed to all members and picks one at random, so only some samples would include forwarding.
    """
    follower = next(address for number, address in enumerate(client_addresses.split(","), 1) if f"b{number}" != leader)
    return follower.replace(HOST, "localhost")


def raftmq(site: Site, *, secure: bool = False) -> Cluster:
    script = partial(cluster_script, site.directory)
    site.stack.callback(script, "down", check=False)
    site.stack.callback(script, "kill", "all", check=False)
    options = [word for setting in site.settings for word in ("--set", setting)] + (["--secure"] if secure else [])
    script("up", "--bin", site.installed, "--port-base", "auto", "--groups", str(site.broker_groups), *options)
    endpoints = dict(line.split("=", 1) for line in script("endpoints").splitlines())
    name_servers = endpoints["NAMES"]
    mqadmin = (site.installed / "mqadmin", "--namesrv", name_servers)
    exports = shlex.split((site.directory / "cluster" / "security" / "admin.env").read_text(), comments=True) if secure else []
    admin = dict(word.split("=", 1) for word in exports if word != "export")
    driver = site.driver(site.mqbench, create_user(site, mqadmin, admin) if secure else None)

    def broker_groups() -> Any:
        return json.loads(run(*mqadmin, "status", "--json", check=False, env=admin) or "{}").get("broker_groups", [])

    def applied(node: str) -> int:
        members = (member for group in broker_groups()[:1] for member in group["members"])
        return next((member.get("applied") or 0 for member in members if member["node"] == node), 0)

    def spread_leaders() -> list[str]:
        """Do at once what the brokers would do by themselves in the middle of a measurement. Return the leaders once they are spread."""
        groups = broker_groups()
        if len({group["leader"] for group in groups} - {None}) == site.broker_groups:
            return [group["leader"] for group in groups]
        for number, group in enumerate(groups, 1):
            run(*mqadmin, "transfer", "--broker-group", group["name"], "--to", f"b{number}", check=False, env=admin)
        return []

    leaders = wait_until("a leader of each broker group on its own node", spread_leaders)
    pids = {node["node"]: node["pid"] for node in json.loads(script("status", "--json", check=False))["nodes"]}
    return Cluster([pids[f"b{i + 1}"] for i in NODES], driver, {"address": name_servers}, [pids[f"n{i + 1}"] for i in NODES],
                   create_topic=lambda topic: run(*mqadmin, "updateTopic", "-t", topic, "-r", QUEUES, "-w", QUEUES, env=admin),
                   grpc_address=follower_access_point(endpoints["CLIENTS"], leaders[0]), applied=applied,
                   leaders=lambda: [(group["leader"], group["term"]) for group in broker_groups()], script=script,
                   admin=partial(run, *mqadmin, env=admin))


def bare(site: Site) -> Cluster:
    followers = [site.start(f"follower{i}", [site.mqbench, "bare-log", f"follower{i}.data"]) for i in (1, 2)]
    addresses = [follower.await_log("listening on ") for follower in followers]
    leader = site.start("leader", [site.mqbench, "bare-log", "leader.data", "--followers", *addresses])
    options: Options = {"address": leader.await_log("listening on "), "protocol": "bare"}
    return Cluster([member.pid for member in (leader, *followers)], site.driver(site.mqbench), options)


def nats(site: Site) -> Cluster:
    addresses = [f"{HOST}:{port}" for port in free_ports(6)]
    clients, routes = addresses[:3], addresses[3:]
    servers = []
    for i in NODES:
        config = site.directory / f"nats{i}.conf"
        config.write_text(json.dumps({
            "server_name": f"nats{i}",
            "listen": clients[i],
            "jetstream": {"store_dir": f"nats{i}", "sync_interval": "always"},
            "cluster": {"name": "bench", "listen": routes[i], "routes": [f"nats://{route}" for route in routes]},
        }, indent=1))
        servers.append(site.start(f"nats{i}", [site.installed / "nats-server", "--config", config]))
    for server in servers:
        server.await_log("Server is ready")
    return Cluster([server.pid for server in servers], site.driver(site.installed / "driver"), {"address": ",".join(clients)})


def kafka(site: Site) -> Cluster:
    addresses = [f"{HOST}:{port}" for port in free_ports(6)]
    clients, controllers = addresses[:3], addresses[3:]
    logging = site.properties("log4j2", {
        "rootLogger.level": "INFO", "rootLogger.appenderRef.console.ref": "console",
        "appender.console.type": "Console", "appender.console.name": "console", "appender.console.target": "SYSTEM_ERR",
    })
    java = ["java", "-cp", f"{site.installed}/lib/*:{site.installed}/classes", f"-Dlog4j2.configurationFile={logging}"]
    # The options of kafka-server-start.sh.
    tuning = ["-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35",
              "-XX:+ExplicitGCInvokesConcurrent", "-XX:MaxInlineLevel=15"]
    configs = [site.properties(f"kafka{i}", {
        "process.roles": "broker,controller",
        "node.id": i,
        "controller.quorum.voters": ",".join(f"{node}@{controllers[node]}" for node in NODES),
        "listeners": f"PLAINTEXT://{clients[i]},CONTROLLER://{controllers[i]}",
        "controller.listener.names": "CONTROLLER",
        "log.dirs": site.directory / f"kafka{i}",
        "log.flush.interval.messages": 1,
    }) for i in NODES]
    for config in configs:
        run(*java, "-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format", "--cluster-id", "cmFmdG1xLWJlbmNobWFyaw", "--config", config)
    brokers = [site.start(config.stem, [*java, *tuning, "kafka.Kafka", config]) for config in configs]
    for broker in brokers:
        broker.await_log("Kafka Server started")
    driver = Child(site.stack, [*java, "-Xms512m", "-Xmx512m", "KafkaDriver"], site.directory / "driver.log", driver=True)
    pids = [broker.pid for broker in brokers]
    # A JVM compiles a method after a number of calls, and Kafka makes the most calls with small batches.
    return Cluster(pids, resident(driver), {"address": ",".join(clients)},
                   jvms=pids, warm_up_floor_s=100, warm_up_in_flight=(1024, 1, 16), bulk_connections=4)


def rocketmq(site: Site, durability: dict[str, object], *, with_proxy: bool = False) -> Cluster:
    def launch(name: str, heap: list[str], main: str, *arguments: str | Path) -> Child:
        home = site.directory / name
        home.mkdir()
        opens = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in ("java.nio", "java.lang", "sun.nio.ch", "jdk.internal.misc", "jdk.internal.ref")]
        java = ["java", *heap, "-XX:+UseG1GC", *opens, f"-Duser.home={home}", f"-Djava.io.tmpdir={home}", "-cp", f"{site.installed}/lib/*"]
        return site.start(name, [*java, f"org.apache.rocketmq.{main}", *arguments], {"ROCKETMQ_HOME": str(home)})

    def start(name: str, heap: list[str], main: str, settings: dict[str, object]) -> Child:
        # A freeze must not look like a failure: a new master would have a JVM that has never handled a send.
        common: dict[str, object] = {
            "bindAddress": HOST, "serverChannelMaxIdleTimeSeconds": 0, "clientChannelMaxIdleTimeSeconds": 0, "clientCloseSocketIfTimeout": "false",
            "scanNotActiveBrokerInterval": DAY_MS, "controllerHeartBeatTimeoutMills": DAY_MS, "haHousekeepingInterval": DAY_MS,
        }
        return launch(name, heap, main, "-c", site.properties(name, common | settings))

    def mqadmin(*arguments: str) -> str:
        """Return the output. The exit status is 0 after most failures."""
        return run("java", "-XX:TieredStopAtLevel=1", f"-Duser.home={site.directory}", f"-Drocketmq.home.dir={site.directory}",
                   "-cp", f"{site.installed}/lib/*", "org.apache.rocketmq.tools.command.MQAdminStartup", *arguments, "-n", address, check=False)

    def await_replicas() -> None:
        def in_sync() -> bool:
            state = dict(re.findall(r"#(\w+)\t(.*)", mqadmin("getSyncStateSet", "-a", f"{HOST}:{controller_ports[0]}", "-b", "broker-a")))
            if int(state.get("MasterEpoch", 1)) > 1:
                raise BenchError("RocketMQ has elected another master, which is not warm")
            return state.get("SyncStateSetNums") == str(len(NODES))

        wait_until("RocketMQ's replicas to be in sync", in_sync)

    def create_topic(topic: str) -> None:
        # The proxy accepts only topics that have a type.
        arguments = ("updateTopic", "-c", "DefaultCluster", "-t", topic, "-r", QUEUES, "-w", QUEUES, "-a", "+message.type=NORMAL")
        wait_until(f"RocketMQ to create the topic {topic}", lambda: "success" in mqadmin(*arguments))

    # Five ports for each node, and two for the proxy. A broker also listens two below its port.
    *ports, grpc_port, proxy_port = free_ports(17)
    address = f"{HOST}:{ports[0]}"
    name_ports, controller_ports, replication_ports, broker_ports = ports[0::5], ports[1::5], ports[3::5], ports[4::5]
    name_servers = [start(f"namesrv{i}", ["-Xms128m", "-Xmx512m"], "namesrv.NamesrvStartup", {
        "listenPort": name_ports[i],
        "enableControllerInNamesrv": "true",
        "controllerDLegerGroup": "controllers",
        "controllerDLegerPeers": ";".join(f"c{node}-{HOST}:{controller_ports[node]}" for node in NODES),
        "controllerDLegerSelfId": f"c{i}",
        "controllerStorePath": site.directory / f"namesrv{i}" / "controller",
    }) for i in NODES]
    for name_server in name_servers:
        name_server.await_log("boot success")
    brokers = [start(f"broker{i}", ["-Xms1g", f"-Xmx{site.heap_max}", "-XX:MaxDirectMemorySize=1g"], "broker.BrokerStartup", {
        "brokerName": "broker-a",
        "brokerIP1": HOST,
        "brokerIP2": HOST,
        "listenPort": broker_ports[i],
        "haListenPort": replication_ports[i],
        "namesrvAddr": ";".join(f"{HOST}:{port}" for port in name_ports),
        "enableControllerMode": "true",
        "controllerAddr": ";".join(f"{HOST}:{port}" for port in controller_ports),
    } | durability) for i in NODES]
    for broker in brokers:
        broker.await_log("boot success")
    await_replicas()
    proxies = []
    if with_proxy:
        config = site.directory / "proxy.json"
        config.write_text(json.dumps({"proxyMode": "cluster", "namesrvAddr": address, "grpcServerPort": grpc_port, "remotingListenPort": proxy_port}))
        proxies.append(launch("proxy", ["-Xms1g", "-Xmx1g"], "proxy.ProxyStartup", "-pc", config))
        proxies[0].await_log("startup successfully")
    options: Options = {"address": address, "protocol": "remoting"}
    return Cluster([broker.pid for broker in brokers], site.driver(site.mqbench), options, [server.pid for server in name_servers],
                   [proxy.pid for proxy in proxies], create_topic, f"{HOST}:{grpc_port}" if with_proxy else "",
                   jvms=[server.pid for server in (*name_servers, *brokers, *proxies)], warm_up_floor_s=150,
                   warm_up_in_flight=(16, 1024, 128), await_recovery=await_replicas, bulk_connections=4)


START: dict[str, Callable[[Site], Cluster]] = {
    "raftmq": raftmq,
    "raftmq-secure": lambda site: raftmq(site, secure=True),
    "previous": raftmq,
    "bare": bare,
    "nats": nats,
    "rocketmq-safe": lambda site: rocketmq(site, {"flushDiskType": "SYNC_FLUSH", "allAckInSyncStateSet": "true", "minInSyncReplicas": 2}),
    "rocketmq-shipped": lambda site: rocketmq(site, {}),
    "rocketmq-proxy": lambda site: rocketmq(site, {}, with_proxy=True),
    "kafka": kafka,
}
