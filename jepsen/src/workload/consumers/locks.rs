//! The lock workload. In the first consumer group, clients compete for the queues of each broker group and
//! release them soon. In the second, each client takes one queue and disappears, and the next waits for the expiry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rand::Rng;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;

use super::{choose_node, join, record};
use crate::generator::{Pacer, ProcessNumber};
use crate::history::consumers::{ConsumerOp, EXPIRY_TESTED_FROM, LATE_REQUEST, LOCK_LEASE, Locks};
use crate::history::queues;
use crate::rpc::remoting::{self, RemotingConsumer};
use crate::workload::client::WorkloadClient;
use crate::workload::driver::{Context, Driver, FINAL_OPERATIONS, QUEUES};

/// Competing clients per broker group.
const COMPETITORS: usize = 3;
/// Pause between requests for an abandoned lock.
const EXPIRY_POLL: Duration = Duration::from_millis(400);
/// Time for an abandoned lock to expire. A rejection is an anomaly before that.
const EXPIRY_TIMEOUT: Duration = LOCK_LEASE.saturating_add(LATE_REQUEST.saturating_mul(3));

pub(super) fn driver(_: &Context) -> Box<dyn Driver> {
    Box::<LockDriver>::default()
}

/// A client of one broker group.
struct LockClient {
    client: WorkloadClient,
    consumer: RemotingConsumer,
    group: &'static str,
    /// Nodes and their remoting addresses.
    nodes: Vec<(String, String)>,
    last_node: Option<usize>,
    /// The queues of the broker group.
    queues: Vec<u32>,
}

impl LockClient {
    /// Returns the granted queues, or `None` after a failure.
    async fn request(&mut self, queues: &[u32], lock: bool) -> Option<Vec<u32>> {
        let at = choose_node(&mut self.client, &mut self.last_node, self.nodes.len());
        let (node, address) = &self.nodes[at];
        self.consumer.use_address(address);
        let (group, client) = (self.group, self.consumer.id.clone());
        let op = |granted: Option<&Vec<u32>>| {
            let granted = granted.cloned().unwrap_or_default();
            let locks =
                Locks { group: group.into(), client: client.clone(), queues: queues.to_vec(), granted };
            if lock { ConsumerOp::Lock(locks).into() } else { ConsumerOp::Unlock(locks).into() }
        };
        let request = async |_: &mut WorkloadClient| match lock {
            true => self.consumer.lock(queues).await,
            false => self.consumer.unlock(queues).await.map(|()| Vec::new()),
        };
        let granted = record(&mut self.client, node, op, request).await;
        self.last_node.take_if(|_| granted.is_none());
        granted
    }

    async fn lock(&mut self, queues: &[u32]) -> Option<Vec<u32>> {
        self.request(queues, true).await
    }

    async fn unlock(&mut self, queues: &[u32]) -> bool {
        self.request(queues, false).await.is_some()
    }

    async fn compete(mut self, mut pacer: Pacer, stop: Arc<AtomicBool>) -> Self {
        // Includes the queues of requests with an unknown outcome.
        let mut held = BTreeSet::new();
        while !stop.load(Ordering::Relaxed) {
            pacer.wait(&mut self.client.random).await;
            let (choice, count) =
                (self.client.random.random_range(0..100), self.client.random.random_range(1..=2));
            let queues: Vec<u32> =
                self.queues.choose_multiple(&mut self.client.random, count).copied().collect();
            match choice {
                0..45 if !held.is_empty() => {
                    if self.unlock(&Vec::from_iter(held.iter().copied())).await {
                        held.clear();
                    }
                }
                // This must not release the locks of others.
                45..50 => drop(self.unlock(&queues).await),
                _ => held.extend(self.lock(&queues).await.unwrap_or(queues)),
            }
        }
        self
    }

    /// Requests one queue, and continues as a new client after each grant.
    async fn abandon(mut self, grants: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
        let (name, queues) = (self.consumer.id.clone(), [self.queues[0]]);
        while !stop.load(Ordering::Relaxed) {
            if self.lock(&queues).await.is_some_and(|granted| granted == queues) {
                self.consumer.id = format!("{name}-{}", grants.fetch_add(1, Ordering::Relaxed));
            }
            tokio::time::sleep(EXPIRY_POLL).await;
        }
    }
}

