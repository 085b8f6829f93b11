//! Monitors free space in the data directory. At the watermark, sends are rejected before any write can fail,
//! which leaves space for acks, invisible-duration changes and deletions. Sends resume below it.

mod compat;
mod footprint;
pub mod headroom;
pub mod members;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mq_raft::{CapacityCheck, CapacityExceeded};
use mq_runtime::ticks;
use mq_store::fs::Space;
use mq_store::{FileSystem, OsFileSystem};
use tokio_util::sync::CancellationToken;

use self::headroom::Headroom;
use crate::model::BrokerError;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Disk usage is polled faster within this many percentage points of the watermark.
const FAST_POLL_MARGIN_PERCENT: u64 = 10;
/// The headroom is released when free space falls below this.
const RELEASE_HEADROOM_BYTES: u64 = 1 << 20;
const EXHAUSTED_BYTES_MIN: u64 = 4 << 20;

/// Tracks this node's disk usage against the watermark for sends.
#[derive(Debug)]
pub struct DiskMonitor {
    refuse_percent: u64,
    used_percent: AtomicU64,
    /// Usable bytes of the file system, or 0 until measured.
    size: AtomicU64,
    /// Free bytes, including the headroom.
    available: AtomicU64,
    headroom: Arc<Headroom>,
    pub(crate) fs: Arc<dyn FileSystem>,
}

#[doc(hidden)]
#[deprecated(note = "use `DiskMonitor`")]
pub type DiskRoom = DiskMonitor;

impl DiskMonitor {
    /// Creates a monitor that rejects sends at `refuse_percent`. The disk counts as empty until measured.
    pub fn new(refuse_percent: u64, headroom: Arc<Headroom>) -> Self {
        Self::on(Arc::new(OsFileSystem), refuse_percent, headroom)
    }

    pub(crate) fn on(fs: Arc<dyn FileSystem>, refuse_percent: u64, headroom: Arc<Headroom>) -> Self {
        let (used_percent, available) = (AtomicU64::new(0), AtomicU64::new(u64::MAX));
        Self { refuse_percent, used_percent, size: AtomicU64::new(0), available, headroom, fs }
    }

    /// Returns the free space below which all proposals are rejected.
    fn exhausted_bytes(&self) -> u64 {
        (self.headroom.bytes / 4).max(EXHAUSTED_BYTES_MIN)
    }

    /// Returns whether free space is so low that even acks are rejected.
    pub fn is_exhausted(&self) -> bool {
        self.available.load(Ordering::Relaxed) < self.exhausted_bytes()
    }

    #[doc(hidden)]
    pub fn used_percent(&self) -> u64 {
        self.used_percent.load(Ordering::Relaxed)
    }

