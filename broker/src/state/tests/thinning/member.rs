//! One member without Raft: the shipped log, apply and kept files on a simulated disk.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mq_raft::{Apply, ApplyDeps, CommittedFrame, RetentionFloor};
use mq_store::fs::{CrashingFs, Interceptor, OpenMode};
use mq_store::kept::KeptFiles;
use mq_store::snapshot::{Manifest, Part, PartWriter, Staging, finish_install, shipped_files};
use mq_store::{
    AppendEntry, Backend, CommitLog, CommitLogConfig, FileSystem, FlushCallback, FrameKind, GroupFiles,
    GroupMeta, LogEntry, LogIndex, PlacedEntry, QueueConfig, StateStore,
};

use super::*;
use crate::state::{BrokerApply, StateView};

pub(super) const DIR: &str = "/group";
pub(super) const SEGMENT: u64 = 16 << 10;

pub(super) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

pub(super) struct Member {
    pub fs: CrashingFs,
    pub log: CommitLog,
    pub view: StateView,
    pub feature_level: u32,
    apply: BrokerApply,
    retention: RetentionFloor,
    has_failed: Arc<AtomicBool>,
}

/// Notices an injected failure, also one that a background thread meets.
#[derive(Debug)]
struct Watch(Arc<AtomicBool>);

impl Interceptor for Watch {
    fn before(&self, _: &'static str, _: &Path) {}

    fn failed(&self, _: &'static str, _: &Path) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.log.stop();
    }
}

fn durably(start: impl FnOnce(FlushCallback) -> mq_store::Result<()>) -> Result {
    let (done, result) = std::sync::mpsc::channel();
    start(Box::new(move |flushed| drop(done.send(flushed))))?;
    Ok(result.recv()??)
}

fn open_log(fs: &CrashingFs) -> Result<(Arc<GroupFiles>, CommitLog)> {
    mq_store::fs::create_dir_durably(fs, DIR.as_ref())?;
    let files = Arc::new(GroupFiles::open(Arc::new(fs.clone()), DIR.as_ref())?);
    let meta =
        GroupMeta { segment_size: SEGMENT, frame_limit: 8 << 10, joined: true, ..GroupMeta::default() };
    // Without a cache, every read reaches the files.
    let config = CommitLogConfig { ring_bytes: 0, zero_ahead_bytes: 0, ..CommitLogConfig::for_group(&meta) };
    if files.meta().is_none() {
        files.save_meta(&GroupMeta { chain_start: config.chain_start, ..meta })?;
    }
    finish_install(&files)?;
    let covered = StateStore::covered_log(fs, &Path::new(DIR).join("state"))?;
    let (log, _) = CommitLog::open_covered(Arc::clone(&files), config, covered)?;
    Ok((files, log))
}

impl Member {
    /// Opens the member and replays its log at the latest feature level.
    pub(super) fn open(fs: CrashingFs) -> Result<Self> {
        mq_store::seeded::admit()?;
        let ((files, log), retention) = (open_log(&fs)?, RetentionFloor::default());
        let has_failed = Arc::<AtomicBool>::default();
        fs.intercept(Arc::new(Watch(Arc::clone(&has_failed))));
        let deps = ApplyDeps {
            log: log.clone(),
            meta: files.meta().unwrap_or_default(),
            files,
            dir: DIR.into(),
            fs: Arc::new(fs.clone()),
            retention: retention.clone(),
        };
        let (apply, view) = crate::state::open(deps, (Backend::Memory, QueueConfig::default()))?;
        let mut member =
            Self { fs, log, view, feature_level: feature_level::LATEST, apply, retention, has_failed };
        let from = member.apply.applied()?.map_or(0, |applied| applied.index.0 + 1);
        for index in from..member.next_index() {
            member.apply_entry(index)?;
        }
        Ok(member)
    }

    pub(super) fn next_index(&self) -> u64 {
        self.log.last().or(self.log.purged()).map_or(0, |last| last.index.0 + 1)
    }

    pub(super) fn kept(&self) -> KeptFiles {
        self.view.shared().records.kept.clone()
    }

    fn apply_entry(&mut self, index: u64) -> Result<Vec<ItemResult>> {
        let PlacedEntry { entry, offset, head_crc, .. } =
            self.log.read(LogIndex(index), LogIndex(index + 1), 1)?.remove(0);
        let LogEntry { kind, store_time, lease_time, count, ref body, .. } = entry;
        let (id, body, feature_level) = (entry.id(), body.clone(), self.feature_level);
        let frame =
            CommittedFrame { kind, id, offset, store_time, lease_time, count, body, head_crc, feature_level };
        let mut results = Vec::new();
        self.apply.apply(&[frame], &mut results)?;
        Ok(results.remove(0).into_iter().map(ItemResult::decode).collect::<std::result::Result<_, _>>()?)
    }

