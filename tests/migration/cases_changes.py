"""What each command may change: on RocketMQ only topic permissions, and with --dry-run nothing on either side."""

import json
from collections.abc import Iterator
from typing import Any

from case import Run, case, expect, expect_equal, wait_until
from raftmq import RaftMQ
from rocketmq import RocketMQ

from remoting import READ, WRITE, Code

GROUP, TOPICS = "billing", {"orders": "NORMAL", "ledger": "FIFO"}
State = dict[tuple, Any]


def leaves(value: Any, path: tuple = ()) -> Iterator[tuple[tuple, Any]]:
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from leaves(inner, (*path, key))
    else:
        yield path, value


def rocketmq_state(old: RocketMQ) -> State:
    state = {}
    for name in (name for name, server in old.masters.items() if server.is_running()):
        with old.client(name) as master:
            topics = master.query(Code.ALL_TOPICS)["topicConfigTable"]
            state[name] = {
                "topics": topics,
                "groups": master.query(Code.ALL_GROUPS)["subscriptionGroupTable"],
                # The broker's own services commit offsets too.
                "offsets": {key: value for key, value in master.query(Code.ALL_OFFSETS)["offsetTable"].items() if "@CID_RMQ_SYS_" not in key},
                "settings": dict.fromkeys(master.call(Code.BROKER_CONFIG)[1].splitlines(), True),
                "modes": master.query(Code.ALL_REQUEST_MODES) if old.is_version_5 else {},
                "messages": {topic: [master.max_offset(topic, queue) for queue in range(min(2, topics[topic]["readQueueNums"]))] for topic in topics},
            }
    state["entries"] = {path: path.read_text() for path in old.directory.glob("namesrv-*/namesrv/kvConfig.json")}
    return dict(leaves(state))


def raftmq_state(new: RaftMQ) -> State:
    """Include the routes of RocketMQ's name servers, in which RaftMQ registers."""
    return dict(leaves({
        "metadata": json.loads(new.mqadmin("exportMetadata", "--filePath", "-").stdout) | {"exported_ms": None},
        "entries": {entry["namespace"] + "/" + entry["key"]: entry for entry in new.mqadmin("--json", "kv", "list").lines[-1]["entries"]},
        "progress": new.mqadmin("--json", "consumerProgress", status=None).stdout,
        "letters": new.mqadmin("--json", "dead-letter", "list", "--group", GROUP, status=None).stdout,
        "routes": {topic: permissions(new.source, topic) for topic in TOPICS},
    }))


def permissions(old: RocketMQ, topic: str) -> dict[str, int]:
    return {name: broker["perm"] for name, broker in old.route(topic).items()}


def differences(before: State, after: State) -> State:
    return {path: (before.get(path), after.get(path)) for path in before | after if before.get(path) != after.get(path)}


class Observer:
    def __init__(self, old: RocketMQ, new: RaftMQ) -> None:
        self.old, self.new, self.commands = old, new, 0

    def read_only(self, *arguments: str) -> None:
        before = rocketmq_state(self.old) | raftmq_state(self.new)
        expect(self.new.migrate(*arguments).lines, f"{arguments} printed nothing")
        changed = differences(before, rocketmq_state(self.old) | raftmq_state(self.new))
        if arguments == ("status",):
            # It stores its measurement for the console.
            changed = {path: change for path, change in changed.items() if not (path[0] == "entries" and str(path[1]).startswith("MIGRATION_STATUS/"))}
        expect_equal(f"the changes by {arguments}", changed, {})
        self.commands += 1

    def changing(self, *arguments: str) -> None:
        self.read_only(*arguments, "--dry-run")
        before = rocketmq_state(self.old)
        self.new.migrate(*arguments, "--within", "3m")
        allowed = {("topics", topic, "perm") for topic in (*TOPICS, f"%RETRY%{GROUP}")}
        changed = {path: change for path, change in differences(before, rocketmq_state(self.old)).items() if path[1:] not in allowed}
        expect_equal(f"the changes on RocketMQ by {arguments}", changed, {})
        self.commands += 1


def expect_writable(old: RocketMQ, topic: str, on_rocketmq: bool) -> None:
    route = permissions(old, topic)
    expect_equal(f"whether RocketMQ has the writable brokers in {route}", {name in old.masters for name in route if route[name] & WRITE}, {on_rocketmq})
    expect(all(route[name] & READ for name in old.masters), f"RocketMQ's queues of {topic} are not readable: {route}")


def prepare(run: Run) -> RocketMQ:
    """Start RocketMQ with settings that a careless update of a topic would reset."""
    old = RocketMQ(run, name_servers=1, settings={"transactionCheckInterval": 1000})
    old.create_topic("orders", {"broker-a": 3, "broker-b": 4}, writeQueueNums=2, topicFilterType="MULTI_TAG", topicSysFlag=1,
                     attributes="+message.type=NORMAL,+reserve.time=48")
    old.create_topic("ledger", 2, "FIFO")
    old.create_group(GROUP, retryMaxTimes=5)
    if old.is_version_5:
        old.set_pop_mode(GROUP, "orders")
    for master in old.clients():
        master.heartbeat(GROUP, "orders")
        for topic in TOPICS:
            master.send_back(GROUP, master.send(topic, b"dead"), -1)
            master.commit(GROUP, topic, 0, 1)
        wait_until("the first transaction check to create its topics",
                   lambda master=master: "RMQ_SYS_TRANS_HALF_TOPIC" in master.query(Code.ALL_TOPICS)["topicConfigTable"])
        master.await_message(GROUP, f"%DLQ%{GROUP}", 1)
    return old


@case("changes", fast=True)
def changes(run: Run) -> str:
    old = prepare(run)
    original = rocketmq_state(old)
    new = RaftMQ(run, old)
    observer = Observer(old, new)
    observer.read_only("check", "--from", old.address)
    observer.changing("start")
    if old.is_version_5:
        copies = new.mqadmin("--json", "topic", "show", "--topic", "orders").lines[-1]
        expect_equal("the retention of orders on RaftMQ", {copy["retention_s"] for copy in copies}, {48 * 3600})
    observer.read_only("check", "--from", old.address)
    observer.read_only("status")
    observer.changing("move", "--topic", "orders", "--unordered")
    expect_writable(old, "orders", on_rocketmq=False)
    expect_writable(old, "ledger", on_rocketmq=True)
    observer.changing("back", "--topic", "orders")
    expect_writable(old, "orders", on_rocketmq=True)
    expect_equal("the changes on RocketMQ after moving back", differences(original, rocketmq_state(old)), {})
    observer.changing("move", "--topic", "orders", "--unordered", "--until", "switched")
    observer.changing("move", "--topic", "ledger", "--ordered")
    observer.changing("move", "--topic", "orders", "--unordered")
    expect_writable(old, "ledger", on_rocketmq=False)
    observer.read_only("status")
    observer.changing("finish")
    expect_equal("dead letters", new.mqadmin("--json", "dead-letter", "list", "--group", GROUP).lines[-1]["pending"], 4)
    for master in old.masters.values():
        master.kill()
    names = old.name_clients()[0]
    wait_until("RocketMQ's masters to disappear", lambda: not old.masters.keys() & names.masters().keys())
    observer.changing("leave")
    wait_until("RaftMQ to unregister", lambda: not names.query(Code.CLUSTER_INFO)["brokerAddrTable"])
    return f"{observer.commands} commands compared on {len(original)} values of RocketMQ"
