//! Coalesces concurrent acks into batched requests.
//!
//! An ack never waits for a batch to fill. It waits only while the maximum number of requests is in flight, and no
//! longer than its deadline, which also bounds the queue.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::ack::Reply;
use super::{Origin, Shared};

/// The brokers' limit on the entries of one request.
const BATCH_MAX: usize = 1_024;
/// Maximum concurrent requests per topic and broker group.
const SENDERS_MAX: usize = 2;
/// A batch has the deadline of its oldest ack, which may shorten another's timeout by that timeout divided by this.
const SLACK_DIVISOR: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct AckQueues(Mutex<HashMap<Arc<Origin>, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Ack>,
    /// Tasks that send batches until the queue is empty.
    senders: usize,
    /// Whether one of them has yet to take its first batch.
    starting: bool,
}

#[derive(Debug)]
struct Ack {
    handle: String,
    deadline: Instant,
    reply: Reply,
}

impl Shared {
    /// Queues acks, each given as its origin, its receipt handle and the recipient of its result.
    pub(super) fn queue_acks(self: &Arc<Self>, acks: impl IntoIterator<Item = (Arc<Origin>, String, Reply)>) {
        let (mut queues, mut senders) = (self.acks.0.lock(), Vec::new());
        let deadline = self.deadline();
        for (origin, handle, reply) in acks {
            let queue = queues.entry(Arc::clone(&origin)).or_default();
            queue.waiting.push_back(Ack { handle, deadline, reply });
            if queue.senders < SENDERS_MAX && !queue.starting {
                (queue.senders, queue.starting) = (queue.senders + 1, true);
                senders.push(Sender { shared: Arc::clone(self), origin, started: false, retired: false });
            }
        }
        drop(queues);
        for sender in senders {
            crate::spawn("ack", sender.run());
        }
    }
}

struct Sender {
    shared: Arc<Shared>,
    origin: Arc<Origin>,
    started: bool,
    retired: bool,
}

impl Sender {
    async fn run(mut self) {
        while let Some((batch, deadline)) = self.next_batch() {
            let (handles, replies): (Vec<_>, Vec<_>) =
                batch.into_iter().map(|ack| (ack.handle, ack.reply)).unzip();
            let results = self.shared.ack(&self.origin, &handles, deadline).await;
            replies.into_iter().zip(results).for_each(|(reply, result)| reply.send(result));
        }
    }

    /// Takes a batch, or retires under the same lock so that no ack is left without a sender.
    fn next_batch(&mut self) -> Option<(Vec<Ack>, Instant)> {
        let mut queues = self.shared.acks.0.lock();
        let queue = queues.get_mut(&self.origin)?;
        queue.starting &= std::mem::replace(&mut self.started, true);
        let Some(deadline) = queue.waiting.front().map(|oldest| oldest.deadline) else {
            self.retired = true;
            retire(&mut queues, &self.origin);
            return None;
        };
        let latest = deadline + self.shared.timeout / SLACK_DIVISOR;
        let count = queue.waiting.partition_point(|ack| ack.deadline <= latest).min(BATCH_MAX);
        Some((queue.waiting.drain(..count).collect(), deadline))
    }
}

/// The consumer can outlive the runtime that ran this task.
impl Drop for Sender {
    fn drop(&mut self) {
        if !self.retired {
            let mut queues = self.shared.acks.0.lock();
            queues.entry(Arc::clone(&self.origin)).and_modify(|queue| queue.starting &= self.started);
            retire(&mut queues, &self.origin);
        }
    }
}

fn retire(queues: &mut HashMap<Arc<Origin>, Queue>, origin: &Origin) {
    let Some(queue) = queues.get_mut(origin) else { return };
    queue.senders -= 1;
    if queue.senders == 0 {
        queues.remove(origin);
    }
}
