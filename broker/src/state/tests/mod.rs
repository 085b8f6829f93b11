//! State machine tests on an in-memory store: each command's outcomes, restarts and deterministic replay.

mod clocks;
mod dead_letters;
mod dedup;
mod deliveries;
mod describe;
mod fence;
mod handovers;
mod locks;
mod members;
mod message_groups;
mod order;
mod pointers;
mod relocation;
mod replay;
mod request_modes;
mod retention;
mod schedule;
mod thinning;
mod topics;
mod transactions;
mod trim;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use mq_protocol::cluster::{
    AckCommand, AckPosition, ChangeInvisibleCommand, DeliverCommand, ItemResult, QueueRef, Redelivery,
    SubscriptionGroupCommand, TopicCommand, item_result::Code, subscription_group_command, topic_command,
};
use mq_protocol::command;
use mq_protocol::message::properties::PropertiesBuilder;
use mq_protocol::message::{NativeSend, Origin, RecordBuilder, Release, Trailer};
use mq_store::item::{BodyBuilder, EncodedItem};
use mq_store::{
    EntryId, LogOffset, MemoryState, OsFileSystem, QueueId, QueueOffset, State, Unit, WriteBatch,
};
use prost::Message;

use super::delivery::Deliveries;
use super::keys::{FAMILIES, META, SEGMENT};
use super::machine::{Effects, Machine, Windows};
use crate::state::types::FrameHead;

pub(super) const WINDOWS: Windows = Windows { producers: 3, dedup: 10, outcomes: 4, segment_size: 4_096 };

pub(super) fn memory() -> Arc<dyn State> {
    Arc::new(MemoryState::new(Arc::new(OsFileSystem), FAMILIES))
}

/// All rows by family, except the active segment, which any frame may change.
pub(super) fn dump(state: &dyn State) -> Vec<(usize, Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    for family in 0..FAMILIES.len() {
        state
            .scan(family, &[], None, &mut |key, value| {
                if (family, key) != (META, SEGMENT) {
                    all.push((family, key.to_vec(), value.to_vec()));
                }
                true
            })
            .expect("in-memory state");
    }
    all
}

/// A log frame as passed to apply.
#[derive(Clone, Debug)]
pub(super) struct LoggedFrame {
    pub head: FrameHead,
    pub body: Bytes,
}

/// A state machine with its state, fed frame by frame.
pub(super) struct Fixture {
    pub state: Arc<dyn State>,
    pub machine: Machine,
    pub log: Vec<LoggedFrame>,
    pub effects: Effects,
    pub lease: u64,
    /// The store time at lease time 0.
    pub origin: u64,
    pub feature_level: u32,
    end: u64,
}

impl Fixture {
    pub fn new() -> Self {
        let state = memory();
        let machine = Machine::load(&state, WINDOWS).expect("an empty state");
        Self {
            state,
            machine,
            log: Vec::new(),
            effects: Effects::default(),
            lease: 0,
            origin: 1_000_000,
            feature_level: mq_protocol::feature_level::BASE,
            end: 0,
        }
    }

    /// Creates a fixture with topic 1 (`t`, two queues) and group 1 (`g`).
    pub fn with_topic_and_group() -> Self {
        let mut fixture = Self::new();
        assert_eq!(fixture.apply_one(put_topic("t", Some(2))).code(), Code::Ok);
        assert_eq!(fixture.apply_one(put_group("g")).code(), Code::Ok);
        fixture
    }

    pub fn frame(&mut self, items: &[EncodedItem]) -> Vec<ItemResult> {
        let mut body = BodyBuilder::new();
        items.iter().for_each(|item| body.push(item));
        let body = body.finish().body;
        self.lease += 1;
        let len = (72 + body.len() as u64).next_multiple_of(8);
        if self.end % WINDOWS.segment_size + len > WINDOWS.segment_size {
            self.end = self.end.next_multiple_of(WINDOWS.segment_size);
        }
        let head = FrameHead {
            index: self.log.len() as u64,
            offset: LogOffset(self.end),
            store_time: self.origin + self.lease,
            lease_time: self.lease,
            feature_level: self.feature_level,
        };
        self.end += len;
        let frame = LoggedFrame { head, body };
        self.log.push(frame.clone());
        apply(&mut self.machine, &*self.state, &frame, &mut self.effects)
    }

