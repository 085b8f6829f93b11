"""gRPC clients behind RocketMQ's proxy in cluster mode keep working through a move."""

import threading
import time

import installation
from case import DEADLINE_S, Run, case, expect, expect_equal, wait_until
from history import Delivery, History, Send
from processes import Child
from raftmq import HOSTS, RaftMQ
from rocketmq import RocketMQ

TOPIC, GROUPS = "orders", ["push", "simple"]
# Longer than the rest of a move that overlooks the unacknowledged delivery.
HOLD_S = 240
SEND_INTERVAL_S = 0.4


def install() -> str:
    installation.bench_peer("rocketmq-proxy")
    return installation.compiled("grpc", installation.bench_peer("grpc"), installation.HERE / "grpc" / "GrpcApplication.java")


class Application:
    """Sends until `stopped` is set, and records the history."""

    def __init__(self, run: Run, name: str, endpoint: str, history: History) -> None:
        self.name, self.history = name, history
        self.sends: dict[str, Send] = {}
        # The broker of each first delivery that was not acknowledged.
        self.refused: dict[str, str] = {}
        self.stopped = threading.Event()
        command = ["java", *installation.JVM, "-Xmx256m", f"-Duser.home={run.directory}", f"-Djava.io.tmpdir={run.directory}", "-cp", install(),
                   "GrpcApplication", endpoint, TOPIC, str(HOLD_S)]
        self.child = Child(run.stack, command, run.directory / f"application-{name}.log", driver=True)
        wait_until("the application", lambda: self.child.read_line(DEADLINE_S) == "ready", interval_s=0)
        self.producer = threading.Thread(target=self.produce, daemon=True)
        self.producer.start()
        threading.Thread(target=self.record, daemon=True).start()
        run.stack.callback(self.stop_sending)

    def send(self, body: str) -> None:
        self.sends[body] = Send(body, self.name, "plain", time.time_ns())
        self.history.sends.append(self.sends[body])
        self.child.write_line(body)

    def produce(self) -> None:
        while not self.stopped.wait(SEND_INTERVAL_S):
            number = len(self.sends)
            self.send(f"{self.name}-{number},{'retry' if number % 20 == 10 else 'consume'}")

    def stop_sending(self) -> None:
        self.stopped.set()
        self.producer.join(DEADLINE_S)

    def record(self) -> None:
        for line in self.child.process.stdout:
            match line.decode().split():
                case ["sent", body]:
                    self.sends[body].end, self.sends[body].broker = time.time_ns(), self.name
                case ["failed", body, *error]:
                    self.sends[body].error = " ".join(error)
                case ["refused", body, _, *handle]:
                    self.refused[body] = self.position(handle)[0]
                case ["consumed", body, group, *handle]:
                    self.history.deliveries.append(Delivery(time.time_ns(), group, self.name, body, *self.position(handle)))

    def position(self, handle: list[str]) -> tuple[str, int, int]:
        """Return the broker, queue and offset in the proxy's receipt handle. RaftMQ's is opaque."""
        return (handle[5], int(handle[6]), int(handle[7])) if self.name == "proxy" else (self.name, 0, len(self.history.deliveries))

    def await_traffic(self) -> None:
        """Wait until both consumers have consumed 20 more messages."""
        start = len(self.history.deliveries)
        for group in GROUPS:
            wait_until(f"deliveries to {group} in the application '{self.name}'",
                       lambda group=group: sum((item.group, item.consumer) == (group, self.name) for item in self.history.deliveries[start:]) >= 20)

    def complete_sends(self) -> None:
        self.stop_sending()
        wait_until("the last sends", lambda: all(send.broker or send.error for send in self.sends.values()))


# The gRPC client's route refresh interval is fixed.
@case("proxy", versions=("5.5.0",), install=install, fast=False)
def proxy(run: Run) -> str:
    old = RocketMQ(run)
    old.create_topic(TOPIC)
    for group in GROUPS:
        old.create_group(group)
    history, server = History(TOPIC, GROUPS), old.start_proxy()
    application = Application(run, "proxy", server.address, history)
    application.await_traffic()
    new = RaftMQ(run, old)
    new.migrate("start")
    new.migrate("move", "--all", "--until", "reading")

    held = "unacknowledged,hold"
    application.send(held)
    expect(wait_until("the unacknowledged delivery", lambda: application.refused.get(held)) in old.masters, "RocketMQ did not make that delivery")
    new.migrate("move", "--all")
    expect(application.sends[held] not in history.outstanding("simple"), "the topic drained before the unacknowledged message was redelivered")
    new.migrate("finish")

    # The proxy reads the groups' settings from RocketMQ's brokers, so its clients change their endpoint before those stop.
    direct = Application(run, "direct", ";".join(f"{host}:8081" for host in HOSTS), history)
    direct.await_traffic()
    application.complete_sends()
    application.child.process.kill()
    server.kill()
    old.stop_brokers()
    new.migrate("leave")
    direct.await_traffic()
    direct.complete_sends()
    expect_equal("failed sends", history.failed()[:3], [])
    wait_until("every message to be consumed", lambda: not any(map(history.outstanding, GROUPS)))
    expect_equal("anomalies", history.anomalies(run), [])
    expect(set(application.refused.values()) - old.masters.keys(), "RaftMQ retried no message")
    moved = {item.body for item in history.deliveries if item.broker not in old.masters}
    return f"{len(history.sends)} messages, {len(moved)} through RaftMQ, {len(application.refused)} redelivered, {history.duplicates()} duplicates"
