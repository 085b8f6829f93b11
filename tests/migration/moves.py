"""The steps of a migration under load, each with what the applications must see afterwards."""

import time
from collections.abc import Sequence

from case import Run, expect, expect_equal, wait_until
from history import SECOND
from load import Group, Load, Topic, in_parallel
from mqadmin import TIMEOUT_S, Invocation
from raftmq import RaftMQ
from rocketmq import RocketMQ


def start_rocketmq(run: Run, acl: bool = False) -> RocketMQ:
    return RocketMQ(run, acl=acl, settings={"transactionCheckInterval": 5000, "registerNameServerPeriod": 10_000} if run.fast else {})


class Migration:
    """Starts both clusters and the load."""

    def __init__(self, run: Run, topics: Sequence[Topic], acl: bool = False, init_options: Sequence[str] = ()) -> None:
        self.run = run
        self.old = start_rocketmq(run, acl)
        self.load = Load(run, self.old, topics)
        self.new = RaftMQ(run, self.old, extra=init_options)
        self.load.await_traffic(topics, on_rocketmq=True)

    def spawn(self, command: str, topics: Sequence[Topic], *options: str) -> Invocation:
        """Start `move` or `back`. On RocketMQ 4, the topics must be all ordered or all unordered."""
        if command == "move" and (topics[0].shared_key or not self.old.is_version_5):
            options += ("--ordered" if topics[0].is_ordered else "--unordered",)
        if topics[0].shared_key:
            options += ("--pause",)
        return self.new.spawn_migrate(command, "--topic", ",".join(topic.name for topic in topics), *options)

    def drain(self, command: str, topics: Sequence[Topic]) -> str:
        """Run one `move` or `back` for each topic, all at once, so that none hides the haste of another. Return the pauses."""
        since = time.time_ns()
        running = {topic: self.spawn(command, [topic]) for topic in topics}
        while running:
            exited = wait_until(f"`{command}` to exit", lambda: [topic for topic in running if running[topic].status is not None], TIMEOUT_S)
            for topic in exited:
                running.pop(topic).wait()
                self.expect_drained(command, [topic])
        self.load.await_traffic(topics, on_rocketmq=command == "back")
        pauses = [self.pauses(topic, since) for topic in topics if topic.is_ordered]
        return ", ".join(pauses)

    def expect_drained(self, command: str, topics: Sequence[Topic]) -> None:
        left = [f"{send.body} on {send.broker} for {group.name}" for group, send in self.load.outstanding(topics, on_rocketmq=command == "move")]
        expect(not left, f"`{command}` has ended with {len(left)} deliveries outstanding, such as {left[:3]}")
        states = {entry["topic"]: (entry["stage"], entry["direction"], entry["ordered"]) for entry in self.new.status()["topics"]}
        for topic in topics:
            expect_equal(f"the state of {topic.name}", states[topic.name], ("drained", "forward" if command == "move" else "back", topic.is_ordered))

    def pauses(self, topic: Topic, since: int) -> str:
        history, now = self.load.histories[topic], time.time_ns()
        wait_until(f"the consumers of {topic.name} to catch up",
                   lambda: all(send.start > now for group in history.groups for send in history.outstanding(group)))
        text = "{} paused sends for {:.1f} s and deliveries for {:.1f} s".format(topic.name, *history.pauses_s(since))
        self.run.log(text)
        return text

    def shares_queues(self, group: Group) -> bool:
        """Return whether, for a whole route refresh or more, every member has received messages and no queue has served two."""
        since = time.time_ns() - max(self.run.route_refresh_s, 10) * SECOND
        # A retry has the queue number of the retry topic.
        readers = {(delivery.broker, delivery.queue, delivery.consumer) for delivery in self.load.histories[group.topic].deliveries
                   if delivery.group == group.name and delivery.time > since and ",retry," not in delivery.body}
        return {member for _, _, member in readers} == set(group.members) and len({reader[:2] for reader in readers}) == len(readers)

    def change_addresses(self) -> None:
        """Give each group a second member on RaftMQ's address, require that the two share the queues, and then retire the old clients."""
        load, address = self.load, self.new.address
        self.run.log("changing the applications' addresses")
        clustering = [group for group in load.groups.values() if group.role != "broadcasting"]
        in_parallel(lambda group: group.add_member(address), clustering)
        for group in load.with_role("push", "orderly"):
            # One key cannot keep two members busy.
            if not group.topic.shared_key:
                wait_until(f"the members of {group.name} to share its queues", lambda group=group: self.shares_queues(group), interval_s=1)
        self.run.log("stopping the clients on RocketMQ's address")
        in_parallel(Group.stop_oldest_member, load.groups.values())
        in_parallel(lambda group: group.add_member(address), load.with_role("broadcasting"))
        in_parallel(lambda producer: producer.connect(address), load.producers)

    def expect_left(self) -> None:
        """Require that RaftMQ leaves RocketMQ's name servers, and that the applications work without them."""
        wait_until("RaftMQ to leave RocketMQ's name servers", lambda: not any(names.masters() for names in self.old.name_clients()))
        for server in self.old.name_servers:
            server.kill()
        self.load.await_traffic(self.load.topics, on_rocketmq=False)