    /// Physical offset after the last frame.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Applies a frame that holds only `item` and returns its result.
    pub fn apply_one(&mut self, item: EncodedItem) -> ItemResult {
        self.frame(&[item]).remove(0)
    }

    /// Reloads the state machine from its state, as after a process restart.
    pub fn restart(&mut self) {
        self.machine = Machine::load(&self.state, WINDOWS).expect("valid state");
    }

    pub fn send(&mut self, count: usize, queue: u32) {
        for _ in 0..count {
            assert_eq!(self.apply_one(message(1, 1, queue, "", Origin::Anonymous)).code(), Code::Ok);
        }
    }
}

/// A state machine with group 1 and a topic 1 of one queue, for a model that keeps the delivery state itself.
pub(crate) struct QueueMachine(Machine);

impl QueueMachine {
    pub(crate) fn new(incarnation: u32, offsets: std::ops::Range<u64>) -> Self {
        let mut fixture = Fixture::new();
        fixture.feature_level = mq_protocol::feature_level::LATEST;
        fixture.frame(&[put_group("g"), put_topic("t", Some(1))]);
        for _ in 1..incarnation {
            fixture.frame(&[delete_topic("t"), put_topic("t", Some(1))]);
        }
        for _ in 0..offsets.end {
            assert_eq!(fixture.apply_one(message(1, incarnation, 0, "", Origin::Anonymous)).code(), Code::Ok);
        }
        let minimums = [(QueueId::new(1, incarnation, 0), QueueOffset(offsets.start))].into();
        fixture.machine.raise_minimums(&minimums, &mut WriteBatch::new(), &mut fixture.effects);
        Self(fixture.machine)
    }

    /// Applies an item at a log index to `deliveries`.
    pub(crate) fn apply(&mut self, deliveries: &mut Deliveries, index: u64, item: &EncodedItem) -> Code {
        let (feature_level, mut body) = (deliveries.feature_level(), BodyBuilder::new());
        body.push(item);
        let head = FrameHead { index, offset: LogOffset(8), store_time: 0, lease_time: 0, feature_level };
        std::mem::swap(deliveries, &mut self.0.deliveries.lock());
        let results =
            self.0.apply_frame(head, &body.finish().body, &mut WriteBatch::new(), &mut Effects::default());
        std::mem::swap(deliveries, &mut self.0.deliveries.lock());
        ItemResult::decode(results.expect("valid frame").remove(0)).expect("valid result").code()
    }
}

/// Applies one frame in its own batch.
pub(super) fn apply(
    machine: &mut Machine,
    state: &dyn State,
    frame: &LoggedFrame,
    effects: &mut Effects,
) -> Vec<ItemResult> {
    let mut batch = WriteBatch::new();
    machine.begin_frame(frame.head, &mut batch);
    let results = machine.apply_frame(frame.head, &frame.body, &mut batch, effects).expect("valid frame");
    machine.flush(&mut batch);
    batch.set_applied(EntryId::new(1, frame.head.index));
    state.write(&batch).expect("in-memory state");
    results.iter().map(|result| ItemResult::decode(result.clone()).expect("valid result")).collect()
}

pub(super) fn item(kind: u8, command: &impl Message) -> EncodedItem {
    EncodedItem::new(kind, 0, command::VERSION, &[&command.encode_to_vec()])
}

pub(super) fn topic_command(name: &str, action: topic_command::Action) -> TopicCommand {
    TopicCommand { action: action as i32, name: name.to_owned(), ..TopicCommand::default() }
}

