//! Stops a group, on request or after a fatal error.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use mq_store::StateStore;
use openraft::async_runtime::watch::WatchReceiver;

use super::{Inner, RaftGroup, STOP_TIMEOUT};
use crate::context::Running;
use crate::election::transfer::transfer_leadership;
use crate::types::Raft;

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_AS_LEADER_MAX: Duration = Duration::from_millis(200);

impl RaftGroup {
    /// Transfers leadership, then stops Raft, the state (with a final checkpoint) and the log writer.
    pub async fn shutdown(&self) {
        self.give_up_leadership().await;
        self.stop(true).await;
    }

    /// Transfers leadership and never campaigns or accepts it again. The member keeps following and voting.
    pub async fn step_aside(&self) {
        self.inner.cx.endpoint.leaving.store(true, Ordering::Release);
        if let Some(running) = self.inner.cx.running() {
            running.raft.runtime_config().elect(false);
        }
        self.give_up_leadership().await;
    }

    /// Waits for a server to `drain` its connections. It rejects new requests meanwhile, so `groups` step aside if that
    /// takes long, as it does with a client that has become unreachable.
    #[doc(hidden)]
    pub async fn await_drain(groups: Vec<Self>, drain: impl Future) {
        let mut drain = std::pin::pin!(async { drop(drain.await) });
        if tokio::time::timeout(DRAIN_AS_LEADER_MAX, &mut drain).await.is_err() {
            tokio::join!(drain, futures::future::join_all(groups.iter().map(Self::step_aside)));
        }
    }

    async fn give_up_leadership(&self) {
        let voters = self.inner.cx.running().map_or(0, |running| running.raft.voter_ids().count());
        if self.inner.cx.leadership.borrow().me && voters > 1 {
            let deadline = tokio::time::Instant::now() + TRANSFER_TIMEOUT;
            if let Err(error) = transfer_leadership(&self.inner.cx, None, deadline).await {
                tracing::warn!(group = %self.inner.cx.config.group, %error, "failed to transfer leadership");
            }
        }
    }

    /// Simulates a process kill: stops without a leadership transfer or a final checkpoint.
    #[cfg(feature = "testkit")]
    pub async fn kill(&self) {
        self.inner.transport.deregister(&self.inner.cx.endpoint);
        self.stop(false).await;
    }

    /// Makes the Raft core panic, as a failed internal assertion would.
    #[cfg(feature = "testkit")]
    pub async fn panic_core(&self) {
        if let Some(running) = self.inner.cx.running() {
            drop(running.raft.external_request(|_| panic!("injected panic")).await);
        }
    }

    async fn stop(&self, checkpoint: bool) {
        let inner = &self.inner;
        if inner.cx.stopping.swap(true, Ordering::AcqRel) {
            return;
        }
        // Wait for a start or a restart in place, then stop the instance that it started.
        let _lifecycle = inner.lifecycle.lock().await;
        let running = inner.cx.take_running();
        let state_store = running.as_ref().and_then(|running| running.state.upgrade());
        inner.tasks.lock().abort_all();
        inner.running_tasks.lock().abort_all();
        if let Some(running) = running {
            if !stop_raft(&running.raft).await {
                tracing::error!(group = %inner.cx.config.group, "raft did not stop within {STOP_TIMEOUT:?}");
            }
            if let Err(error) = running.apply.lock().await.stop(checkpoint).await {
                inner.cx.fatal.raise_apply(&error);
            }
            let log = running.log.clone();
            drop(tokio::task::spawn_blocking(move || log.stop()).await);
        }
        inner.cx.leadership.send_modify(|l| (l.leader, l.me, l.ready) = (None, false, false));
        inner.transport.deregister(&inner.cx.endpoint);
        if tokio::time::timeout(STOP_TIMEOUT, close_state(state_store)).await.is_err() {
            tracing::warn!(group = %inner.cx.config.group, "the state is still in use after {STOP_TIMEOUT:?}");
        }
    }
}

/// Returns whether Raft has stopped within [`STOP_TIMEOUT`].
pub(super) async fn stop_raft(raft: &Raft) -> bool {
    tokio::time::timeout(STOP_TIMEOUT, raft.shutdown()).await.is_ok()
}

/// Waits for all other references to the state, then closes it. RocksDB writes files while it closes, which
/// must not overlap with moving or reopening its directory.
pub(super) async fn close_state(state_store: Option<Arc<StateStore>>) {
    let Some(checkpoints) = state_store else { return };
    let state = checkpoints.state();
    drop_when_unique(checkpoints).await;
    drop_when_unique(state).await;
}

async fn drop_when_unique<T: ?Sized + Send + Sync + 'static>(shared: Arc<T>) {
    let weak = Arc::downgrade(&shared);
    let mut shared = Some(shared);
    // Repeat if a reader upgraded a weak reference in between.
    while let Some(last) = shared {
        while Arc::strong_count(&last) > 1 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(tokio::task::spawn_blocking(move || drop(last)).await);
        shared = weak.upgrade();
    }
}

/// Leaves the network immediately after a fatal error, so that the other members elect a leader.
pub(super) async fn stop_on_fatal(inner: Arc<Inner>) {
    loop {
        let Some(running) = inner.cx.running() else {
            tokio::select! {
                () = inner.cx.fatal.wait() => break,
                () = tokio::time::sleep(Duration::from_millis(100)) => continue,
            }
        };
        tokio::select! {
            () = inner.cx.fatal.wait() => {}
            error = raft_ended(&running.raft) => {
                // A restart in place has replaced this instance, or is about to.
                let same = |now: Arc<Running>| Arc::ptr_eq(&now, &running);
                if inner.cx.fatal.get().is_none() && !inner.cx.running().is_some_and(same) {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    continue;
                }
                if !inner.cx.stopping.load(Ordering::Acquire) {
                    inner.cx.fatal.raise_internal(error);
                }
            }
        }
        break;
    }
    inner.cx.endpoint.close();
    inner.cx.leadership.send_modify(|l| (l.leader, l.me, l.ready) = (None, false, false));
    if let Some(running) = inner.cx.running() {
        stop_raft(&running.raft).await;
    }
}

/// Waits until Raft stops and returns the reason. Polls, because the metrics change with every entry. A
/// panicked core reports no error; it only drops the metrics sender.
async fn raft_ended(raft: &Raft) -> String {
    let mut metrics = raft.metrics();
    loop {
        if let Err(fatal) = &metrics.borrow_watched().running_state {
            return fatal.to_string();
        }
        if let Some(Err(_)) = metrics.changed().now_or_never() {
            return "Raft's core panicked".to_owned();
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
