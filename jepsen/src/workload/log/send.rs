//! Sends to a chosen queue through any member, as a native producer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rand::Rng;

use super::Shared;
use crate::body;
use crate::generator::Pacer;
use crate::history::record::{Cause, Payload};
use crate::rpc::Outgoing;
use crate::workload::client::{Route, WorkloadClient};

/// A sender that restarts as a new client about every 30 s.
pub(super) struct Sender {
    shared: Arc<Shared>,
    client: WorkloadClient,
    route: Route,
    counter: u64,
}

impl Sender {
    pub(super) fn new(shared: &Arc<Shared>, client: WorkloadClient) -> Self {
        Self { shared: Arc::clone(shared), client, route: shared.plan.route(), counter: 0 }
    }

    /// Sends until the load is stopped.
    pub(super) async fn run(mut self) {
        let plan = &self.shared.plan;
        let (mut pacer, mut started) = (Pacer::new(plan.rate, plan.senders), Instant::now());
        while !self.shared.stopped() {
            pacer.wait(&mut self.client.random).await;
            let is_large = self.client.random.random_bool(0.05);
            self.send(is_large).await;
            if started.elapsed() > Duration::from_secs(30) {
                started = Instant::now();
                self.client.renew();
            }
        }
    }

    /// Returns the error of the last operation, if it failed.
    pub(super) fn last_failure(&self) -> Option<&Cause> {
        self.client.last_failure()
    }

    /// Sends one message. Returns whether it was acknowledged.
    pub(super) async fn send(&mut self, is_large: bool) -> bool {
        let plan = &self.shared.plan;
        let queue = self.client.choose_queue(&plan.queue_numbers());
        let mid = format!("{}-{}-{}", plan.run, self.client.process(), self.counter);
        self.counter += 1;
        let padding = if is_large { 60_000 } else { self.client.random.random_range(0..1_500) };
        let native = Some(self.client.native(queue));
        let message = Outgoing { native, ..Outgoing::new(&mid, body::encode(&mid, padding)) };
        let retry = plan.retries && self.client.random.random_bool(0.5);
        let acknowledged = self.client.send(&self.route, &message, retry, Payload::Send).await.is_some();
        self.shared.acknowledged.fetch_add(u64::from(acknowledged), Ordering::Relaxed);
        acknowledged
    }
}
