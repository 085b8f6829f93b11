//! Describes what a member stores.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use mq_store::{FileSystem, LogOffset, QueueId};

use super::AdminService;
use super::progress::unit_at;
use crate::group::BrokerGroup;
use crate::model::{BrokerError, Result};
use crate::service::Replica;
use crate::state::Shared;

/// The size of the data directory's file system, and the age of a broker group's data on it.
pub(crate) struct Storage {
    pub disk_bytes: u64,
    pub free_bytes: u64,
    /// The store time of the oldest message in a queue.
    pub oldest_ms: Option<u64>,
}

/// The storage of one member, and what its log holds.
pub(crate) struct Usage {
    pub storage: Storage,
    pub disk_used_percent: u64,
    /// Physical offsets.
    pub log: Range<u64>,
    pub unflushed_bytes: u64,
    pub delayed_messages: u64,
}

impl AdminService {
    pub(crate) async fn usage(&self, Replica(group): Replica<'_>, deadline: Instant) -> Result<Usage> {
        let (storage, status) = (self.storage(group, deadline).await?, group.raft.status());
        Ok(Usage {
            storage,
            disk_used_percent: group.disk.used_percent(),
            log: status.log_start.0..status.log_end.0,
            unflushed_bytes: status.unflushed_bytes,
            delayed_messages: group.open()?.view.pending_counts()[0],
        })
    }

    /// Measures this node's storage for `group`.
    pub(crate) async fn storage(&self, group: &BrokerGroup, deadline: Instant) -> Result<Storage> {
        let (shared, data) = (group.open()?.view.shared(), self.broker.config.data.clone());
        let fs = Arc::clone(&group.disk.fs);
        let measuring = tokio::task::spawn_blocking(move || measure(&shared, &*fs, &data, deadline));
        Ok(measuring.await.map_err(BrokerError::from)??)
    }
}

/// Blocks on disk I/O.
fn measure(
    shared: &Shared,
    fs: &dyn FileSystem,
    data: &Path,
    deadline: Instant,
) -> Result<Storage, BrokerError> {
    let disk = fs.space(data).map_err(|error| BrokerError::Internal {
        detail: format!("failed to measure the file system of {}: {error}", data.display()),
    })?;
    let oldest =
        oldest_message(shared, deadline)?.map(|offset| shared.records.read(offset)).transpose()?.flatten();
    Ok(Storage {
        disk_bytes: disk.size,
        free_bytes: disk.available,
        oldest_ms: oldest.map(|item| item.store_time),
    })
}

/// Returns the physical offset of the oldest message in a queue. It stays the oldest for as long as its queue has it.
/// A search that reaches the deadline continues in the next call.
fn oldest_message(shared: &Shared, deadline: Instant) -> Result<Option<LogOffset>, BrokerError> {
    let is_kept = |(_, queue, min): (LogOffset, QueueId, u64)| {
        shared.topic_of(queue).is_some() && shared.queues.range(queue).0.0 == min
    };
    let timed_out = || BrokerError::ReadTimeout { operation: "finding the oldest message" };
    let mut search = shared.oldest_message.try_lock_until(deadline).ok_or_else(timed_out)?;
    if !search.found.map_or(!search.remaining.is_empty(), is_kept) {
        (search.found, search.remaining) = (None, shared.catalog.read().topics());
    }
    while let Some(topic) = search.remaining.last().cloned() {
        if Instant::now() > deadline {
            return Err(timed_out());
        }
        for queue in (0..topic.queues).map(|queue| QueueId::new(topic.id, topic.incarnation, queue)) {
            let min = shared.queues.range(queue).0.0;
            let first = unit_at(shared, queue, min)?.map(|unit| (unit.offset, queue, min));
            search.found = search.found.into_iter().chain(first).min();
        }
        search.remaining.pop();
    }
    Ok(search.found.map(|(offset, ..)| offset))
}
