//! The offset workloads. Each queue has one owner per consumer group, which pulls, commits and often restarts
//! from the stored offset. Other clients query the offsets and reset those of half the queues.

mod client;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::Rng;
use tokio::task::JoinSet;

use super::{GROUPS, join};
use crate::generator::{ProcessNumber, pause};
use crate::history::{Recorder, queues};
use crate::rpc::admin::QueueReader;
use crate::rpc::remoting;
use crate::workload::driver::{
    Context, DRAIN_PROCESS, DRAIN_TIMEOUT, Driver, FINAL_OPERATIONS, PROBE_PROCESS, QUEUES,
};
use crate::workload::log;
use client::OffsetClient;

/// First process number of the consumers, beyond those that the senders reach.
const CONSUMER_PROCESS: u64 = 500_000;
/// Maximum messages per pull.
const BATCH: u32 = 32;
/// Mean pause between an owner's pulls.
const PULL_PAUSE: Duration = Duration::from_millis(80);
/// Mean pause between an observer's queries.
const QUERY_PAUSE: Duration = Duration::from_millis(30);
/// Mean pause between the resets of a consumer group in a broker group.
const RESET_PAUSE: Duration = Duration::from_millis(700);

pub(super) fn grpc(_: &Context) -> Box<dyn Driver> {
    Box::new(Offsets::default())
}

pub(super) fn remoting(_: &Context) -> Box<dyn Driver> {
    Box::new(Offsets { is_remoting: true, ..Offsets::default() })
}

/// Allocates the offsets of one consumer group and queue. None is used twice, so that a query shows which update
/// it has read.
#[derive(Debug, Default)]
struct Allocator {
    committed: u64,
    reset: u64,
}

impl Allocator {
    /// Returns the offset to commit after consuming up to `position`. With `resets`, it is even.
    fn next_commit(&mut self, position: u64, resets: bool) -> Option<u64> {
        let offset = if resets { position & !1 } else { position };
        (offset > self.committed).then(|| {
            self.committed = offset;
            offset
        })
    }

    /// Returns an odd offset up to `back` messages before the last commit, so that no message is skipped.
    fn next_reset(&mut self, back: u64) -> Option<u64> {
        let offset = self.committed.saturating_sub(back).max(self.reset + 1) | 1;
        (offset < self.committed).then(|| {
            self.reset = offset;
            offset
        })
    }
}

fn gets_resets(queue: u32) -> bool {
    queues::id(queue) % 2 == 1
}

/// State shared by all consumers of a run.
struct Shared {
    plan: log::Plan,
    recorder: Recorder,
    /// Remoting addresses by broker group and member; absent for gRPC.
    remoting: Option<Vec<Vec<String>>>,
    allocators: Mutex<BTreeMap<(&'static str, u32), Allocator>>,
    stop: AtomicBool,
}

impl Shared {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn allocate(&self, key: Key, next: impl FnOnce(&mut Allocator) -> Option<u64>) -> Option<u64> {
        next(self.allocators.lock().entry(key).or_default())
    }

    fn keys(&self) -> Vec<Key> {
        let queues = self.plan.target.queues(QUEUES);
        GROUPS.iter().flat_map(|group| queues.iter().map(|queue| (*group, *queue))).collect()
    }

