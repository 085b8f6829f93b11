//! Progress of snapshot transfers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::config::NodeId;
use crate::view::TransferView;

/// Progress of one transfer, which is listed until this is dropped.
#[derive(Debug)]
pub(crate) struct Progress {
    incoming: bool,
    peer: NodeId,
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    pub(crate) fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn set_total(&self, bytes: u64) {
        self.total.store(bytes, Ordering::Relaxed);
    }

    /// Records the progress that the receiver reported.
    pub(crate) fn set(&self, done: u64, total: u64) {
        self.done.store(done, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }

    /// Returns (transferred, total) bytes.
    pub(crate) fn bytes(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Transfers(Mutex<Vec<Weak<Progress>>>);

impl Transfers {
    pub(crate) fn begin(&self, incoming: bool, peer: NodeId) -> Arc<Progress> {
        let progress =
            Arc::new(Progress { incoming, peer, done: AtomicU64::new(0), total: AtomicU64::new(0) });
        let mut open = self.0.lock();
        open.retain(|progress| progress.strong_count() > 0);
        open.push(Arc::downgrade(&progress));
        progress
    }

    pub(crate) fn views(&self) -> Vec<TransferView> {
        let open = self.0.lock();
        let view = |progress: Arc<Progress>| {
            let (done, of) = progress.bytes();
            TransferView { incoming: progress.incoming, peer: progress.peer, done, of }
        };
        open.iter().filter_map(Weak::upgrade).map(view).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_are_listed_until_dropped() {
        let transfers = Transfers::default();
        let (inbound, outbound) = (transfers.begin(true, 2), transfers.begin(false, 3));
        inbound.set_total(100);
        inbound.add(30);
        inbound.add(10);
        outbound.set(5, 7);
        let view = |incoming, peer, done, of| TransferView { incoming, peer, done, of };
        assert_eq!(transfers.views(), [view(true, 2, 40, 100), view(false, 3, 5, 7)]);
        drop(inbound);
        assert_eq!(transfers.views(), [view(false, 3, 5, 7)]);
        drop(outbound);
        assert!(transfers.views().is_empty());
    }
}
