"""A remoting client that signs its requests, with which cases prepare and observe both systems independently of mqadmin."""

import base64
import hmac
import itertools
import json
import re
import socket
import struct
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from case import expect, wait_until
from wire import BODY_LENGTH_AT, read_exactly

Credentials = tuple[str, str]
TIMEOUT_S = 30
VERSION_4_9_8 = 409
RESPONSE_FLAG = 1
PULL_HAS_SUBSCRIPTION = 4
COMPRESSED, PREPARED, COMMIT, ROLLBACK = 1, 4, 8, 12
TOPIC_NOT_EXIST, PULL_NOT_FOUND, PULL_RETRY_IMMEDIATELY = 17, 19, 20
READ, WRITE = 4, 2


class Code(IntEnum):
    SEND = 10
    PULL = 11
    UPDATE_OFFSET = 15
    UPDATE_TOPIC = 17
    ALL_TOPICS = 21
    UPDATE_BROKER_CONFIG = 25
    BROKER_CONFIG = 26
    MAX_OFFSET = 30
    MIN_OFFSET = 31
    HEARTBEAT = 34
    SEND_BACK = 36
    END_TRANSACTION = 37
    ALL_OFFSETS = 43
    PUT_KV = 100
    DELETE_KV = 102
    ROUTE = 105
    CLUSTER_INFO = 106
    UPDATE_GROUP = 200
    ALL_GROUPS = 201
    DELETE_GROUP = 207
    DELETE_TOPIC = 215
    DELETE_ROUTE = 216
    SET_REQUEST_MODE = 401
    ALL_REQUEST_MODES = 402
    UPDATE_STATIC_TOPIC = 513
    CREATE_USER = 3001
    CREATE_ACL = 3006


class Rejected(Exception):
    def __init__(self, request: str, response: dict[str, Any]) -> None:
        super().__init__(f"{request}: response {response['code']} {response.get('remark')}")
        self.code, self.fields = response["code"], response.get("extFields") or {}


@dataclass
class Message:
    topic: str
    queue_offset: int
    log_offset: int
    body: bytes
    properties: dict[str, str]
    system_flag: int = 0

    @property
    def id(self) -> str:
        return self.properties["UNIQ_KEY"]


def decode(records: bytes) -> Iterator[Message]:
    while records:
        size, queue_offset, log_offset, system_flag, body_length = struct.unpack_from(f">I16xqqI{BODY_LENGTH_AT - 40}xI", records)
        rest, records = records[BODY_LENGTH_AT + 4:size], records[size:]
        body, rest = rest[:body_length], rest[body_length:]
        properties = dict(pair.split("\x01", 1) for pair in rest[rest[0] + 3:].decode().split("\x02") if "\x01" in pair)
        yield Message(rest[1:1 + rest[0]].decode(), queue_offset, log_offset, body, properties, system_flag)


