"""A minimal remoting client, with which the driver creates, feeds and reads topics independently of the clients under test."""

import json
import re
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

SEND, PULL, CREATE_TOPIC, MAX_OFFSET, ROUTE, CLUSTER_INFO, SEND_BATCH = 10, 11, 17, 30, 105, 106, 320
BODY_BYTES = 1024
TIMEOUT_S = 15
# In a record with IPv4 hosts.
BODY_LENGTH_AT = 84


class Rejected(Exception):
    """The response has a code other than 0."""


class Connection:
    """Sends one request at a time, and reconnects after an error."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.socket: socket.socket | None = None

    def close(self) -> None:
        if self.socket:
            self.socket.close()
            self.socket = None

    def call(self, code: int, body: bytes = b"", **fields: object) -> tuple[dict[str, str], bytes]:
        header = json.dumps({"code": code, "language": "PYTHON", "extFields": {name: str(value) for name, value in fields.items()}}).encode()
        try:
            if not self.socket:
                host, _, port = self.address.rpartition(":")
                self.socket = socket.create_connection((host, int(port)), TIMEOUT_S)
            self.socket.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)
            length, header_length = struct.unpack(">II", read_exactly(self.socket, 8))
            frame = read_exactly(self.socket, length - 4)
        except OSError:
            self.close()
            raise
        response = json.loads(frame[:header_length])
        if response["code"] != 0:
            raise Rejected(f"request {code} {fields} to {self.address}: response {response['code']} {response.get('remark')}")
        return response.get("extFields") or {}, frame[header_length:]

    def create_topic(self, topic: str, queues: int) -> None:
        self.call(CREATE_TOPIC, topic=topic, defaultTopic="TBW102", readQueueNums=queues, writeQueueNums=queues, perm=6,
                  topicFilterType="SINGLE_TAG", topicSysFlag=0, order="false")

    def send(self, topic: str, queue: int, key: str) -> None:
        self.call(SEND, body_of(key), producerGroup="driver", topic=topic, defaultTopic="TBW102", defaultTopicQueueNums=4, queueId=queue,
                  sysFlag=0, bornTimestamp=int(time.time() * 1000), flag=0, properties=properties_of(key))

    def send_batch(self, topic: str, queue: int, keys: list[str]) -> None:
        batch = b""
        for key in keys:
            properties = properties_of(key).encode()
            batch += struct.pack(">5I", 22 + BODY_BYTES + len(properties), 0, 0, 0, BODY_BYTES) + body_of(key)
            batch += struct.pack(">H", len(properties)) + properties
        self.call(SEND_BATCH, batch, a="driver", b=topic, c="TBW102", d=4, e=queue, f=0, g=int(time.time() * 1000), h=0, i="", m="true")

    def read_queue(self, topic: str, queue: int) -> Iterator[str]:
        """Yield the key of every stored message."""
        offset, end = 0, int(self.call(MAX_OFFSET, topic=topic, queueId=queue)[0]["offset"])
        while offset < end:
            # The flags: wait for a follower that lags, and use the subscription in the request.
            fields, records = self.call(PULL, consumerGroup="driver", topic=topic, queueId=queue, queueOffset=offset, maxMsgNums=32, sysFlag=6,
                                        commitOffset=0, suspendTimeoutMillis=10_000, subscription="*", subVersion=0, expressionType="TAG")
            offset = int(fields["nextBeginOffset"])
            while records:
                size, body_length = struct.unpack_from(f">I{BODY_LENGTH_AT - 4}xI", records)
                yield records[BODY_LENGTH_AT + 4:][:body_length].decode().strip()
                records = records[size:]


def read_exactly(source: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (more := source.recv(count - len(data))):
            raise ConnectionError("the server closed the connection")
        data += more
    return data


def body_of(key: str) -> bytes:
    return key.encode().ljust(BODY_BYTES)


def properties_of(key: str) -> str:
    return f"UNIQ_KEY\x01{key}\x02"


def query(address: str, code: int, **fields: object) -> Any:
    """Return the JSON body of a response. RocketMQ does not quote numeric keys."""
    with closing(Connection(address)) as connection:
        return json.loads(re.sub(rb"([{,])(\d+):", rb'\1"\2":', connection.call(code, **fields)[1]))


def broker_addresses(name_server: str) -> dict[str, dict[str, str]]:
    """Return the addresses of each broker group by broker id; the leader has the id "0"."""
    return {name: group["brokerAddrs"] for name, group in query(name_server, CLUSTER_INFO)["brokerAddrTable"].items()}


def route(name_server: str, topic: str) -> dict[str, dict[str, str]]:
    """Return the addresses of the broker groups that have a topic."""
    try:
        return {group["brokerName"]: group["brokerAddrs"] for group in query(name_server, ROUTE, topic=topic)["brokerDatas"]}
    except Rejected:
        return {}