    /// Creates an owner. Over remoting, those of the first consumer group are push consumers.
    fn owner(self: &Arc<Self>, (group, _): Key, process: ProcessNumber) -> OffsetClient {
        OffsetClient::new(self, group, process, group == GROUPS[0])
    }
}

/// Consumer group and queue number.
type Key = (&'static str, u32);

/// Consumes a queue until the load stops. Restarts from the stored offset at random and after each failure.
async fn own(shared: Arc<Shared>, mut owner: OffsetClient, key @ (_, queue): Key) {
    while !shared.stopped() {
        let Some(mut position) = owner.query(queue).await else { continue };
        while !shared.stopped() {
            tokio::time::sleep(pause(&mut owner.client.random, PULL_PAUSE)).await;
            let Some(next) = owner.pull(queue, position, BATCH).await else { break };
            position = next;
            if owner.client.random.random_bool(0.1) {
                owner.client.renew();
                break;
            }
            let one_way = owner.client.random.random_bool(0.2);
            if let Some(offset) = shared.allocate(key, |used| used.next_commit(position, gets_resets(queue)))
                && owner.commit(queue, offset, one_way).await.is_none()
            {
                break;
            }
        }
    }
}

async fn observe(shared: Arc<Shared>, mut observer: OffsetClient, queues: Vec<u32>) {
    while !shared.stopped() {
        tokio::time::sleep(pause(&mut observer.client.random, QUERY_PAUSE)).await;
        let queue = observer.client.choose_queue(&queues);
        observer.query(queue).await;
    }
}

async fn reset(shared: Arc<Shared>, mut operator: OffsetClient, group: &'static str, queues: Vec<u32>) {
    while !shared.stopped() {
        tokio::time::sleep(RESET_PAUSE.mul_f64(operator.client.random.random_range(0.0..2.0))).await;
        let (queue, back) =
            (operator.client.choose_queue(&queues), operator.client.random.random_range(1..20));
        if let Some(offset) = shared.allocate((group, queue), |used| used.next_reset(back)) {
            operator.reset(queue, offset).await;
            operator.query(queue).await;
        }
    }
}

/// Consumes from the stored offset to the end of a queue, committing and querying after each of its last messages.
/// Returns `None` after a failure.
async fn drain(
    shared: &Shared,
    owner: &mut OffsetClient,
    key @ (_, queue): Key,
    until: Instant,
) -> Option<()> {
    let members = &shared.plan.members;
    let member = &members[owner.client.random.random_range(0..members.len())];
    let end = QueueReader::new(&member.api, &shared.plan.target).bounds(queue, false).await.ok()?.max;
    let mut position = owner.query(queue).await?;
    while position < end && Instant::now() < until {
        let batch = if end - position > FINAL_OPERATIONS + u64::from(BATCH) { BATCH } else { 1 };
        position = owner.pull(queue, position, batch).await?;
        if let Some(offset) = shared.allocate(key, |used| used.next_commit(position, false)) {
            owner.commit(queue, offset, false).await?;
            owner.query(queue).await?;
        }
    }
    (position >= end).then_some(())
}

#[derive(Default)]
struct Offsets {
    is_remoting: bool,
    addresses: Option<Vec<Vec<String>>>,
    shared: Option<Arc<Shared>>,
    senders: Option<log::Load>,
    consumers: JoinSet<()>,
}

#[tonic::async_trait(?Send)]
impl Driver for Offsets {
    async fn set_up(&mut self, context: &Context) -> anyhow::Result<()> {
        if self.is_remoting {
            self.addresses = Some(remoting::addresses(&context.cluster).await?);
        }
        context.create_topic_and_groups().await
    }

    fn start(&mut self, context: &Context) {
        let plan = log::Plan {
            run: context.run.clone(),
            seed: context.settings.seed,
            members: context.members(),
            target: context.target(),
            queues: QUEUES,
            rate: context.settings.rate,
            senders: 4,
            readers: 0,
            retries: true,
        };
        self.senders = Some(log::Load::start(&plan, &context.recorder, 0));
        let shared = Arc::new(Shared {
            plan,
            recorder: context.recorder.clone(),
            remoting: self.addresses.take(),
            allocators: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let keys = shared.keys();
        let (mut process, concurrency) = (CONSUMER_PROCESS, keys.len() as u64 * 2);
        let mut next_process = || {
            process += 1;
            ProcessNumber::new(process, concurrency)
        };
        for key in &keys {
            self.consumers.spawn(own(Arc::clone(&shared), shared.owner(*key, next_process()), *key));
        }
        // Each chunk has the queues of one consumer group in one broker group.
        for chunk in keys.chunks(QUEUES as usize) {
            let (group, mut queues) = (chunk[0].0, Vec::from_iter(chunk.iter().map(|(_, queue)| *queue)));
            let mut client = || OffsetClient::new(&shared, group, next_process(), false);
            self.consumers.spawn(observe(Arc::clone(&shared), client(), queues.clone()));
            queues.retain(|queue| gets_resets(*queue));
            self.consumers.spawn(reset(Arc::clone(&shared), client(), group, queues));
        }
        self.shared = Some(shared);
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        let Some((shared, senders)) = self.shared.as_ref().zip(self.senders.take()) else { return Ok(()) };
        shared.stop.store(true, Ordering::Relaxed);
        senders.stop().await?;
        join(&mut self.consumers).await.map(drop)
    }

    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        let Some(shared) = &self.shared else { return Ok(()) };
        let acknowledged = log::probe(&shared.plan, &context.recorder, PROBE_PROCESS, FINAL_OPERATIONS).await;
        let (keys, until, mut drains) = (shared.keys(), Instant::now() + DRAIN_TIMEOUT, JoinSet::new());
        for (process, &key) in (DRAIN_PROCESS..).zip(&keys) {
            let mut owner = shared.owner(key, ProcessNumber::new(process, keys.len() as u64));
            let shared = Arc::clone(shared);
            drains.spawn(async move {
                while Instant::now() < until {
                    if drain(&shared, &mut owner, key, until).await.is_some() {
                        return true;
                    }
                    tokio::time::sleep(PULL_PAUSE).await;
                }
                false
            });
        }
        if join(&mut drains).await?.into_iter().all(|drained| drained) {
            context.phase("drained");
        }
        context.expect_acknowledged(acknowledged, "sends");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_offset_is_used_twice_or_lies_beyond_the_consumed_messages() {
        let (mut allocator, mut used, mut consumed) = (Allocator::default(), BTreeSet::from([0]), 0);
        let mut random = crate::generator::stream(1, "offsets");
        for step in 0..500 {
            let position = step / 2 + random.random_range(0..4);
            consumed = position.max(consumed);
            let back = random.random_range(1..20);
            for offset in
                [allocator.next_commit(position, true), allocator.next_reset(back)].into_iter().flatten()
            {
                assert!(offset <= consumed && used.insert(offset), "offset {offset} in step {step}");
            }
        }
        assert!(used.iter().filter(|offset| *offset % 2 == 1).count() > 50, "{used:?}");
    }
}
