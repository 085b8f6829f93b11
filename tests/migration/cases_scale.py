"""A migration of a company's shared cluster, with the guide's commands and the default route refresh."""

import itertools
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from applications import ClientError, Recorder
from case import Run, case, expect, expect_equal, wait_until
from cases_clients import install_java
from cases_finish import due_in
from load import in_parallel
from mqadmin import UNAVAILABLE
from raftmq import RaftMQ
from rocketmq import APPLICATION, RocketMQ

from remoting import READ, WRITE, Code

TOPICS, GROUPS, CLIENTS, FIFO_TOPICS, TIMERS = 2000, 500, 50, 20, 1000
SEND_INTERVAL_S = 0.1
WAIT_S = 900


def topic(number: int) -> str:
    return f"topic-{number}"


def member(number: int) -> str:
    return f"group-{number % GROUPS}/{number % CLIENTS}"


def populate(old: RocketMQ) -> None:
    """Put each topic on one master, and give its group an offset so that it reads from the start."""
    def on_master(index: int) -> None:
        with old.clients()[index] as master:
            for number in range(GROUPS):
                master.call(Code.UPDATE_GROUP, {"groupName": f"group-{number}"})
            for number in range(index, TOPICS, len(old.masters)):
                master.call(Code.UPDATE_TOPIC, topic=topic(number), defaultTopic="TBW102", readQueueNums=1, writeQueueNums=1, perm=READ | WRITE,
                            topicFilterType="SINGLE_TAG", order="false", attributes=f"+message.type={'FIFO' if number < FIFO_TOPICS else 'NORMAL'}")
                master.commit(f"group-{number % GROUPS}", topic(number), 0, 0)

    in_parallel(on_master, range(len(old.masters)))
    wait_until("the last route", lambda: all(old.route(topic(TOPICS - 1 - index)) for index in range(len(old.masters))))


class Traffic:
    """Sends to one subscribed topic after another, and to a FIFO topic in between."""

    def __init__(self, run: Run, application: Recorder) -> None:
        self.application, self.stopping = application, threading.Event()
        self.acknowledged: dict[str, int] = {}
        self.failed: Counter[bool] = Counter()
        self.sending = run.stack.enter_context(ThreadPoolExecutor(1)).submit(self.produce)
        run.stack.callback(self.stopping.set)

    def produce(self) -> None:
        for sequence in itertools.takewhile(lambda _: not self.stopping.wait(SEND_INTERVAL_S), itertools.count()):
            number = sequence // 2 % (GROUPS if sequence % 2 else FIFO_TOPICS)
            try:
                self.application.call("send", "shop", topic(number), "ordered" if number < FIFO_TOPICS else "plain", 0, f"{sequence},none,0")
                self.acknowledged[str(sequence)] = number
            except ClientError:
                self.failed[number < FIFO_TOPICS] += 1

    def verify(self) -> str:
        self.stopping.set()
        self.sending.result()

        def deliveries() -> list[str]:
            return [words[2].partition(",")[0] for _, words in self.application.events[:] if words[0] == "received"]

        wait_until("every acknowledged message", lambda: self.acknowledged.keys() <= set(deliveries()), WAIT_S, interval_s=2)
        first = [name for name in dict.fromkeys(deliveries()) if name in self.acknowledged]
        for number in range(FIFO_TOPICS):
            own = [int(name) for name in first if self.acknowledged[name] == number]
            expect(own == sorted(own), f"{topic(number)} was reordered")
        duplicates = len(deliveries()) - len(set(deliveries()))
        return (f"{len(self.acknowledged)} acknowledged sends, {self.failed[False]} failed unordered sends, "
                f"{self.failed[True]} failed ordered sends, {duplicates} duplicates")


def repeat(new: RaftMQ, *arguments: str) -> str:
    """Run a command, and again while it asks for that. Return its time."""
    start = time.monotonic()
    for count in range(1, 5):
        status = new.migrate(*arguments, status=None).status
        if status != UNAVAILABLE:
            break
    expect_equal(f"the exit status of `{arguments[0]}` in run {count}", status, 0)
    text = f"{arguments[0]} {time.monotonic() - start:.0f} s" + (f" in {count} runs" if count > 1 else "")
    new.run.log(text)
    return text


@case("scale", versions=("5.5.0",), install=install_java, fast=False)
def scale(run: Run) -> str:
    # Each flush scans the whole timer wheel.
    old = RocketMQ(run, acl=True, settings={"timerFlushIntervalMs": "10000"})
    slaves = old.start_slaves()
    populate(old)
    # All clients of the process would wait for the lock of one log file.
    logging = run.directory / "logback.xml"
    logging.write_text('<configuration><root level="OFF"/></configuration>')
    application = Recorder(run, APPLICATION, ["-Xmx2g", "-Xss256k", f"-Drmq.logback.configurationFile={logging}"])
    # Each group has offsets in four topics and reads one. With all four, the clients' requests time out on two cores.
    for number in range(GROUPS):
        application.call("consumer", member(number), old.address, f"group-{number}", topic(number), "shared")
    application.call("producer", "shop", old.address, "shop", "NORMAL")
    with old.clients()[0] as master:
        for _ in range(TIMERS):
            master.send(topic(TOPICS - 2), b"far,none,0", TIMER_DELIVER_MS=due_in(86_400))
        master.send(topic(GROUPS - 2), b"poison,fail,0")
    new = RaftMQ(run, old)
    traffic = Traffic(run, application)
    expect(new.mqadmin.check()["ready"], "check is not ready")
    times = [repeat(new, "start"), repeat(new, "move", "--all", "--unordered", "--carry"), repeat(new, "finish", "--carry")]
    expect_equal("the topics and groups that moved", (len(new.stages()), len(new.mqadmin("--json", "group", "list").lines[-1]) >= GROUPS), (TOPICS, True))
    copied = sum(int(word) for path in run.directory.glob("mqadmin/*/stdout") for line in path.read_text().splitlines()
                 if "rmq_sys_wheel_timer" in line and '"copied ' in line for word in line.split() if word.isdigit())
    expect_equal("the copied timers", copied, TIMERS)
    for slave in slaves:
        slave.child.process.terminate()
    old.stop_brokers()
    figures = traffic.verify()
    times.append(repeat(new, "leave"))
    return f"{TOPICS} topics, {GROUPS} running groups; {figures}; {', '.join(times)}"
