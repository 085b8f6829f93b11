//! Detects dead peer processes, using one long-lived stream per member on the control connection.
//!
//! A peer counts as dead only if the stream ends and reconnecting fails with `ECONNREFUSED`. A broken
//! connection alone may be a network fault and is left to the election timers.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::cluster as wire;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::endpoint::Endpoint;
use super::local::Uuid;
use crate::config::NodeId;
use crate::types::Raft;

const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Presence {
    down_at: Mutex<BTreeMap<NodeId, Instant>>,
    changed: watch::Sender<Option<NodeId>>,
}

impl Presence {
    /// Returns whether `member` was found dead within the last `age`.
    pub(crate) fn down_within(&self, member: NodeId, age: Duration) -> bool {
        self.down_at.lock().get(&member).is_some_and(|at| at.elapsed() <= age)
    }

    /// Waits up to `timeout` for [`Self::down_within`] to hold.
    pub(crate) async fn wait_down(&self, member: NodeId, age: Duration, timeout: Duration) -> bool {
        let mut changes = self.changed.subscribe();
        let seen = async {
            while !self.down_within(member, age) {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::time::timeout(timeout, seen).await.is_ok() && self.down_within(member, age)
    }

    /// Subscribes to the member that was most recently found dead.
    pub(crate) fn changes(&self) -> watch::Receiver<Option<NodeId>> {
        self.changed.subscribe()
    }

    fn mark_down(&self, member: NodeId) {
        self.down_at.lock().insert(member, Instant::now());
        self.changed.send_replace(Some(member));
    }

    fn mark_up(&self, member: NodeId) {
        self.down_at.lock().remove(&member);
    }
}

/// Watches the members of the newest membership for as long as Raft runs.
pub(crate) async fn follow(endpoint: Arc<Endpoint>, raft: Raft) {
    let mut changes = raft.server_metrics();
    let (mut tasks, mut watched) = (JoinSet::new(), BTreeMap::<NodeId, (String, AbortHandle)>::new());
    loop {
        let server = changes.borrow_watched().clone();
        let members = server.membership_config.membership();
        let now: BTreeMap<_, _> = members
            .nodes()
            .filter(|(id, _)| **id != endpoint.local.me())
            .map(|(id, node)| (*id, node.raft_address.clone()))
            .collect();
        watched.retain(|id, (address, task)| {
            let stays = now.get(id) == Some(address);
            if !stays {
                task.abort();
            }
            stays
        });
        for (id, address) in now {
            watched.entry(id).or_insert_with(|| {
                let task = watch(endpoint.clone(), id, address.clone());
                (address, tasks.spawn(task))
            });
        }
        while tasks.try_join_next().is_some() {}
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Watches one member until the group closes.
async fn watch(endpoint: Arc<Endpoint>, member: NodeId, address: String) {
    let mut backoff = RETRY;
    loop {
        let watched = async {
            match hold(&endpoint, member, &address).await {
                // An established stream ended: check whether the process is dead.
                Ok(()) => {
                    backoff = RETRY;
                    if is_port_closed(&address).await {
                        endpoint.presence.mark_down(member);
                    }
                }
                Err(error) => {
                    tracing::debug!(group = %endpoint.local.group, member, error, "failed to open the liveness stream");
                    backoff = (backoff * 2).min(RETRY_MAX);
                }
            }
            tokio::time::sleep(backoff).await;
        };
        tokio::select! {
            () = watched => {}
            () = endpoint.closed() => return,
        }
    }
}

/// Holds the liveness stream open. Returns `Ok` if it was established and then ended.
async fn hold(endpoint: &Endpoint, member: NodeId, address: &str) -> Result<(), String> {
    let request = wire::HoldRequest { header: Some(endpoint.local.header(member)) };
    let opened = async {
        endpoint.faults.wait_for_link(member).await;
        let mut control = endpoint.peers.get(address)?.control();
        let mut events = control.hold(request).await.map_err(|e| e.to_string())?.into_inner();
        let first =
            events.message().await.map_err(|e| e.to_string())?.ok_or("the stream ended immediately")?;
        endpoint
            .local
            .check_response(first.header.as_ref(), member, Uuid::Equal)
            .map_err(|e| e.to_string())?;
        Ok::<_, String>(events)
    };
    let mut events = tokio::time::timeout(OPEN_TIMEOUT, opened)
        .await
        .map_err(|_| format!("timed out after {OPEN_TIMEOUT:?}"))??;
    endpoint.presence.mark_up(member);
    if let Some(raft) = endpoint.raft() {
        // Retry a returning member immediately instead of after its backoff.
        raft.trigger().reset_backoff([member]).await.ok();
    }
    while let Ok(Some(wire::HoldEvent { header: _ })) = events.message().await {}
    Ok(())
}

/// Returns whether the port is closed. Retries, because a dying process may close its connections before its
/// listener.
async fn is_port_closed(address: &str) -> bool {
    for backoff in [0, 5, 10, 20, 30] {
        tokio::time::sleep(Duration::from_millis(backoff)).await;
        match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
            Ok(Err(_) | Ok(_)) => {}
            Err(_) => return false,
        }
    }
    false
}
