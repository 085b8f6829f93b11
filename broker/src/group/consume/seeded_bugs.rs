//! Seeded bugs (`mq_store::seeded`) that respond to a consumer before its request is in the log.

use std::time::{Duration, Instant};

use mq_store::item::EncodedItem;
use mq_store::{Term, WriteBatch};

use super::ConsumeService;
use crate::state::keys::ProgressKey;

/// How long acks are buffered.
const ACK_DELAY: Duration = Duration::from_millis(500);

impl ConsumeService {
    /// Sets an offset in this member's memory only.
    pub(super) fn commit_locally(&self, key: ProgressKey, offset: u64) {
        self.view.shared().deliveries.lock().set_cursor(key, offset, &mut WriteBatch::new());
    }

    /// Proposes acks in the background.
    pub(super) fn propose_later(&self, term: Term, items: Vec<EncodedItem>, deadline: Instant) {
        let raft = self.raft.clone();
        mq_runtime::tasks::spawn("buffered acks", async move {
            tokio::time::sleep(ACK_DELAY).await;
            drop(raft.propose(term, items, deadline).await);
        });
    }
}
