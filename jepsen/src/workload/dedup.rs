//! The dedup workload: every send with an unknown outcome is retried, and some acknowledged ones too, seconds
//! later and through any node. Each attempt is an operation. All queues are scanned at the end.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::headers::{self, ProducerSequence};
use mq_protocol::v2::MessageType;
use rand::Rng;

use super::client::{Connection, Route, WorkloadClient};
use super::driver::{Context, DRAIN_TIMEOUT, Driver, FINAL_OPERATIONS, PROBE_PROCESS, QUEUES};
use super::streak::Streak;
use super::workers::{Worker, Workers};
use super::{Workload, log, scanned};
use crate::generator::{Pacer, pause};
use crate::history::queues;
use crate::history::record::{Kind, Payload};
use crate::history::topics::{Produce, Reason, Sequence, TopicOp};
use crate::rpc::{Outgoing, RequestError};
use crate::{body, setup};

const PRODUCERS: [Style; 5] =
    [Style::Native, Style::Mixing, Style::Restarting, Style::Ordinary, Style::Ordinary];
/// The second topic of a mixed request.
const OTHER_TOPIC: &str = "jepsen-other";
/// Mean delay of the retry of an acknowledged send.
const LATE: Duration = Duration::from_secs(4);
/// Time after the first attempt at which retries end: half the window for ordinary clients.
const RETRY_WINDOW: Duration = Duration::from_secs(60);
/// Sends after which a message is retried at the latest: half the window for native producers.
const SEQUENCE_WINDOW: u64 = 512;

pub(super) const WORKLOAD: Workload = Workload {
    varies_requests: false,
    scans: true,
    ..Workload::new(
        "dedup",
        "Retry sends of native and ordinary producers, also late and after a newer epoch; read everything through every node",
        |_| Box::<Dedup>::default(),
    )
};

#[derive(Default)]
struct Dedup {
    running: Workers<Producer>,
    stopped: Vec<Producer>,
}

#[tonic::async_trait(?Send)]
impl Driver for Dedup {
    async fn set_up(&mut self, context: &Context) -> anyhow::Result<()> {
        context.create_topic_and_groups().await?;
        setup::typed_topic_and_groups(&context.cluster, OTHER_TOPIC, (QUEUES, MessageType::Normal), &[]).await
    }

    fn start(&mut self, context: &Context) {
        self.running =
            Workers::start((0..).zip(PRODUCERS).map(|(index, style)| Producer::new(context, index, style)));
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        self.stopped = self.running.stop().await?;
        Ok(())
    }

    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        join_all(self.stopped.iter_mut().map(Producer::flush)).await;
        let mut producer = Producer::new(context, PROBE_PROCESS, Style::Native);
        let mut streak = Streak::new(FINAL_OPERATIONS);
        while streak.needs_more() {
            let message = producer.new_message();
            let is_acknowledged = producer.attempt(message).await;
            streak.record(is_acknowledged, producer.client.last_failure());
        }
        producer.flush().await;
        scanned::scan(context, &log::Plan::new(context, 0)).await;
        context.expect_acknowledged(streak.acknowledged(), "sends");
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Style {
    /// Identifies a send by producer id, epoch and sequence number.
    Native,
    /// Like `Native`, but half of the attempts also carry a message for another topic, for which it reserves a sequence.
    Mixing,
    /// Like `Native`, but often starts a new epoch while the previous one still sends.
    Restarting,
    /// Identifies a send by client id and message id, as the official clients do.
    Ordinary,
}

impl Style {
    /// Returns how many sequences are reserved before each message.
    fn reserved(self) -> u64 {
        u64::from(self == Self::Mixing)
    }
}

/// A message with attempts to come.
#[derive(Debug)]
struct Message {
    values: Produce,
    padding: usize,
    /// Value of the producer's counter at its creation.
    count: u64,
    created: Instant,
    due: Instant,
    /// Whether any attempt may have stored it.
    maybe_stored: bool,
    /// Whether the producer keeps its floor at or below this message.
    holds_floor: bool,
}

struct Producer {
    client: WorkloadClient,
    /// Unlike the client's connection, it keeps its client id after an unknown outcome.
    connection: Connection,
    at: usize,
    route: Route,
    pacer: Pacer,
    style: Style,
    prefix: String,
    counter: u64,
    id: u64,
    epoch: u32,
    /// The last sequence number, by epoch and index of the broker group.
    sequences: BTreeMap<(u32, usize), u64>,
    /// Messages to retry.
    open: Vec<Message>,
}

impl Producer {
    fn new(context: &Context, process: u64, style: Style) -> Self {
        let prefix = format!("{}-{process}", context.run);
        Self {
            client: context.client(process),
            connection: Connection::new(format!("jepsen-{prefix}")),
            at: 0,
            route: Route { nodes: context.cluster.clients.clone(), target: context.target() },
            pacer: Pacer::new(context.settings.rate, PRODUCERS.len() as u64),
            style,
            prefix,
            counter: 0,
            id: process + 1,
            epoch: 2,
            sequences: BTreeMap::new(),
            open: Vec::new(),
        }
    }

