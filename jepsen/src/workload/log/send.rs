//! Sends to a chosen queue through any member, without retries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mq_protocol::headers::ProducerNumbers;
use rand::Rng;

use super::Shared;
use crate::body;
use crate::generator::Pace;
use crate::history::record::{Kind, Operation, Place, Send};
use crate::workload::caller::Caller;

/// A sender that restarts as a new client about every 30 s.
pub(super) struct Sender {
    shared: Arc<Shared>,
    caller: Caller,
    /// (process, producer id). A new process number gets a new producer id.
    producer: Option<(u64, u64)>,
    sequence: u64,
    counter: u64,
}

impl Sender {
    pub(super) fn new(shared: &Arc<Shared>, caller: Caller) -> Self {
        Self { shared: Arc::clone(shared), caller, producer: None, sequence: 0, counter: 0 }
    }

    /// Sends until the load is stopped.
    pub(super) async fn run(mut self) {
        let plan = &self.shared.plan;
        let (mut pace, mut born) = (Pace::new(plan.rate, plan.senders), Instant::now());
        while !self.shared.stopped() {
            pace.turn(&mut self.caller.random).await;
            self.send().await;
            if born.elapsed() > Duration::from_secs(30) {
                born = Instant::now();
                self.caller.renew();
            }
        }
    }

    /// Sends one message. Returns whether it was acknowledged.
    pub(super) async fn send(&mut self) -> bool {
        let at = self.caller.choose(self.shared.plan.members.len());
        let node = self.shared.plan.members[at].node.clone();
        let queue = self.caller.random.random_range(0..self.shared.plan.queues);
        let mid = format!("{}-{}-{}", self.shared.plan.run, self.caller.process(), self.counter);
        self.counter += 1;
        let large = self.caller.random.random_bool(0.05);
        let filling = if large { 60_000 } else { self.caller.random.random_range(0..1_500) };
        let (body, numbers) = (body::encode(&mid, filling), self.numbers());
        let call = |place| Operation::Send(Send { mid: mid.clone(), place });
        let process = self.caller.begin(call(None), &node);
        let plan = &self.shared.plan;
        let sent = match self.caller.session(at, &plan.members[at].client, &plan.target).await {
            Ok(session) => session.send_to(queue, numbers, &mid, body).await,
            Err(miss) => Err(miss),
        };
        match sent {
            Ok(offset) => {
                let place = Some(Place { queue: Some(queue), offset });
                self.caller.end(process, Kind::Ok, call(place), &node, None);
                self.shared.confirmed.fetch_add(1, Ordering::Relaxed);
                true
            }
            Err(miss) => {
                self.caller.missed(process, call(None), &node, miss).await;
                false
            }
        }
    }

    /// Allocates the next sequence number. With one request in flight, it is also the floor.
    fn numbers(&mut self) -> ProducerNumbers {
        let process = self.caller.process();
        let producer_id = match self.producer {
            Some((owner, id)) if owner == process => id,
            _ => {
                let id = self.caller.random.random_range(1..=u64::MAX);
                (self.producer, self.sequence) = (Some((process, id)), 0);
                id
            }
        };
        self.sequence += 1;
        ProducerNumbers { producer_id, epoch: 1, floor: self.sequence, first_sequence: self.sequence }
    }
}
