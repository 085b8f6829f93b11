"""An application of the classic C++ client, through its Python wrapper. Prints one JSON line for each case."""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

from rocketmq.client import (
    ConsumeStatus,
    Message,
    Producer,
    PushConsumer,
    RecvMessage,
    SendStatus,
    TransactionMQProducer,
    TransactionStatus,
)
from rocketmq.exceptions import ProducerSendSyncFailed
from rocketmq.ffi import MessageModel

NAMESRV = os.environ["NAMESRV_ADDR"]
WAIT_SECONDS = 90
SEND_MS = 30_000
# The library calls back into these objects until the process ends.
CLIENTS: list[object] = []


@dataclass
class Delivery:
    body: str
    tags: str
    keys: str
    reconsume_times: int
    store_size: int
    at: float


def equal(what: str, expected: object, actual: object) -> None:
    if expected != actual:
        raise AssertionError(f"{what}: expected {str(expected)[:300]}, got {str(actual)[:300]}")


def wait(what: Callable[[], str], condition: Callable[[], bool]) -> None:
    end = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > end:
            raise AssertionError(f"waited {WAIT_SECONDS} s for {what()}")
        time.sleep(0.05)


class Inbox:
    """A push consumer in a group that is named after the topic. It fails each message `failures` times."""

    def __init__(self, topic: str, *, orderly: bool = False, broadcast_as: str = "") -> None:
        self.deliveries: list[Delivery] = []
        self.failures = 0
        consumer = PushConsumer(topic, orderly, MessageModel.BROADCASTING if broadcast_as else MessageModel.CLUSTERING)
        CLIENTS.append(consumer)
        if broadcast_as:
            consumer.set_instance_name(broadcast_as)
        consumer.set_namesrv_addr(NAMESRV)
        consumer.subscribe(topic, self.add)
        consumer.start()

    def add(self, m: RecvMessage) -> ConsumeStatus:
        texts = (m.body.decode(), m.tags.decode(), m.keys.decode())
        self.deliveries.append(Delivery(*texts, m.reconsume_times, m.store_size, time.monotonic()))
        return ConsumeStatus.RECONSUME_LATER if m.reconsume_times < self.failures else ConsumeStatus.CONSUME_SUCCESS

    def bodies(self) -> list[str]:
        return [delivery.body for delivery in self.deliveries if delivery.body != "probe"]

    def receives(self, bodies: list[str]) -> None:
        wait(lambda: f"{len(bodies)} messages, got {len(self.bodies())}", lambda: len(self.bodies()) >= len(bodies))
        equal("received", Counter(bodies), Counter(self.bodies()))


def message(topic: str, body: str) -> Message:
    result = Message(topic)
    result.set_body(body)
    return result


def started(producer: Producer) -> Producer:
    CLIENTS.append(producer)
    producer.set_namesrv_addr(NAMESRV)
    producer.set_timeout(SEND_MS)
    producer.start()
    return producer


def connect(topic: str, *inboxes: Inbox) -> Producer:
    """Returns a producer once the consumers have taken all six queues, because they start at the end of each."""
    producer = started(Producer(topic))
    rounds = 0

    def probe() -> bool:
        nonlocal rounds
        rounds += 1
        for queue in range(6):
            sent = message(topic, "probe")
            sent.set_keys(f"{rounds}-{queue}")
            # While one thread opens a connection, the library fails the requests of all others.
            with suppress(ProducerSendSyncFailed):
                producer.send_sync(sent)
        time.sleep(1)
        return all(6 in Counter(key.split("-")[0] for key in {d.keys for d in inbox.deliveries}).values() for inbox in inboxes)

    wait(lambda: "a probe from every queue", probe)
    return producer


def send() -> None:
    inbox = Inbox("cpp-send")
    producer = connect("cpp-send", inbox)
    bodies = [f"sync-{n}" for n in range(30)]
    for body in bodies:
        sent = message("cpp-send", body)
        sent.set_tags("tag")
        sent.set_keys(f"key-{body}")
        equal("status", SendStatus.OK, producer.send_sync(sent).status)
    producer.send_oneway(message("cpp-send", "one-way"))
    inbox.receives([*bodies, "one-way"])
    for delivery in inbox.deliveries:
        if delivery.body in bodies:
            equal("tag and key", ("tag", f"key-{delivery.body}"), (delivery.tags, delivery.keys))


def compression() -> None:
    inbox = Inbox("cpp-compression")
    body = "compressible text " * 5_000
    connect("cpp-compression", inbox).send_sync(message("cpp-compression", body))
    inbox.receives([body])
    equal("stored compressed", True, all(delivery.store_size < len(body) / 10 for delivery in inbox.deliveries))