    fn new_message(&mut self) -> Message {
        let reserved = self.style.reserved();
        self.counter += 1 + reserved;
        let queue = self.client.choose_queue(&self.route.target.queues(QUEUES));
        let (random, restarts) = (&mut self.client.random, self.style == Style::Restarting);
        self.epoch += u32::from(restarts && random.random_bool(0.05));
        let epoch = self.epoch - u32::from(restarts && random.random_bool(0.2));
        let sequence = (self.style != Style::Ordinary).then(|| {
            let number = self.sequences.entry((epoch, queues::broker_group(queue))).or_default();
            *number += 1 + reserved;
            Sequence { producer: self.id, epoch, number: *number, floor: *number - reserved }
        });
        let mid = format!("{}-{}", self.prefix, self.counter);
        Message {
            values: Produce { mid, queue, sequence, offset: None, reason: None },
            padding: random.random_range(0..1_500),
            count: self.counter,
            created: Instant::now(),
            due: Instant::now(),
            maybe_stored: false,
            holds_floor: true,
        }
    }

    /// Lowers a floor to the oldest message of the same epoch and broker group whose result is still needed.
    fn lower_floor(&self, values: &mut Produce) {
        let Some(sequence) = &mut values.sequence else { return };
        let group = queues::broker_group(values.queue);
        let open = self
            .open
            .iter()
            .filter(|open| open.holds_floor && queues::broker_group(open.values.queue) == group);
        let open = open.filter_map(|open| open.values.sequence).filter(|open| open.epoch == sequence.epoch);
        sequence.floor = open.map(|open| open.number - self.style.reserved()).fold(sequence.floor, u64::min);
    }

    /// Sends the message once and schedules its next attempt, if any. Returns whether it was acknowledged.
    async fn attempt(&mut self, mut message: Message) -> bool {
        self.lower_floor(&mut message.values);
        let (kind, is_final) = self.send(&message).await;
        message.maybe_stored |= kind != Kind::Fail;
        let random = &mut self.client.random;
        if kind == Kind::Ok && random.random_bool(0.35) {
            message.due = Instant::now() + pause(random, LATE);
            // Without the floor, the retry is like a request that the network has delayed.
            message.holds_floor &= random.random_bool(0.8);
            self.open.push(message);
        } else if kind != Kind::Ok && message.maybe_stored && !is_final {
            message.due = Instant::now();
            self.open.push(message);
        }
        kind == Kind::Ok
    }

    /// Returns the outcome, and whether the broker said that a retry is pointless.
    async fn send(&mut self, message: &Message) -> (Kind, bool) {
        let mut values = message.values.clone();
        let mut outgoing = Outgoing::new(&values.mid, body::encode(&values.mid, message.padding));
        outgoing.native = values.sequence.map(|Sequence { producer, epoch, number, floor }| {
            (values.queue, ProducerSequence { producer_id: producer, epoch, floor, first_sequence: number })
        });
        // A retry that moves to another broker group may be stored twice, which would hide real duplicates.
        outgoing.broker_group_of = Some(values.queue);
        if message.maybe_stored || self.client.random.random_bool(0.1) {
            self.at = self.client.random.random_range(0..self.route.nodes.len());
        }
        let (node, address) = &self.route.nodes[self.at];
        let op = |values| Payload::Topic(TopicOp::Produce(values));
        let process = self.client.begin(op(values.clone()), node);
        let mut reason = None;
        let is_mixed = self.style == Style::Mixing && self.client.random.random_bool(0.5);
        let result = match self.connection.session(self.at, address, 0, &self.route.target).await {
            Ok(session) => {
                session.send_noting_reason(&outgoing, is_mixed.then_some(OTHER_TOPIC), &mut reason).await
            }
            Err(error) => Err(error),
        };
        values.reason = match reason.as_deref() {
            Some(headers::REASON_OLDER_EPOCH) => Some(Reason::OlderEpoch),
            Some(headers::REASON_BELOW_FLOOR) => Some(Reason::BelowFloor),
            _ => None,
        };
        match result {
            Ok(receipt) => {
                values.offset = Some(receipt.offset);
                self.client.end(process, Kind::Ok, op(values), node, None);
                (Kind::Ok, false)
            }
            Err(RequestError::Unknown(cause)) if values.reason.is_some() => {
                self.client.end(process, Kind::Info, op(values), node, Some(cause));
                (Kind::Info, true)
            }
            Err(error) => {
                let kind = if matches!(error, RequestError::Fail(_)) { Kind::Fail } else { Kind::Info };
                self.client.record_failure(process, op(values), node, error).await;
                self.connection.close();
                self.at = self.client.random.random_range(0..self.route.nodes.len());
                (kind, false)
            }
        }
    }

    /// Removes and returns the first message that is due by `time`.
    fn take_due(&mut self, time: Instant) -> Option<Message> {
        self.open.retain(|message| message.created.elapsed() < RETRY_WINDOW);
        let is_due =
            |message: &Message| message.due <= time || message.count + SEQUENCE_WINDOW < self.counter;
        self.open.iter().position(is_due).map(|at| self.open.remove(at))
    }

    /// Runs all remaining retries now.
    async fn flush(&mut self) {
        let end = Instant::now() + DRAIN_TIMEOUT;
        while let Some(message) = self.take_due(end).filter(|_| Instant::now() < end) {
            self.attempt(message).await;
        }
    }
}

impl Worker for Producer {
    async fn step(&mut self) {
        self.pacer.wait(&mut self.client.random).await;
        let message = self.take_due(Instant::now()).unwrap_or_else(|| self.new_message());
        self.attempt(message).await;
    }
}
