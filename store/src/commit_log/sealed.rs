//! Sparse indexes of sealed segments (`raft/sparse/<segment>.idx`), which let recovery skip scanning them.
//!
//! ```text
//!  "MQSI" · version u16 = 2 · zero u16
//!  base u64 · end u64 · first index u64        end: after the last frame
//!  prev_crc u32 · chain u32                    of the first frame; head_crc of the last one
//!  frames u32 · terms u32 · marks u32 · zero u32
//!  terms times  { first index u64, term u64 }
//!  marks times  { frames before it u32, (offset - base) / 8 u32 }      first, last, and one per 64 KiB
//!  crc32c u32 of all before it                 little-endian
//! ```
//!
//! The file is derived data: if it is missing, corrupt or stale, the segment is scanned. It is used only if
//! it matches the first and last frame on disk, whose chain value covers all earlier frames, so an index made
//! stale by truncation is harmless.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use super::handle::Shared;
use super::scan::Scanner;
use crate::error::Result;
use crate::fs::{create_dir_durably, replace_file};
use crate::group_files::GroupFiles;
use crate::log_index::{Frames, Mark};
use crate::segment::Segment;
use crate::{LogOffset, StoreError, Term};
use bytes::Buf;

const MAGIC: &[u8; 4] = b"MQSI";
const VERSION: u16 = 2;
const HEADER_LEN: usize = 56;

/// Capacity of the sealer's queue. A segment that does not fit is scanned at the next start.
const QUEUE: usize = 64;

/// The decoded sparse index of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sealed {
    pub(super) frames: Frames,
    pub(super) prev_crc: u32,
    pub(super) chain: u32,
}

fn path_of(files: &GroupFiles, base: LogOffset) -> PathBuf {
    files.dir().join("raft").join("sparse").join(format!("{:020}.idx", base.0))
}

impl Sealed {
    fn encode(&self) -> Vec<u8> {
        let Frames { base, end, first, count, terms, marks } = &self.frames;
        let mut out = Vec::with_capacity(HEADER_LEN + 16 * terms.len() + 8 * marks.len() + 4);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&[0; 2]);
        for number in [*base, *end, *first] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for number in [self.prev_crc, self.chain, *count, terms.len() as u32, marks.len() as u32, 0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for (index, term) in terms {
            out.extend_from_slice(&index.to_le_bytes());
            out.extend_from_slice(&term.0.to_le_bytes());
        }
        for Mark { at, unit } in marks {
            out.extend_from_slice(&at.to_le_bytes());
            out.extend_from_slice(&unit.to_le_bytes());
        }
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        let (mut header, mut rest) = body.split_at_checked(HEADER_LEN)?;
        header = header.strip_prefix(MAGIC)?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*crc) || header.get_u16_le() != VERSION {
            return None;
        }
        header.advance(2);
        let [base, end, first] = [(); 3].map(|()| header.get_u64_le());
        let [prev_crc, chain, count, terms, marks] = [(); 5].map(|()| header.get_u32_le());
        if rest.len() as u64 != 16 * u64::from(terms) + 8 * u64::from(marks) {
            return None;
        }
        let terms = (0..terms).map(|_| (rest.get_u64_le(), Term(rest.get_u64_le()))).collect();
        let marks: Vec<_> =
            (0..marks).map(|_| Mark { at: rest.get_u32_le(), unit: rest.get_u32_le() }).collect();
        let valid = marks.windows(2).all(|pair| pair[0].at < pair[1].at && pair[0].unit < pair[1].unit)
            && *marks.first()? == (Mark { at: 0, unit: 0 })
            && marks.last()?.at.checked_add(1)? == count;
        valid.then_some(Self { frames: Frames { base, end, first, count, terms, marks }, prev_crc, chain })
    }

    /// Loads the segment's sparse index if it matches the first and last frame on disk.
    pub(super) fn load(files: &GroupFiles, segment: &Segment) -> Result<Option<Self>> {
        let path = path_of(files, segment.base);
        let sealed = match crate::state::read_all(&**files.fs(), &path) {
            Ok(bytes) => Self::decode(&bytes),
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => {
                tracing::warn!(%error, "failed to read sparse index; scanning the segment");
                return Ok(None);
            }
        };
        let Some(sealed) = sealed.filter(|sealed| sealed.frames.base == segment.base.0) else {
            tracing::warn!(path = %path.display(), "sparse index is corrupt; scanning the segment");
            return Ok(None);
        };
        if sealed.matches(segment)? {
            return Ok(Some(sealed));
        }
        tracing::info!(path = %path.display(), "sparse index is stale; scanning the segment");
        Ok(None)
    }

    fn matches(&self, segment: &Segment) -> Result<bool> {
        let mut scanner = Scanner::new(segment)?;
        let (first, last) = self.frames.ends();
        let (Ok(head), Ok(tail_frame)) = (scanner.header(segment.base)?, scanner.header(last.1)?) else {
            return Ok(false);
        };
        Ok((head.id, head.prev_crc) == (first, self.prev_crc)
            && (tail_frame.id, tail_frame.head_crc, tail_frame.end().0)
                == (last.0, self.chain, self.frames.end)
            && tail_frame.end() <= LogOffset(scanner.file_end.0.next_multiple_of(8)))
    }

    /// Durably writes the sparse index of a segment.
    pub(super) fn write(files: &GroupFiles, segment: &Segment, frames: Frames) -> Result<()> {
        let mut scanner = Scanner::new(segment)?;
        let (_, last) = frames.ends();
        let (Ok(head), Ok(tail_frame)) = (scanner.header(segment.base)?, scanner.header(last.1)?) else {
            return Ok(());
        };
        let sealed = Self { frames, prev_crc: head.prev_crc, chain: tail_frame.head_crc };
        if !sealed.matches(segment)? {
            return Ok(());
        }
        replace_file(&**files.fs(), &path_of(files, segment.base), &sealed.encode())
    }
}

