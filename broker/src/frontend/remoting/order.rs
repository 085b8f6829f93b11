//! Orders the requests of a connection that depend on each other.
//!
//! A consumer commits its offsets with one-way requests and then gives up its queues; the next owner must find those
//! offsets. Commits for different queues run concurrently, because each waits for a quorum and a consumer sends one per queue.

use std::hash::BuildHasher as _;

use futures::FutureExt as _;
use futures::future::Shared;
use mq_remoting::Frame;
use rustc_hash::FxBuildHasher;
use tokio::sync::oneshot;

use super::requests::{self, spec};

/// The number of commits of a connection that can run concurrently.
const LANES: usize = 64;

/// Completes when a request has ended.
type Ended = Shared<oneshot::Receiver<()>>;

/// The last request in each lane. A commit takes the lane of its queue, and any other ordered request takes all lanes.
#[derive(Default)]
pub(super) struct Order(Vec<Option<Ended>>);

/// A request's place in the order.
pub(super) struct Turn {
    previous: Vec<Ended>,
    running: oneshot::Sender<()>,
}

impl Order {
    /// Returns `None` if the request depends on no other.
    pub(super) fn enqueue(&mut self, request: &Frame) -> Option<Turn> {
        let lanes = match spec(request.code).order {
            requests::Order::PerQueue => {
                let topic = FxBuildHasher
                    .hash_one(["consumerGroup", "topic"].map(|name| request.optional_text(name)));
                let lane =
                    (topic.wrapping_add(request.number("queueId").unwrap_or(0)) % LANES as u64) as usize;
                lane..lane + 1
            }
            requests::Order::Serial => 0..LANES,
            requests::Order::Free => return None,
        };
        self.0.resize(LANES, None);
        let (running, ended) = oneshot::channel();
        let ended = ended.shared();
        let previous = self.0[lanes].iter_mut().filter_map(|last| last.replace(ended.clone())).collect();
        Some(Turn { previous, running })
    }
}

impl Turn {
    /// Waits for the earlier requests. The later ones wait until the result is dropped.
    pub(super) async fn wait(self) -> oneshot::Sender<()> {
        for ended in self.previous {
            let _ = ended.await;
        }
        self.running
    }
}

#[cfg(test)]
mod tests {
    use mq_remoting::request;

    use super::*;

    #[test]
    fn only_commits_for_different_queues_overlap() {
        let commit =
            |queue| Frame::request(request::UPDATE_CONSUMER_OFFSET).with("topic", "t").with("queueId", queue);
        let mut order = Order::default();
        assert!(order.enqueue(&Frame::request(request::PULL_MESSAGE)).is_none());
        let [mut first, mut other, mut second, mut unregister, mut last] =
            [commit(0), commit(1), commit(0), Frame::request(request::UNREGISTER_CLIENT), commit(2)]
                .map(|request| order.enqueue(&request).expect("ordered").wait().boxed());
        let (first, other) = ((&mut first).now_or_never(), (&mut other).now_or_never());
        assert!(first.is_some() && other.is_some() && (&mut second).now_or_never().is_none());
        drop(first);
        assert!((&mut second).now_or_never().is_some() && (&mut unregister).now_or_never().is_none());
        drop(other);
        let unregister = (&mut unregister).now_or_never();
        assert!(unregister.is_some() && (&mut last).now_or_never().is_none());
        drop(unregister);
        assert!(last.now_or_never().is_some());
    }
}
