//! The requests of RocketMQ 5.5's `DefaultMQPushConsumer` and `DefaultLitePullConsumer` with default settings.
//!
//! The caller takes the place of their threads and timers, so pulls do not wait. A push consumer learns of a reset
//! from its next pull.

use std::collections::BTreeMap;
use std::ops::Range;

pub use mq_model::java::Position;
use mq_protocol::message::{Record, record};
use mq_remoting::{Client, Frame, request, response};
use mq_tests::{TIMEOUT, wait_for};
use serde_json::json;
use tokio::runtime::Runtime;

use super::QueueId;
use super::node::{Node, TOPIC, number};

const FLAG_COMMIT: u32 = 1;
const FLAG_SUBSCRIPTION: u32 = 4;
const FLAG_LITE: u32 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    Push,
    LitePull,
}

/// A pull that was not redirected.
pub struct Pulled {
    pub offsets: Range<usize>,
    pub numbers: Vec<u64>,
}

pub struct JavaConsumer<'a> {
    node: &'a Node,
    group: &'static str,
    pub style: Style,
    expression: &'static str,
    pub positions: BTreeMap<QueueId, Position>,
    connections: BTreeMap<&'static str, Client>,
    runtime: Runtime,
}

impl<'a> JavaConsumer<'a> {
    pub fn new(node: &'a Node, group: &'static str, style: Style, expression: &'static str) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        Self {
            node,
            group,
            style,
            expression,
            positions: BTreeMap::new(),
            connections: BTreeMap::new(),
            runtime,
        }
    }

    /// Sends a heartbeat, over a new connection if the broker has closed the last one. Other requests need that connection.
    pub fn heartbeat(&mut self, broker_group: &'static str) {
        let consumer = json!({
            "groupName": self.group,
            "consumeType": if self.style == Style::Push { "CONSUME_PASSIVELY" } else { "CONSUME_ACTIVELY" },
            "messageModel": "CLUSTERING",
            "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET",
            "subscriptionDataSet": [{ "topic": TOPIC, "subString": self.expression, "expressionType": "TAG", "subVersion": 1 }],
        });
        let body = json!({ "clientID": self.group, "producerDataSet": [], "consumerDataSet": [consumer] });
        let client = wait_for("the heartbeat succeeds", TIMEOUT, || {
            let open = self.connections.remove(broker_group);
            self.runtime.block_on(async {
                let mut client = match open {
                    Some(client) => client,
                    None => Client::connect(&self.node.address(broker_group)).await.ok()?,
                };
                let reply = client.call(frame(request::HEART_BEAT).with_json(&body)).await.ok()?;
                (reply.code == response::SUCCESS).then_some(client)
            })
        });
        self.connections.insert(broker_group, client);
    }

    fn request(&self, code: i32, id: QueueId) -> Frame {
        frame(code).with("consumerGroup", self.group).with("topic", TOPIC).with("queueId", id.1)
    }

    fn call(&mut self, broker_group: &str, request: Frame) -> Frame {
        let client = self.connections.get_mut(broker_group).expect("a connection");
        self.runtime.block_on(client.call(request)).expect("a response")
    }

    pub fn position(&mut self, id: QueueId) -> Position {
        if let Some(position) = self.positions.get(&id) {
            return *position;
        }
        let mut reply = self.call(id.0, self.request(request::QUERY_CONSUMER_OFFSET, id));
        let is_stored = reply.code != response::QUERY_NOT_FOUND;
        if !is_stored {
            reply = self.call(id.0, self.request(request::GET_MAX_OFFSET, id));
        }
        let next = reply.number("offset").unwrap_or_else(|_| panic!("no offset in {reply:?}"));
        Position::new(next, is_stored.then_some(next))
    }

    /// Pulls once, following redirections, and consumes the messages.
    pub fn pull(&mut self, id: QueueId, batch: u8) -> Pulled {
        let pulled = (0..5).find_map(|_| self.try_pull(id, batch)).expect("the redirections do not end");
        self.stored_offset(id);
        pulled
    }

    /// Pulls like the background thread of a lite pull consumer whose application does not poll.
    pub fn prefetch(&mut self, id: QueueId, batch: u8) -> Pulled {
        let consumed = self.position(id).consumed;
        let pulled = self.pull(id, batch);
        self.positions.insert(id, Position::new(pulled.offsets.end, consumed));
        pulled
    }

    fn try_pull(&mut self, id: QueueId, batch: u8) -> Option<Pulled> {
        let (position, is_push) = (self.position(id), self.style == Style::Push);
        let (offset, commit) = (position.next, position.carried_commit(is_push));
        let pull = match self.style {
            Style::Push => self
                .request(request::PULL_MESSAGE, id)
                .with("sysFlag", commit.map_or(0, |_| FLAG_COMMIT))
                .with("subVersion", 1),
            Style::LitePull => self
                .request(request::LITE_PULL_MESSAGE, id)
                .with("sysFlag", FLAG_SUBSCRIPTION | FLAG_LITE)
                .with("subscription", self.expression)
                .with("subVersion", 0),
        };
        let pull = pull.with("queueOffset", offset).with("maxMsgNums", batch).with("expressionType", "TAG");
        let pull = pull.with("commitOffset", commit.unwrap_or(0)).with("suspendTimeoutMillis", 0);
        let reply = wait_for("the group's gRPC deliveries have expired", TIMEOUT, || {
            Some(self.call(id.0, pull.clone())).filter(|reply| reply.code != response::NO_PERMISSION)
        });
        let next = reply.number("nextBeginOffset").unwrap_or_else(|_| panic!("failed to pull: {reply:?}"));
        let (mut rest, mut numbers, mut last) = (&reply.body[..], Vec::new(), None);
        while !rest.is_empty() {
            let (first, others) = rest.split_at(record::total_size(rest).expect("a complete record"));
            let record = Record::parse(first).expect("a valid record");
            numbers.push(number(record.body));
            (last, rest) = (Some(record.queue_offset as usize), others);
        }
        self.positions.insert(id, position.after_pull(is_push, next, last).after_poll());
        let is_moved = reply.code == response::PULL_OFFSET_MOVED;
        if is_push && is_moved {
            self.commit(id);
            self.positions.remove(&id);
        }
        (!is_moved).then_some(Pulled { offsets: offset..next, numbers })
    }

    /// Sends the periodic one-way commit, and returns its offset.
    pub fn commit(&mut self, id: QueueId) -> Option<usize> {
        let offset = self.positions.get(&id)?.consumed?;
        let commit = self.request(request::UPDATE_CONSUMER_OFFSET, id).with("commitOffset", offset);
        let client = self.connections.get_mut(id.0).expect("a connection");
        self.runtime.block_on(client.send(commit.into_one_way())).expect("sent");
        self.stored_offset(id);
        Some(offset)
    }

    /// Queries the stored offset, which the broker answers only after the connection's earlier commits.
    pub fn stored_offset(&mut self, id: QueueId) -> Option<usize> {
        let query = self.request(request::QUERY_CONSUMER_OFFSET, id).with("setZeroIfNotFound", false);
        self.call(id.0, query).number("offset").ok()
    }

    /// Ends the process without a last commit.
    pub fn stop(&mut self) {
        self.connections.clear();
        self.positions.clear();
    }
}

fn frame(code: i32) -> Frame {
    Frame { language: "JAVA", ..Frame::request(code) }
}
