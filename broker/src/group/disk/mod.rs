//! Room on the file system of the data folder. Above the mark sends are refused, before anything fails to be written;
//! acks, changes and deletions go on in the room that is kept for them. Below the mark sends go on by themselves.

pub mod headroom;
pub mod members;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use self::headroom::Headroom;
use crate::model::BrokerError;
use mq_raft::{CapacityCheck, CapacityExceeded};

/// Pause between two looks at the file system.
const EVERY: Duration = Duration::from_secs(1);
/// The same where it could soon be full.
const OFTEN: Duration = Duration::from_millis(50);
/// So close to the mark, in percent, it could soon be full.
const NEAR: u64 = 10;
/// With fewer bytes left, the headroom is given back.
const GIVE_BYTES: u64 = 1 << 20;
/// The bytes that are left when everything is refused, at least.
const CLOSE_BYTES_MIN: u64 = 4 << 20;

/// How full the file system is, and from when on sends are refused.
#[derive(Debug)]
pub struct DiskRoom {
    refuse_percent: u64,
    used_percent: AtomicU64,
    available: AtomicU64,
    headroom: Arc<Headroom>,
}

impl DiskRoom {
    /// Refuses sends from that share of use on. Nothing is measured yet: empty.
    pub fn new(refuse_percent: u64, headroom: Arc<Headroom>) -> Self {
        let (used_percent, available) = (AtomicU64::new(0), AtomicU64::new(u64::MAX));
        Self { refuse_percent, used_percent, available, headroom }
    }

    /// Bytes that this process could still write, with the headroom.
    pub fn available(&self) -> u64 {
        self.available.load(Ordering::Relaxed)
    }

    /// With fewer bytes left than this, nothing is proposed.
    fn close_bytes(&self) -> u64 {
        (self.headroom.bytes() / 4).max(CLOSE_BYTES_MIN)
    }

    /// Whether not even acks are taken any more.
    pub fn is_closed(&self) -> bool {
        self.available() < self.close_bytes()
    }

    /// Share in use when it was last measured.
    pub fn used_percent(&self) -> u64 {
        self.used_percent.load(Ordering::Relaxed)
    }

    fn bytes_left(&self, needed: u64) -> Result<(), CapacityExceeded> {
        CapacityExceeded::unless_free(needed, self.available())
    }

    /// From which share on sends are refused.
    pub fn refuse_percent(&self) -> u64 {
        self.refuse_percent
    }

    /// Whether sends are refused here.
    pub fn is_full(&self) -> bool {
        self.used_percent() >= self.refuse_percent
    }

    /// Busy when a send would take room that is kept for what makes room.
    pub fn admit(&self) -> Result<(), BrokerError> {
        let (value, limit) = (self.used_percent(), self.refuse_percent);
        if value < limit {
            return Ok(());
        }
        Err(BrokerError::Busy { what: "use of the data folder's file system in percent", value, limit })
    }

    fn measured(&self, used_percent: u64, available: u64) {
        let closed = self.is_closed();
        self.available.store(available, Ordering::Relaxed);
        match (closed, self.is_closed()) {
            (false, true) => tracing::error!(available, "disk full: nothing is taken in any more"),
            (true, false) => tracing::info!(available, "disk is no longer full: acks go on"),
            _ => {}
        }
        let before = self.used_percent.swap(used_percent, Ordering::Relaxed);
        let limit = self.refuse_percent;
        match (before >= limit, used_percent >= limit) {
            (false, true) => tracing::error!(used_percent, limit, "disk nearly full: sends are refused"),
            (true, false) => tracing::info!(used_percent, limit, "disk has room again: sends go on"),
            _ => {}
        }
    }

    /// Measures once. A file system that does not answer keeps its last value.
    pub fn measure(&self, data: &Path) {
        match found(data) {
            Ok((used, mut available)) => {
                let kept = self.headroom.bytes();
                if self.headroom.is_held() && available < GIVE_BYTES {
                    // Not earlier: what fills the disk would fill the headroom as well.
                    self.headroom.give();
                    available = available.saturating_add(kept);
                } else if self.headroom.is_held() {
                    available = available.saturating_add(kept);
                } else if kept > 0 && !self.headroom.is_held() && available > kept.saturating_mul(3) {
                    self.keep_headroom();
                }
                self.measured(used, available);
            }
            Err(error) => tracing::warn!(path = %data.display(), %error, "room on disk is not known"),
        }
    }

    fn keep_headroom(&self) {
        match self.headroom.take() {
            Ok(()) => tracing::info!(bytes = self.headroom.bytes(), "headroom for a full disk is kept"),
            Err(error) => tracing::warn!(%error, "no headroom for a full disk"),
        }
    }

    fn pause(&self) -> Duration {
        if self.used_percent() + NEAR >= self.refuse_percent { OFTEN } else { EVERY }
    }

    /// Measures every second, more often near the mark, on a thread that may wait, until the process stops.
    pub async fn watch(self: Arc<Self>, data: PathBuf, stop: CancellationToken) {
        while tokio::time::timeout(self.pause(), stop.cancelled()).await.is_err() {
            let (room, data) = (Arc::clone(&self), data.clone());
            let measuring = tokio::task::spawn_blocking(move || room.measure(&data));
            tokio::select! {
                // A file system that hangs is the log watchdog's matter; only one thread waits for it here.
                _ = measuring => {}
                () = stop.cancelled() => return,
            }
        }
    }
}

