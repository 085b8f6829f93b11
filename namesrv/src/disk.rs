//! Monitors free space on the data directory's file system, which a broker may share. When space is low,
//! writes are rejected before they can fail, and routes are still served.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_raft::{CapacityCheck, CapacityExceeded, RaftGroup};
use mq_store::FileSystem;
use mq_store::fs::Space;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a leader that is low on space tries to transfer leadership.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(5);
/// Witnesses leave a tenth of the file system free, up to this much. Their logs grow fast between two measurements.
const WITNESS_RESERVE_MAX: u64 = 2 << 30;

/// The measured and the required free space, in bytes.
#[derive(Debug)]
pub struct DiskSpace {
    available: AtomicU64,
    size: AtomicU64,
    used: AtomicU64,
    free_bytes_min: u64,
}

impl DiskSpace {
    /// Creates a monitor that assumes enough space until the first measurement.
    pub fn new(free_bytes_min: u64) -> Self {
        Self {
            available: AtomicU64::new(u64::MAX),
            size: AtomicU64::new(0),
            used: AtomicU64::new(0),
            free_bytes_min,
        }
    }

    /// Returns the usage as `df` reports it, or 0 before the first measurement.
    pub fn used_percent(&self) -> u64 {
        let used = self.used.load(Ordering::Relaxed);
        used.saturating_mul(100).div_ceil(used.saturating_add(self.available.load(Ordering::Relaxed)).max(1))
    }

    /// Describes the shortage while changes are rejected.
    pub fn shortage(&self) -> Option<String> {
        let (free, limit) = (self.available.load(Ordering::Relaxed), self.free_bytes_min);
        (free < limit).then(|| format!("the disk is full, so the name server rejects changes: {free} bytes are free, and limits.free_bytes_min is {limit}"))
    }

    /// Measures free space, keeping the previous value on error.
    fn measure(&self, fs: &dyn FileSystem, data: &Path) {
        let Ok(Space { size, used, available }) = fs.space(data) else { return };
        self.size.store(size, Ordering::Relaxed);
        self.used.store(used, Ordering::Relaxed);
        let limit = self.free_bytes_min;
        match (self.available.swap(available, Ordering::Relaxed) < limit, available < limit) {
            (false, true) => tracing::error!(available, limit, "disk nearly full: rejecting writes"),
            (true, false) => tracing::info!(available, limit, "disk space recovered: accepting writes"),
            _ => {}
        }
    }

    /// Measures periodically on a blocking thread until stopped. A leader that is low on space transfers
    /// leadership.
    pub async fn watch(
        self: Arc<Self>,
        raft: RaftGroup,
        fs: Arc<dyn FileSystem>,
        data: PathBuf,
        stop: CancellationToken,
    ) {
        let poll = async {
            let mut last_healthy = Instant::now();
            loop {
                let (space, fs, data) = (Arc::clone(&self), Arc::clone(&fs), data.clone());
                drop(tokio::task::spawn_blocking(move || space.measure(&*fs, &data)).await);
                if self.propose().is_ok() || !raft.leadership().borrow().me {
                    last_healthy = Instant::now();
                } else if last_healthy.elapsed() > TRANSFER_INTERVAL {
                    // If the transfer fails, this node keeps serving routes.
                    raft.transfer_leadership(None, Instant::now() + 4 * POLL_INTERVAL).await.ok();
                    last_healthy = Instant::now();
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(poll).await;
    }
}

impl CapacityCheck for DiskSpace {
    fn propose(&self) -> Result<(), CapacityExceeded> {
        CapacityExceeded::unless_free(self.free_bytes_min, self.available.load(Ordering::Relaxed))
    }

    fn append(&self) -> Result<(), CapacityExceeded> {
        CapacityExceeded::unless_free(self.free_bytes_min / 2, self.available.load(Ordering::Relaxed))
    }
}

/// Stops the witnesses well before the name server runs out of space.
#[derive(Debug)]
pub struct WitnessSpace(pub Arc<DiskSpace>);

impl WitnessSpace {
    /// Checks that the reserve divided by `divisor` is free.
    fn check(&self, divisor: u64) -> Result<(), CapacityExceeded> {
        let DiskSpace { available, size, free_bytes_min, used: _ } = &*self.0;
        let share = (size.load(Ordering::Relaxed) / 10).min(WITNESS_RESERVE_MAX);
        let reserve = if *free_bytes_min == 0 { 0 } else { share.max(free_bytes_min.saturating_mul(4)) };
        CapacityExceeded::unless_free(reserve / divisor, available.load(Ordering::Relaxed))
    }
}

impl CapacityCheck for WitnessSpace {
    fn propose(&self) -> Result<(), CapacityExceeded> {
        self.check(1)
    }

    fn append(&self) -> Result<(), CapacityExceeded> {
        self.check(2)
    }
}