    /// Returns the free bytes including the headroom, once they are measured.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        Some(self.available.load(Ordering::Relaxed)).filter(|bytes| *bytes != u64::MAX)
    }

    pub(crate) fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    /// Warns if the open segments alone, which take up to `segment_bytes`, can make the broker reject sends.
    pub(crate) fn warn_if_too_small(&self, segment_bytes: u64) {
        let needed = (segment_bytes + self.headroom.bytes) * 100 / self.refuse_percent.max(1);
        if segment_bytes > 0 && (1..needed).contains(&self.size()) {
            tracing::warn!(
                size_mib = self.size() >> 20,
                needed_mib = needed >> 20,
                "the data volume is too small for one segment per broker group, so one message that must be kept can \
                 keep it full; enlarge it, or create the groups with a lower log.segment_size"
            );
        }
    }

    fn require_free(&self, bytes: u64) -> Result<(), CapacityExceeded> {
        CapacityExceeded::unless_free(bytes, self.available.load(Ordering::Relaxed))
    }

    #[doc(hidden)]
    pub fn refuse_percent(&self) -> u64 {
        self.refuse_percent
    }

    fn is_above_watermark(&self) -> bool {
        self.used_percent() >= self.refuse_percent
    }

    /// Describes the shortage while sends are rejected.
    pub(crate) fn shortage(&self) -> Option<String> {
        let (used, limit) = (self.used_percent(), self.refuse_percent);
        if self.is_exhausted() {
            let needed = self.exhausted_bytes() >> 20;
            return Some(format!(
                "the disk is full, so the broker rejects all writes: less than {needed} MiB are free"
            ));
        }
        (used >= limit).then(|| format!("the disk is full, so the broker rejects sends: {used}% are used, and disk.refuse_percent is {limit}"))
    }

    /// Rejects a send with `Busy` at or above the watermark.
    #[doc(hidden)]
    pub fn admit(&self) -> Result<(), BrokerError> {
        let (value, limit) = (self.used_percent(), self.refuse_percent);
        if value < limit {
            return Ok(());
        }
        Err(BrokerError::Busy { what: "disk usage in percent", value, limit })
    }

    fn record(&self, used_percent: u64, available: u64) {
        let exhausted = self.is_exhausted();
        self.available.store(available, Ordering::Relaxed);
        match (exhausted, self.is_exhausted()) {
            (false, true) => tracing::error!(available, "disk full: rejecting all writes"),
            (true, false) => tracing::info!(available, "disk no longer full: accepting acks"),
            _ => {}
        }
        let before = self.used_percent.swap(used_percent, Ordering::Relaxed);
        let limit = self.refuse_percent;
        match (before >= limit, used_percent >= limit) {
            (false, true) => tracing::error!(used_percent, limit, "disk nearly full: rejecting sends"),
            (true, false) => tracing::info!(used_percent, limit, "disk below watermark: accepting sends"),
            _ => {}
        }
    }

    /// Measures disk usage, and reserves or releases the headroom. On error, keeps the previous values.
    #[doc(hidden)]
    pub fn measure(&self, data: &Path) {
        let (used, mut available, size) = match self.fs.space(data).map(disk_usage) {
            Ok(usage) => usage,
            Err(error) => {
                return tracing::warn!(path = %data.display(), %error, "failed to measure disk usage");
            }
        };
        self.size.store(size, Ordering::Relaxed);
        let bytes = self.headroom.bytes;
        if self.headroom.is_reserved() {
            // Release as late as possible: whatever is filling the disk would fill the headroom too.
            if available < RELEASE_HEADROOM_BYTES {
                self.headroom.release();
            }
            available = available.saturating_add(bytes);
        } else if bytes > 0 && available > bytes.saturating_mul(3) {
            match self.headroom.reserve() {
                Ok(()) => tracing::info!(bytes, "reserved disk headroom"),
                Err(error) => tracing::warn!(%error, "failed to reserve disk headroom"),
            }
        }
        self.record(used, available);
    }

    fn poll_interval(&self) -> Duration {
        let near_watermark = self.used_percent() + FAST_POLL_MARGIN_PERCENT >= self.refuse_percent;
        if near_watermark { FAST_POLL_INTERVAL } else { POLL_INTERVAL }
    }

    pub(crate) async fn run(self: Arc<Self>, data: PathBuf, stop: CancellationToken) {
        while ticks::until_stopped(self.poll_interval(), &stop).await {
            let (monitor, data) = (Arc::clone(&self), data.clone());
            // A hung file system blocks at most one thread here. The log watchdog handles the hang.
            let measuring = tokio::task::spawn_blocking(move || monitor.measure(&data));
            if stop.run_until_cancelled(measuring).await.is_none() {
                return;
            }
        }
    }
}

/// How many voters a group lacks for a quorum with enough free space.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct QuorumCapacity {
    /// Shortfall of voters below the watermark.
    full: AtomicU64,
    /// Shortfall of voters whose disks are not exhausted.
    exhausted: AtomicU64,
}

/// The free-space check that Raft runs before it accepts a proposal or an append.
#[derive(Debug)]
#[doc(hidden)]
pub struct GroupCapacity {
    pub disk: Arc<DiskMonitor>,
    pub quorum: Arc<QuorumCapacity>,
}

impl CapacityCheck for GroupCapacity {
    fn propose(&self) -> Result<(), CapacityExceeded> {
        self.disk.require_free(self.disk.exhausted_bytes())?;
        match self.quorum.exhausted.load(Ordering::Relaxed) {
            0 => Ok(()),
            value => {
                Err(CapacityExceeded { what: "the disks of too many members are full", value, limit: 0 })
            }
        }
    }

    fn append(&self) -> Result<(), CapacityExceeded> {
        self.disk.require_free(self.disk.exhausted_bytes() / 2)
    }
}

/// Keeps a witness from growing beyond the watermark for sends, and from exhausting the disk of the other groups.
pub(crate) struct WitnessCapacity(pub Arc<DiskMonitor>);

impl CapacityCheck for WitnessCapacity {
    fn propose(&self) -> Result<(), CapacityExceeded> {
        let Self(disk) = self;
        if disk.is_above_watermark() {
            let (value, limit) = (disk.used_percent(), disk.refuse_percent());
            return Err(CapacityExceeded { what: "disk usage in percent", value, limit });
        }
        self.append()
    }

