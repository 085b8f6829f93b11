"""`make demo-migrate`: a whole migration under load that prints each command and its output."""

import shlex
import sys
from functools import partial

from applications import FAST_CLIENTS, install
from case import Run, case, wait_until
from cases_moves import ORDERS, PAYMENTS, REMINDERS
from load import Topic
from moves import Migration
from mqadmin import TIMEOUT_S
from raftmq import RaftMQ


def say(text: str) -> None:
    print(f"\n== {text}")


def show(new: RaftMQ, *arguments: str) -> None:
    """Run `mqadmin migrate`, and copy its output as it appears."""
    print(f"$ mqadmin migrate {shlex.join(arguments)}")
    command = new.mqadmin.spawn("migrate", *arguments)
    with (command.directory / "stderr").open("rb") as stderr, (command.directory / "stdout").open("rb") as stdout:
        def copy() -> bool:
            has_exited = command.status is not None
            sys.stdout.buffer.write(stderr.read() + stdout.read())
            return has_exited

        wait_until(f"{command.text} to exit", copy, TIMEOUT_S, interval_s=0.05)
    command.wait()


@case("demo", versions=("5.5.0",), install=partial(install, FAST_CLIENTS), fast=True)
def demo(run: Run) -> str:
    topics = [Topic("events", "NORMAL"), REMINDERS, PAYMENTS, ORDERS]
    say(f"Starting RocketMQ {run.version} with two masters, two applications and an empty RaftMQ on three hosts")
    print("The applications use the Java clients 4.9.8 and 5.5.0. They keep sending and consuming plain, retried, delayed,\n"
          f"transactional and ordered messages. To save time, they refresh their routes every {run.route_refresh_s} s instead of 30 s.")
    migration = Migration(run, topics)
    old, new, load = migration.old, migration.new, migration.load

    say("Check that everything can move")
    print(f"$ export NAMESRV_ADDR={shlex.quote(new.address)}")
    show(new, "check", "--from", old.address)
    say("Join RocketMQ's name servers")
    show(new, "start", "--from", old.address, "--route-refresh", f"{run.route_refresh_s}s")
    say("See what is on RocketMQ")
    show(new, "status")
    say("Move the sends of one topic; its delayed messages stay where they are until they are due")
    show(new, "move", "--topic", REMINDERS.name, "--until", "switched")
    say("Move everything")
    show(new, "move", "--all")
    migration.expect_drained("move", topics)
    load.shorten_delays()
    show(new, "finish")
    pauses = migration.pauses(ORDERS, since=0)
    say("Stopping RocketMQ's brokers, then restarting the clients with RaftMQ's address")
    old.stop_brokers()
    migration.change_addresses()
    show(new, "leave")
    say("Stopping RocketMQ's name servers, then checking every send and delivery")
    migration.expect_left()
    print(f"{load.verify()}\n{pauses}\n")
    return "nothing lost, reordered, early or delivered after a rollback"
