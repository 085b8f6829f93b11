//! The remoting side of a [`Session`](crate::rpc::Session): sends, recalls, transaction ends and checks.
//!
//! Its handles are `GROUP_INDEX RECALL_HANDLE` and `GROUP_INDEX TABLE_OFFSET PHYSICAL_OFFSET`. Those of gRPC have no space.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::token::TransactionId;
use mq_remoting::{Frame, request};
use rand::Rng;
use serde_json::json;
use tokio::sync::Mutex;

use super::{Dialect, Draft, Link, PRODUCER_GROUP, Seen, Timing};
use crate::generator::stream;
use crate::history::queues;
use crate::rpc::pending::TransactionCheck;
use crate::rpc::remoting::malformed;
use crate::rpc::{Receipt, RequestError, Target};

/// The bits of a table offset that hold the item number.
const ITEM_BITS: u32 = 20;
/// An older check would be recorded so late that it could seem to follow the end of its transaction.
const CHECK_AGE_MAX: Duration = Duration::from_secs(1);

/// One client's connections to one broker, by the index of the broker group.
#[derive(Debug)]
pub(crate) struct Producer {
    links: Vec<Mutex<Link>>,
    client_id: String,
    target: Target,
    wire: Arc<super::Wire>,
}

/// Returns the physical offsets in the response to a send.
pub(crate) fn physical_offsets(response: &Frame) -> Vec<u64> {
    let ids = response.optional_text("msgId").unwrap_or_default().split(',');
    ids.filter_map(offset_of_message_id).collect()
}

/// Encodes the end of a transaction; `None` is the outcome "unknown".
pub(crate) fn end_request(topic: &str, (table, physical): (u64, u64), commit: Option<bool>) -> Frame {
    Frame::request(request::END_TRANSACTION)
        .with("topic", topic)
        .with("producerGroup", format!("{PRODUCER_GROUP}{topic}"))
        .with("tranStateTableOffset", table)
        .with("commitLogOffset", physical)
        .with("commitOrRollback", commit.map_or(0, |commit| if commit { 8 } else { 12 }))
}

/// Encodes the heartbeat of a topic's producer.
pub(crate) fn heartbeat(client_id: &str, topic: &str) -> Frame {
    let producer = json!({ "groupName": format!("{PRODUCER_GROUP}{topic}") });
    Frame::request(request::HEART_BEAT)
        .with_json(&json!({ "clientID": client_id, "producerDataSet": [producer] }))
}

impl Producer {
    /// Returns `None` unless the target's requests may use remoting. `address` is the broker's gRPC address.
    pub(crate) fn new(address: &str, client_id: &str, target: &Target) -> Option<Self> {
        let wire =
            target.connectors.user.wire.as_ref().filter(|wire| wire.protocol != super::Protocol::Grpc)?;
        let node = wire.clients.iter().position(|client| client == address)?;
        let link = |ports: &Vec<String>| {
            let mut link = Link::new(&target.connectors, Dialect::draw(&mut stream(0, client_id)));
            link.use_address(&ports[node]);
            Mutex::new(link)
        };
        let links = wire.ports.iter().map(link).collect();
        Some(Self { links, client_id: client_id.to_owned(), target: target.clone(), wire: Arc::clone(wire) })
    }

    pub(crate) async fn send(&self, draft: Draft, queue: u32) -> Result<Receipt, RequestError> {
        let (group, timing, short) =
            (queues::broker_group(queue), draft.timing, stream(1, &draft.mid).random());
        let (mut link, began) = (self.links[group].lock().await, Instant::now());
        let response = link
            .call(Draft::to_remoting(&[draft], &self.target.topic, queues::id(queue), short), &[])
            .await?;
        let offset = response.number("queueOffset").map_err(malformed)?;
        let handle = match timing {
            Timing::Now => return Ok(Receipt { offset, handle: String::new() }),
            Timing::Half(_) => {
                // The broker sends checks on this connection too, and nobody would read later ones.
                while let Ok(Some(check)) = next_check(group, &mut link, Duration::ZERO).await {
                    self.wire.checks.lock().push((began, check));
                }
                link.close();
                let physical = physical_offsets(&response).pop().ok_or_else(|| malformed("no offset id"))?;
                format!("{group} {offset} {physical}")
            }
            // A message that is already due has no handle.
            _ => response
                .optional_text("recallHandle")
                .map_or_else(String::new, |text| format!("{group} {text}")),
        };
        Ok(Receipt { offset: 0, handle })
    }

    pub(crate) async fn recall(&self, handle: &str) -> Result<(), RequestError> {
        let (group, handle) = handle.split_once(' ').unwrap_or_default();
        let link = &self.links[group.parse::<usize>().map_err(malformed)?];
        let request = Frame::request(request::RECALL_MESSAGE).with("topic", &self.target.topic);
        link.lock().await.call(request.with("recallHandle", handle), &[]).await.map(drop)
    }

    /// Ends a transaction, and returns its gRPC id. Remoting reports success even if another outcome came first.
    pub(crate) async fn end(&self, handle: &str, commit: bool) -> Result<String, RequestError> {
        let numbers: Vec<u64> = handle.split(' ').flat_map(str::parse).collect();
        let [group, table, physical] = numbers[..] else { return Err(malformed(handle)) };
        let request = end_request(&self.target.topic, (table, physical), Some(commit));
        self.links[group as usize].lock().await.call(request, &[]).await?;
        let broker_group = self.target.broker_groups[group as usize].clone();
        Ok(TransactionId { broker_group, index: table >> ITEM_BITS, item: (table % (1 << ITEM_BITS)) as u32 }
            .encode())
    }

    /// Returns a transaction check that a sender has received, or one from `group` that arrives within `wait`.
    pub(crate) async fn check(
        &self,
        group: usize,
        wait: Duration,
    ) -> Result<Option<TransactionCheck>, RequestError> {
        self.wire.checks.lock().retain(|(began, _)| began.elapsed() < CHECK_AGE_MAX);
        if let Some((_, check)) = self.wire.checks.lock().pop() {
            return Ok(Some(check));
        }
        let mut link = self.links[group].lock().await;
        link.greeting.get_or_insert_with(|| heartbeat(&self.client_id, &self.target.topic));
        next_check(group, &mut link, wait).await
    }
}

async fn next_check(
    group: usize,
    link: &mut Link,
    wait: Duration,
) -> Result<Option<TransactionCheck>, RequestError> {
    let Some(check) = link.pushed(request::CHECK_TRANSACTION_STATE, wait).await? else {
        return Ok(None);
    };
    let half = Seen::from_remoting(&check.body, link.dialect).map_err(malformed)?.pop().unwrap_or_default();
    let [table, physical] = ["tranStateTableOffset", "commitLogOffset"].map(|name| check.text(name));
    let transaction_id = format!("{group} {} {}", table.map_err(malformed)?, physical.map_err(malformed)?);
    Ok(Some(TransactionCheck { mid: half.verify(true).0, transaction_id }))
}
