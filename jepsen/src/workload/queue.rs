//! The load of the queue, FIFO and dead-letter workloads: send, receive and ack. Some deliveries are nacked, some
//! expire and some are acknowledged twice. Each of two consumer groups must receive every message.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::Rng;
use tokio::task::JoinSet;

use super::client::{Route, WorkloadClient};
use super::streak::Streak;
use crate::body;
use crate::generator::{Pacer, ProcessNumber};
use crate::history::Recorder;
use crate::history::consumers::{ConsumerOp, Nack, Repeat};
use crate::history::record::{Ack, Delivery, Kind, Payload, Process, Receive};
use crate::rpc::wire::pop;
use crate::rpc::{Outgoing, ReceivedMessage, RequestError, Session, Target};

/// Mean number of message groups per broker group. All senders share them.
const MESSAGE_GROUPS: usize = 16;

/// How the workloads differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variant {
    /// Normal messages.
    Queue,
    /// Messages have message groups, and some receives are repeated with the same attempt id.
    Fifo,
    /// Some messages always fail. All sends are native, so that no message has a copy in another broker group.
    DeadLetters {
        /// Maximum attempts of each consumer group.
        max_attempts: &'static [u32],
    },
}

/// What a consumer does with a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reaction {
    Ack,
    AckTwice,
    Nack,
    /// Forwards it to the dead-letter queue, twice.
    Forward,
    /// Restarts as a new client.
    Crash,
    Ignore,
}

impl Variant {
    /// Chooses a reaction, given a random `percent`. With 0, the delivery does not expire.
    fn react(self, group: usize, delivery: &Delivery, percent: u32) -> Reaction {
        // The last digit of the sender's counter decides the fate of a message.
        let (fails, forwards) = match (self, delivery.mid.chars().next_back()) {
            (Self::DeadLetters { .. }, Some('0')) => (true, false),
            (Self::DeadLetters { .. }, Some('3')) => (true, delivery.attempt > 1),
            (Self::DeadLetters { max_attempts }, Some('6')) => {
                (delivery.attempt < max_attempts[group], false)
            }
            _ => (false, false),
        };
        match percent {
            0..90 if forwards => Reaction::Forward,
            0..90 if fails => Reaction::Nack,
            0..85 => Reaction::Ack,
            85..87 => Reaction::AckTwice,
            87..92 => Reaction::Nack,
            92..94 => Reaction::Crash,
            _ => Reaction::Ignore,
        }
    }
}

/// Workload parameters.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Run id, embedded in every message.
    pub run: String,
    /// Seed of all streams.
    pub seed: u64,
    /// Nodes and their client addresses.
    pub nodes: Vec<(String, String)>,
    /// Topic and broker groups.
    pub target: Target,
    /// Number of queues per broker group.
    pub queues: u32,
    /// The workload.
    pub variant: Variant,
    /// Consumer groups.
    pub groups: Vec<String>,
    /// Total sends per second.
    pub rate: u32,
    /// Number of senders.
    pub senders: u64,
    /// Consumers per group.
    pub consumers: u64,
    /// Invisible duration of every receive.
    pub invisible: Duration,
}

impl Plan {
    fn workers(&self) -> u64 {
        self.senders + self.consumers * self.groups.len() as u64
    }
}

/// State shared by all workers of a phase.
#[derive(Debug)]
struct Shared {
    plan: Plan,
    recorder: Recorder,
    stop: AtomicBool,
    /// Time of each group's latest delivery, in ms since `started`.
    newest: Vec<AtomicU64>,
    /// Time of the latest delivery, to any group, that was the first of its message in this phase.
    fresh: AtomicU64,
    /// (group, message id) pairs delivered in this phase.
    known: Mutex<HashSet<(usize, String)>>,
    started: Instant,
}