class Client:
    """Uses a new connection for each request, except inside `with`."""

    def __init__(self, address: str, credentials: Credentials | None = None, version: int = VERSION_4_9_8) -> None:
        self.address, self.credentials, self.version = address, credentials, version
        self.socket: socket.socket | None = None
        self.opaques = itertools.count(1)

    def __enter__(self):
        host, _, port = self.address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), TIMEOUT_S)
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
        self.socket = None

    def call(self, code: int, body: bytes | dict = b"", **values: object) -> tuple[dict[str, str], bytes]:
        if not self.socket:
            with self:
                return self.call(code, body, **values)
        if isinstance(body, dict):
            body = json.dumps(body).encode()
        fields = {name: str(value) for name, value in values.items()}
        if self.credentials:
            fields["AccessKey"] = self.credentials[0]
            content = "".join(value for _, value in sorted(fields.items())).encode() + body
            fields["Signature"] = base64.b64encode(hmac.digest(self.credentials[1].encode(), content, "sha1")).decode()
        header = json.dumps({"code": code, "language": "JAVA", "version": self.version, "opaque": next(self.opaques), "extFields": fields}).encode()
        self.socket.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)
        response = {}
        # A broker sends requests of its own after a heartbeat.
        while not response.get("flag", 0) & RESPONSE_FLAG:
            length, header_length = struct.unpack(">II", read_exactly(self.socket, 8))
            frame = read_exactly(self.socket, length - 4)
            response = json.loads(frame[:header_length])
        if response["code"] != 0:
            raise Rejected(f"request {code} {str(values)[:300]} to {self.address}", response)
        return response.get("extFields") or {}, frame[header_length:]

    def query(self, code: int, **fields: object) -> Any:
        """Return the JSON body of a response. RocketMQ does not quote numeric keys."""
        return json.loads(re.sub(rb"([{,]\s*)(-?\d+):", rb'\1"\2":', self.call(code, **fields)[1]))

    def route(self, topic: str) -> dict[str, dict[str, Any]]:
        """Return each broker's queue counts, `perm` and `brokerAddrs` from a name server."""
        try:
            route = self.query(Code.ROUTE, topic=topic)
        except Rejected as error:
            if error.code != TOPIC_NOT_EXIST:
                raise
            return {}
        brokers = {broker["brokerName"]: broker for broker in route["brokerDatas"]}
        return {queues["brokerName"]: queues | brokers.get(queues["brokerName"], {}) for queues in route["queueDatas"]}

    def masters(self) -> dict[str, str]:
        brokers = self.query(Code.CLUSTER_INFO)["brokerAddrTable"]
        return {name: broker["brokerAddrs"]["0"] for name, broker in brokers.items() if "0" in broker["brokerAddrs"]}

    def send(self, topic: str, body: bytes, queue: int = 0, system_flag: int = 0, **properties: object) -> Message:
        texts = {"UNIQ_KEY": uuid.uuid4().hex.upper()} | {name: str(value) for name, value in properties.items()}
        fields, _ = self.call(Code.SEND, body, producerGroup="driver", topic=topic, defaultTopic="TBW102", defaultTopicQueueNums=4, queueId=queue,
                              sysFlag=system_flag, bornTimestamp=int(time.time() * 1000), flag=0, reconsumeTimes=0,
                              properties="".join(f"{name}\x01{value}\x02" for name, value in texts.items()))
        return Message(topic, int(fields["queueOffset"]), int(fields["msgId"][-16:], 16), body, texts, system_flag)

    def send_half(self, topic: str, body: bytes) -> Message:
        return self.send(topic, body, system_flag=PREPARED, TRAN_MSG="true", PGROUP="driver")

    def end_transaction(self, half: Message, outcome: int) -> None:
        self.call(Code.END_TRANSACTION, topic=half.topic, producerGroup="driver", tranStateTableOffset=half.queue_offset, commitLogOffset=half.log_offset,
                  commitOrRollback=outcome, fromTransactionCheck="false", msgId=half.id)

    def send_back(self, group: str, message: Message, delay_level: int) -> None:
        """Ask for a retry. The level -1 makes the message a dead letter."""
        self.call(Code.SEND_BACK, group=group, offset=message.log_offset, delayLevel=delay_level, originMsgId=message.id,
                  originTopic=message.topic, unitMode="false", maxReconsumeTimes=16)

    def read_queue(self, group: str, topic: str, queue: int, offset: int = 0) -> Iterator[Message]:
        """Yield what the group gets from an offset to the queue's present end."""
        end = self.max_offset(topic, queue)
        while offset < end:
            try:
                fields, records = self.call(Code.PULL, consumerGroup=group, topic=topic, queueId=queue, queueOffset=offset, maxMsgNums=32,
                                            sysFlag=PULL_HAS_SUBSCRIPTION, commitOffset=0, suspendTimeoutMillis=0, subscription="*", subVersion=0,
                                            expressionType="TAG")
            except Rejected as error:
                if error.code not in (PULL_NOT_FOUND, PULL_RETRY_IMMEDIATELY):
                    raise
                fields, records = error.fields, b""
            expect(int(fields["nextBeginOffset"]) > offset, f"a pull of {topic} at {self.address} stays at offset {offset} of {end}")
            offset = int(fields["nextBeginOffset"])
            yield from decode(records)

    def await_message(self, group: str, topic: str, offset: int = 0) -> Message:
        """Return a message of queue 0 once it is there."""
        wait_until(f"message {offset} of {topic} at {self.address}", lambda: self.max_offset(topic) > offset)
        return next(self.read_queue(group, topic, 0, offset))

    def max_offset(self, topic: str, queue: int = 0) -> int:
        return int(self.call(Code.MAX_OFFSET, topic=topic, queueId=queue)[0]["offset"])

    def min_offset(self, topic: str, queue: int = 0) -> int:
        return int(self.call(Code.MIN_OFFSET, topic=topic, queueId=queue)[0]["offset"])

    def commit(self, group: str, topic: str, queue: int, offset: int) -> None:
        self.call(Code.UPDATE_OFFSET, consumerGroup=group, topic=topic, queueId=queue, commitOffset=offset)

    def heartbeat(self, group: str, topic: str, model: str = "CLUSTERING", **subscription: object) -> None:
        """Register this connection as a push consumer."""
        topics = [topic, f"%RETRY%{group}"] if model == "CLUSTERING" else [topic]
        subscriptions = [{"topic": name, "subString": "*", "expressionType": "TAG", "subVersion": 1, "tagsSet": [], "codeSet": []} | subscription
                         for name in topics]
        consumer = {"groupName": group, "consumeType": "CONSUME_PASSIVELY", "messageModel": model, "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET",
                    "subscriptionDataSet": subscriptions, "unitMode": False}
        self.call(Code.HEARTBEAT, {"clientID": f"driver@{group}", "consumerDataSet": [consumer], "producerDataSet": []})

    def producer_heartbeat(self, group: str) -> None:
        self.call(Code.HEARTBEAT, {"clientID": f"driver@{group}", "consumerDataSet": [], "producerDataSet": [{"groupName": group}]})
