"""The RocketMQ cluster that a case migrates from."""

import json
import subprocess
from collections.abc import Mapping, Sequence

import installation
from case import DEADLINE_S, Run, wait_until
from hosts import LOCAL, Server

from remoting import READ, WRITE, Client, Code

CLUSTER = "DefaultCluster"
ADMIN = ("rocketmq-admin", "admin-password")
APPLICATION = ("application", "application-password")
OPENS = [f"--add-opens=java.base/{name}=ALL-UNNAMED" for name in ("java.nio", "java.lang", "sun.nio.ch", "jdk.internal.misc", "jdk.internal.ref")]
BROKER_SETTINGS = {
    "brokerClusterName": CLUSTER, "brokerIP1": LOCAL, "brokerIP2": LOCAL,
    # Small files.
    "mappedFileSizeCommitLog": 64 << 20, "mappedFileSizeConsumeQueue": 200_000, "maxHashSlotNum": 50_000, "maxIndexNum": 400_000,
    # Tolerance of a busy machine.
    "brokerFastFailureEnable": "false", "osPageCacheBusyTimeOutMills": 60_000,
    # Each flush compares the whole timer wheel, which is most of the CPU time of an idle broker.
    "timerFlushIntervalMs": 5000,
}
AUTH_SETTINGS = {
    "authenticationEnabled": "true",
    "authenticationMetadataProvider": "org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider",
    "authorizationEnabled": "true",
    "authorizationMetadataProvider": "org.apache.rocketmq.auth.authorization.provider.LocalAuthorizationMetadataProvider",
    "initAuthenticationUser": json.dumps({"username": ADMIN[0], "password": ADMIN[1]}),
    "innerClientAuthenticationCredentials": json.dumps({"accessKey": ADMIN[0], "secretKey": ADMIN[1]}),
}
PLAIN_ACL = f"""accounts:
  - accessKey: {ADMIN[0]}
    secretKey: {ADMIN[1]}
    admin: true
  - accessKey: {APPLICATION[0]}
    secretKey: {APPLICATION[1]}
    admin: false
    defaultTopicPerm: PUB|SUB
    defaultGroupPerm: PUB|SUB
"""
LOGGING = """<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender"><encoder><pattern>%d %p %c - %m%n</pattern></encoder></appender>
  <root level="WARN"><appender-ref ref="console"/></root>
</configuration>"""


