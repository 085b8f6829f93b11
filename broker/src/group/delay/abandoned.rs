//! Delayed messages whose topic is gone. The leader takes them back, so that they hold neither their room in the state nor
//! files of the log until they would have been due.

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::{ItemRef, RecallCommand};
use mq_protocol::command;
use mq_store::Term;
use tokio::sync::watch;

use super::{COMMIT_MAX, POINTERS};
use crate::group::{BrokerGroup, encode_command};
use crate::model::BrokerError;
use crate::state::pointers::PointerTarget;
use crate::state::schedule::Entry;

/// Entries that one step looks at.
const SEEN: usize = 4_096;

/// How far one leadership has looked for them.
#[derive(Debug, Default)]
pub(super) struct Abandoned {
    topics: Option<watch::Receiver<u64>>,
    /// Topics that were deleted since the state was opened, when the last pass began.
    removed: Option<u64>,
    /// Where the pass under way goes on.
    from: Option<Vec<u8>>,
}

impl Abandoned {
    /// A topic was made, changed or deleted.
    pub(super) async fn changed(&mut self) {
        if let Some(topics) = &mut self.topics
            && topics.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// One step of a pass over all that waits, if one is due: at the begin of a leadership, and after a topic was deleted.
    /// True when there is more to do.
    pub(super) async fn take_back(&mut self, group: &BrokerGroup, term: Term) -> Result<bool, BrokerError> {
        let view = group.open()?.view.clone();
        self.topics.get_or_insert_with(|| view.topics_changed());
        let removed = view.topics_removed();
        if self.removed.replace(removed) != Some(removed) {
            self.from = Some(Vec::new());
        }
        let timers = Arc::clone(&view.shared().timers);
        if timers.len() == 0 {
            self.from = None;
        }
        let Some(from) = self.from.clone() else { return Ok(false) };
        // Whatever waits in the state, its topic was there before; if it is not there now, it never comes back.
        let gone = move |entry: &Entry| {
            let life = |PointerTarget { queue, .. }| {
                view.topic_by_id(queue.topic_id).is_some_and(|topic| topic.incarnation == queue.incarnation)
            };
            PointerTarget::decode(&entry.value).is_some_and(|target| !life(target))
        };
        let looking =
            tokio::task::spawn_blocking(move || timers.scan_page(&from, (POINTERS, SEEN), gone)).await;
        let (found, next) = looking??;
        let items: Vec<_> = found.iter().filter_map(recall).collect();
        if !items.is_empty() {
            group.raft.propose_ignoring_capacity(term, items, Instant::now() + COMMIT_MAX).await?;
        }
        self.from = next.map(|next| next.to_vec());
        Ok(self.from.is_some())
    }
}

fn recall(entry: &Entry) -> Option<mq_store::item::EncodedItem> {
    let queue = PointerTarget::decode(&entry.value)?.queue;
    let message = Some(ItemRef { index: entry.id.index, item: entry.id.item });
    let command =
        RecallCommand { message, topic_id: queue.topic_id, incarnation: queue.incarnation, abandoned: true };
    Some(encode_command(command::RECALL, &command))
}
