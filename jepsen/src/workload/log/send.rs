//! Sends to a chosen queue through any member, without retries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mq_protocol::headers::ProducerSequence;
use rand::Rng;

use super::Shared;
use crate::body;
use crate::generator::Pacer;
use crate::history::record::{Kind, Payload, QueuePosition, Send};
use crate::workload::client::WorkloadClient;

/// A sender that restarts as a new client about every 30 s.
pub(super) struct Sender {
    shared: Arc<Shared>,
    client: WorkloadClient,
    /// (process, producer id). A new process number gets a new producer id.
    producer: Option<(u64, u64)>,
    sequence: u64,
    counter: u64,
}

impl Sender {
    pub(super) fn new(shared: &Arc<Shared>, client: WorkloadClient) -> Self {
        Self { shared: Arc::clone(shared), client, producer: None, sequence: 0, counter: 0 }
    }

    /// Sends until the load is stopped.
    pub(super) async fn run(mut self) {
        let plan = &self.shared.plan;
        let (mut pacer, mut started) = (Pacer::new(plan.rate, plan.senders), Instant::now());
        while !self.shared.stopped() {
            pacer.wait(&mut self.client.random).await;
            self.send().await;
            if started.elapsed() > Duration::from_secs(30) {
                started = Instant::now();
                self.client.renew();
            }
        }
    }

    /// Sends one message. Returns whether it was acknowledged.
    pub(super) async fn send(&mut self) -> bool {
        let at = self.client.choose(self.shared.plan.members.len());
        let node = self.shared.plan.members[at].node.clone();
        let queue = self.client.random.random_range(0..self.shared.plan.queues);
        let mid = format!("{}-{}-{}", self.shared.plan.run, self.client.process(), self.counter);
        self.counter += 1;
        let large = self.client.random.random_bool(0.05);
        let padding = if large { 60_000 } else { self.client.random.random_range(0..1_500) };
        let (body, numbers) = (body::encode(&mid, padding), self.numbers());
        let op = |position| Payload::Send(Send { mid: mid.clone(), position });
        let process = self.client.begin(op(None), &node);
        let plan = &self.shared.plan;
        let sent = match self.client.session(at, &plan.members[at].client, &plan.target).await {
            Ok(session) => session.send_to(queue, numbers, &mid, body).await,
            Err(error) => Err(error),
        };
        match sent {
            Ok(offset) => {
                let position = Some(QueuePosition { queue: Some(queue), offset });
                self.client.end(process, Kind::Ok, op(position), &node, None);
                self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
                true
            }
            Err(error) => {
                self.client.record_failure(process, op(None), &node, error).await;
                false
            }
        }
    }

    /// Allocates the next sequence number. With one request in flight, it is also the floor.
    fn numbers(&mut self) -> ProducerSequence {
        let process = self.client.process();
        let producer_id = match self.producer {
            Some((owner, id)) if owner == process => id,
            _ => {
                let id = self.client.random.random_range(1..=u64::MAX);
                (self.producer, self.sequence) = (Some((process, id)), 0);
                id
            }
        };
        self.sequence += 1;
        ProducerSequence { producer_id, epoch: 1, floor: self.sequence, first_sequence: self.sequence }
    }
}
