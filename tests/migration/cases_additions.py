"""Topics, queues and consumer groups that appear on RocketMQ after `migrate start` are not left behind."""

from case import Run, case, expect, expect_equal, wait_until
from mqadmin import UNAVAILABLE
from raftmq import RaftMQ
from rocketmq import RocketMQ

from remoting import READ, WRITE, Client, Code


def expect_retry(old: RocketMQ, group: str, topic: str) -> None:
    """Act as an application that knows only RocketMQ's name servers, and fails to consume a message."""
    writable = {name: broker for name, broker in old.route(topic).items() if broker["perm"] & WRITE}
    expect(writable and not writable.keys() & old.masters.keys(), f"sends to {topic} go to {list(writable)}")
    retries = f"%RETRY%{group}"
    for name, broker in writable.items():
        with Client(broker["brokerAddrs"]["0"]) as client:
            client.heartbeat(group, topic)
            sent = client.send(topic, b"fails once")
            client.send_back(group, client.await_message(group, topic, sent.queue_offset), 1)
            wait_until(f"{name} in the route of {retries}", lambda name=name: old.route(retries).get(name, {}).get("perm", 0) & READ)
            expect_equal(f"the retry of {group} at {name}", client.await_message(group, retries).id, sent.id)


@case("additions", fast=True)
def additions(run: Run) -> str:
    old = RocketMQ(run)
    old.create_topic("orders")
    new = RaftMQ(run, old)
    new.migrate("start")
    new.migrate("move", "--all", "--unordered")

    # No command runs between this group's creation and its first retry.
    old.create_group("audit", retryMaxTimes=3)
    expect_retry(old, "audit", "orders")

    master = old.client("broker-b")
    old.create_topic("refunds", {"broker-b": 2})
    old.create_group("accounting", retryMaxTimes=5)
    master.send("refunds", b"unread")
    master.commit("accounting", "refunds", 0, 0)
    master.send("created-by-send", b"first")
    for command in (new.migrate("status"), new.migrate("finish", "--within", "12s", status=UNAVAILABLE)):
        expect(all(topic in str(command.lines[-1]) for topic in ("refunds", "created-by-send")), f"{command.text} omits a new topic: {command.stdout}")

    new.migrate("start")
    expect_equal("the stages after another start", new.stages(), {"orders": "drained", "refunds": "announced", "created-by-send": "announced"})
    new.migrate("move", "--all", "--unordered", "--until", "switched")
    new.migrate("move", "--topic", "refunds", "--unordered", "--within", "12s", status=UNAVAILABLE)
    master.commit("accounting", "refunds", 0, 1)

    # Adding queues also restores the write permission.
    old.create_topic("refunds", {"broker-b": 4})
    master.send("refunds", b"in a new queue", queue=3)
    new.migrate("move", "--topic", "refunds", "--unordered", "--within", "12s", status=UNAVAILABLE)
    queues = old.route("refunds")["broker-b"]
    expect_equal("RocketMQ's queues and permission", (queues["readQueueNums"], queues["perm"]), (4, READ))
    master.commit("accounting", "refunds", 3, 1)
    new.migrate("move", "--all", "--unordered")
    for name, client in new.clients().items():
        groups = client.query(Code.ALL_GROUPS)["subscriptionGroupTable"]
        expect_equal(f"retryMaxTimes at {name}", [groups[group]["retryMaxTimes"] for group in ("audit", "accounting")], [3, 5])
    expect_retry(old, "accounting", "refunds")
    new.migrate("finish")
    return "2 later topics and 2 later queues moved; 2 later groups got their settings and retries"
