//! Records and reports a group's first fatal error.

use std::sync::Arc;

use mq_store::StoreError;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::{ApplyError, Fatal};

type OnFatal = Arc<dyn Fn(Fatal) + Send + Sync>;

/// Excludes a file on a full disk, which its writer deletes or rewrites. A directory would only be synced again.
pub(crate) fn is_fatal_sync(error: &StoreError) -> bool {
    match error {
        StoreError::Io { op: "directory fsync", .. } => true,
        StoreError::Io { op: "fsync" | "fdatasync", .. } => !error.is_no_space(),
        _ => false,
    }
}

#[derive(Clone)]
pub(crate) struct FatalCell {
    group: Arc<str>,
    shared: Arc<Shared>,
}

struct Shared {
    first: Mutex<Option<Fatal>>,
    raised: Notify,
    on_fatal: OnFatal,
}

impl FatalCell {
    pub(crate) fn new(group: &str, on_fatal: OnFatal) -> Self {
        let shared = Shared { first: Mutex::new(None), raised: Notify::new(), on_fatal };
        Self { group: group.into(), shared: Arc::new(shared) }
    }

    /// Reports `fatal` if it is the first one.
    pub(crate) fn raise(&self, fatal: Fatal) {
        {
            let mut first = self.shared.first.lock();
            if first.is_some() {
                return;
            }
            *first = Some(fatal.clone());
        }
        tracing::error!(group = %self.group, "stopped: {fatal}");
        self.shared.raised.notify_waiters();
        (self.shared.on_fatal)(fatal);
    }

    pub(crate) fn raise_store(&self, error: &StoreError) {
        if !matches!(error, StoreError::Stopped) {
            self.raise(Fatal::from_store(&self.group, error));
        }
    }

    /// Stops the group if a sync has failed in work that may otherwise fail, or whose caller may have been cancelled.
    pub(crate) fn raise_failed_sync(&self, error: &StoreError) {
        if is_fatal_sync(error) {
            self.raise_store(error);
        }
    }

    pub(crate) fn raise_apply(&self, error: &ApplyError) {
        self.raise(Fatal::from_apply(&self.group, error));
    }

    pub(crate) fn raise_identity(&self, error: impl ToString) {
        self.raise(Fatal::Identity { group: self.group.to_string(), error: error.to_string() });
    }

    pub(crate) fn raise_internal(&self, error: impl ToString) {
        self.raise(Fatal::Internal { group: self.group.to_string(), error: error.to_string() });
    }

    pub(crate) fn get(&self) -> Option<Fatal> {
        self.shared.first.lock().clone()
    }

    pub(crate) async fn wait(&self) {
        let raised = self.shared.raised.notified();
        tokio::pin!(raised);
        raised.as_mut().enable();
        if self.get().is_none() {
            raised.await;
        }
    }
}
