"""`migrate finish` copies each dead letter once, also if it is interrupted, and a redrive delivers it to its group only."""

import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

from case import Run, case, expect, expect_equal, wait_until
from mqadmin import UNAVAILABLE, Invocation
from raftmq import RaftMQ
from rocketmq import RocketMQ

from remoting import COMMIT, COMPRESSED, Client, Message, Rejected

# The first consumes over remoting, and the second changes to gRPC.
GROUPS = ("billing", "shipping")
TOPICS = {"orders": "NORMAL", "ledger": "FIFO", "reminders": "DELAY", "payments": "TRANSACTION"}
QUEUES = 2
# Per master. Enough to interrupt the copy twice.
PLAIN_LETTERS = 300
DEAD = -1


def create_letters(master: Client, timers: bool) -> dict[str, list[Message]]:
    """Return the original messages of each group's dead letters."""
    plain = [master.send("orders", f"order {number}".encode(), number % QUEUES, KEYS=f"key-{number}", TAGS="created", region="north")
             for number in range(PLAIN_LETTERS)]
    special = [master.send("orders", zlib.compress(b"large " * 10_000), system_flag=COMPRESSED), master.send("orders", bytes(range(256)) * 4096),
               master.send("ledger", b"entry"), master.send("ledger", b"keyed entry", __SHARDINGKEY="account")]
    for offset, delay in enumerate([{"DELAY": 1}, *([{"TIMER_DELAY_SEC": 2}] if timers else [])]):
        master.send("reminders", b"reminder", **delay)
        special.append(master.await_message("billing", "reminders", offset))
    master.end_transaction(master.send_half("payments", b"payment"), COMMIT)
    special.append(master.await_message("billing", "payments"))
    # A duplicate delivery that fails as well is another letter with the same id.
    letters = {"billing": plain + special, "shipping": [*plain[:3], plain[0]]}
    for group, messages in letters.items():
        for message in messages:
            master.send_back(group, message, DEAD)

    retried = master.send("orders", b"retried")
    master.send_back("billing", retried, 1)
    master.send_back("billing", master.await_message("billing", "%RETRY%billing"), DEAD)
    master.commit("billing", "%RETRY%billing", 0, 1)
    letters["billing"].append(retried)
    for group in GROUPS:
        for topic in TOPICS:
            for queue in range(QUEUES):
                master.commit(group, topic, queue, master.max_offset(topic, queue))
    return letters


def listed(new: RaftMQ, group: str, *flags: str) -> list[dict]:
    letters, page = [], ()
    while True:
        reply = new.mqadmin("--json", "dead-letter", "list", "--group", group, "--max", 1000, *flags, *page).lines[-1]
        letters += reply["dead_letters"]
        if not reply["next_page"]:
            return letters
        page = ("--page", reply["next_page"])


def copied(leaders: dict[str, Client]) -> Counter:
    counts = Counter()
    for name, client in leaders.items():
        # The topic appears with its first letter.
        with suppress(Rejected):
            counts[name] = client.max_offset("%DLQ%billing")
    return counts


def begin_copy(new: RaftMQ) -> tuple[Invocation, Client]:
    """Start `finish`, and return it with the first leader that gets a letter."""
    leaders = new.clients()
    before = copied(leaders)
    finish = new.spawn_migrate("finish")
    wait_until("a copied letter", lambda: copied(leaders) - before or finish.status is not None, interval_s=0.005)
    expect(finish.status is None, f"finish exited with {finish.status} before it could be interrupted: {finish.stderr}")
    return finish, leaders[next(iter(copied(leaders) - before))]


def deliveries(new: RaftMQ, group: str) -> Iterator[Message]:
    """Read like a remoting push consumer."""
    for topic in (*TOPICS, f"%RETRY%{group}"):
        for broker in new.name_client().route(topic).values():
            with Client(broker["brokerAddrs"]["0"]) as client:
                for queue in range(broker["readQueueNums"]):
                    yield from client.read_queue(group, topic, queue)