/// Deletes the sparse indexes of segments before `below`.
pub(super) fn remove(files: &GroupFiles, below: LogOffset) -> Result<()> {
    let dir = files.dir().join("raft").join("sparse");
    if !files.fs().exists(&dir)? {
        return Ok(());
    }
    for name in files.fs().read_dir(&dir)? {
        let base = name.strip_suffix(".idx").and_then(|digits| digits.parse::<u64>().ok());
        if base.is_some_and(|base| base < below.0) {
            files.fs().remove_file(&dir.join(name))?;
        }
    }
    Ok(())
}

/// Background thread that writes sparse indexes.
pub(crate) struct Sealer {
    queue: Option<SyncSender<LogOffset>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Sealer {
    /// The thread begins with the segments that recovery has `scanned`.
    pub(super) fn start(shared: &Arc<Shared>, scanned: Vec<LogOffset>) -> Result<Self> {
        create_dir_durably(&**shared.files.fs(), &shared.files.dir().join("raft").join("sparse"))?;
        let (queue, sealed) = sync_channel(QUEUE);
        let dir = shared.segments.dir().to_path_buf();
        let shared = Arc::clone(shared);
        let thread = std::thread::Builder::new()
            .name("log-sealer".into())
            .spawn(move || run(&shared, scanned.into_iter().chain(sealed)))
            .map_err(|e| StoreError::io("start thread for", &dir, e))?;
        Ok(Self { queue: Some(queue), thread: Some(thread) })
    }

    /// Queues a segment that the flushed watermark covers for indexing. Never blocks.
    pub(crate) fn seal(&self, base: LogOffset) {
        if let Some(queue) = &self.queue
            && queue.try_send(base).is_err()
        {
            tracing::debug!(%base, "sealer is behind or has stopped; the segment will be scanned at the next start");
        }
    }
}

impl Drop for Sealer {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the log sealer panicked");
        }
    }
}

fn run(shared: &Shared, segments: impl Iterator<Item = LogOffset>) {
    for base in segments {
        if shared.tail.lock().failed.is_some() {
            return;
        }
        // The index is derived data, so nothing is lost.
        match seal_segment(shared, base) {
            Ok(()) => {}
            // The next index would retry the sync of the directory.
            Err(error @ StoreError::Io { op: "fsync" | "fdatasync" | "directory fsync", .. }) => {
                tracing::warn!(%error, %base, "failed to sync sparse index; new segments will be scanned at the next start");
                return;
            }
            Err(error) => {
                tracing::warn!(%error, %base, "failed to write sparse index; the segment will be scanned at the next start");
            }
        }
    }
}

