//! Room on the file system of the data folder, which a broker may share: changes are refused before a write fails, and
//! routes are answered all the same.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_raft::{NoRoom, RaftGroup, Room};
use tokio_util::sync::CancellationToken;

/// Pause between two looks at the file system.
const EVERY: Duration = Duration::from_millis(250);
/// A node without room tries this often to hand over to one with room.
const LEADS_FULL: Duration = Duration::from_secs(5);

/// Bytes that are free, and those that must be.
#[derive(Debug)]
pub struct DiskRoom {
    available: AtomicU64,
    free_bytes_min: u64,
}

impl DiskRoom {
    /// Nothing is measured yet: there is room.
    pub fn new(free_bytes_min: u64) -> Self {
        Self { available: AtomicU64::new(u64::MAX), free_bytes_min }
    }

    /// A file system that does not answer keeps its last value.
    fn measure(&self, data: &Path) {
        let Ok(found) = rustix::fs::statvfs(data) else { return };
        let (available, limit) = (found.f_bavail.saturating_mul(found.f_frsize), self.free_bytes_min);
        match (self.available.swap(available, Ordering::Relaxed) < limit, available < limit) {
            (false, true) => tracing::error!(available, limit, "disk nearly full: changes are refused"),
            (true, false) => tracing::info!(available, limit, "disk has room again: changes go on"),
            _ => {}
        }
    }

    /// Measures again and again, on a thread that may wait, until stopped. A leader without room hands over.
    pub async fn watch(self: Arc<Self>, raft: RaftGroup, data: PathBuf, stop: CancellationToken) {
        let rounds = async {
            let mut could_lead = Instant::now();
            loop {
                let (room, data) = (Arc::clone(&self), data.clone());
                drop(tokio::task::spawn_blocking(move || room.measure(&data)).await);
                if self.propose().is_ok() || !raft.leadership().borrow().me {
                    could_lead = Instant::now();
                } else if could_lead.elapsed() > LEADS_FULL {
                    // If nobody takes over, it goes on answering routes.
                    raft.transfer_leadership(None, Instant::now() + 4 * EVERY).await.ok();
                    could_lead = Instant::now();
                }
                tokio::time::sleep(EVERY).await;
            }
        };
        stop.run_until_cancelled(rounds).await;
    }
}

impl Room for DiskRoom {
    fn propose(&self) -> Result<(), NoRoom> {
        NoRoom::unless_free(self.free_bytes_min, self.available.load(Ordering::Relaxed))
    }

    fn append(&self) -> Result<(), NoRoom> {
        NoRoom::unless_free(self.free_bytes_min / 2, self.available.load(Ordering::Relaxed))
    }
}