def content(message: Message) -> tuple:
    body = zlib.decompress(message.body) if message.system_flag & COMPRESSED else message.body
    topic = message.properties.get("RETRY_TOPIC", message.topic)
    return message.id, topic, zlib.crc32(body), *(message.properties.get(name) for name in ("KEYS", "TAGS", "region", "__SHARDINGKEY"))


def expect_same(what: str, actual: Counter, expected: Counter) -> None:
    missing, extra = list((expected - actual).elements()), list((actual - expected).elements())
    expect(not missing and not extra, f"{what}: {len(missing)} missing, such as {missing[:4]}; {len(extra)} too many, such as {extra[:4]}")


@case("dead-letters", fast=True)
def dead_letters(run: Run) -> str:
    old = RocketMQ(run, settings={"transactionCheckInterval": 2000})
    for topic, message_type in TOPICS.items():
        old.create_topic(topic, QUEUES, message_type)
    letters = {group: [] for group in GROUPS}
    for group in GROUPS:
        old.create_group(group)
    for master in old.clients():
        with master:
            for group, messages in create_letters(master, old.is_version_5).items():
                letters[group] += messages
    new = RaftMQ(run, old)
    new.migrate("start")
    new.migrate("move", "--topic", "ledger", "--ordered", "--within", "2m")
    new.migrate("move", "--topic", "orders,reminders,payments", "--unordered", "--within", "2m")

    begin_copy(new)[0].kill()
    partial = len(listed(new, "billing"))
    expect(0 < partial < len(letters["billing"]) and not new.status()["finished"], f"the copy was not interrupted: {partial} letters")
    finish, leader = begin_copy(new)
    broker = new.brokers[leader.address.partition(":")[0]]
    broker.kill()
    broker.start()
    expect(finish.wait(None).status in (0, UNAVAILABLE), f"finish exited with {finish.status} when a leader was killed: {finish.stderr}")
    new.await_health()
    new.migrate("finish")

    for group, messages in letters.items():
        expect_same(f"the letters of {group}", Counter((letter["message_id"], letter["topic"]) for letter in listed(new, group)),
                    Counter((message.id, message.topic) for message in messages))
    for leader in new.clients().values():
        for group in GROUPS:
            leader.heartbeat(group, "orders")
    wait_until("the retry topics", lambda: all(len(new.name_client().route(f"%RETRY%{group}")) == len(new.clients()) for group in GROUPS))
    new.mqadmin("dead-letter", "redrive", "--group", "billing", "--all")
    expect_same("the deliveries to billing", Counter(map(content, deliveries(new, "billing"))), Counter(map(content, letters["billing"])))

    # The offsets of a deleted dead-letter topic start at 0 again.
    old.delete_topic("%DLQ%shipping")
    old.create_topic("%DLQ%shipping", 1, None)
    letters["shipping"].append(old.client().send("%DLQ%shipping", b"late", RETRY_TOPIC="orders"))
    new.migrate("finish")
    for _ in range(PLAIN_LETTERS):
        old.client().send("%DLQ%billing", b"late", RETRY_TOPIC="orders")
    for finish in [new.spawn_migrate("finish") for _ in range(3)]:
        finish.wait()
    expect_equal("the pending letters after concurrent commands", [len(listed(new, group)) for group in GROUPS], [PLAIN_LETTERS, len(letters["shipping"])])
    receive = ("--json", "receive", "--topic", "orders", "--group", "shipping", "--wait", "10s")
    expect_equal("the deliveries to shipping before its redrive", new.mqadmin(*receive).lines, [])
    new.mqadmin("dead-letter", "redrive", "--group", "shipping", "--all")
    expect_same("the deliveries to shipping", Counter((line["message_id"], line["body"]) for line in new.mqadmin(*receive).lines),
                Counter((message.id, message.body.decode()) for message in letters["shipping"]))
    return f"{sum(map(len, letters.values()))} letters listed and redriven once; mqadmin killed after {partial}, then a leader"
