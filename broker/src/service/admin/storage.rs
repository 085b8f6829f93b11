//! Describes what a member stores.

use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use mq_store::QueueId;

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
        let measuring = tokio::task::spawn_blocking(move || measure(&shared, &data, deadline));
        Ok(measuring.await.map_err(BrokerError::from)??)
    }
}

/// Blocks on disk I/O.
fn measure(shared: &Shared, data: &Path, deadline: Instant) -> Result<Storage, BrokerError> {
    let disk = rustix::fs::statvfs(data).map_err(|error| BrokerError::Internal {
        detail: format!("failed to measure the file system of {}: {error}", data.display()),
    })?;
    let topics = shared.catalog.read().topics();
    let mut first = None;
    for topic in topics {
        if Instant::now() > deadline {
            return Err(BrokerError::ReadTimeout { operation: "finding the oldest message" });
        }
        for queue in (0..topic.queues).map(|queue| QueueId::new(topic.id, topic.incarnation, queue)) {
            let unit = unit_at(shared, queue, shared.queues.range(queue).0.0)?;
            first = first.into_iter().chain(unit.map(|unit| unit.offset)).min();
        }
    }
    let oldest = first.map(|offset| shared.records.read(offset)).transpose()?.flatten();
    Ok(Storage {
        disk_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        oldest_ms: oldest.map(|item| item.store_time),
    })
}
