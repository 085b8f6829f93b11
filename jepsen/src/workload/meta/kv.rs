//! Changes and reads a few keys, so that clients often conflict.

use std::time::{Duration, Instant};

use rand::Rng;

use super::KV_WORKERS;
use crate::generator::Pacer;
use crate::history::meta::{Entry, KvChange, KvList, KvRead, MetaOp};
use crate::history::record::{Cause, Payload};
use crate::rpc::names;
use crate::workload::api_client::{Access, ApiClient};
use crate::workload::workers::Worker;

const KEYS: u32 = 8;
/// Longer than a name server takes to replace a connection that a partition has stalled.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct KvWorker {
    client: ApiClient,
    pacer: Pacer,
    /// Makes the values unique, with the counter.
    id: u64,
    counter: u64,
}

impl KvWorker {
    pub(super) fn new(client: ApiClient, id: u64, rate: u32) -> Self {
        Self { client, pacer: Pacer::new(rate, KV_WORKERS), id, counter: 0 }
    }

    /// Chooses the first key more than half of the time.
    fn key(&mut self) -> String {
        let random = self.client.random();
        format!("k{}", if random.random_bool(0.5) { 0 } else { random.random_range(0..KEYS) })
    }

    async fn read(&mut self, key: String, local: bool) -> Option<Entry> {
        let read = KvRead { key, local, revision: 0, entry: Entry::default() };
        let op = |read| Payload::Meta(MetaOp::KvRead(read));
        Some(self.client.call(Access::Read, op, read, names::read).await?.entry)
    }

    pub(super) async fn list(&mut self, local: bool) {
        let op = |list| Payload::Meta(MetaOp::KvList(list));
        self.client.call(Access::Read, op, KvList { local, ..KvList::default() }, names::list).await;
    }

    /// Writes a new value, or sometimes deletes the key. Returns whether the outcome is known.
    async fn change(&mut self, key: String, expected: Option<Entry>) -> bool {
        self.counter += 1;
        let value = self.client.random().random_bool(0.85).then(|| format!("{}-{}", self.id, self.counter));
        let change = KvChange { key, value, expected, revision: 0, unchanged: None };
        let op = |change| Payload::Meta(MetaOp::KvChange(change));
        self.client.call(Access::Write, op, change, names::change).await.is_some()
    }

    /// Returns the error of the last operation, if it failed.
    pub(super) fn last_failure(&self) -> Option<&Cause> {
        self.client.last_failure()
    }

    /// Reads a key and changes it if its revision is still the same. Returns whether the outcome is known.
    pub(super) async fn compare_and_set(&mut self) -> bool {
        let key = self.key();
        let Some(expected) = self.read(key.clone(), false).await else { return false };
        self.change(key, Some(expected)).await
    }

    /// Lists the keys and changes one, until the node reaches the leader. A timeout is ignored, because the
    /// operations that follow must succeed anyway.
    pub(super) async fn await_forwarding(&mut self) {
        let end = Instant::now() + FORWARDING_TIMEOUT;
        loop {
            self.list(false).await;
            if self.compare_and_set().await || Instant::now() > end {
                return;
            }
        }
    }
}

impl Worker for KvWorker {
    async fn step(&mut self) {
        self.pacer.wait(self.client.random()).await;
        let (key, local) = (self.key(), self.client.random().random_bool(0.25));
        match self.client.random().random_range(0..100) {
            0..40 => _ = self.compare_and_set().await,
            40..55 => _ = self.change(key, None).await,
            55..85 => _ = self.read(key, local).await,
            _ => self.list(local).await,
        }
    }
}