impl Shared {
    fn new(plan: Plan, recorder: Recorder) -> Self {
        let newest = plan.groups.iter().map(|_| AtomicU64::new(0)).collect();
        let (stop, fresh, known) = (AtomicBool::new(false), AtomicU64::new(0), Mutex::default());
        Self { plan, recorder, stop, newest, fresh, known, started: Instant::now() }
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Records deliveries to a group.
    fn record_deliveries(&self, group: usize, messages: &[ReceivedMessage]) {
        let now = self.elapsed_ms();
        self.newest[group].store(now, Ordering::Relaxed);
        let mut known = self.known.lock();
        for message in messages {
            if known.insert((group, message.delivery.mid.clone())) {
                self.fresh.store(now, Ordering::Relaxed);
            }
        }
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// A logical client that restarts about every 30 s.
struct Worker {
    shared: Arc<Shared>,
    client: WorkloadClient,
    route: Route,
    counter: u64,
}

impl Worker {
    fn new(shared: &Arc<Shared>, phase: &str, index: u64, first_process: u64) -> Self {
        let plan = &shared.plan;
        let process = ProcessNumber::new(first_process + index, plan.workers());
        let name = format!("{phase}-worker-{index}");
        let client = WorkloadClient::new(&shared.recorder, &plan.run, plan.seed, &name, process);
        let route = Route { nodes: plan.nodes.clone(), target: plan.target.clone() };
        Self { shared: Arc::clone(shared), client, route, counter: 0 }
    }

    async fn session(&mut self, node: usize) -> Result<&mut Session, RequestError> {
        let plan = &self.shared.plan;
        self.client.session(node, &plan.nodes[node].1, &plan.target).await
    }

    fn choose_node(&mut self) -> usize {
        self.client.choose(self.shared.plan.nodes.len())
    }

    fn node(&self, node: usize) -> String {
        self.shared.plan.nodes[node].0.clone()
    }

    fn begin(&self, op: Payload, node: usize) -> Process {
        self.client.begin(op, &self.node(node))
    }

    fn done(&mut self, process: Process, op: Payload, node: usize) {
        let node = self.node(node);
        self.client.end(process, Kind::Ok, op, &node, None);
    }

    async fn record_failure(&mut self, process: Process, op: Payload, node: usize, error: RequestError) {
        let node = self.node(node);
        self.client.record_failure(process, op, &node, error).await;
    }

    /// Sends one message, as a native producer or as an official client. Returns whether it was acknowledged.
    async fn send(&mut self, retry: bool) -> bool {
        let (plan, client) = (&self.shared.plan, &mut self.client);
        let mid = format!("{}-{}-{}", plan.run, client.process(), self.counter);
        self.counter += 1;
        let padding =
            if client.random.random_bool(0.05) { 60_000 } else { client.random.random_range(0..1_500) };
        let mut message = Outgoing::new(&mid, body::encode(&mid, padding));
        if plan.variant == Variant::Fifo {
            let count = MESSAGE_GROUPS * plan.target.broker_groups.len();
            message.message_group = Some(message_group(client.random.random_range(0..count)));
        }
        if client.random.random_bool(0.5) || matches!(plan.variant, Variant::DeadLetters { .. }) {
            let queue = match &message.message_group {
                Some(message_group) => plan.target.queue_of_message_group(message_group, plan.queues),
                None => client.choose_queue(&plan.target.queues(plan.queues)),
            };
            message.native = Some(client.native(queue));
        }
        client.send(&self.route, &message, retry, Payload::Send).await.is_some()
    }

    /// Receives messages. A tenth of the FIFO receives have an attempt id and are sent twice, as after a lost
    /// response.
    async fn receive(&mut self, group: usize, broker_group: &str) -> Vec<ReceivedMessage> {
        if self.shared.plan.variant != Variant::Fifo || self.client.random.random_bool(0.9) {
            return self.receive_once(group, broker_group, None, &[]).await;
        }
        self.counter += 1;
        let attempt_id = format!("{}-{}", self.client.process(), self.counter);
        let first = self.receive_once(group, broker_group, Some(&attempt_id), &[]).await;
        if first.is_empty() {
            return first;
        }
        // The second response replaces the receipt handles of the first.
        let second = self.receive_once(group, broker_group, Some(&attempt_id), &first).await;
        if second.is_empty() { first } else { second }
    }

    /// Sends one receive, which is a repetition if `first` has the messages of an earlier one.
    async fn receive_once(
        &mut self,
        group: usize,
        broker_group: &str,
        attempt_id: Option<&str>,
        first: &[ReceivedMessage],
    ) -> Vec<ReceivedMessage> {
        let node = self.choose_node();
        let (name, invisible) = (self.shared.plan.groups[group].clone(), self.shared.plan.invisible);
        let invisible_ms = u64::try_from(invisible.as_millis()).unwrap_or(u64::MAX);
        let deliveries =
            |messages: &[ReceivedMessage]| messages.iter().map(|message| message.delivery.clone()).collect();
        let op = |messages: &[ReceivedMessage], truncated| {
            let receive =
                Receive { group: name.clone(), invisible_ms, messages: deliveries(messages), truncated };
            match first {
                [] => Payload::Receive(receive),
                first => ConsumerOp::Repeat(Repeat { first: deliveries(first), receive }).into(),
            }
        };
        let process = self.begin(op(&[], false), node);
        // Only a gRPC receive gives a handle with which a message can be forwarded.
        let may_forward = matches!(self.shared.plan.variant, Variant::DeadLetters { .. })
            && self.client.random.random_bool(0.5);
        let result = match self.session(node).await {
            Ok(session) if may_forward => {
                session.receive_attempt(&name, broker_group, 16, invisible, attempt_id).await
            }
            Ok(session) => session.receive_or_pop(&name, broker_group, 16, invisible, attempt_id).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(response) => {
                if response.truncated || !response.messages.is_empty() {
                    self.shared.record_deliveries(group, &response.messages);
                }
                self.done(process, op(&response.messages, response.truncated), node);
                response.messages
            }
            Err(error) => {
                // A lost response may have carried messages, which reappear after the invisible duration.
                self.shared.newest[group].store(self.shared.elapsed_ms(), Ordering::Relaxed);
                self.record_failure(process, op(&[], false), node, error).await;
                Vec::new()
            }
        }
    }

    /// Sends one nack, forward or ack.
    async fn settle(&mut self, group: usize, message: &ReceivedMessage, reaction: Reaction) {
        let node = self.choose_node();
        let (group, delivery) = (self.shared.plan.groups[group].clone(), &message.delivery);
        let (mid, attempt) = (delivery.mid.clone(), delivery.attempt);
        let ack = Ack { group: group.clone(), mid, attempt, queue: Some(delivery.queue) };
        let op = match reaction {
            Reaction::Nack => ConsumerOp::Nack(Nack { group: ack.group, delivery: delivery.clone() }).into(),
            Reaction::Forward => ConsumerOp::Forward(ack).into(),
            _ => Payload::Ack(ack),
        };
        let process = self.begin(op.clone(), node);
        let settled = match (self.session(node).await, reaction) {
            (Ok(session), Reaction::Nack) => session.nack(&group, message).await,
            (Ok(session), Reaction::Forward) => session.forward(&group, message).await,
            (Ok(session), _) => session.ack(&group, message).await,
            (Err(error), _) => Err(error),
        };
        match settled {
            Ok(()) => self.done(process, op, node),
            Err(error) => self.record_failure(process, op, node, error).await,
        }
    }

    /// Simulates a client restart about every 30 s.
    fn crash_sometimes(&mut self, since: &mut Instant) {
        if since.elapsed() > Duration::from_secs(30) {
            *since = Instant::now();
            self.client.renew();
        }
    }

    async fn send_loop(mut self) {
        let plan = &self.shared.plan;
        let (mut pacer, mut started) = (Pacer::new(plan.rate, plan.senders), Instant::now());
        while !self.shared.stopped() {
            pacer.wait(&mut self.client.random).await;
            let retry = self.client.random.random_bool(0.5);
            self.send(retry).await;
            self.crash_sometimes(&mut started);
        }
    }

    /// Consumes until stopped. While `draining`, it lets no delivery expire.
    async fn consume_loop(mut self, group: usize, draining: bool) {
        let mut started = Instant::now();
        let broker_groups = self.shared.plan.target.broker_groups.clone();
        let mut turn = self.client.random.random_range(0..broker_groups.len());
        while !self.shared.stopped() {
            let messages = self.receive(group, &broker_groups[turn % broker_groups.len()]).await;
            // The drain stays with a broker group until that is empty.
            turn += usize::from(!draining || messages.is_empty());
            for message in messages {
                let percent = if draining { 0 } else { self.client.random.random_range(0..100) };
                match self.shared.plan.variant.react(group, &message.delivery, percent) {
                    // A send-back does not name its delivery, so a late one would end another consumer's.
                    Reaction::Forward if pop::is_handle(&message.handle) => {
                        self.settle(group, &message, Reaction::Nack).await
                    }
                    reaction @ (Reaction::Ack | Reaction::Nack) => {
                        self.settle(group, &message, reaction).await
                    }
                    reaction @ (Reaction::AckTwice | Reaction::Forward) => {
                        self.settle(group, &message, reaction).await;
                        self.settle(group, &message, reaction).await;
                    }
                    Reaction::Crash => self.client.renew(),
                    Reaction::Ignore => {}
                }
                // A consumer that is busy with a batch does not poll, so its group is not known to be quiet.
                self.shared.newest[group].store(self.shared.elapsed_ms(), Ordering::Relaxed);
            }
            self.crash_sometimes(&mut started);
        }
    }
}

/// A running load.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

impl Load {
    /// Starts the senders and consumers of the main phase.
    pub fn main(plan: &Plan, recorder: &Recorder) -> Self {
        let shared = Arc::new(Shared::new(plan.clone(), recorder.clone()));
        let mut tasks = JoinSet::new();
        for index in 0..plan.senders {
            tasks.spawn(Worker::new(&shared, "main", index, 0).send_loop());
        }
        for (group, index) in consumers(plan) {
            tasks.spawn(Worker::new(&shared, "main", plan.senders + index, 0).consume_loop(group, false));
        }
        Self { shared, tasks }
    }

    /// Starts new consumers that let no delivery expire.
    pub fn drain(plan: &Plan, recorder: &Recorder, first_process: u64) -> Self {
        let shared = Arc::new(Shared::new(plan.clone(), recorder.clone()));
        let mut tasks = JoinSet::new();
        for (group, index) in consumers(plan) {
            let worker = Worker::new(&shared, "final", plan.senders + index, first_process);
            tasks.spawn(worker.consume_loop(group, true));
        }
        Self { shared, tasks }
    }

    /// Waits until no group has had a delivery for `quiet`. Returns `false` if that does not happen within
    /// `limit` of the last new message, so a large backlog alone never times out.
    pub async fn await_quiet(&self, quiet: Duration, limit: Duration) -> bool {
        let quiet = u64::try_from(quiet.as_millis()).unwrap_or(u64::MAX);
        let limit = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        let began = self.shared.elapsed_ms();
        loop {
            let now = self.shared.elapsed_ms();
            if now.saturating_sub(began.max(self.shared.fresh.load(Ordering::Relaxed))) > limit {
                return false;
            }
            if self
                .shared
                .newest
                .iter()
                .all(|newest| now.saturating_sub(began.max(newest.load(Ordering::Relaxed))) > quiet)
            {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Sends `count` messages sequentially during the drain. Returns how many were acknowledged.
    pub async fn send(&self, count: u64, first_process: u64) -> u64 {
        let mut worker = Worker::new(&self.shared, "probe", 0, first_process);
        let mut streak = Streak::new(count);
        while streak.needs_more() {
            let is_acknowledged = worker.send(false).await;
            streak.record(is_acknowledged, worker.client.last_failure());
        }
        streak.acknowledged()
    }

    /// Stops all workers after their current operation.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended?;
        }
        Ok(())
    }
}

fn message_group(index: usize) -> String {
    format!("order-{index}")
}

/// Returns (group, consumer index) for every consumer.
fn consumers(plan: &Plan) -> impl Iterator<Item = (usize, u64)> + '_ {
    let groups = plan.groups.len() as u64;
    (0..plan.consumers * groups).map(move |index| (usize::try_from(index % groups).unwrap_or(0), index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_groups_reach_every_broker_group() {
        for last in 'a'..='h' {
            let broker_groups: Vec<_> = ('a'..=last).map(|letter| format!("broker-{letter}")).collect();
            let (count, target) = (
                broker_groups.len(),
                Target { topic: "t".into(), broker_groups, connectors: Default::default() },
            );
            let queue = |index| target.queue_of_message_group(&message_group(index), 1);
            let reached: HashSet<u32> = (0..MESSAGE_GROUPS * count).map(queue).collect();
            assert_eq!(reached, HashSet::from_iter(target.queues(1)));
        }
    }
}
