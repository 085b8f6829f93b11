"""Faults of RocketMQ's name servers during a move."""

import signal
import time

from case import Run, case, expect, wait_until
from cases_finish import MASTER, TOPIC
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


@case("name-server-pause", fast=True)
def name_server_pause(run: Run) -> str:
    old = RocketMQ(run, masters=[MASTER])
    old.create_topic(TOPIC)
    new = RaftMQ(run, old)
    new.migrate("start")
    move = ("move", "--topic", TOPIC, "--ordered", "--pause", "--until")
    new.migrate(*move, "reading")
    time.sleep(2 * run.route_refresh_s)
    command = new.spawn_migrate(*move, "switched", "--within", "2s", "--timeout", "2s")
    wait_until("the topic to close", lambda: "closing" in command.stdout, interval_s=0.1)
    process = old.name_servers[0].child.process
    process.send_signal(signal.SIGSTOP)
    time.sleep(4)
    process.send_signal(signal.SIGCONT)
    command.wait()
    return "a request that fails after --within does not leave an ordered topic closed"