    fn append(&self) -> Result<(), CapacityExceeded> {
        self.0.require_free(self.0.exhausted_bytes())
    }
}

impl QuorumCapacity {
    /// Rejects a send with `Busy` unless a quorum is below the watermark.
    #[doc(hidden)]
    pub fn admit(&self) -> Result<(), BrokerError> {
        match self.full.load(Ordering::Relaxed) {
            0 => Ok(()),
            value => Err(BrokerError::Busy {
                what: "the disks of too many members have reached disk.refuse_percent",
                value,
                limit: 0,
            }),
        }
    }

    fn update(&self, full: u64, exhausted: u64, group: &str) {
        self.exhausted.store(exhausted, Ordering::Relaxed);
        match (self.full.swap(full, Ordering::Relaxed) > 0, full > 0) {
            (false, true) => tracing::error!(group, "no quorum below the disk watermark: rejecting sends"),
            (true, false) => tracing::info!(group, "quorum below the disk watermark: accepting sends"),
            _ => {}
        }
    }
}

/// Returns the used percentage as `df` reports it (of the usable space, rounded up), the free and the usable bytes.
fn disk_usage(Space { used, available, .. }: Space) -> (u64, u64, u64) {
    let usable = used.saturating_add(available);
    (percent(used, usable), available, usable)
}

fn percent(used: u64, usable: u64) -> u64 {
    if usable == 0 {
        return 100;
    }
    u64::try_from((u128::from(used) * 100).div_ceil(u128::from(usable))).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn monitor(refuse_percent: u64) -> DiskMonitor {
        DiskMonitor::new(refuse_percent, Arc::new(Headroom::new(Path::new("/nowhere"), 64 << 20)))
    }

    #[test]
    fn sends_are_rejected_at_the_watermark_and_resume_below_it() {
        let monitor = monitor(90);
        assert!(monitor.admit().is_ok());
        monitor.record(89, 1 << 30);
        assert!(monitor.admit().is_ok());
        monitor.record(90, 1 << 30);
        let rejected = monitor.admit().expect_err("at the watermark");
        assert!(matches!(rejected, BrokerError::Busy { value: 90, limit: 90, .. }), "{rejected}");
        monitor.record(89, 1 << 30);
        assert!(monitor.admit().is_ok());
    }

    #[test]
    fn filling_disk_rejects_sends_then_proposals_then_appends() {
        let disk = Arc::new(monitor(90));
        let capacity = GroupCapacity { disk: Arc::clone(&disk), quorum: Arc::default() };
        let admitted = |available| {
            disk.record(99, available);
            [disk.admit().is_ok(), capacity.propose().is_ok(), capacity.append().is_ok()]
        };
        assert_eq!(admitted(16 << 20), [false, true, true]);
        assert_eq!(admitted((16 << 20) - 1), [false, false, true]);
        assert_eq!(admitted((8 << 20) - 1), [false, false, false]);
        let shortfall = capacity.append().expect_err("one byte short");
        assert_eq!((shortfall.value, shortfall.limit), (1, 0));
        assert_eq!(admitted(1 << 30), [false, true, true], "recovers automatically");
        capacity.quorum.update(1, 1, "g");
        assert!(capacity.quorum.admit().is_err() && capacity.propose().is_err() && capacity.append().is_ok());
    }

    #[test]
    fn percent_rounds_up_and_zero_capacity_is_full() {
        assert_eq!([percent(0, 10), percent(1, 1_000), percent(899, 1_000), percent(1, 1)], [0, 1, 90, 100]);
        assert_eq!(percent(0, 0), 100);
    }

    #[test]
    fn measures_a_real_file_system() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (used, available, _) = disk_usage(OsFileSystem.space(dir.path()).expect("statvfs"));
        assert!((1..=100).contains(&used) && available > 0, "{used} {available}");
        let headroom = Arc::new(Headroom::new(dir.path(), 1 << 20));
        let monitor = DiskMonitor::new(99, Arc::clone(&headroom));
        monitor.measure(Path::new("/nowhere/at/all"));
        assert_eq!((monitor.used_percent(), headroom.is_reserved()), (0, false), "an error changes nothing");
        monitor.measure(dir.path());
        assert!(headroom.is_reserved(), "headroom is reserved when there is enough free space");
    }
}
