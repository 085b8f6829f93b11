"""Faults of RocketMQ's name servers during a move."""

import signal
import time

from case import Run, case, expect, expect_equal, wait_until
from cases_finish import MASTER, TOPIC
from mqadmin import UNAVAILABLE
from raftmq import RaftMQ
from rocketmq import RocketMQ

OTHER = "other"


def restart_name_server(old: RocketMQ) -> None:
    old.name_servers[0].kill()
    old.name_servers[0].start()


@case("name-server-restart", versions=("4.9.7",), fast=True)
def name_server_restart(run: Run) -> str:
    """A restarted name server of RocketMQ 4 takes the registration of one changed topic for a master's whole table."""
    old = RocketMQ(run, masters=[MASTER], settings={"registerNameServerPeriod": 60_000})
    old.create_topic(TOPIC)
    old.create_topic(OTHER)
    new = RaftMQ(run, old)
    new.migrate("start")
    move = ("move", "--topic", TOPIC, "--unordered", "--until", "switched", "--within", "3m")
    new.migrate(*move)
    # The next registration is then a whole period away.
    restart_name_server(old)
    old.await_registration()

    # The command must close the topic again.
    old.create_topic(TOPIC)
    restart_name_server(old)
    expect(MASTER not in old.name_clients()[0].masters(), "the master registered before the command")
    new.migrate(*move)
    wait_until("the route of a topic that does not move", lambda: MASTER in old.route(OTHER), 70)

    # Here the operator's change comes first.
    restart_name_server(old)
    old.create_topic(OTHER)
    expect(MASTER not in old.route(TOPIC), "the name server has the master's whole table")
    new.migrate(*move)
    expect(MASTER in old.route(TOPIC), "the name server still lacks the topic")
    return "a move drops no route, and restores that of its topic"


@case("name-server-pause")
def name_server_pause(run: Run) -> str:
    refresh_s = 8
    old = RocketMQ(run, masters=[MASTER])
    old.create_topic(TOPIC)
    old.create_topic(OTHER)
    new = RaftMQ(run, old)
    new.mqadmin("migrate", "start", "--from", old.address, "--route-refresh", f"{refresh_s}s")
    move = ("move", "--ordered", "--pause", "--topic")
    # The first topic can close at once, and the other during its pause.
    new.migrate(*move, TOPIC, "--until", "reading")
    time.sleep(2 * refresh_s - 3)
    new.migrate(*move, OTHER, "--until", "reading")
    time.sleep(3)
    command = new.spawn_migrate(*move, f"{TOPIC},{OTHER}", "--until", "switched", "--within", "5s", "--timeout", "2s")
    wait_until("the topic to close", lambda: "closing" in command.stdout)
    process = old.name_servers[0].child.process
    process.send_signal(signal.SIGSTOP)
    time.sleep(refresh_s)
    process.send_signal(signal.SIGCONT)
    command.wait(UNAVAILABLE)
    expect_equal("the stages", new.stages(), {TOPIC: "switched", OTHER: "reading"})
    error = new.migrate(*move, OTHER, "--within", "1ms", status=UNAVAILABLE).stderr
    expect("--within has passed" in error, f"the error does not name the cause: {error}")
    return "after --within, a closed topic opens despite failed requests, and no other closes"