/// By how many members a group's majority is short of disks that are not nearly full, and that are not full.
#[derive(Debug, Default)]
pub struct MajorityRoom {
    full: AtomicU64,
    closed: AtomicU64,
}

/// What a group asks before it takes anything in.
#[derive(Debug)]
pub struct GroupRoom {
    /// This node's disk.
    pub disk: Arc<DiskRoom>,
    /// The members' disks.
    pub majority: Arc<MajorityRoom>,
}

impl CapacityCheck for GroupRoom {
    fn propose(&self) -> Result<(), CapacityExceeded> {
        self.disk.bytes_left(self.disk.close_bytes())?;
        match self.majority.closed.load(Ordering::Relaxed) {
            0 => Ok(()),
            value => Err(CapacityExceeded {
                what: "the number of full disks beyond what a majority can spare",
                value,
                limit: 0,
            }),
        }
    }

    fn append(&self) -> Result<(), CapacityExceeded> {
        self.disk.bytes_left(self.disk.close_bytes() / 2)
    }
}

impl MajorityRoom {
    /// Busy while there is no majority with room.
    pub fn admit(&self) -> Result<(), BrokerError> {
        match self.full.load(Ordering::Relaxed) {
            0 => Ok(()),
            value => Err(BrokerError::Busy {
                what: "the number of nearly full disks beyond what a majority can spare",
                value,
                limit: 0,
            }),
        }
    }

    pub(crate) fn told(&self, full: u64, closed: u64, group: &str) {
        self.closed.store(closed, Ordering::Relaxed);
        match (self.full.swap(full, Ordering::Relaxed) > 0, full > 0) {
            (false, true) => {
                tracing::error!(group, "the disks of a majority are nearly full: sends are refused");
            }
            (true, false) => tracing::info!(group, "a majority has room again: sends go on"),
            _ => {}
        }
    }
}

/// Share in use as `df` shows it (of what this process could use, rounded up), and bytes that are left.
fn found(data: &Path) -> std::io::Result<(u64, u64)> {
    let found = rustix::fs::statvfs(data)?;
    let used = found.f_blocks.saturating_sub(found.f_bfree);
    let available = found.f_bavail.saturating_mul(found.f_frsize);
    Ok((percent(used, used.saturating_add(found.f_bavail)), available))
}

fn percent(used: u64, usable: u64) -> u64 {
    if usable == 0 {
        return 100;
    }
    let percent = (u128::from(used) * 100).div_ceil(u128::from(usable));
    u64::try_from(percent).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn room(refuse_percent: u64) -> DiskRoom {
        DiskRoom::new(refuse_percent, Arc::new(Headroom::new(Path::new("/nowhere"), 64 << 20)))
    }

    #[test]
    fn sends_are_refused_from_the_mark_on_and_go_on_below_it() {
        let room = room(90);
        assert!(room.admit().is_ok());
        room.measured(89, 1 << 30);
        assert!(room.admit().is_ok());
        room.measured(90, 1 << 30);
        let refused = room.admit().expect_err("at the mark");
        assert!(matches!(refused, BrokerError::Busy { value: 90, limit: 90, .. }), "{refused}");
        room.measured(89, 1 << 30);
        assert!(room.admit().is_ok());
    }

    #[test]
    fn acks_are_taken_longer_than_sends_and_appends_longer_than_acks() {
        let disk = Arc::new(room(90));
        let of_group = GroupRoom { disk: Arc::clone(&disk), majority: Arc::default() };
        let answers = |available| {
            disk.measured(99, available);
            [disk.admit().is_ok(), of_group.propose().is_ok(), of_group.append().is_ok()]
        };
        assert_eq!(answers(16 << 20), [false, true, true]);
        assert_eq!(answers((16 << 20) - 1), [false, false, true]);
        assert_eq!(answers((8 << 20) - 1), [false, false, false]);
        let short = of_group.append().expect_err("one byte short");
        assert_eq!((short.value, short.limit), (1, 0));
        assert_eq!(answers(1 << 30), [false, true, true], "by itself");
        of_group.majority.told(1, 1, "g");
        assert!(
            of_group.majority.admit().is_err() && of_group.propose().is_err() && of_group.append().is_ok()
        );
    }

    #[test]
    fn a_share_is_rounded_up_and_nothing_usable_is_full() {
        assert_eq!([percent(0, 10), percent(1, 1_000), percent(899, 1_000), percent(1, 1)], [0, 1, 90, 100]);
        assert_eq!(percent(0, 0), 100);
    }

    #[test]
    fn a_real_file_system_is_measured() {
        let folder = tempfile::tempdir().expect("a folder");
        let (used, available) = found(folder.path()).expect("it answers");
        assert!((1..=100).contains(&used) && available > 0, "{used} {available}");
        let headroom = Arc::new(Headroom::new(folder.path(), 1 << 20));
        let room = DiskRoom::new(99, Arc::clone(&headroom));
        room.measure(Path::new("/nowhere/at/all"));
        assert_eq!((room.used_percent(), headroom.is_held()), (0, false), "no answer changes nothing");
        room.measure(folder.path());
        assert!(headroom.is_held(), "with room, headroom is kept");
    }
}