    /// Appends and applies one frame. With `seals`, it starts a segment.
    pub(super) fn frame(&mut self, items: &[EncodedItem], seals: bool) -> Result<Vec<ItemResult>> {
        let (index, mut body) = (self.next_index(), BodyBuilder::new());
        items.iter().for_each(|item| body.push(item));
        let entry = LogEntry {
            flags: if seals { LogEntry::STARTS_SEGMENT } else { 0 },
            store_time: 1_000 * index,
            lease_time: index,
            count: items.len() as u32,
            ..LogEntry::new(FrameKind::Items, EntryId::new(1, index), body.finish().body)
        };
        durably(|done| self.log.append(vec![AppendEntry { entry, expected_head_crc: None }], done))?;
        self.apply_entry(index)
    }

    pub(super) fn apply_one(&mut self, item: EncodedItem) -> ItemResult {
        self.frame(&[item], false).expect("applied").remove(0)
    }

    /// Waits until the kept files are written and indexed, or the disk has failed.
    pub(super) fn await_files(&self) -> Result {
        let (kept, started) = (self.kept(), Instant::now());
        while !kept.is_complete() || kept.next_unindexed(LogOffset(0)).is_some() {
            if self.has_failed.load(Ordering::Relaxed) {
                return Err("the disk has failed".into());
            }
            assert!(started.elapsed() < mq_timing::DEADLINE, "{:?}", kept.next_repair(LogOffset(0)));
            std::thread::sleep(Duration::from_micros(200));
        }
        Ok(())
    }

    /// Deletes the segments that Raft would.
    pub(super) fn purge(&self) -> Result {
        let store = self.apply.checkpoints().expect("a store");
        let noted = self.retention.noted().map(|floor| (floor.offset, floor.upto));
        let Some(((offset, upto), oldest)) = noted.max(store.thinned_floor()).zip(store.oldest_kept()) else {
            return Ok(());
        };
        durably(|done| {
            self.log.purge(EntryId::new(1, upto.min(oldest.index).0), done);
            Ok(())
        })?;
        Ok(self.log.drop_below(offset)?)
    }

    /// Deletes the segments below an offset without waiting for checkpoints, as a member with a full disk does.
    pub(super) fn purge_early(&self, below: LogOffset) -> Result {
        self.retention.raise(self.view.floor().index, below);
        self.purge()
    }

    /// Takes a checkpoint, unless a kept file is pending.
    pub(super) fn checkpoint(&mut self) -> Result {
        self.apply.stop()?;
        self.purge()
    }

    /// Takes the two checkpoints after which replaced files are deleted.
    pub(super) fn settle(&mut self) -> Result {
        self.await_files()?;
        self.checkpoint()?;
        self.frame(&[time(0)], false)?;
        self.checkpoint()
    }

    /// Returns the manifest of the newest checkpoint.
    pub(super) fn manifest(&self) -> Result<Manifest> {
        let pin = self.apply.checkpoints().and_then(|store| store.pin()).expect("a checkpoint");
        let mut manifest = Manifest::for_checkpoint(&self.log, &pin)?;
        manifest.files = shipped_files(&self.fs, DIR.as_ref(), &pin).collect::<mq_store::Result<_>>()?;
        manifest.check(SEGMENT)?;
        Ok(manifest)
    }

    /// Installs this member's newest checkpoint on another disk. Returns the paths that were fetched.
    pub(super) fn send_snapshot(&self, to: &CrashingFs) -> Result<Vec<String>> {
        let manifest = self.manifest()?;
        let (files, log) = open_log(to)?;
        log.stop();
        let (staging, mut fetched) =
            (Staging::prepare(&files, manifest, &log, &AtomicBool::new(false))?, Vec::new());
        for part in staging.missing() {
            match *part {
                Part::Segment(at) => {
                    let (mut writer, end) = (staging.segment(at)?, staging.manifest().segments[at].end);
                    while writer.end() < end {
                        writer.write(
                            &self.log.read_frames(writer.end(), (end.0 - writer.end().0) as usize)?.bytes,
                        )?;
                    }
                    staging.finish_segment(at, &writer)?;
                }
                Part::File(at) => {
                    let (mut writer, file) = (staging.file(at)?, &staging.manifest().files[at]);
                    let mut bytes = vec![0; (file.len - writer.at()) as usize];
                    self.fs
                        .open(&Path::new(DIR).join(&file.path), OpenMode::Read)?
                        .read_at(&mut bytes, writer.at())?;
                    writer.write(&bytes.into())?;
                    staging.finish_file(at, &writer)?;
                    fetched.push(file.path.display().to_string());
                }
            }
        }
        staging.install(&log, None)?;
        Ok(fetched)
    }
}