def delay() -> None:
    inbox = Inbox("cpp-delay")
    producer = connect("cpp-delay", inbox)
    sent = message("cpp-delay", "later")
    sent.set_delay_time_level(2)
    start = time.monotonic()
    producer.send_sync(sent)
    inbox.receives(["later"])
    seconds = next(delivery.at for delivery in inbox.deliveries if delivery.body == "later") - start
    equal(f"level 2 takes 5 s or more ({seconds:.3f} s)", True, seconds >= 4.99)


def transaction() -> None:
    """Each body names its outcome and who decides it."""
    checked: set[bytes] = set()

    def outcome(m: RecvMessage) -> TransactionStatus:
        return TransactionStatus.COMMIT if m.body.startswith(b"commit") else TransactionStatus.ROLLBACK

    def check(m: RecvMessage) -> TransactionStatus:
        checked.add(m.body)
        return outcome(m)

    inbox = Inbox("cpp-transaction")
    connect("cpp-transaction", inbox)
    producer = started(TransactionMQProducer("cpp-transactions", check))
    for body, state in {
        "rollback": TransactionStatus.ROLLBACK,
        "rollback at check": TransactionStatus.UNKNOWN,
        "commit": TransactionStatus.COMMIT,
        "commit at check": TransactionStatus.UNKNOWN,
    }.items():
        producer.send_message_in_transaction(message("cpp-transaction", body), lambda _message, _argument, state=state: state)
    wait(lambda: f"both checks, got {checked}", lambda: checked >= {b"rollback at check", b"commit at check"})
    # Gives the rollback time to have a wrong effect.
    time.sleep(2)
    inbox.receives(["commit", "commit at check"])


def orderly() -> None:
    inbox = Inbox("cpp-orderly", orderly=True)
    connect("cpp-orderly", inbox)
    producer = started(Producer("cpp-orderly-producer", orderly=True))
    bodies = [f"{n % 6}:{n}" for n in range(60)]
    for body in bodies:
        producer.send_orderly_with_sharding_key(message("cpp-orderly", body), body[0])
    inbox.receives(bodies)
    equal("order per key", sorted(bodies, key=lambda body: body[0]), sorted(inbox.bodies(), key=lambda body: body[0]))


def broadcast() -> None:
    inboxes = [Inbox("cpp-broadcast", broadcast_as=name) for name in ("first", "second")]
    producer = connect("cpp-broadcast", *inboxes)
    bodies = [f"all-{n}" for n in range(12)]
    for body in bodies:
        producer.send_sync(message("cpp-broadcast", body))
    for inbox in inboxes:
        inbox.receives(bodies)


def retry() -> None:
    inbox = Inbox("cpp-retry")
    producer = connect("cpp-retry", inbox)
    inbox.failures = 1
    producer.send_sync(message("cpp-retry", "again"))
    inbox.receives(["again", "again"])
    equal("reconsume times", [0, 1], [delivery.reconsume_times for delivery in inbox.deliveries if delivery.body == "again"])


CASES = {case.__name__: case for case in (send, compression, delay, transaction, orderly, broadcast, retry)}


def run_in_own_process(name: str) -> bool:
    """The library can crash or hang, which must not end the other cases."""
    start = time.monotonic()
    try:
        child = subprocess.run([sys.executable, "-B", __file__, name], capture_output=True, timeout=4 * WAIT_SECONDS, check=False)
        errors = child.stderr.decode(errors="replace")
        print(errors, end="", file=sys.stderr)
        problem = f"exit status {child.returncode}: {errors[-700:]}" if child.returncode else ""
    except subprocess.TimeoutExpired as error:
        problem = str(error)
    row = {"case": name, "ok": not problem, "seconds": round(time.monotonic() - start), "detail": problem}
    os.write(1, f"{json.dumps(row)}\n".encode())
    return not problem


def exit_with_error(_kind: object, error: BaseException, _traceback: object) -> None:
    print(repr(error), file=sys.stderr, flush=True)
    os._exit(1)


def main() -> int:
    if len(sys.argv) > 1:
        # A normal exit would destroy the library's objects while its threads use them.
        sys.excepthook = exit_with_error
        CASES[sys.argv[1]]()
        os._exit(0)
    selected = os.environ.get("ECOSYSTEM_CASES")
    with ThreadPoolExecutor(len(CASES)) as pool:
        return int(not all(list(pool.map(run_in_own_process, (name for name in CASES if not selected or name in selected.split(","))))))


if __name__ == "__main__":
    sys.exit(main())
