"""A minimal remoting client that stores, looks up and reads a backlog of keyed messages. It decodes no message, and so needs little CPU."""

import json
import socket
import struct
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any

from processes import BenchError

PULL_MESSAGE, QUERY_MESSAGE, SEND_BATCH_MESSAGE = 11, 12, 320
SUCCESS, SYSTEM_BUSY, PULL_NOT_FOUND = 0, 2, 19
PULL_HAS_SUBSCRIPTION = 4
# The default of the Java push consumer.
PULL_BATCH = 32
SEND_BATCH = 500
BODY = bytes(range(64))
TIMEOUT_S = 60

Header = dict[str, Any]


def key_of(number: int) -> str:
    return f"order-{number:09}"


def batch(numbers: range) -> bytes:
    """Encode messages as the Java client does for a batch."""
    def properties(number: int) -> bytes:
        return f"KEYS\x01{key_of(number)}\x02UNIQ_KEY\x01{number:032X}\x02WAIT\x01true\x02".encode()

    size = len(properties(0))
    prefix = struct.pack(">5i", 22 + len(BODY) + size, 0, 0, 0, len(BODY)) + BODY + struct.pack(">h", size)
    return b"".join(prefix + properties(number) for number in numbers)


class Topic:
    """A topic, through one connection to its leader."""

    def __init__(self, stack: ExitStack, address: str, name: str, queues: int) -> None:
        host, _, port = address.rpartition(":")
        self.socket = stack.enter_context(socket.create_connection((host, int(port)), TIMEOUT_S))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = stack.enter_context(self.socket.makefile("rb"))
        self.name, self.queues = name, queues

    def request(self, code: int, opaque: int, fields: Mapping[str, object], body: bytes = b"") -> None:
        header = json.dumps({"code": code, "language": "JAVA", "version": 0, "opaque": opaque, "flag": 0,
                             "extFields": {name: str(value) for name, value in fields.items()}}).encode()
        self.socket.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)

    def read(self, size: int) -> bytes:
        if len(data := self.input.read(size)) < size:
            raise BenchError("the broker closed the connection")
        return data

    def response(self, *also_expected: int) -> tuple[Header, bytes]:
        size, header_size = struct.unpack(">II", self.read(8))
        header, body = json.loads(self.read(header_size)), self.read(size - 4 - header_size)
        if header["code"] not in (SUCCESS, *also_expected):
            raise BenchError(f"the broker responded with {header['code']}: {header.get('remark')}")
        return header, body

    def store(self, count: int) -> None:
        """Store the messages numbered from 0, with one batch in flight for each queue."""
        def send(first: int) -> None:
            fields = {"a": "backlog", "b": self.name, "c": "TBW102", "d": 4, "e": first // SEND_BATCH % self.queues, "f": 0,
                      "g": time.time_ns() // 10**6, "h": 0, "i": "WAIT\x01true\x02", "j": 0, "k": "false", "m": "true"}
            self.request(SEND_BATCH_MESSAGE, first, fields, batch(range(first, min(first + SEND_BATCH, count))))

        firsts = range(0, count, SEND_BATCH)
        for first in firsts[:self.queues]:
            send(first)
        for done in range(len(firsts)):
            deadline = time.monotonic() + TIMEOUT_S
            while (header := self.response(SYSTEM_BUSY)[0])["code"] == SYSTEM_BUSY:
                if time.monotonic() > deadline:
                    raise BenchError(f"the broker was busy for {TIMEOUT_S} s: {header.get('remark')}")
                time.sleep(0.05)
                send(header["opaque"])
            if done + self.queues < len(firsts):
                send(firsts[done + self.queues])

    def look_up(self, number: int) -> float:
        """Find a message by its key, and return the milliseconds that it took."""
        start = time.perf_counter()
        self.request(QUERY_MESSAGE, 0, {"topic": self.name, "key": key_of(number), "maxNum": 32, "beginTimestamp": 0, "endTimestamp": 2**63 - 1})
        _, body = self.response()
        elapsed = time.perf_counter() - start
        if key_of(number).encode() not in body:
            raise BenchError(f"the lookup of {key_of(number)} returned another message")
        return 1000 * elapsed

    def pulls(self, group: str) -> Iterator[int]:
        """Read all queues from their start with one pull in flight each, like a push consumer, and yield each response's number of messages."""
        def pull(queue: int) -> None:
            self.request(PULL_MESSAGE, queue, {
                "consumerGroup": group, "topic": self.name, "queueId": queue, "queueOffset": offsets[queue], "maxMsgNums": PULL_BATCH,
                "sysFlag": PULL_HAS_SUBSCRIPTION, "commitOffset": 0, "suspendTimeoutMillis": 0, "subscription": "*", "subVersion": 0,
            })

        offsets = dict.fromkeys(range(self.queues), 0)
        for queue in offsets:
            pull(queue)
        while offsets:
            header, _ = self.response(PULL_NOT_FOUND)
            queue = header["opaque"]
            before = offsets.pop(queue)
            if header["code"] == SUCCESS:
                offsets[queue] = int(header["extFields"]["nextBeginOffset"])
                pull(queue)
                yield offsets[queue] - before
