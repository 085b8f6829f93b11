//! Reads a member's queues by offset, independently of any consumer group.
//!
//! Invariants: the applied index is read before the queue's range, so the response includes everything up to
//! that index. Nothing past the published end of a queue is returned.

use std::sync::Arc;

use mq_protocol::cluster::{
    QueueInfo, QueueOffsetsRequest, QueueOffsetsResponse, QueueRecord, ReadQueueRequest, ReadQueueResponse,
};
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::message::{Record, fill_positions};
use mq_remoting::compression::Reader;
use mq_store::{QueueId, QueueOffset, QueueTable, StoreError, Unit};

use super::{AdminService, ok};
use crate::cluster::registration::listed_topic;
use crate::group::BrokerGroup;
use crate::group::consume::read::{self, StoredMessage};
use crate::model::{BrokerError, InvalidRequest, RequestContext, Result};
use crate::service::BrokerService;
use crate::state::{StateView, Topic};

const RECORDS_MAX: usize = 1_000;
/// Maximum record bytes in a response, unless the first record alone is larger.
pub(super) const BYTES_MAX: u64 = 3 << 20;

impl AdminService {
    /// Reads records of a queue by offset.
    pub async fn read_queue(
        &self,
        cx: &RequestContext,
        request: &ReadQueueRequest,
    ) -> Result<ReadQueueResponse> {
        let read =
            |group: Arc<BrokerGroup>, _| async move { read_queue(&self.broker, cx, &group, request).await };
        self.read(cx, &request.group, request.local, request, read).await
    }

    /// Returns the offset range of each queue of a topic.
    pub async fn queue_offsets(
        &self,
        cx: &RequestContext,
        request: &QueueOffsetsRequest,
    ) -> Result<QueueOffsetsResponse> {
        let read = |group: Arc<BrokerGroup>, _| async move { queue_offsets(&group, request).await };
        self.read(cx, &request.group, request.local, request, read).await
    }
}

async fn read_queue(
    service: &BrokerService,
    cx: &RequestContext,
    group: &BrokerGroup,
    request: &ReadQueueRequest,
) -> Result<ReadQueueResponse> {
    let view = &group.open()?.view;
    let topic = find_topic(view, &request.namespace, &request.topic)?;
    if request.queue >= topic.queues {
        let Topic { name, queues, .. } = &*topic;
        let message = format!("queue {} does not exist: topic {name:?} has {queues} queues", request.queue);
        return Err(InvalidRequest::BadRequest(message).into());
    }
    let applied_index = view.applied().index.0;
    let id = QueueId::new(topic.id, topic.incarnation, request.queue);
    let limit = match request.max {
        0 => RECORDS_MAX,
        max => RECORDS_MAX.min(max as usize),
    };
    let (page, stored) = read_existing(view, &topic, id, request.from, limit).await?;
    stored.iter().try_for_each(|stored| service.authorize_record(cx, &topic.name, &stored.record))?;
    let records = queue_records(service, stored.into_iter().zip(page.first..).collect(), request.raw).await?;
    Ok(ReadQueueResponse {
        result: Some(ok(false)),
        node_id: group.raft.node_id(),
        applied_index,
        topic_id: topic.id,
        incarnation: topic.incarnation,
        min_offset: page.min,
        max_offset: page.max,
        records,
    })
}

/// Returns each queue's offset range and the store time of its last message.
pub(super) async fn queue_offsets(
    group: &BrokerGroup,
    request: &QueueOffsetsRequest,
) -> Result<QueueOffsetsResponse> {
    let view = &group.open()?.view;
    let topic = find_topic(view, &request.namespace, &request.topic)?;
    let applied_index = view.applied().index.0;
    let mut info = listed_topic(view, &topic);
    let mut last_store_times = Vec::with_capacity(topic.queues as usize);
    for queue in 0..topic.queues {
        let id = QueueId::new(topic.id, topic.incarnation, queue);
        let (_, next) = view.queue_range(id);
        let (page, stored) = read_existing(view, &topic, id, next.saturating_sub(1), 1).await?;
        last_store_times.push(stored.first().map_or(0, |stored| stored.store_time));
        info.queue_info.push(QueueInfo { queue, min_offset: page.min, max_offset: page.max });
    }
    Ok(QueueOffsetsResponse {
        result: Some(ok(false)),
        node_id: group.raft.node_id(),
        applied_index,
        topic: Some(info),
        last_store_times,
    })
}

fn find_topic(view: &StateView, namespace: &str, name: &str) -> Result<Arc<Topic>, BrokerError> {
    view.topic(namespace, name).ok_or_else(|| BrokerError::UnknownTopic { topic: name.to_owned() })
}

/// Returns whether this incarnation of a topic still exists. Its queues look empty once it is deleted, which happens
/// after it leaves the catalog, so what was read before a positive result is complete.
pub(super) fn still_exists(view: &StateView, topic: &Topic) -> bool {
    view.topic(&topic.namespace, &topic.name).is_some_and(|now| now.incarnation == topic.incarnation)
}

