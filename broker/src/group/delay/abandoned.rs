//! Recalls the delayed messages of deleted topics, so that they do not occupy state and pin log segments
//! until their due time.

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::{ItemRef, RecallCommand};
use mq_protocol::command;
use mq_store::Term;
use tokio::sync::watch;

use super::POINTERS_PER_FRAME;
use crate::group::{BrokerGroup, COMMIT_TIMEOUT, blocking, encode_command};
use crate::model::BrokerError;
use crate::state::pointers::PointerTarget;
use crate::state::schedule::Entry;

const SCAN_BATCH: usize = 4_096;

/// Progress of the scan for abandoned messages within one leader term.
#[derive(Debug, Default)]
pub(super) struct AbandonedScan {
    topics: Option<watch::Receiver<u64>>,
    /// The state's count of deleted topics when the last scan began.
    topics_removed: Option<u64>,
    /// The key at which the current scan resumes.
    cursor: Option<Vec<u8>>,
}

impl AbandonedScan {
    /// Waits until a topic is created, updated or deleted.
    pub(super) async fn changed(&mut self) {
        if let Some(topics) = &mut self.topics
            && topics.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// Advances the scan by one batch and returns whether more remains. A scan starts at the beginning of a
    /// term and after a topic is deleted.
    pub(super) async fn recall_batch(
        &mut self,
        group: &BrokerGroup,
        term: Term,
    ) -> Result<bool, BrokerError> {
        let view = group.open()?.view.clone();
        self.topics.get_or_insert_with(|| view.topics_changed());
        let topics_removed = view.topics_removed();
        if self.topics_removed.replace(topics_removed) != Some(topics_removed) {
            self.cursor = Some(Vec::new());
        }
        let timers = Arc::clone(&view.shared().timers);
        if timers.len() == 0 {
            self.cursor = None;
        }
        let Some(cursor) = self.cursor.clone() else { return Ok(false) };
        // A timer's topic existed when the timer was stored, so a missing incarnation never comes back.
        let is_abandoned = move |entry: &Entry| {
            PointerTarget::decode(&entry.value).is_some_and(|PointerTarget { queue, .. }| {
                view.topic_by_id(queue.topic_id).is_none_or(|topic| topic.incarnation != queue.incarnation)
            })
        };
        let (found, next) =
            blocking(move || timers.scan_page(&cursor, (POINTERS_PER_FRAME, SCAN_BATCH), is_abandoned))
                .await?;
        let items: Vec<_> = found.iter().filter_map(recall).collect();
        if !items.is_empty() {
            group.raft.propose_ignoring_capacity(term, items, Instant::now() + COMMIT_TIMEOUT).await?;
        }
        self.cursor = next.map(|next| next.to_vec());
        Ok(self.cursor.is_some())
    }
}

fn recall(entry: &Entry) -> Option<mq_store::item::EncodedItem> {
    let queue = PointerTarget::decode(&entry.value)?.queue;
    let message = Some(ItemRef { index: entry.id.index, item: entry.id.item });
    let command =
        RecallCommand { message, topic_id: queue.topic_id, incarnation: queue.incarnation, abandoned: true };
    Some(encode_command(command::RECALL, &command))
}
