"""Whole migrations under load, without faults."""

from applications import install
from case import Run, case, expect
from load import Topic
from moves import Migration
from mqadmin import UNAVAILABLE

EVENTS = Topic("events", "NORMAL", groups=[("java4", "broadcasting"), ("java5", "broadcasting"), ("java4", "lagging"), ("java5", "pop"), ("java4", "stopped")])
REMINDERS = Topic("reminders", "DELAY")
PAYMENTS = Topic("payments", "TRANSACTION")
ORDERS = Topic("orders", "FIFO")


def migrate_everything(run: Run, acl: bool) -> str:
    unordered = [EVENTS, REMINDERS, PAYMENTS]
    migration = Migration(run, [*unordered, ORDERS], acl)
    old, new, load = migration.old, migration.new, migration.load
    [stopped] = load.with_role("stopped")
    stopped.stop_oldest_member()
    new.migrate("start")
    load.await_traffic(load.topics, on_rocketmq=True)

    migration.spawn("move", unordered, "--until", "switched").wait()
    pending = {name for group, send in load.outstanding(unordered, on_rocketmq=True) for name in (group.role, send.kind, send.action)}
    absent = {"stopped", "retry", "level", "commit", "rollback", *(["timer"] if old.is_version_5 else [])} - pending
    expect(not absent, f"at the switch, RocketMQ had nothing pending of these kinds: {absent}")
    migration.spawn("move", [EVENTS], "--within", f"{run.route_refresh_s * 3}s").wait(UNAVAILABLE)
    causes = {(item["kind"], item["consumer_group"]) for entry in new.status()["topics"] for item in entry["remaining"]}
    expect(("backlog", stopped.name) in causes, f"status does not name the backlog of {stopped.name}: {causes}")
    stopped.add_member(old.address)
    load.shorten_delays()
    pauses = migration.drain("move", load.topics)

    new.migrate("finish")
    old.stop_brokers()
    duplicates = load.duplicates()
    migration.change_addresses()
    new.migrate("leave")
    migration.expect_left()
    return f"{load.verify()}; {duplicates} of the duplicates came before the consumers were restarted; {pauses}"


@case("move", install=install)
def move(run: Run) -> str:
    return migrate_everything(run, acl=False)


@case("move-with-credentials", install=install)
def move_with_credentials(run: Run) -> str:
    return migrate_everything(run, acl=True)


@case("move-and-back", install=install)
def move_and_back(run: Run) -> str:
    events = Topic("events", "NORMAL", groups=[group for group in EVENTS.groups if group[1] != "stopped"])
    topics = [events, REMINDERS, PAYMENTS, ORDERS, Topic("ledger", "FIFO", shared_key=True)]
    migration = Migration(run, topics)
    migration.new.migrate("start")
    there = migration.drain("move", topics)
    back = migration.drain("back", topics)
    return f"{migration.load.verify()}; move: {there}; back: {back}"
