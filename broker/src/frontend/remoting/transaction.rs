//! Ends transactions and encodes their checks.

use mq_auth::Actions;
use mq_protocol::cluster::ItemRef;
use mq_protocol::message::Record;
use mq_protocol::message::id::offset_message_id;
use mq_protocol::message::properties::{self, name};
use mq_protocol::token::TransactionId;
use mq_remoting::{Frame, Rejection, request};

use super::{Call, Leader, Result, record};
use crate::model::{CheckTransactionRequest, Delivery};
use crate::service::data::{End, HalfRef, SHORT_INDEX_BITS};

/// The bits of a table offset that hold the item number. A log entry has fewer items than that.
const ITEM_BITS: u32 = u64::BITS - SHORT_INDEX_BITS;
const UNKNOWN: i32 = 0;
const COMMIT: i32 = 8;
const ROLLBACK: i32 = 12;

/// Returns the number that a producer gets as the queue offset of a half message, and repeats to end it. The high bits
/// of the index are dropped; the physical offset supplies them.
pub(super) fn table_offset(id: &TransactionId) -> u64 {
    id.index << ITEM_BITS | u64::from(id.item)
}

pub(super) async fn end(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let request = &call.request;
    let end = match request.number("commitOrRollback")? {
        UNKNOWN => return Ok(Frame::ok()),
        COMMIT => End::Commit,
        ROLLBACK => End::Rollback,
        other => {
            return Err(
                Rejection::invalid(format!("commitOrRollback is {other}; expected 0, 8 or 12")).into()
            );
        }
    };
    let offset: u64 = request.number("tranStateTableOffset")?;
    let half = HalfRef {
        message: ItemRef { index: offset >> ITEM_BITS, item: (offset % (1 << ITEM_BITS)) as u32 },
        physical_offset: request.number("commitLogOffset")?,
        producer_group: request.text("producerGroup")?,
        authorize: &|topic| call.authorize(topic, Actions::PUB),
    };
    call.service().end_remoting_transaction(&call.cx, leader, half, end).await?;
    Ok(Frame::ok())
}

/// Encodes a check, or returns `None` if the half message cannot be read.
pub(super) async fn check(call: &Call, check: &CheckTransactionRequest) -> Option<Frame> {
    // The attempt counts checks, and the producer would take it for the number of retries.
    let mut overlay = properties::PropertiesBuilder::new();
    overlay.push("TRANSACTION_CHECK_TIMES", &check.half_message.attempt.to_string()).ok()?;
    let half = &Delivery { attempt: 1, overlay: overlay.finish().into(), ..check.half_message.clone() };
    let id = TransactionId::decode(&check.transaction_id).ok()?;
    let message_id = properties::find(Record::parse(&half.record).ok()?.properties, name::UNIQ_KEY)?;
    let mut body = Vec::new();
    record::encode_readable(half, &check.topic.name, call, &mut body).await.ok()?;
    let request = Frame::request(request::CHECK_TRANSACTION_STATE)
        .with("topic", &check.topic.name)
        .with("bname", call.broker_group())
        .with("tranStateTableOffset", table_offset(&id))
        .with("commitLogOffset", half.physical_offset)
        .with("offsetMsgId", offset_message_id(call.store_host(), half.physical_offset))
        .with("msgId", message_id)
        .with("transactionId", message_id);
    Some(request.with_body(body))
}
