//! Runs a seeded sequence of operations, and gives the model what the clients see.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use mq_tests::{CommandExt, TIMEOUT};
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use serde_json::Value;

use super::grpc::GrpcConsumer;
use super::java::{JavaConsumer, Style};
use super::model::{Balance, Fate, Message, Queue, QueueId};
use super::node::{BROKER_GROUPS, Node, SEGMENT_BYTES, TAG, TOPIC};
use super::reports::{assert_explained, assert_figures, count, text};
use crate::array;

/// Each consumer group's name, its style unless it uses gRPC, and whether it filters.
const GROUPS: [(&str, Option<Style>, bool); 4] = [
    ("simple", None, false),
    ("tagged", None, true),
    ("push", Some(Style::Push), true),
    ("lite", Some(Style::LitePull), false),
];

/// Acts on the consumer group with this index, if on any. Returns `None` if the state does not allow it.
type Operation = fn(&mut Run<'_>, usize) -> Option<()>;

/// Each operation's name and its frequency in a sequence.
const OPERATIONS: [(&str, usize, Operation); 14] = [
    ("send", 12, |run, _| run.send()),
    ("consume", 18, |run, group| run.consume(group, false)),
    ("stop a consumer", 4, |run, group| run.java[group].as_mut().map(JavaConsumer::stop)),
    ("add a queue", 2, |run, _| run.resize(1)),
    ("shrink", 1, |run, _| run.resize(-1)),
    ("add a broker group", 2, |run, _| run.extend()),
    ("drain", 1, |run, group| run.drain(group)),
    ("purge by size", 3, |run, _| run.purge_by_size()),
    ("clean the disk", 2, |run, group| run.clean_disk(group)),
    ("reset", 6, |run, group| run.reset(group)),
    ("unsubscribe", 2, |run, group| run.unsubscribe(group)),
    ("restart", 1, |run, _| run.restart()),
    ("back up", 1, |run, _| run.back_up()),
    ("restore", 2, |run, _| run.restore()),
];

const OUTCOMES: [&str; 7] =
    ["subscribe", "filtered out", "dead letter", "retention skip", "reset skip", "rewind", "stale position"];

/// Returns the operations and outcomes that a set of sequences should reach.
pub fn cases() -> impl Iterator<Item = &'static str> {
    OPERATIONS.into_iter().map(|(name, ..)| name).chain(OUTCOMES)
}

/// What a restore takes back.
#[derive(Clone)]
struct State {
    balances: [Balance; 4],
    /// The number of write queues in each broker group that takes sends.
    writable: BTreeMap<&'static str, u32>,
}

struct Run<'a> {
    node: &'a Node,
    rng: StdRng,
    state: State,
    backup: Option<(PathBuf, State)>,
    java: [Option<JavaConsumer<'a>>; 4],
    /// Where the lite pull consumer was at each restore.
    old_positions: BTreeSet<(QueueId, usize)>,
    /// The groups and queues that the running broker has served a pull for.
    served: BTreeSet<(usize, QueueId)>,
    last_number: u64,
    reached: BTreeSet<&'static str>,
}

/// Runs the sequence of a seed, and returns the cases that it has reached.
pub fn run(seed: u64) -> BTreeSet<&'static str> {
    let (node, mut rng, started) =
        (Node::prepare(&BROKER_GROUPS), StdRng::seed_from_u64(seed), Instant::now());
    node.start();
    let mut run = Run::new(&node, StdRng::from_rng(&mut rng));
    let mut steps: Vec<_> = OPERATIONS.iter().flat_map(|step| std::iter::repeat_n(step, step.1)).collect();
    steps.shuffle(&mut rng);
    let [backup, restore] =
        ["back up", "restore"].map(|name| steps.iter().position(|step| step.0 == name).expect(name));
    steps.swap(backup, backup.min(restore));
    for (name, _, operation) in steps {
        // With a generator per step, a choice of the broker does not change the later steps.
        run.rng = StdRng::from_rng(&mut rng);
        let group = rng.random_range(0..GROUPS.len());
        println!("BALANCE_SEED={seed} {:.1?}: {name} ({})", started.elapsed(), GROUPS[group].0);
        if operation(&mut run, group).is_some() {
            run.reached.insert(name);
            assert_figures(&node, &run.state.balances);
            run.explain(group, 1);
        }
    }
    println!("BALANCE_SEED={seed} {:.1?}: consume the rest", started.elapsed());
    for group in 0..GROUPS.len() {
        run.catch_up(group);
        run.explain(group, usize::MAX);
    }
    assert_figures(&node, &run.state.balances);
    run.reached
}

fn queue_id(row: &Value) -> QueueId {
    let group = BROKER_GROUPS.into_iter().find(|name| *name == text(&row["broker_group"]));
    (group.expect("a broker group"), count(&row["queue"]) as u32)
}