class RocketMQ:
    """Starts name servers and masters, and waits for them. With `acl`, it has the users ADMIN and APPLICATION."""

    def __init__(self, run: Run, *, acl: bool = False, masters: Sequence[str] = ("broker-a", "broker-b"), name_servers: int = 2,
                 settings: Mapping[str, object] | None = None, broker_jvm: Sequence[str] = ()) -> None:
        self.run, self.acl = run, acl
        self.is_version_5 = run.version.startswith("5.")
        self.credentials = ADMIN if acl else None
        self.directory = run.directory / "rocketmq"
        self.name_servers = [self.launch(f"namesrv-{index}", "namesrv.NamesrvStartup", 19876 + index, {}) for index in range(name_servers)]
        self.address = ";".join(server.address for server in self.name_servers)
        for server in self.name_servers:
            server.await_ready()
        self.settings = BROKER_SETTINGS | {"namesrvAddr": self.address} | dict(settings or {})
        if acl:
            self.settings |= AUTH_SETTINGS if self.is_version_5 else {"aclEnable": "true"}
        self.next_port = 20911
        self.masters = {name: self.launch_broker(name, broker_jvm) for name in masters}
        for server in self.masters.values():
            server.await_ready()
        self.await_registration()
        if acl and self.is_version_5:
            self.create_application_user()

    def launch(self, name: str, main_class: str, port: int, settings: Mapping[str, object], jvm: Sequence[str] = ()) -> Server:
        home = self.directory / name
        (home / "conf").mkdir(parents=True)
        (home / "settings").write_text("".join(f"{key}={value}\n" for key, value in {"listenPort": port, **settings}.items()))
        if not self.is_version_5:
            (home / "conf" / f"logback_{main_class.partition('.')[0]}.xml").write_text(LOGGING)
            (home / "conf" / "plain_acl.yml").write_text(PLAIN_ACL)
        command = [*self.java(name), *jvm, "-cp", installation.servers(self.run.version), f"org.apache.rocketmq.{main_class}", "-c", home / "settings"]
        return Server(self.run, f"{LOCAL}:{port}", command, home, "boot success")

    def java(self, name: str) -> list[str]:
        homes = [f"-D{key}={self.directory / name}" for key in ("user.home", "rocketmq.home.dir", "java.io.tmpdir")]
        return ["java", *installation.JVM, "-Xmx768m", *OPENS, *homes]

    def launch_broker(self, name: str, jvm: Sequence[str] = (), **settings: object) -> Server:
        port, self.next_port = self.next_port, self.next_port + 10
        return self.launch(name, "broker.BrokerStartup", port, self.settings | {"brokerName": name} | settings, jvm)

    def start_slaves(self) -> list[Server]:
        slaves = [self.launch(f"{name}-slave", "broker.BrokerStartup", self.next_port + 10 * index,
                              self.settings | {"brokerName": name, "brokerId": 1, "brokerRole": "SLAVE"}) for index, name in enumerate(self.masters)]
        self.next_port += 10 * len(slaves)
        for slave in slaves:
            slave.await_ready()
        return slaves

    def tool(self, *arguments: str) -> str:
        """Return the output of RocketMQ's mqadmin, whose exit status does not show a failure."""
        command = [*self.java("tools"), "-cp", installation.tools(), "org.apache.rocketmq.tools.command.MQAdminStartup", *arguments]
        text = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=DEADLINE_S, check=False).stdout
        self.run.log(f"$ mqadmin {' '.join(arguments)} (RocketMQ's)\n{text[-3000:]}")
        return text

    def start_proxy(self, **settings: object) -> Server:
        """Start a proxy in cluster mode. Its address is the gRPC endpoint."""
        home = self.directory / "proxy"
        home.mkdir()
        settings = json.loads((installation.ROOT / "tests/ecosystem/proxy/proxy.json").read_text()) | {"namesrvAddr": self.address} | settings
        (home / "settings").write_text(json.dumps(settings))
        command = [*self.java("proxy"), "-cp", installation.bench_peer("rocketmq-proxy"), "org.apache.rocketmq.proxy.ProxyStartup", "-pc", home / "settings"]
        proxy = Server(self.run, f"{LOCAL}:{settings['grpcServerPort']}", command, home, "startup successfully")
        proxy.await_ready()
        return proxy

    def await_registration(self) -> None:
        wait_until("RocketMQ's masters to register", lambda: all(self.masters.keys() <= names.masters().keys() for names in self.name_clients()))

    def client(self, master: str = "broker-a") -> Client:
        return Client(self.masters[master].address, self.credentials)

    def clients(self) -> list[Client]:
        return [self.client(name) for name in self.masters]

    def name_clients(self) -> list[Client]:
        return [Client(server.address) for server in self.name_servers if server.is_running()]

    def route(self, topic: str) -> dict[str, dict]:
        return self.name_clients()[0].route(topic)

    def create_application_user(self) -> None:
        name, password = APPLICATION
        entries = [{"resource": resource, "actions": ["Pub", "Sub", "Get"], "decision": "Allow"} for resource in ("Topic:*", "Group:*")]
        for client in self.clients():
            client.call(Code.CREATE_USER, {"username": name, "password": password, "userType": "Normal"}, username=name)
            client.call(Code.CREATE_ACL, {"subject": f"User:{name}", "policies": [{"policyType": "Custom", "entries": entries}]}, subject=f"User:{name}")

    def create_topic(self, topic: str, queues: int | Mapping[str, int] = 2, message_type: str | None = "NORMAL", **fields: object) -> None:
        """Create a topic on every master, or on those in `queues`. RocketMQ 4 ignores the type."""
        counts = dict.fromkeys(self.masters, queues) if isinstance(queues, int) else queues
        defaults = {"defaultTopic": "TBW102", "perm": READ | WRITE, "topicFilterType": "SINGLE_TAG", "topicSysFlag": 0, "order": "false"}
        if message_type:
            defaults["attributes"] = f"+message.type={message_type}"
        for master, count in counts.items():
            self.client(master).call(Code.UPDATE_TOPIC, topic=topic, **defaults | {"readQueueNums": count, "writeQueueNums": count} | fields)
        wait_until(f"the route of {topic}", lambda: all(counts.keys() <= names.route(topic).keys() for names in self.name_clients()))

    def delete_topic(self, topic: str) -> None:
        for client in self.clients():
            client.call(Code.DELETE_TOPIC, topic=topic)
        for client in self.name_clients():
            client.call(Code.DELETE_ROUTE, topic=topic)

    def create_group(self, group: str, **settings: object) -> None:
        for client in self.clients():
            client.call(Code.UPDATE_GROUP, {"groupName": group} | settings)

    def set_pop_mode(self, group: str, topic: str) -> None:
        for client in self.clients():
            client.call(Code.SET_REQUEST_MODE, {"topic": topic, "consumerGroup": group, "mode": "POP", "popShareQueueNum": 0})

    def stop_brokers(self) -> None:
        for server in self.masters.values():
            server.child.process.terminate()
        for server in self.masters.values():
            server.stop()