/// Writes the sparse index of a fully flushed segment and thins its in-memory offsets.
pub(super) fn seal_segment(shared: &Shared, base: LogOffset) -> Result<()> {
    let frames = {
        let mut tail = shared.tail.lock();
        // A truncation may have reopened the segment, and unflushed frames cannot be read from disk.
        let last = tail.index.segment(base).map(|(_, last, _)| last.index);
        if last.is_none() || last > tail.flushed {
            return Ok(());
        }
        tail.index.thin(base);
        tail.index.frames(base)
    };
    let (Some(frames), Some(segment)) = (frames, shared.segments.starting_at(base)) else { return Ok(()) };
    Sealed::write(&shared.files, &segment, frames)
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use super::*;
    use crate::fs::OpenMode;

    #[test]
    fn index_round_trips_and_detects_bit_flips_and_truncation() {
        let frames = Frames {
            base: 4096,
            end: 8000,
            first: 17,
            count: 31,
            terms: vec![(17, Term(3)), (19, Term(5))],
            marks: [(0, 0), (9, 30), (30, 400)].map(|(at, unit)| Mark { at, unit }).to_vec(),
        };
        let sealed = Sealed { frames, prev_crc: 1, chain: 2 };
        let bytes = sealed.encode();
        assert_eq!(Sealed::decode(&bytes), Some(sealed));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Sealed::decode(&flipped), None, "bit {bit}");
        }
        assert!((0..bytes.len()).all(|len| Sealed::decode(&bytes[..len]).is_none()));
    }

    /// Creates a log of `segments` GiB in sparse files.
    fn sparse_log(
        dir: &std::path::Path,
        config: &super::super::CommitLogConfig,
        segments: u64,
    ) -> crate::EntryId {
        use super::super::frame::{BatchMark, BatchNumber, encode_header, frame_len, set_batch};
        use super::super::{FrameKind, LogEntry};
        use crate::fs::{FileSystem, OsFileSystem};

        let body = bytes::Bytes::from(vec![0; config.frame_limit as usize - super::super::FRAME_HEADER_LEN]);
        let mut entry = LogEntry::new(FrameKind::Items, crate::EntryId::new(1, 0), body);
        let directory = dir.join("commitlog");
        create_dir_durably(&OsFileSystem, &directory).expect("creates");
        let (mut at, mut chain, mut number) = (0, config.chain_start, BatchNumber::default());
        for base in (0..segments).map(|n| n * config.segment_size) {
            let path = directory.join(format!("{base:020}"));
            let file = OsFileSystem.open(&path, OpenMode::CreateNew).expect("creates");
            while at < base + config.segment_size {
                let (mut head, crc) = encode_header(&entry, LogOffset(at), chain);
                number = number.next();
                set_batch(&mut head, BatchMark { number, first: true }, crc);
                file.write_at(&[IoSlice::new(&head)], at - base).expect("writes");
                (at, chain) = (at + frame_len(entry.body.len()), crc);
                entry.index.0 += 1;
            }
            file.set_len(config.segment_size).expect("extends");
        }
        crate::EntryId::new(1, entry.index.0 - 1)
    }

    /// A 20 GiB log opens in under 2 s because sealed segments are not scanned.
    #[test]
    fn startup_time_does_not_depend_on_log_size() {
        use super::super::{CommitLog, CommitLogConfig};
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config = CommitLogConfig { chain_start: 5, ..CommitLogConfig::default() };
        let last = sparse_log(dir.path(), &config, 20);
        let open = || {
            let files = GroupFiles::open(Arc::new(crate::fs::OsFileSystem), dir.path()).expect("opens");
            CommitLog::open(Arc::new(files), config.clone(), Some(last)).expect("opens")
        };
        let (log, first) = open();
        assert_eq!((first.skipped, first.last), (0, Some(last)));
        log.stop();
        drop(log);
        let started = std::time::Instant::now();
        let (log, again) = open();
        let took = started.elapsed();
        assert_eq!((again.skipped, again.segments, again.frames), (19, 20, first.frames));
        assert_eq!((log.end(), log.last()), (LogOffset(20 << 30), Some(last)));
        assert!(took < mq_timing::speed_bound(std::time::Duration::from_secs(2)), "{took:?}");
        println!("20 GiB opened in {took:?}");
    }
}
