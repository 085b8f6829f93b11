//! Queues read by position: what a member holds, whoever consumes it.
//!
//! What always holds: the applied index is read before the queue's range, so that everything up to it is in the
//! answer; nothing above the published end of a queue is shown.

use std::sync::Arc;

use mq_protocol::cluster::{
    QueueInfo, QueueOffsetsRequest, QueueOffsetsResponse, QueueRecord, ReadQueueRequest, ReadQueueResponse,
};
use mq_protocol::message::properties::{Properties, name};
use mq_protocol::message::{Record, fill_positions};
use mq_store::{LogOffset, QueueId, QueueOffset, QueueTable, StoreError, Unit};

use super::{AdminService, ok};
use crate::cluster::registration::topic_info;
use crate::group::BrokerGroup;
use crate::group::consume::read::{self, StoredMessage};
use crate::model::BrokerError;
use crate::model::{Error, InvalidRequest, RequestContext, Result};
use crate::state::{StateView, Topic};

/// Records of one answer, at most.
const RECORDS_MAX: usize = 1_000;
/// Bytes of records in one answer, unless the first one alone is longer.
const BYTES_MAX: u64 = 3 << 20;

impl AdminService {
    /// Reads records of a queue by offset.
    pub async fn read_queue(
        &self,
        cx: &RequestContext,
        request: &ReadQueueRequest,
    ) -> Result<ReadQueueResponse> {
        let read = |group: Arc<BrokerGroup>, _| async move { read_queue(&group, request).await };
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

/// What this member has of one queue.
async fn read_queue(group: &BrokerGroup, request: &ReadQueueRequest) -> Result<ReadQueueResponse, Error> {
    let view = &group.open()?.view;
    let topic = known(view, &request.namespace, &request.topic)?;
    if request.queue >= topic.queues {
        let problem = format!("queue {} of topic {:?}: it has {}", request.queue, topic.name, topic.queues);
        return Err(InvalidRequest::BadRequest(problem).into());
    }
    let applied_index = view.applied().index.0;
    let id = QueueId::new(topic.id, topic.incarnation, request.queue);
    let wanted = match request.max {
        0 => RECORDS_MAX,
        max => RECORDS_MAX.min(max as usize),
    };
    let (run, stored) = records(view, id, request.from, wanted).await?;
    let records = stored.into_iter().zip(&run.units).zip(run.first..);
    let records = records.map(|((stored, unit), offset)| record(&stored, unit.offset, offset, request.raw));
    Ok(ReadQueueResponse {
        result: Some(ok(false)),
        node_id: group.raft.node_id(),
        applied_index,
        topic_id: topic.id,
        incarnation: topic.incarnation,
        min_offset: run.min,
        max_offset: run.max,
        records: records.collect::<Result<_, _>>()?,
    })
}

/// First and next positions of all queues of a topic here, and when their last messages were stored.
async fn queue_offsets(
    group: &BrokerGroup,
    request: &QueueOffsetsRequest,
) -> Result<QueueOffsetsResponse, Error> {
    let view = &group.open()?.view;
    let topic = known(view, &request.namespace, &request.topic)?;
    let applied_index = view.applied().index.0;
    let mut info = topic_info(&topic);
    let mut last_store_times = Vec::with_capacity(topic.queues as usize);
    for queue in 0..topic.queues {
        let id = QueueId::new(topic.id, topic.incarnation, queue);
        let (_, next) = view.queue_range(id);
        let (run, stored) = records(view, id, next.saturating_sub(1), 1).await?;
        last_store_times.push(stored.first().map_or(0, |stored| stored.store_time));
        info.queue_info.push(QueueInfo { queue, min_offset: run.min, max_offset: run.max });
    }
    Ok(QueueOffsetsResponse {
        result: Some(ok(false)),
        node_id: group.raft.node_id(),
        applied_index,
        topic: Some(info),
        last_store_times,
    })
}

fn known(view: &StateView, namespace: &str, name: &str) -> Result<Arc<Topic>, BrokerError> {
    let topic = view.topic(namespace, name);
    topic.ok_or_else(|| BrokerError::UnknownTopic { topic: name.to_owned() })
}

/// Units that lie together, and the range of their queue when they were read.
#[derive(Debug, PartialEq)]
struct Run {
    min: u64,
    max: u64,
    first: u64,
    units: Vec<Unit>,
}

/// Units with their records. When the log is given up in between, what is left is looked at.
async fn records(
    view: &StateView,
    id: QueueId,
    from: u64,
    wanted: usize,
) -> Result<(Run, Vec<StoredMessage>), BrokerError> {
    loop {
        let run = units(view, id, from, wanted).await?;
        let places = run.units.iter().map(|unit| unit.offset).collect();
        let stored = read::read(&view.shared().records, places).await?;
        if let Some(stored) = stored.into_iter().collect::<Option<Vec<_>>>() {
            return Ok((run, stored));
        }
        // Queues give up before files do.
        if view.queue_range(id).0 == run.min {
            let detail = format!("queue {} begins below the log", id.queue);
            return Err(BrokerError::Internal { detail });
        }
    }
}

async fn units(view: &StateView, id: QueueId, from: u64, wanted: usize) -> Result<Run, BrokerError> {
    let queues = view.shared().queues.clone();
    let reading = tokio::task::spawn_blocking(move || run(&queues, id, from, wanted)).await;
    Ok(reading??)
}

fn run(queues: &QueueTable, id: QueueId, from: u64, wanted: usize) -> Result<Run, StoreError> {
    loop {
        let (min, max) = queues.range(id);
        let first = from.max(min.0);
        let below_end = usize::try_from(max.0.saturating_sub(first)).unwrap_or(usize::MAX);
        let read = match below_end.min(wanted) {
            0 => Ok(Vec::new()),
            wanted => queues.read(id, QueueOffset(first), wanted),
        };
        match read {
            // The queue's first position moved up in between: its new range is looked at.
            Err(StoreError::BelowMinimum { minimum, .. }) if minimum > min => {}
            read => return Ok(Run { min: min.0, max: max.0, first, units: fitting(read?) }),
        }
    }
}

/// The first units whose records fit into one answer; at least one.
fn fitting(mut units: Vec<Unit>) -> Vec<Unit> {
    let mut bytes = 0;
    let fit = units.iter().take_while(|unit| {
        bytes += u64::from(unit.size);
        bytes <= BYTES_MAX
    });
    let count = fit.count().max(1);
    units.truncate(count);
    units
}

/// A stored message at `place` in the log, which is position `offset` of its queue.
pub(super) fn record(
    stored: &StoredMessage,
    place: LogOffset,
    offset: u64,
    raw: bool,
) -> Result<QueueRecord, BrokerError> {
    let damaged =
        |error: &dyn std::fmt::Display| BrokerError::Internal { detail: format!("stored record: {error}") };
    let parsed = Record::parse(&stored.record).map_err(|error| damaged(&error))?;
    let encoded = stored.properties()?;
    let properties = Properties::parse(&encoded).map_err(|error| damaged(&error))?;
    let message_id = properties.get(name::UNIQ_KEY).unwrap_or_default().to_owned();
    let mut found = QueueRecord {
        offset,
        log_offset: place.0,
        record_offset: stored.target.0,
        store_time: stored.store_time,
        message_id,
        ..QueueRecord::default()
    };
    if raw {
        let mut record = stored.record.to_vec();
        fill_positions(&mut record, offset, place.0, stored.store_time).map_err(|error| damaged(&error))?;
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
    fn an_answer_is_bounded_in_bytes_but_never_without_progress() {
        assert_eq!(fitting(vec![unit(1 << 20); 5]).len(), 3);
        assert_eq!(fitting(vec![unit(4 << 20); 2]).len(), 1);
        assert_eq!(fitting(Vec::new()).len(), 0);
    }
}
