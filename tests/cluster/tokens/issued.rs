//! Obtains tokens of every kind over both protocols, and uses them.

use std::collections::BTreeMap;

use mq_protocol::cluster::ReadTopicRequest;
use mq_protocol::cluster::read_topic_request::Start;
use mq_protocol::message::Record;
use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::v2;
use mq_remoting::{Client, Frame, request, response};
use mq_tests::{Cluster, TIMEOUT, block_on};

use crate::raw_client::{self, RawClient, resource, seconds};

pub(super) const HALF: &str = "TRAN_MSG\u{1}true\u{2}";
pub(super) const DELAYED: &str = "TIMER_DELAY_SEC\u{1}3600\u{2}";

/// Clients of one broker.
pub(super) struct Broker<'a> {
    cluster: &'a Cluster,
    address: String,
    grpc: RawClient,
}

impl<'a> Broker<'a> {
    pub(super) fn new(cluster: &'a Cluster, node: &str) -> Self {
        Self { cluster, address: cluster.address(node, "api"), grpc: RawClient::for_node(cluster, node) }
    }

    /// Returns the response to a remoting request, or the remark of its rejection.
    fn call(&self, request: Frame) -> Result<Frame, String> {
        let response = block_on(async { Client::connect(&self.address).await?.call(request).await })
            .expect("a response");
        if response.code == response::SUCCESS { Ok(response) } else { Err(response.remark) }
    }

    pub(super) fn store(&self, topic: &str, properties: &str) -> Frame {
        self.call(send(topic, properties)).expect("stored")
    }

    fn deliver(&self) -> String {
        self.store("work", "");
        self.grpc.receive("readers", "work").receipt_handle.expect("a handle")
    }
}

pub(super) fn send(topic: &str, properties: &str) -> Frame {
    let header = ["e", "f", "g", "h"]
        .iter()
        .fold(Frame::request(request::SEND_MESSAGE_V2), |frame, key| frame.with(key, 0));
    let properties = format!("{properties}UNIQ_KEY\u{1}{:032X}\u{2}", mq_runtime::random::u64());
    header.with("a", "producers").with("b", topic).with("i", properties).with_body("1")
}

pub(super) fn send_back(offset: i64) -> Frame {
    Frame::request(request::CONSUMER_SEND_MSG_BACK)
        .with("group", "readers")
        .with("offset", offset)
        .with("delayLevel", 18)
}

/// Returns whether a remoting commit added a message to the queue. Producers do not wait for its response.
pub(super) fn commit(broker: &Broker<'_>, table_offset: i64, physical_offset: i64) -> bool {
    let before = broker.grpc.end_offset("halves");
    let end = Frame::request(request::END_TRANSACTION)
        .with("producerGroup", "producers")
        .with("commitOrRollback", 8);
    let _ =
        broker.call(end.with("tranStateTableOffset", table_offset).with("commitLogOffset", physical_offset));
    broker.grpc.end_offset("halves") > before
}

fn physical_offset(sent: &Frame) -> i64 {
    offset_of_message_id(&sent.fields["msgId"])
        .and_then(|offset| offset.try_into().ok())
        .expect("an offset id")
}

/// Sends a gRPC request. Returns its response, or `None` if it is rejected with the given code.
macro_rules! accepted {
    ($broker:expr, $rejection:ident, $method:ident($request:expr)) => {{
        let result = $broker.grpc.try_execute(async |mut stub| {
            let response = stub.$method(raw_client::request($request)).await?.into_inner();
            Ok((response.status.clone(), response))
        });
        result.inspect_err(|status| assert_eq!(status.code(), v2::Code::$rejection, "{status:?}")).ok()
    }};
}

fn recall(broker: &Broker<'_>, handle: &str) -> bool {
    let request = v2::RecallMessageRequest { topic: resource("late"), recall_handle: handle.into() };
    accepted!(broker, NotFound, recall_message(request.clone())).is_some()
}

fn end_transaction(broker: &Broker<'_>, id: &str) -> bool {
    let (topic, resolution) = (resource("halves"), v2::TransactionResolution::Commit.into());
    let request =
        v2::EndTransactionRequest { topic, resolution, transaction_id: id.into(), ..Default::default() };
    accepted!(broker, InvalidTransactionId, end_transaction(request.clone())).is_some()
}

fn ack(broker: &Broker<'_>, handle: &str) -> bool {
    let entries = vec![v2::AckMessageEntry { receipt_handle: handle.into(), ..Default::default() }];
    let request = v2::AckMessageRequest { group: resource("readers"), topic: resource("work"), entries };
    accepted!(broker, InvalidReceiptHandle, ack_message(request.clone())).is_some()
}

fn change_invisible(broker: &Broker<'_>, handle: &str) -> bool {
    let request = v2::ChangeInvisibleDurationRequest {
        group: resource("readers"),
        topic: resource("work"),
        receipt_handle: handle.into(),
        invisible_duration: seconds(1800),
        ..Default::default()
    };
    let changed = accepted!(broker, InvalidReceiptHandle, change_invisible_duration(request.clone()));
    changed
        .inspect(|changed| assert!(ack(broker, &changed.receipt_handle), "the new handle is valid"))
        .is_some()
}

