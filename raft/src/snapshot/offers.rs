//! Snapshots on offer to other members and to backups: their pinned data and their rate limit.
//!
//! Backups have their own slots and their own rate budget, so that they never delay a member's recovery.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mq_store::commit_log::CommitLog;
use mq_store::fs::{FileSystem, OpenMode};
use mq_store::snapshot::{Manifest, ShippedFile};
use mq_store::{CheckpointPin, LogIndex, LogOffset, StoreError};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::apply::Floor;
use crate::config::NodeId;

/// Maximum number of concurrent offers, each to a different member.
const OFFERS_MAX: usize = 4;
/// Maximum number of concurrent offers to backups.
const BACKUPS_MAX: usize = 2;
/// Keeps the log after the snapshot pinned until replication to the receiver resumes.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Bytes of one chunk; a longer frame is a chunk of its own.
const CHUNK: usize = 1 << 20;

/// Who fetches a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Receiver {
    Member(NodeId),
    Backup,
}

/// A snapshot offered to one receiver.
#[derive(Debug)]
pub(crate) struct Offer {
    pub number: u64,
    pub receiver: Receiver,
    pub pin: Arc<CheckpointPin>,
    pub manifest: Manifest,
    log: CommitLog,
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    expires: Mutex<Instant>,
}

#[derive(Debug)]
pub(crate) struct Offers {
    open: Mutex<(u64, BTreeMap<u64, Arc<Offer>>)>,
    bytes_per_second: u64,
    /// An offer expires after this long without a request.
    ttl: Duration,
    /// When members, and when backups, may get their next chunk.
    next_chunk: Mutex<[Instant; 2]>,
}

/// The location of an offer's files.
pub(crate) struct Source {
    pub log: CommitLog,
    pub fs: Arc<dyn FileSystem>,
    pub dir: PathBuf,
}

impl Offers {
    /// Offer numbers start at `first`, so that they differ from those before a restart.
    pub(crate) fn new(first: u64, bytes_per_second: u64, ttl: Duration) -> Self {
        let open = Mutex::new((first.max(1), BTreeMap::new()));
        Self {
            open,
            bytes_per_second: bytes_per_second.max(1),
            ttl,
            next_chunk: Mutex::new([Instant::now(); 2]),
        }
    }

    /// Offers a pinned checkpoint, replacing any earlier offer to the same member. Blocks while it reads log
    /// headers.
    pub(crate) fn offer(
        &self,
        receiver: Receiver,
        pin: Arc<CheckpointPin>,
        source: Source,
    ) -> Result<Arc<Offer>, StoreError> {
        let manifest = Manifest::for_checkpoint(&source.log, &pin)?;
        let Source { log, fs, dir } = source;
        let mut open = self.open.lock();
        let (next, offers) = &mut *open;
        remove_expired(offers);
        let is_backup = receiver == Receiver::Backup;
        offers.retain(|_, earlier| is_backup || earlier.receiver != receiver);
        let count = offers.values().filter(|other| (other.receiver == Receiver::Backup) == is_backup).count();
        let (what, limit) = match receiver {
            Receiver::Member(_) => ("concurrent snapshot transfers", OFFERS_MAX),
            Receiver::Backup => ("concurrent backups", BACKUPS_MAX),
        };
        if count >= limit {
            return Err(StoreError::Limit { what, value: count as u64 + 1, limit: limit as u64 });
        }
        let number = *next;
        *next = next.wrapping_add(1).max(1);
        let expires = Mutex::new(Instant::now() + self.ttl);
        let offer = Arc::new(Offer { number, receiver, pin, manifest, log, fs, dir, expires });
        offers.insert(number, offer.clone());
        Ok(offer)
    }

    /// Returns an offer and renews it.
    pub(crate) fn get(&self, number: u64) -> Option<Arc<Offer>> {
        let mut open = self.open.lock();
        remove_expired(&mut open.1);
        let offer = open.1.get(&number).cloned()?;
        offer.extend(self.ttl);
        Some(offer)
    }

    /// Returns the highest floor that keeps all offers valid.
    pub(crate) fn pinned_floor(&self) -> Option<Floor> {
        let mut open = self.open.lock();
        remove_expired(&mut open.1);
        let upto = open.1.values().map(|offer| offer.pin.applied.index).min()?;
        let offset = open.1.values().map(|offer| offer.manifest.physical_start()).min()?;
        Some(Floor { upto, offset })
    }

