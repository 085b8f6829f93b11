//! Watch streams of the key-value store. All watchers read one shared history, so a slow watcher uses no
//! extra memory; it gets an error when it falls behind that history.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::Stream;
use mq_protocol::cluster::{KvEntry, KvEvent, WatchKvResponse};
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::kv::entry_to_wire;
use super::status;
use crate::error::NameError;
use crate::kv::Event;
use crate::node::Node;

/// Maximum number of concurrent watches per name server.
pub const WATCHERS_MAX: usize = 1_024;
/// Maximum number of events per message.
const EVENTS_MAX: usize = 100;
/// Maximum bytes of values per message, unless it has a single event.
const BYTES_MAX: usize = 1 << 20;
/// An idle watch gets an empty message at this interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Time for a node without leader contact to establish it before it rejects a new watch.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// The keys that a watch covers.
pub(super) struct WatchFilter {
    /// Empty for all namespaces.
    pub namespace: String,
    /// Key prefix.
    pub prefix: String,
}

impl WatchFilter {
    fn matches(&self, event: &Event) -> bool {
        let (namespace, key) = &event.name;
        (self.namespace.is_empty() || self.namespace == *namespace) && key.starts_with(&self.prefix)
    }
}

struct Watcher {
    node: Arc<Node>,
    filter: WatchFilter,
    /// The last revision sent. `None` starts at the current revision.
    sent: Option<u64>,
    revision: watch::Receiver<u64>,
    ended: bool,
    _permit: OwnedSemaphorePermit,
}

/// Returns the final message of a failed watch.
pub(super) fn error_message(error: &NameError) -> WatchKvResponse {
    WatchKvResponse { result: Some(status::result(&Err(error.clone()))), ..WatchKvResponse::default() }
}

/// Streams the changes after revision `after`.
pub(super) fn stream(
    node: Arc<Node>,
    filter: WatchFilter,
    after: Option<u64>,
    permit: OwnedSemaphorePermit,
) -> impl Stream<Item = Result<WatchKvResponse, tonic::Status>> + Send {
    let revision = node.state.revision();
    let watcher = Watcher { node, filter, sent: after, revision, ended: false, _permit: permit };
    futures::stream::unfold((watcher, true), |(mut watcher, first)| async move {
        if watcher.ended {
            return None;
        }
        let message = watcher.next(first).await.unwrap_or_else(|error| {
            watcher.ended = true;
            error_message(&error)
        });
        Some((Ok(message), (watcher, false)))
    })
}

impl Watcher {
    /// Waits for the next message. The first is sent immediately, to tell the client its starting revision.
    async fn next(&mut self, first: bool) -> Result<WatchKvResponse, NameError> {
        if !first {
            let sent = self.sent.unwrap_or_default();
            let changed = self.revision.wait_for(|revision| *revision > sent);
            if let Ok(Err(_)) = tokio::time::timeout(HEARTBEAT_INTERVAL, changed).await {
                return Err(NameError::Stopped);
            }
        }
        if first && self.node.check_fresh().is_err() {
            // The node may have just started.
            self.node.barrier(Instant::now() + FIRST_CONTACT_TIMEOUT).await?;
        }
        // A partitioned node must fail its watches, or clients would conclude that nothing changes.
        self.node.check_fresh()?;
        self.read()
    }

    fn read(&mut self) -> Result<WatchKvResponse, NameError> {
        let tables = self.node.state.read();
        let after = self.sent.unwrap_or(tables.kv.revision());
        let compacted = || NameError::NotFound(format!("changes after revision {after} have been compacted"));
        let changes = tables.kv.history().since(after).ok_or_else(compacted)?;
        let (mut revision, mut bytes) = (after, 0);
        let mut events = VecDeque::new();
        for event in changes {
            let size = event.after.as_ref().map_or(0, |entry| entry.value.len());
            if !events.is_empty() && (events.len() == EVENTS_MAX || bytes + size > BYTES_MAX) {
                break;
            }
            revision = event.revision;
            if self.filter.matches(event) {
                bytes += size;
                events.push_back(to_wire(event));
            }
        }
        self.sent = Some(revision);
        Ok(WatchKvResponse { result: None, revision, events: events.into() })
    }
}

fn to_wire(event: &Event) -> KvEvent {
    let (namespace, key) = event.name.clone();
    match &event.after {
        Some(entry) => KvEvent { entry: Some(entry_to_wire(&event.name, entry)), deleted: false },
        None => {
            let entry = KvEntry { namespace, key, revision: event.revision, ..KvEntry::default() };
            KvEvent { entry: Some(entry), deleted: true }
        }
    }
}