#[derive(Default)]
struct LockDriver {
    addresses: Vec<Vec<String>>,
    started: Option<Instant>,
    competitors: JoinSet<LockClient>,
    stop_competitors: Arc<AtomicBool>,
    stopped: Vec<LockClient>,
    abandoners: JoinSet<()>,
    stop_abandoners: Arc<AtomicBool>,
    /// Number of abandoned locks per broker group.
    abandoned: Vec<Arc<AtomicU64>>,
}

impl LockDriver {
    fn client(
        &self,
        context: &Context,
        broker_group: usize,
        index: usize,
        group: &'static str,
    ) -> LockClient {
        let concurrency = self.addresses.len() * (COMPETITORS + 1);
        let process =
            ProcessNumber::new((broker_group * (COMPETITORS + 1) + index) as u64, concurrency as u64);
        let name = format!("lock-{}", process.get());
        let nodes = context.cluster.clients.iter().map(|(node, _)| node.clone());
        LockClient {
            client: WorkloadClient::new(
                &context.recorder,
                &context.run,
                context.settings.seed,
                &name,
                process,
            ),
            consumer: RemotingConsumer::new(name, group, &context.target()),
            group,
            nodes: nodes.zip(self.addresses[broker_group].iter().cloned()).collect(),
            last_node: None,
            queues: (0..QUEUES).map(|id| queues::number(broker_group, id)).collect(),
        }
    }

    /// Releases all locks, then lets each client in turn take all queues of its broker group. Returns how often
    /// that worked.
    async fn take_turns(&mut self) -> u64 {
        for client in &mut self.stopped {
            client.unlock(&client.queues.clone()).await;
        }
        let mut taken = 0;
        for turn in (0..self.stopped.len()).cycle().take(FINAL_OPERATIONS as usize) {
            let client = &mut self.stopped[turn];
            let queues = client.queues.clone();
            let is_granted = client.lock(&queues).await.is_some();
            taken += u64::from(client.unlock(&queues).await && is_granted);
        }
        taken
    }
}

#[tonic::async_trait(?Send)]
impl Driver for LockDriver {
    async fn set_up(&mut self, context: &Context) -> anyhow::Result<()> {
        self.addresses = remoting::addresses(&context.cluster).await?;
        context.create_topic_and_groups().await
    }

    fn start(&mut self, context: &Context) {
        self.started = Some(Instant::now());
        for broker_group in 0..self.addresses.len() {
            for index in 0..COMPETITORS {
                let pacer = Pacer::new(context.settings.rate, (self.addresses.len() * COMPETITORS) as u64);
                let client = self.client(context, broker_group, index, context.settings.workload.groups[0]);
                self.competitors.spawn(client.compete(pacer, Arc::clone(&self.stop_competitors)));
            }
            let (client, grants) = (
                self.client(context, broker_group, COMPETITORS, context.settings.workload.groups[1]),
                Arc::default(),
            );
            self.abandoners.spawn(client.abandon(Arc::clone(&grants), Arc::clone(&self.stop_abandoners)));
            self.abandoned.push(grants);
        }
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        self.stop_competitors.store(true, Ordering::Relaxed);
        self.stopped = join(&mut self.competitors).await?;
        Ok(())
    }

    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        let tests_expiry = self.started.is_some_and(|started| started.elapsed() >= EXPIRY_TESTED_FROM);
        let until = Instant::now() + EXPIRY_TIMEOUT;
        tokio::time::sleep(LATE_REQUEST).await;
        let taken = self.take_turns().await;
        let is_waiting = || self.abandoned.iter().any(|grants| grants.load(Ordering::Relaxed) < 2);
        while tests_expiry && is_waiting() && Instant::now() < until {
            tokio::time::sleep(EXPIRY_POLL).await;
        }
        self.stop_abandoners.store(true, Ordering::Relaxed);
        join(&mut self.abandoners).await?;
        context.expect_acknowledged(taken, "lock requests");
        Ok(())
    }
}
