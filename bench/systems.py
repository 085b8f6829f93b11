"""Starts a three-node cluster of each system, and the driver that loads it."""

import json
import secrets
import shlex
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from cases import Options
from processes import BenchError, Child, Command, free_ports, run, wait_until

ROOT = Path(__file__).resolve().parents[1]
HOST = "127.0.0.1"
NODES = (0, 1, 2)
# Every node has a change of users or rules within this time.
ACL_PROPAGATION_S = 5


@dataclass
class Cluster:
    brokers: list[int]
    # Starts a run with the given arguments, and returns the process that prints its result.
    drive: Callable[[ExitStack, list[str]], Child]
    options: Options
    name_servers: list[int] = field(default_factory=list)
    # Seconds of load until the JVMs have compiled their hot paths, on two cores.
    jvm_warm_up_s: float = 0
    warm_up_in_flight: tuple[int, ...] = ()
    # Whether the cluster recovers from SIGSTOP, and so can stay warm between rounds.
    freezable: bool = False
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

    def start(self, name: str, command: Command, env: dict[str, str] | None = None) -> Child:
        return Child(self.stack, command, self.directory / f"{name}.log", env=env)

    def driver(self, program: Path, env: dict[str, str] | None = None) -> Callable[[ExitStack, list[str]], Child]:
        return lambda stack, arguments: Child(stack, [program, *arguments], self.directory / "driver.log", driver=True, env=env)

    def properties(self, name: str, settings: dict[str, object]) -> Path:
        path = self.directory / f"{name}.properties"
        path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return path


def install(system: str) -> Path:
    peer = system.partition("-")[0]
    done = subprocess.run([ROOT / "bench" / "install.sh", peer], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        raise BenchError(f"cannot install {peer}")
    return Path(done.stdout.strip())


def create_user(site: Site, mqadmin: Command, admin: dict[str, str]) -> dict[str, str]:
    """Create an ordinary user who may use only mqbench's topics and groups, and return mqbench's environment for it."""
    user, secret, file = "bench", secrets.token_hex(16), site.directory / "bench.secret"
    file.touch(mode=0o600)
    file.write_text(secret)
    run(*mqadmin, "createUser", "-u", user, "--password-file", file, env=admin)
    run(*mqadmin, "createAcl", "-s", f"User:{user}", "-r", "Topic:bench-*,Group:bench-*", "-a", "Pub,Sub,Create,Update", "-d", "Allow", env=admin)
    time.sleep(ACL_PROPAGATION_S)
    return {"MQBENCH_ACCESS_KEY": user, "MQBENCH_SECRET_KEY": secret, "MQBENCH_TLS_CA": admin["MQADMIN_TLS_CA"]}


def raftmq(site: Site, *, secure: bool = False) -> Cluster:
    def script(*arguments: str | Path, check: bool = True) -> str:
        return run("bash", ROOT / "deploy" / "cluster.sh", *arguments, "--dir", site.directory / "cluster", check=check)

    site.stack.callback(script, "down", check=False)
    site.stack.callback(script, "kill", "all", check=False)
    script("up", "--bin", site.installed, "--port-base", "auto", "--groups", str(site.broker_groups), *(["--secure"] if secure else []))
    name_servers = dict(line.split("=", 1) for line in script("endpoints").splitlines())["NAMES"]
    mqadmin = (site.installed / "mqadmin", "--namesrv", name_servers)
    exports = shlex.split((site.directory / "cluster" / "security" / "admin.env").read_text(), comments=True) if secure else []
    admin = dict(word.split("=", 1) for word in exports if word != "export")
    driver = site.driver(site.mqbench, create_user(site, mqadmin, admin) if secure else None)

    def leaders_are_spread() -> bool:
        """Do at once what the brokers would do by themselves in the middle of a measurement."""
        groups = json.loads(run(*mqadmin, "status", "--json", check=False, env=admin) or "{}").get("broker_groups", [])
        if len({group["leader"] for group in groups} - {None}) == site.broker_groups:
            return True
        for number, group in enumerate(groups, 1):
            run(*mqadmin, "transfer", "--broker-group", group["name"], "--to", f"b{number}", check=False, env=admin)
        return False

    wait_until("a leader of each broker group on its own node", leaders_are_spread)
    pids = {node["node"]: node["pid"] for node in json.loads(script("status", "--json", check=False))["nodes"]}
    return Cluster([pids[f"b{i + 1}"] for i in NODES], driver, {"address": name_servers}, [pids[f"n{i + 1}"] for i in NODES])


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

    def drive(_stack: ExitStack, arguments: list[str]) -> Child:
        driver.write_line(" ".join(arguments))
        return driver

    # A JVM compiles a method after a number of calls, and Kafka makes the most calls with small batches.
    return Cluster([broker.pid for broker in brokers], drive, {"address": ",".join(clients)},
                   jvm_warm_up_s=100, warm_up_in_flight=(1024, 16, 1, 16, 1, 128), freezable=True, bulk_connections=4)


def rocketmq(site: Site, durability: dict[str, object]) -> Cluster:
    def start(name: str, heap: list[str], main: str, settings: dict[str, object]) -> Child:
        home = site.directory / name
        home.mkdir()
        opens = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in ("java.nio", "java.lang", "sun.nio.ch", "jdk.internal.misc", "jdk.internal.ref")]
        config = site.properties(name, {"bindAddress": HOST} | settings)
        java = ["java", *heap, "-XX:+UseG1GC", *opens, f"-Duser.home={home}", f"-Djava.io.tmpdir={home}", "-cp", f"{site.installed}/lib/*"]
        return site.start(name, [*java, f"org.apache.rocketmq.{main}", "-c", config], {"ROCKETMQ_HOME": str(home)})

    # Five ports for each node. A broker also listens two below its port.
    ports = free_ports(15)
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
    brokers = [start(f"broker{i}", ["-Xms1g", "-Xmx1g", "-XX:MaxDirectMemorySize=1g"], "broker.BrokerStartup", {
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
    options: Options = {"address": f"{HOST}:{name_ports[0]}", "protocol": "remoting"}
    return Cluster([broker.pid for broker in brokers], site.driver(site.mqbench), options, [server.pid for server in name_servers],
                   jvm_warm_up_s=40, warm_up_in_flight=(128, 1024, 16, 128), bulk_connections=4)


START: dict[str, Callable[[Site], Cluster]] = {
    "raftmq": raftmq,
    "raftmq-secure": lambda site: raftmq(site, secure=True),
    "previous": raftmq,
    "bare": bare,
    "nats": nats,
    "rocketmq-safe": lambda site: rocketmq(site, {"flushDiskType": "SYNC_FLUSH", "allAckInSyncStateSet": "true", "minInSyncReplicas": 2}),
    "rocketmq-shipped": lambda site: rocketmq(site, {}),
    "kafka": kafka,
}