    /// Drops the pins of the offers that have expired.
    pub(crate) fn release_expired(&self) {
        remove_expired(&mut self.open.lock().1);
    }

    /// Withdraws an offer at once.
    pub(crate) fn remove(&self, number: u64) {
        self.open.lock().1.remove(&number);
    }

    pub(crate) fn clear(&self) {
        self.open.lock().1.clear();
    }

    /// Waits until the rate limit allows `bytes` more.
    pub(crate) async fn throttle(&self, receiver: Receiver, bytes: usize) {
        let micros = (bytes as u64).saturating_mul(1_000_000) / self.bytes_per_second;
        let at = {
            let next = &mut self.next_chunk.lock()[usize::from(receiver == Receiver::Backup)];
            let at = (*next).max(Instant::now());
            *next = at + Duration::from_micros(micros);
            at
        };
        tokio::time::sleep_until(at).await;
    }
}

fn remove_expired(offers: &mut BTreeMap<u64, Arc<Offer>>) {
    let now = Instant::now();
    offers.retain(|_, offer| *offer.expires.lock() > now);
}

impl Offer {
    fn extend(&self, time: Duration) {
        *self.expires.lock() = Instant::now() + time;
    }

    /// Shortens the offer's lifetime after the receiver has installed it.
    pub(crate) fn done(&self) {
        self.extend(GRACE_PERIOD);
    }

    pub(crate) fn expire(&self) {
        *self.expires.lock() = Instant::now();
    }

    /// Returns the files in manifest order, computing or verifying their checksums. Blocks.
    pub(crate) fn files(&self) -> impl Iterator<Item = Result<ShippedFile, StoreError>> + '_ {
        mq_store::snapshot::shipped_files(&*self.fs, &self.dir, &self.pin)
    }

    /// Reads and verifies frames of a segment from `offset`. Blocks.
    pub(crate) fn segment(&self, at: usize, offset: u64) -> Result<Bytes, StoreError> {
        let Some(outline) = self.manifest.segments.get(at) else {
            return Err(out_of_range("segment of the snapshot", at, self.manifest.segments.len()));
        };
        let remaining = outline.end.0.saturating_sub(offset);
        if offset < outline.base.0 || remaining == 0 {
            let (what, limit) = ("offset in a segment of the snapshot", outline.end.0);
            return Err(StoreError::Limit { what, value: offset, limit });
        }
        let max = CHUNK.min(usize::try_from(remaining).unwrap_or(CHUNK));
        Ok(self.log.read_frames(LogOffset(offset), max)?.bytes)
    }

    /// Reads a chunk of a file from `offset`. Blocks.
    pub(crate) fn file(&self, at: usize, offset: u64) -> Result<Bytes, StoreError> {
        let shipped = self.pin.shipped();
        let Some(file) = shipped.get(at) else {
            return Err(out_of_range("file of the snapshot", at, shipped.len()));
        };
        let remaining = file.len.saturating_sub(offset);
        let mut bytes = vec![0; CHUNK.min(usize::try_from(remaining).unwrap_or(CHUNK))];
        let path = self.dir.join(&file.path);
        let read = self.fs.open(&path, OpenMode::Read)?.read_at(&mut bytes, offset)?;
        if read < bytes.len() {
            let (expected, found) = (format!("{} bytes", file.len), format!("{}", offset + read as u64));
            return Err(StoreError::corrupt(&path, offset, expected, found));
        }
        Ok(bytes.into())
    }
}

fn out_of_range(what: &'static str, at: usize, count: usize) -> StoreError {
    StoreError::Limit { what, value: at as u64 + 1, limit: count as u64 }
}

/// The floor when no offer pins the log.
pub(crate) const NO_PINS: Floor = Floor { upto: LogIndex(u64::MAX), offset: LogOffset(u64::MAX) };

#[cfg(test)]
mod tests {
    use super::*;
    use mq_store::{
        AppendEntry, Backend, CheckpointRecord, CommitLogConfig, EntryId, FrameKind, GroupFiles, LogEntry,
        StateStore, WriteBatch,
    };