pub(super) fn put_topic(name: &str, queues: Option<u32>) -> EncodedItem {
    let command = topic_command(name, topic_command::Action::Upsert);
    item(command::TOPIC, &TopicCommand { queues, ..command })
}

pub(super) fn delete_topic(name: &str) -> EncodedItem {
    item(command::TOPIC, &topic_command(name, topic_command::Action::Delete))
}

pub(super) fn group_command(
    name: &str,
    action: subscription_group_command::Action,
) -> SubscriptionGroupCommand {
    SubscriptionGroupCommand { action: action as i32, name: name.to_owned(), ..Default::default() }
}

pub(super) fn put_group(name: &str) -> EncodedItem {
    let command = group_command(name, subscription_group_command::Action::Upsert);
    item(command::SUBSCRIPTION_GROUP, &command)
}

pub(super) fn delete_group(name: &str) -> EncodedItem {
    let command = group_command(name, subscription_group_command::Action::Delete);
    item(command::SUBSCRIPTION_GROUP, &command)
}

pub(super) fn message(topic: u32, incarnation: u32, queue: u32, tag: &str, origin: Origin) -> EncodedItem {
    message_with_trailer(
        Trailer { topic_id: topic, incarnation, origin, release: Release::AtOnce },
        queue,
        tag,
    )
}

/// Builds a message item with this trailer.
pub(super) fn message_with_trailer(trailer: Trailer, queue: u32, tag: &str) -> EncodedItem {
    let mut properties = PropertiesBuilder::new();
    if !tag.is_empty() {
        properties.push("TAGS", tag).expect("a plain tag");
    }
    let host = SocketAddr::from(([127, 0, 0, 1], 8081));
    let record = RecordBuilder {
        queue_id: queue,
        flag: 0,
        system_flag: 0,
        born_timestamp: 0,
        born_host: host,
        store_host: host,
        reconsume_times: 0,
        prepared_offset: 0,
        body: b"body",
        topic: "t",
        properties: &properties.finish(),
    };
    let record = record.encode().expect("within the limits");
    EncodedItem::new(command::MESSAGE, trailer.flags(), command::VERSION, &[&record, &trailer.encode()])
}

pub(super) fn native(producer_id: u64, epoch: u32, floor: u64, sequence: u64) -> Origin {
    Origin::Native(NativeSend { producer_id, epoch, floor, sequence })
}

pub(super) fn queue_ref(queue: u32) -> Option<QueueRef> {
    Some(QueueRef { topic_id: 1, incarnation: 1, queue })
}

pub(super) fn queue_id(queue: u32) -> QueueId {
    QueueId::new(1, 1, queue)
}

/// Delivers `taken` from queue 0 of topic 1 to `client` of group 1, invisible for 1,000 ms.
pub(super) fn deliver(from: u64, to: u64, taken: &[u64], again: &[Redelivery]) -> DeliverCommand {
    DeliverCommand {
        group_id: 1,
        group_incarnation: 1,
        queue: queue_ref(0),
        expected_cursor: from,
        next_cursor: to,
        taken: taken.to_vec(),
        again: again.to_vec(),
        invisible_ms: 1_000,
        auto_renew: false,
        client_id: "client".to_owned(),
        ..DeliverCommand::default()
    }
}

pub(super) fn ack(positions: &[(u64, u64)]) -> EncodedItem {
    let positions =
        positions.iter().map(|&(position, deliver_index)| AckPosition { position, deliver_index }).collect();
    let command = AckCommand { group_id: 1, group_incarnation: 1, queue: queue_ref(0), positions };
    item(command::ACK, &command)
}

pub(super) fn change(position: u64, deliver_index: u64, invisible_ms: u64) -> ChangeInvisibleCommand {
    ChangeInvisibleCommand {
        group_id: 1,
        group_incarnation: 1,
        queue: queue_ref(0),
        position,
        deliver_index,
        invisible_ms,
        renewal: false,
        call_key: 0,
    }
}