fn dead_letter(broker: &Broker<'_>, handle: &str) -> bool {
    let request = v2::ForwardMessageToDeadLetterQueueRequest {
        group: resource("readers"),
        topic: resource("work"),
        receipt_handle: handle.into(),
        ..Default::default()
    };
    accepted!(broker, InvalidReceiptHandle, forward_message_to_dead_letter_queue(request.clone())).is_some()
}

/// Returns the physical offset in the record that was found. For a committed message it is that of the pointer.
fn view(broker: &Broker<'_>, offset: i64) -> Option<i64> {
    let found = broker.call(Frame::request(request::VIEW_MESSAGE_BY_ID).with("offset", offset)).ok()?;
    Some(Record::parse(&found.body).expect("a record").physical_offset.cast_signed())
}

fn read_from(broker: &Broker<'_>, position: u64) -> bool {
    let start = Some(Start::Position(position));
    let request =
        ReadTopicRequest { group: "broker-a".into(), topic: "plain".into(), start, ..Default::default() };
    let page = block_on(async {
        broker.cluster.client().build().expect("valid").admin().timeout(TIMEOUT).read_topic(request).await
    });
    page.inspect(|page| assert_eq!(page.start, position)).is_ok()
}

/// Makes a request with one token, and returns whether it found a message.
type Redeem = Box<dyn Fn(&Broker<'_>) -> bool>;

/// The same number of tokens for each kind of request.
#[derive(Default)]
pub(super) struct Tokens {
    by_kind: BTreeMap<&'static str, Vec<Redeem>>,
    offsets: Vec<i64>,
}

impl Tokens {
    /// Obtains tokens of delayed and half messages. Those of one kind are adjacent in the log, so that reused indexes match.
    pub(super) fn pending(broker: &Broker<'_>, count: usize) -> Self {
        let mut tokens = Self::default();
        for handle in (0..count).map(|_| broker.grpc.send_delayed("late")) {
            tokens.add("recall", move |broker| recall(broker, &handle));
        }
        for sent in (0..count).map(|_| broker.store("late", DELAYED)) {
            let request = Frame::request(request::RECALL_MESSAGE)
                .with("topic", "late")
                .with("recallHandle", &sent.fields["recallHandle"]);
            tokens.add("remoting recall", move |broker| broker.call(request.clone()).is_ok());
        }
        for id in (0..count).map(|_| broker.grpc.send_half("halves")) {
            tokens.add("commit", move |broker| end_transaction(broker, &id));
        }
        for sent in (0..count).map(|_| broker.store("halves", HALF)) {
            let (table, physical) = (sent.number("queueOffset").expect("a long"), physical_offset(&sent));
            tokens.add("remoting commit", move |broker| {
                let is_committed = commit(broker, table, physical);
                assert!(
                    !is_committed || view(broker, physical) > Some(physical),
                    "the offset id finds the message"
                );
                is_committed
            });
        }
        tokens
    }

    /// Obtains tokens of every kind.
    pub(super) fn issue(broker: &Broker<'_>, count: usize) -> Self {
        let mut tokens = Self::pending(broker, count);
        for sent in (0..count).map(|_| broker.store("plain", "")) {
            let (offset, query) =
                (physical_offset(&sent), format!("queryMsgById --msgId {}", sent.fields["msgId"]));
            tokens.offsets.push(offset);
            tokens.add("view", move |broker| {
                view(broker, offset).inspect(|found| assert_eq!(*found, offset)).is_some()
            });
            tokens.add("queryMsgById", move |broker| broker.cluster.admin(&query).ok().is_ok());
            tokens.add("send back", move |broker| broker.call(send_back(offset)).is_ok());
            tokens.add("read position", move |broker| read_from(broker, offset.cast_unsigned()));
        }
        for [first, second, third] in (0..count).map(|_| [(); 3].map(|()| broker.deliver())) {
            tokens.add("ack", move |broker| ack(broker, &first));
            tokens.add("change invisible", move |broker| change_invisible(broker, &second));
            tokens.add("dead letter", move |broker| dead_letter(broker, &third));
        }
        tokens
    }

    pub(super) fn first_offset(&self) -> i64 {
        self.offsets[0]
    }

    fn add(&mut self, kind: &'static str, redeem: impl Fn(&Broker<'_>) -> bool + 'static) {
        self.by_kind.entry(kind).or_default().push(Box::new(redeem));
    }

    /// Uses every token, and counts by kind those whose result is `found`.
    fn count(&self, broker: &Broker<'_>, found: bool) -> Vec<(&'static str, usize)> {
        let count = |tokens: &[Redeem]| tokens.iter().filter(|redeem| redeem(broker) == found).count();
        self.by_kind
            .iter()
            .map(|(kind, tokens)| (*kind, count(tokens)))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    #[track_caller]
    pub(super) fn assert_valid(&self, broker: &Broker<'_>) {
        assert_eq!(self.count(broker, false), [], "tokens of existing messages were rejected");
    }

    #[track_caller]
    pub(super) fn assert_not_found(&self, broker: &Broker<'_>) {
        assert_eq!(self.count(broker, true), [], "tokens of lost messages named other messages");
    }
}
