//! Pulls and offset queries. Reads have no side effects, so any error is a definite failure and the process
//! continues.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng;

use super::Shared;
use crate::history::record::{Bounds, Kind, Payload, Pull};
use crate::rpc::admin::QueueReader;
use crate::workload::client::WorkloadClient;

/// Maximum records per pull.
const BATCH: u32 = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(40);

pub(super) struct Reader {
    shared: Arc<Shared>,
    client: WorkloadClient,
    members: Vec<QueueReader>,
    /// Next offset to pull, per queue.
    next: BTreeMap<u32, u64>,
    /// First queue to pull, staggered between readers.
    first: u64,
}

impl Reader {
    pub(super) fn new(shared: &Arc<Shared>, client: WorkloadClient, index: u64) -> Self {
        let members = shared.readers();
        Self { shared: Arc::clone(shared), client, members, next: BTreeMap::new(), first: index / 3 }
    }

    /// Tails all queues in turn from their start, on the leader or on replicas.
    pub(super) async fn follow(mut self, replicas: bool) {
        let queues = self.shared.plan.queue_numbers();
        for queue in queues.into_iter().cycle().skip(usize::try_from(self.first).unwrap_or(0)) {
            if self.shared.stopped() {
                return;
            }
            if !self.pull(queue, replicas).await {
                tokio::time::sleep(POLL_INTERVAL / 4).await;
            }
            // Occasionally rewind, like a consumer whose offset was reset.
            if self.client.random.random_bool(0.01) {
                self.next.remove(&queue);
            }
        }
    }

    /// Pulls once. Returns `false` if the response was empty.
    pub(super) async fn pull(&mut self, queue: u32, replicas: bool) -> bool {
        let at = self.client.random.random_range(0..self.members.len());
        let node = self.shared.plan.members[at].node.clone();
        let known = self.next.get(&queue).copied();
        let (from, seek) = (known.unwrap_or(0), known.is_none());
        let replica = replicas.then(|| node.clone());
        let op = |response| {
            Payload::Pull(Pull { queue, from, replica: replica.clone(), seek, scan: None, response })
        };
        let process = self.client.begin(op(None), &node);
        match self.members[at].pull(queue, from, BATCH, replicas).await {
            Ok(page) => {
                // Must match the checker: continue after the last record, or at this pull's effective start.
                let last = page.pulled.records.last().map(|seen| seen.offset.saturating_add(1));
                self.next.insert(queue, last.unwrap_or_else(|| from.max(page.pulled.min)));
                let progressed = last.is_some();
                self.client.end(process, Kind::Ok, op(Some(page.pulled)), &node, None);
                progressed
            }
            Err(error) => {
                self.client.record_failure(process, op(None), &node, error.into_definite()).await;
                true
            }
        }
    }

    /// Queries queue offsets until stopped, mostly from the leader.
    pub(super) async fn query_offsets(mut self) {
        while !self.shared.stopped() {
            self.query_offsets_once().await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Queries the offsets of one queue.
    pub(super) async fn query_offsets_once(&mut self) {
        let at = self.client.random.random_range(0..self.members.len());
        let node = self.shared.plan.members[at].node.clone();
        let queue = self.client.choose_queue(&self.shared.plan.queue_numbers());
        let replica = self.client.random.random_bool(0.2).then(|| node.clone());
        let op = |range| Payload::Bounds(Bounds { queue, replica: replica.clone(), range });
        let process = self.client.begin(op(None), &node);
        match self.members[at].bounds(queue, replica.is_some()).await {
            Ok(range) => self.client.end(process, Kind::Ok, op(Some(range)), &node, None),
            Err(error) => self.client.record_failure(process, op(None), &node, error.into_definite()).await,
        }
    }
}
