"""Tests the test: a history of RocketMQ alone is valid, and each falsified copy of it is not."""

import copy
import itertools

from applications import install
from case import Run, case, expect_equal
from cases_moves import EVENTS, ORDERS, PAYMENTS, REMINDERS
from history import MILLISECOND, SECOND, Delivery, History, Send
from load import Load
from moves import start_rocketmq


def lose(history: History) -> None:
    lost = history.deliveries[len(history.deliveries) // 2]
    history.deliveries = [delivery for delivery in history.deliveries if (delivery.group, delivery.body) != (lost.group, lost.body)]


def deliver(history: History, send: Send, time: int) -> None:
    """Add a delivery from a further broker, so that offsets reveal nothing."""
    history.deliveries.append(history.deliveries[0]._replace(body=send.body, time=time, broker="another"))


def reorder(history: History) -> None:
    first, group = history.acknowledged()[0], history.deliveries[0].group
    deliver(history, first, max(delivery.time for delivery in history.deliveries) + 1)
    history.deliveries[:-1] = [delivery for delivery in history.deliveries[:-1] if (delivery.group, delivery.body) != (group, first.body)]


def deliver_early(history: History) -> None:
    deliver(history, history.sends[0], (history.sends[0].due_ms - 1) * MILLISECOND)


def deliver_rolled_back(history: History) -> None:
    send = next(send for send in history.sends if send.action == "rollback")
    deliver(history, send, send.decided + 1)


def damage(history: History) -> None:
    history.deliveries.append(history.deliveries[0]._replace(body="damaged"))


FALSIFICATIONS = [
    *((topic, lose, {"lost"}) for topic in (EVENTS, REMINDERS, PAYMENTS)),
    (ORDERS, reorder, {"overtaken"}),
    (REMINDERS, deliver_early, {"early"}),
    (PAYMENTS, deliver_rolled_back, {"visible-early", "visible-after-rollback"}),
    (EVENTS, damage, {"phantom"}),
]


def check_replays(run: Run) -> None:
    """In an ordered topic, only the successor of a Go consumer may go back: once, in order, and by a few seconds."""
    for is_go, successor, age_s, offsets in itertools.product((True, False), ("new", "old"), (4, 11), ((0, 1), (1, 0), (0, 1, 0, 1))):
        history = History("replay", ["group"], go_groups={"group"} if is_go else set())
        for offset, start in enumerate((SECOND, (1 + age_s) * SECOND)):
            history.sends.append(Send(f"{offset},none,0", "producer", "ordered", start, key="key", end=start + 1, broker="a"))
            history.deliveries.append(Delivery(start + 2, "group", "old", history.sends[-1].body, "a", 0, offset))
        history.deliveries += [history.deliveries[offset]._replace(time=60 * SECOND + n, consumer=successor) for n, offset in enumerate(offsets)]
        variant = (is_go, successor, age_s, offsets)
        expected = set() if variant == (True, "new", 4, (0, 1)) else {"overtaken"}
        expect_equal(f"the anomalies of replay {variant}", {anomaly["name"] for anomaly in history.anomalies(run)}, expected)


@case("checker", install=install)
def checker(run: Run) -> str:
    load = Load(run, start_rocketmq(run), [EVENTS, REMINDERS, PAYMENTS, ORDERS])
    load.await_traffic(load.topics, on_rocketmq=True)
    figures = load.verify()
    for topic, falsify, expected in FALSIFICATIONS:
        history = copy.deepcopy(load.histories[topic])
        history.topic += f"-{falsify.__name__}"
        falsify(history)
        for kills in (False, True):
            expect_equal(f"the anomalies of {history.topic}", {anomaly["name"] for anomaly in history.anomalies(run, kills)}, expected)
    check_replays(run)
    return f"{figures}; {len(FALSIFICATIONS)} falsified histories were rejected"