    /// Creates a group with one entry and a checkpoint of it.
    fn group() -> (Arc<dyn FileSystem>, CommitLog, StateStore) {
        let (fs, dir) =
            (Arc::new(mq_store::fs::CrashingFs::new()) as Arc<dyn FileSystem>, PathBuf::from("/g"));
        mq_store::fs::create_dir_durably(&*fs, &dir).expect("creates");
        let files = Arc::new(GroupFiles::open(fs.clone(), &dir).expect("opens"));
        let (log, _) = CommitLog::open(files, CommitLogConfig::default(), None).expect("opens");
        let id = EntryId::new(1, 0);
        let entry = LogEntry::new(FrameKind::Blank, id, Bytes::new());
        let (done, flushed_rx) = std::sync::mpsc::channel();
        let entries = vec![AppendEntry { entry, expected_head_crc: None }];
        log.append(entries, Box::new(move |flushed| drop(done.send(flushed)))).expect("appends");
        flushed_rx.recv().expect("callback runs").expect("flushed");
        let store =
            StateStore::open(fs.clone(), &dir.join("state"), &["rows"], Backend::Memory).expect("opens");
        let mut batch = WriteBatch::new();
        batch.set_membership(b"members");
        batch.set_applied(id);
        store.state().write(&batch).expect("writes");
        let record = CheckpointRecord { vote: None, log_end: log.end(), chain: log.chain_at_end() };
        store.checkpoint(None, record).expect("checkpoint");
        (fs, log, store)
    }

    #[tokio::test]
    async fn repeated_requests_from_one_member_do_not_starve_others() {
        let (fs, log, store) = group();
        let offers = Offers::new(1, 1 << 30, Duration::from_secs(300));
        let offer = |receiver| {
            let source = Source { log: log.clone(), fs: fs.clone(), dir: PathBuf::from("/g") };
            offers.offer(Receiver::Member(receiver), Arc::new(store.pin().expect("a checkpoint")), source)
        };
        let mut last = offer(2).expect("offered").number;
        for _ in 0..2 * OFFERS_MAX {
            let next = offer(2).expect("offered").number;
            assert!(offers.get(last).is_none(), "the earlier offer is replaced");
            last = next;
        }
        for receiver in 3..2 + OFFERS_MAX as NodeId {
            offer(receiver).expect("offered");
        }
        assert!(
            matches!(offer(100), Err(StoreError::Limit { .. })),
            "at most {OFFERS_MAX} concurrent offers"
        );
        assert!(offers.get(last).is_some(), "existing offers are kept");
        offer(2).expect("a member may replace its own offer");
        log.stop();
    }

    #[tokio::test]
    async fn backups_take_neither_slots_nor_bandwidth_from_members() {
        let (fs, log, store) = group();
        let offers = Offers::new(1, 1_000, Duration::from_secs(300));
        let offer = |receiver| {
            let source = Source { log: log.clone(), fs: fs.clone(), dir: PathBuf::from("/g") };
            offers.offer(receiver, Arc::new(store.pin().expect("a checkpoint")), source).map(|it| it.number)
        };
        let mut numbers = Vec::from_iter((0..BACKUPS_MAX).map(|_| offer(Receiver::Backup).expect("offered")));
        assert!(matches!(offer(Receiver::Backup), Err(StoreError::Limit { .. })));
        numbers.extend((0..OFFERS_MAX as NodeId).map(|id| offer(Receiver::Member(id)).expect("offered")));
        offers.throttle(Receiver::Backup, 1 << 20).await;
        let member = offers.throttle(Receiver::Member(1), 1);
        tokio::time::timeout(Duration::from_secs(60), member).await.expect("not behind the backup's chunk");
        numbers.into_iter().for_each(|number| offers.remove(number));
        assert_eq!(offers.pinned_floor(), None);
        log.stop();
    }

    #[tokio::test]
    async fn serves_every_manifest_file_but_not_the_checkpoint_record() {
        let (fs, log, store) = group();
        let source = Source { log: log.clone(), fs, dir: PathBuf::from("/g") };
        let pin = Arc::new(store.pin().expect("a checkpoint"));
        let offer = Offers::new(1, 1 << 30, Duration::from_secs(300))
            .offer(Receiver::Member(2), pin, source)
            .expect("offered");
        let files: Vec<_> = offer.files().collect::<Result<_, _>>().expect("readable");
        assert_eq!(files.len() + 1, offer.pin.files.len());
        for (at, file) in files.iter().enumerate() {
            let bytes = offer.file(at, 0).expect("readable");
            assert_eq!((bytes.len() as u64, crc32c::crc32c(&bytes)), (file.len, file.crc), "{file:?}");
        }
        assert!(matches!(offer.file(files.len(), 0), Err(StoreError::Limit { .. })));
        log.stop();
    }
}