/// Like [`read_records`], but fails if the topic was deleted during the read.
async fn read_existing(
    view: &StateView,
    topic: &Topic,
    id: QueueId,
    from: u64,
    limit: usize,
) -> Result<(Page, Vec<StoredMessage>), BrokerError> {
    let read = read_records(view, id, from, limit).await;
    if still_exists(view, topic) {
        read
    } else {
        Err(BrokerError::UnknownTopic { topic: topic.name.clone() })
    }
}

/// Consecutive ConsumeQueue units, with the queue's range at the time of the read.
#[derive(Debug, PartialEq)]
struct Page {
    min: u64,
    max: u64,
    first: u64,
    units: Vec<Unit>,
}

/// Reads units and their records. Retries from the new minimum offset if the log is purged in between.
async fn read_records(
    view: &StateView,
    id: QueueId,
    from: u64,
    limit: usize,
) -> Result<(Page, Vec<StoredMessage>), BrokerError> {
    loop {
        let queues = view.shared().queues.clone();
        let page = tokio::task::spawn_blocking(move || read_units(&queues, id, from, limit)).await??;
        let offsets = page.units.iter().map(|unit| unit.offset).collect();
        let stored = read::read(&view.shared().records, offsets).await?;
        if let Some(stored) = stored.into_iter().collect::<Option<Vec<_>>>() {
            return Ok((page, stored));
        }
        // Queues are trimmed before segments are purged, so the minimum offset must have advanced.
        if view.queue_range(id).0 == page.min {
            let detail = format!("queue {} refers to a purged part of the log", id.queue);
            return Err(BrokerError::Internal { detail });
        }
    }
}

fn read_units(queues: &QueueTable, id: QueueId, from: u64, limit: usize) -> Result<Page, StoreError> {
    loop {
        let (min, max) = queues.range(id);
        let first = from.max(min.0);
        let available = usize::try_from(max.0.saturating_sub(first)).unwrap_or(usize::MAX);
        let read = match available.min(limit) {
            0 => Ok(Vec::new()),
            limit => queues.read(id, QueueOffset(first), limit),
        };
        match read {
            // The minimum offset advanced concurrently; retry with the new range.
            Err(StoreError::BelowMinimum { minimum, .. }) if minimum > min => {}
            read => return Ok(Page { min: min.0, max: max.0, first, units: limit_bytes(read?) }),
        }
    }
}

/// Keeps the leading units whose records fit in one response, but at least one.
fn limit_bytes(mut units: Vec<Unit>) -> Vec<Unit> {
    let mut bytes = 0;
    let fit = units.iter().take_while(|unit| {
        bytes += u64::from(unit.size);
        bytes <= BYTES_MAX
    });
    let count = fit.count().max(1);
    units.truncate(count);
    units
}

/// Converts messages with their queue offsets, and inflates compressed bodies. Stops where the inflated bodies would
/// not fit in one response, but not before the second message.
pub(super) async fn queue_records(
    service: &BrokerService,
    messages: Vec<(StoredMessage, u64)>,
    raw: bool,
) -> Result<Vec<QueueRecord>, BrokerError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for (stored, offset) in messages {
        let mut record = queue_record(&stored, offset, raw)?;
        let flag = Record::parse(&stored.record).map_err(BrokerError::malformed_record)?.system_flag;
        // The response does not name an encoding, and no codec is known to both of these readers.
        let codec = Reader::Grpc.unreadable(flag).or_else(|| Reader::Zlib.unreadable(flag));
        if let Some(codec) = codec.filter(|_| !raw) {
            record.body = service.inflate(codec, record.body).await;
        }
        bytes += record.body.len() as u64;
        if bytes > BYTES_MAX && !records.is_empty() {
            break;
        }
        records.push(record);
    }
    Ok(records)
}

fn queue_record(stored: &StoredMessage, offset: u64, raw: bool) -> Result<QueueRecord, BrokerError> {
    let log_offset = stored.public_offset;
    let parsed = Record::parse(&stored.record).map_err(BrokerError::malformed_record)?;
    let encoded = stored.properties()?;
    let properties = Properties::parse(&encoded).map_err(BrokerError::malformed_record)?;
    let message_id = properties.get(name::UNIQ_KEY).unwrap_or_default().to_owned();
    let mut found = QueueRecord {
        offset,
        log_offset,
        record_offset: stored.public_target,
        store_time: stored.store_time,
        message_id,
        ..QueueRecord::default()
    };
    if raw {
        let mut record = stored.record.to_vec();
        fill_positions(&mut record, offset, log_offset, stored.store_time)
            .map_err(BrokerError::malformed_record)?;
        found.record = record.into();
    } else {
        found.body = stored.record.slice_ref(parsed.body);
        let pairs = properties.iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
        found.properties = pairs.collect();
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(size: u32) -> Unit {
        Unit { size, ..Unit::default() }
    }

    #[test]
    fn response_is_bounded_in_bytes_but_includes_at_least_one_record() {
        assert_eq!(limit_bytes(vec![unit(1 << 20); 5]).len(), 3);
        assert_eq!(limit_bytes(vec![unit(4 << 20); 2]).len(), 1);
        assert_eq!(limit_bytes(Vec::new()).len(), 0);
    }
}