impl<'a> Run<'a> {
    fn new(node: &'a Node, rng: StdRng) -> Self {
        let balances = GROUPS.map(|(group, _, filters)| Balance { group, filters, ..Balance::default() });
        let java = GROUPS.map(|(group, style, filters)| {
            Some(JavaConsumer::new(node, group, style?, if filters { TAG } else { "*" }))
        });
        let state = State { balances, writable: BTreeMap::new() };
        let mut run = Self {
            node,
            rng,
            state,
            backup: None,
            java,
            old_positions: BTreeSet::new(),
            served: BTreeSet::new(),
            last_number: 0,
            reached: BTreeSet::new(),
        };
        run.put_topic("broker-a", 2);
        for (group, (name, ..)) in GROUPS.into_iter().enumerate() {
            let place = if run.rng.random() { "--broker-group broker-a" } else { "" };
            node.admin(&format!("group create -g {name} {place}")).run();
            if run.rng.random() {
                run.consume(group, false);
            }
        }
        run
    }

    fn note(&mut self, outcome: &'static str, happened: bool) {
        self.reached.extend(happened.then_some(outcome));
    }

    fn put_topic(&mut self, broker_group: &'static str, queues: u32) {
        println!("  {queues} write queues in {broker_group}");
        self.node
            .admin(&format!(
                "topic create -t {TOPIC} --broker-group {broker_group} --queues {queues} --perm 6"
            ))
            .run();
        self.state.writable.insert(broker_group, queues);
        for balance in &mut self.state.balances {
            for queue in 0..queues {
                balance.queues.entry((broker_group, queue)).or_default();
            }
        }
    }

    fn resize(&mut self, change: i32) -> Option<()> {
        let resized =
            self.state.writable.iter().map(|(name, queues)| (*name, queues.saturating_add_signed(change)));
        let (broker_group, queues) = resized.filter(|(_, queues)| *queues > 0).choose(&mut self.rng)?;
        self.put_topic(broker_group, queues);
        Some(())
    }

    fn extend(&mut self) -> Option<()> {
        let closed = BROKER_GROUPS.into_iter().filter(|name| !self.state.writable.contains_key(name));
        let broker_group = closed.choose(&mut self.rng)?;
        self.put_topic(broker_group, 1);
        Some(())
    }

    /// Sends to every write queue. The last message matches the filter, so a queue that owes anything has a delivery.
    fn send(&mut self) -> Option<()> {
        for (&broker_group, &queues) in &self.state.writable {
            for id in (0..queues).map(|queue| (broker_group, queue)) {
                for left in (0..self.rng.random_range(0..=10 / queues)).rev() {
                    self.last_number += 1;
                    let message =
                        Message { number: self.last_number, matches: left == 0 || self.rng.random() };
                    let offset = self.node.send(id, message);
                    self.state.balances.iter_mut().for_each(|balance| balance.sent(id, offset, message));
                }
            }
        }
        Some(())
    }

    /// Consumes some messages, starting the consumer if necessary. An eager one settles all that it can get.
    fn consume(&mut self, group: usize, eager: bool) -> Option<()> {
        let is_first = !self.state.balances[group].subscribed;
        self.note("subscribe", is_first);
        self.state.balances[group].subscribe();
        let mut queues: Vec<_> = self.state.balances[group].queues.keys().copied().collect();
        queues.shuffle(&mut self.rng);
        // A remoting consumer's lag is defined only once it has chosen its start in the existing queues.
        let chooses_start = is_first && self.java[group].is_some();
        if !eager && !chooses_start {
            queues.truncate(self.rng.random_range(1..=queues.len()));
        }
        for id in queues {
            let batch = if eager { 32 } else { self.rng.random_range(1..=8) };
            match self.java[group] {
                Some(_) => self.pull(group, id, batch, eager),
                None => self.receive(group, id, batch, eager),
            }
        }
        Some(())
    }

    fn pull(&mut self, group: usize, id: QueueId, batch: u8, eager: bool) {
        let (consumer, balance) =
            (self.java[group].as_mut().expect("a consumer"), &mut self.state.balances[group]);
        consumer.heartbeat(id.0);
        let position = consumer.positions.get(&id).copied();
        // A new commit that equals the position from before a restore looks like a stale one, so the broker may ignore it.
        let commit = |consumer: &mut JavaConsumer<'_>| {
            let offset = consumer.commit(id)?;
            let is_ambiguous =
                consumer.style == Style::LitePull && self.old_positions.contains(&(id, offset));
            (!is_ambiguous || consumer.stored_offset(id) == Some(offset)).then_some(offset)
        };
        // The commit timer can fire on either side of a pull.
        let before = self.rng.random_bool(0.5).then(|| commit(consumer)).flatten();
        // After a reset or restore, a new leader ignores one-way commits until it has seen a pull.
        let is_first = self.served.insert((group, id));
        let before = before.filter(|offset| !is_first || consumer.stored_offset(id) == Some(*offset));
        let pulled = consumer.pull(id, batch);
        let after = (eager || self.rng.random_bool(0.7)).then(|| commit(consumer)).flatten();
        println!(
            "  {} in {id:?} at {position:?}: commit {before:?}, pull {:?}, commit {after:?}",
            balance.group, pulled.offsets
        );
        balance.committed(id, before.max(pulled.commit).unwrap_or(0));
        balance.pulled(id, pulled.offsets, &pulled.numbers);
        balance.committed(id, after.unwrap_or(0));
    }

    fn receive(&mut self, group: usize, id: QueueId, batch: u8, eager: bool) {
        let balance = &mut self.state.balances[group];
        let consumer = GrpcConsumer::new(self.node, balance.group);
        let wait = Duration::from_millis(if balance.queues[&id].owes() { 20_000 } else { 1 });
        for delivery in consumer.receive(id, balance.filters, batch, wait) {
            balance.received(delivery.queue, delivery.offset, delivery.number, delivery.handle);
        }
        for entry in balance.queues.values_mut().flat_map(|queue| &mut queue.entries) {
            self.reached.extend((entry.fate == Fate::FilteredOut).then_some("filtered out"));
            let Fate::InFlight(handle) = &entry.fate else { continue };
            match self.rng.random_range(0..10) {
                0 if !eager => {
                    consumer.dead_letter(entry.message.number, handle);
                    (entry.fate, entry.has_dead_letter) = (Fate::DeadLettered, true);
                    self.reached.insert("dead letter");
                }
                1..=5 if !eager && !balance.filters => {}
                _ => {
                    consumer.ack(entry.message.number, handle);
                    entry.fate = Fate::Acknowledged;
                }
            }
        }
        // Only the offset shows how far the filter has read beyond the last delivery, and only if nothing is in flight.
        if balance.filters {
            for id in Vec::from_iter(balance.queues.keys().copied().filter(|other| other.0 == id.0)) {
                balance.reached(id, consumer.offset(id).unwrap_or(0));
            }
        }
    }

    fn catch_up(&mut self, group: usize) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.consume(group, true);
            let balance = &self.state.balances[group];
            let lag = balance.lag();
            if !balance.queues.values().any(Queue::owes) {
                return;
            }
            assert!(Instant::now() < deadline, "silent skip: {} never gets {lag} messages", GROUPS[group].0);
        }
    }

    /// Leaves one group as the only possible obstacle to a cleaning or a drain.
    fn catch_up_except(&mut self, slow: usize) {
        for group in (0..GROUPS.len()).filter(|group| *group != slow) {
            if self.state.balances[group].subscribed {
                self.catch_up(group);
            }
        }
    }

    /// Runs retention, and returns how many messages it has skipped.
    fn purge(&mut self) -> usize {
        self.node.admin("deleteExpiredCommitLog").run();
        let mut skipped = 0;
        for row in array(&self.node.admin(&format!("topicStatus -t {TOPIC}")).json()) {
            let (id, min) = (queue_id(row), count(&row["min"]));
            println!(
                "  {id:?}: minimum {} to {min}, end {}",
                self.state.balances[0].queues[&id].min, row["max"]
            );
            skipped += self.state.balances.iter_mut().map(|balance| balance.purged(id, min)).sum::<usize>();
        }
        skipped
    }

    fn purge_by_size(&mut self) -> Option<()> {
        let update = "updateBrokerConfig -c local -k retention.log_bytes_max";
        self.node.admin(&format!("{update} -v {}", 3 * SEGMENT_BYTES)).run();
        let skipped = self.purge();
        self.note("retention skip", skipped > 0);
        self.node.admin(&format!("{update} --reset")).run();
        Some(())
    }

    fn clean_disk(&mut self, slow: usize) -> Option<()> {
        self.catch_up_except(slow);
        assert_eq!(self.purge(), 0, "disk cleaning has deleted messages that a subscription protects");
        Some(())
    }

    fn drain(&mut self, slow: usize) -> Option<()> {
        let name = *self.state.writable.keys().choose(&mut self.rng)?;
        if self.state.writable.len() == 1 {
            self.extend()?;
        }
        self.catch_up_except(slow);
        self.state.writable.remove(name);
        let (mut lag, mut has_dead_letters) = (0, false);
        for balance in &self.state.balances {
            for (_, queue) in balance.queues.iter().filter(|(id, _)| id.0 == name) {
                lag += if balance.subscribed { queue.lag() } else { 0 };
                has_dead_letters |= queue.entries.iter().any(|entry| entry.has_dead_letter);
            }
        }
        // Pending dead letters and a topic without subscriptions can hold up a drain too.
        let is_read = !has_dead_letters && self.state.balances.iter().any(|balance| balance.subscribed);
        let (within, codes): (_, &'static [i32]) = match lag {
            0 if is_read => ("50s", &[0]),
            0 => ("1s", &[0, 4]),
            _ => ("1s", &[4]),
        };
        println!("  {name} with a lag of {lag}");
        self.node.admin(&format!("broker-group drain {name} --within {within}")).assert().code(codes);
        Some(())
    }

    fn reset(&mut self, group: usize) -> Option<()> {
        let balance = &mut self.state.balances[group];
        let queues = balance.queues.iter();
        let choices = if balance.subscribed { 4 } else { 1 + i32::from(balance.has_start()) };
        let (target, offsets): (_, BTreeMap<_, _>) = match self.rng.random_range(0..choices) {
            0 => ("-s 0".to_owned(), queues.map(|(id, queue)| (*id, queue.min)).collect()),
            1 => ("-s now".to_owned(), queues.map(|(id, queue)| (*id, queue.entries.len())).collect()),
            _ => {
                let (id, queue) = queues.choose(&mut self.rng)?;
                let offset = self.rng.random_range(queue.min..=queue.entries.len());
                (format!("--broker-group {} -q {} -o {offset}", id.0, id.1), [(*id, offset)].into())
            }
        };
        println!("  to {offsets:?}");
        let rows =
            self.node.admin(&format!("resetOffsetByTime -g {} -t {TOPIC} {target}", balance.group)).json();
        assert_eq!(
            BTreeMap::from_iter(array(&rows).iter().map(|row| (queue_id(row), count(&row["after"])))),
            offsets
        );
        let lag = balance.lag();
        offsets.into_iter().for_each(|(id, offset)| balance.reset(id, offset));
        let change = balance.lag().cmp(&lag);
        self.note("rewind", change.is_gt());
        self.note("reset skip", change.is_lt());
        Some(())
    }

    fn unsubscribe(&mut self, group: usize) -> Option<()> {
        let balance = Some(&mut self.state.balances[group]).filter(|balance| balance.subscribed)?;
        if let Some(consumer) = &mut self.java[group] {
            consumer.stop();
        }
        let report = self.node.admin(&format!("group unsubscribe -g {} -t {TOPIC}", balance.group)).json();
        assert_eq!(count(&report["lag"]), balance.lag(), "{report}");
        balance.subscribed = false;
        Some(())
    }

    fn restart(&mut self) -> Option<()> {
        self.node.cluster.kill(&["b1"]);
        self.served.clear();
        self.node.start();
        Some(())
    }

    fn back_up(&mut self) -> Option<()> {
        let balances = self.state.balances.each_ref().map(Balance::backed_up);
        self.backup =
            Some((self.node.back_up("backup"), State { balances, writable: self.state.writable.clone() }));
        Some(())
    }

    /// Restores the backup under the running consumers. They forget the queues that have left the route, and those in which
    /// they are behind the backup: the model has no fate for a replay, which `stale_positions` tests.
    fn restore(&mut self) -> Option<()> {
        let (dir, state) = self.backup.clone()?;
        self.node.restore(&dir);
        for (consumer, Balance { queues, .. }) in self.java.iter_mut().zip(&state.balances) {
            let Some(consumer) = consumer else { continue };
            consumer
                .positions
                .retain(|id, at| queues.get(id).is_some_and(|queue| !queue.has_passed(at.next)));
            if consumer.style == Style::LitePull {
                let offsets = consumer
                    .positions
                    .iter()
                    .flat_map(|(id, at)| [(*id, at.next), (*id, at.consumed.unwrap_or(0))]);
                self.old_positions.extend(offsets);
            }
            let is_stale = consumer.positions.iter().any(|(id, at)| at.next > queues[id].entries.len());
            self.reached.extend(is_stale.then_some("stale position"));
        }
        self.state = state;
        // A stale position does harm only once new messages have reused its offset.
        (0..self.rng.random_range(0..3)).try_for_each(|_| self.send())
    }

    /// Checks the explanations of up to `limit` stored messages with different fates.
    fn explain(&mut self, group: usize, limit: usize) {
        let balance = &self.state.balances[group];
        let mut stored: Vec<_> =
            balance.queues.values().flat_map(|queue| &queue.entries[queue.min..]).collect();
        stored.shuffle(&mut self.rng);
        let mut fates = std::collections::HashSet::new();
        stored.retain(|entry| balance.subscribed && fates.insert(std::mem::discriminant(&entry.fate)));
        stored.shuffle(&mut self.rng);
        stored.into_iter().take(limit).for_each(|entry| assert_explained(self.node, balance, entry));
    }
}
