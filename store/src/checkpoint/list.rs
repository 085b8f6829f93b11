//! A checkpoint's `files` list, used to detect corruption and to copy the checkpoint to another member.
//!
//! ```text
//!  0 "MQCL"
//!  4 version u16
//!  6 flags u16            1 = the log has been thinned
//!  8 applied term u64     C, as in the checkpoint record
//! 16 applied index u64
//! 24 state files u32, queues u32
//!    state file*          name length u16, name, bytes u64, crc32c u32           sorted by name
//!    queue*               topic u32, incarnation u32, queue u32, min u64, next u64   sorted by queue
//!    if thinned           floor offset u64, floor index u64, kept files u32
//!    kept file*           segment u64, generation u64, bytes u64, crc32c u32      sorted by segment
//!    crc32c u32           of everything before it                                little-endian
//! ```
//!
//! Invariant: the names are exactly those in the `state` directory. `min` and `next` are as of entry C;
//! queues that never held a message are omitted.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Buf;
use parking_lot::Mutex;

use crate::consume_queue::QueueId;
use crate::fs::{FileSystem, OpenMode};
use crate::kept::{KeptFile, KeptList, KeptName};
use crate::{EntryId, LogIndex, LogOffset, QueueOffset, StoreError};

const MAGIC: &[u8; 4] = b"MQCL";
const VERSION: u16 = 1;
const THINNED: u16 = 1;
const READ_BYTES: usize = 1 << 20;
const WRITE_BYTES: usize = 60 << 10;
/// Number of files verified in parallel.
const READERS: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StateFile {
    pub name: String,
    pub len: u64,
    pub crc: u32,
}

/// Offset range of one queue at a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueRange {
    /// The queue.
    pub id: QueueId,
    /// Minimum offset.
    pub min: QueueOffset,
    /// Next offset.
    pub next: QueueOffset,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FileList {
    pub files: Vec<StateFile>,
    pub queues: Vec<QueueRange>,
    pub kept: Option<Arc<KeptList>>,
}

impl FileList {
    /// Lists and checksums the `state` directory. Reuses checksums from `known` for table files of the same
    /// name and length: they are immutable, and an open RocksDB never reuses a name.
    pub fn from_dir(
        fs: &dyn FileSystem,
        state: &Path,
        queues: Vec<QueueRange>,
        known: Option<&Self>,
    ) -> Result<Self, StoreError> {
        let known: BTreeMap<&str, &StateFile> =
            known.into_iter().flat_map(|list| &list.files).map(|file| (file.name.as_str(), file)).collect();
        let mut files = Vec::new();
        for name in fs.read_dir(state)? {
            let path = state.join(&name);
            let len = fs.len(&path)?;
            let same = known.get(name.as_str()).filter(|file| is_table(&name) && file.len == len);
            let crc = match same {
                Some(file) => file.crc,
                None => checksum(fs, &path)?.1,
            };
            files.push(StateFile { name, len, crc });
        }
        Ok(Self { files, queues, kept: None })
    }

    pub fn encode(&self, applied: EntryId) -> Vec<u8> {
        let mut bytes = Vec::new();
        let Ok(()) = self.encode_chunks::<Infallible>(applied, |chunk| {
            bytes.extend_from_slice(chunk);
            Ok(())
        });
        bytes
    }

    /// Creates and syncs the file at `path`.
    pub fn write(&self, fs: &dyn FileSystem, path: &Path, applied: EntryId) -> Result<(), StoreError> {
        let mut at = 0;
        crate::fs::write_file_with(fs, path, OpenMode::CreateNew, |file| {
            self.encode_chunks(applied, |chunk| {
                file.write_at(&[IoSlice::new(chunk)], at).map(|()| at += chunk.len() as u64)
            })
        })
    }

    /// Reuses one small buffer: the page faults of a buffer for all queues would cost more than the encoding.
    fn encode_chunks<E>(
        &self,
        applied: EntryId,
        mut emit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut bytes, mut crc) = (Vec::from(MAGIC), 0);
        bytes.extend(VERSION.to_le_bytes());
        bytes.extend(if self.kept.is_some() { THINNED } else { 0 }.to_le_bytes());
        bytes.extend(applied.term.0.to_le_bytes());
        bytes.extend(applied.index.0.to_le_bytes());
        bytes.extend((self.files.len() as u32).to_le_bytes());
        bytes.extend((self.queues.len() as u32).to_le_bytes());
        for StateFile { name, len, crc } in &self.files {
            bytes.extend((name.len() as u16).to_le_bytes());
            bytes.extend(name.as_bytes());
            bytes.extend(len.to_le_bytes());
            bytes.extend(crc.to_le_bytes());
        }
        let mut emit_if_full = |bytes: &mut Vec<u8>| {
            if bytes.len() >= WRITE_BYTES {
                crc = crc32c::crc32c_append(crc, bytes);
                emit(bytes)?;
                bytes.clear();
            }
            Ok(())
        };
        for QueueRange { id, min, next } in &self.queues {
            emit_if_full(&mut bytes)?;
            for number in [id.topic_id, id.incarnation, id.queue] {
                bytes.extend(number.to_le_bytes());
            }
            bytes.extend(min.0.to_le_bytes());
            bytes.extend(next.0.to_le_bytes());
        }
        if let Some(KeptList { floor: (offset, index), files }) = self.kept.as_deref() {
            bytes.extend([offset.0, index.0].into_iter().flat_map(u64::to_le_bytes));
            bytes.extend((files.len() as u32).to_le_bytes());
            for KeptFile { name, len, crc } in files {
                emit_if_full(&mut bytes)?;
                bytes
                    .extend([name.segment.0, name.generation.0, *len].into_iter().flat_map(u64::to_le_bytes));
                bytes.extend(crc.to_le_bytes());
            }
        }
        bytes.extend(crc32c::crc32c_append(crc, &bytes).to_le_bytes());
        emit(&bytes)
    }

    pub fn decode(path: &Path, bytes: &[u8], applied: EntryId) -> Result<Self, StoreError> {
        let corrupted = |found: &str| StoreError::corrupt(path, 0, "a checkpoint file list", found);
        let (body, crc) = bytes.split_last_chunk::<4>().ok_or_else(|| corrupted("no checksum"))?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
            return Err(corrupted("wrong checksum"));
        }
        let mut rest = body.strip_prefix(MAGIC).ok_or_else(|| corrupted("unknown magic"))?;
        let header =
            (rest.try_get_u16_le(), rest.try_get_u16_le(), rest.try_get_u64_le(), rest.try_get_u64_le());
        let (Ok(VERSION), Ok(flags @ (0 | THINNED)), Ok(term), Ok(index)) = header else {
            return Err(corrupted("an invalid header"));
        };
        if EntryId::new(term, index) != applied {
            return Err(corrupted(&format!("the list of {term}-{index}, not of {applied}")));
        }
        decode_entries(&mut rest, flags)
            .filter(|_| rest.is_empty())
            .ok_or_else(|| corrupted("a length mismatch"))
    }

    /// Verifies the names, lengths and checksums of all files in the `state` directory.
    pub fn check(&self, fs: &dyn FileSystem, state: &Path) -> Result<(), StoreError> {
        let names = fs.read_dir(state)?;
        if let Some(extra) = names.iter().find(|name| self.files.iter().all(|file| file.name != **name)) {
            return Err(StoreError::corrupt(&state.join(extra), 0, "no file of that name", "a file"));
        }
        let (next, failed) = (AtomicUsize::new(0), Mutex::new(None));
        let read = || {
            while let Some(file) = self.files.get(next.fetch_add(1, Ordering::Relaxed)) {
                if failed.lock().is_some() {
                    return;
                }
                if let Err(error) = file.check(fs, state) {
                    failed.lock().get_or_insert(error);
                }
            }
        };
        // Startup waits for this, and one reader saturates neither the disk nor the CPUs.
        std::thread::scope(|scope| {
            for _ in 1..READERS.min(self.files.len()) {
                scope.spawn(read);
            }
            read();
        });
        failed.into_inner().map_or(Ok(()), Err)
    }
}

impl StateFile {
    fn check(&self, fs: &dyn FileSystem, state: &Path) -> Result<(), StoreError> {
        let path = state.join(&self.name);
        let (len, crc) = checksum(fs, &path)?;
        if (len, crc) == (self.len, self.crc) {
            return Ok(());
        }
        let expected = format!("{} bytes with crc32c {:08x}", self.len, self.crc);
        Err(StoreError::corrupt(&path, 0, expected, format!("{len} bytes with {crc:08x}")))
    }
}

/// Returns whether `name` is a RocksDB table or blob file. These are immutable.
pub(super) fn is_table(name: &str) -> bool {
    matches!(Path::new(name).extension().and_then(|ext| ext.to_str()), Some("sst" | "blob"))
}

fn checksum(fs: &dyn FileSystem, path: &Path) -> Result<(u64, u32), StoreError> {
    let file = fs.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; READ_BYTES];
    let (mut at, mut crc) = (0, 0);
    loop {
        let read = file.read_at(&mut bytes, at)?;
        crc = crc32c::crc32c_append(crc, &bytes[..read]);
        at += read as u64;
        if read < bytes.len() {
            return Ok((at, crc));
        }
    }
}

fn decode_entries(buf: &mut &[u8], flags: u16) -> Option<FileList> {
    let (files, queues) = (buf.try_get_u32_le().ok()?, buf.try_get_u32_le().ok()?);
    let mut list = FileList::default();
    for _ in 0..files {
        let len = usize::from(buf.try_get_u16_le().ok()?);
        let name = std::str::from_utf8(buf.split_off(..len)?).ok()?.to_owned();
        list.files.push(StateFile { name, len: buf.try_get_u64_le().ok()?, crc: buf.try_get_u32_le().ok()? });
    }
    for _ in 0..queues {
        let mut entry = buf.split_off(..3 * 4 + 2 * 8)?;
        let id = QueueId::new(entry.get_u32_le(), entry.get_u32_le(), entry.get_u32_le());
        let (min, next) = (QueueOffset(entry.get_u64_le()), QueueOffset(entry.get_u64_le()));
        list.queues.push(QueueRange { id, min, next });
    }
    if flags == THINNED {
        let mut head = buf.split_off(..2 * 8 + 4)?;
        let floor = (LogOffset(head.get_u64_le()), LogIndex(head.get_u64_le()));
        let files = (0..head.get_u32_le()).map(|_| {
            let mut entry = buf.split_off(..3 * 8 + 4)?;
            let name =
                KeptName { segment: LogOffset(entry.get_u64_le()), generation: LogIndex(entry.get_u64_le()) };
            Some(KeptFile { name, len: entry.get_u64_le(), crc: entry.get_u32_le() })
        });
        list.kept = Some(Arc::new(KeptList { floor, files: files.collect::<Option<_>>()? }));
    }
    Some(list)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(count: u64) -> Option<Arc<KeptList>> {
        let name = |number| KeptName { segment: LogOffset(number << 30), generation: LogIndex(number + 9) };
        let files =
            (0..count).map(|number| KeptFile { name: name(number), len: number + 1, crc: 5 }).collect();
        Some(Arc::new(KeptList { floor: (LogOffset(count << 30), LogIndex(6)), files }))
    }

    /// Verifies up to 512 MiB of state in eight files, as at startup, and detects a single wrong byte.
    #[test]
    fn large_state_is_verified_quickly_and_completely() {
        use std::os::unix::fs::FileExt;
        let size: usize = if mq_timing::speed_bounds() { 64 << 20 } else { 4 << 20 };
        let dir = tempfile::tempdir().expect("a temporary directory");
        let block: Vec<u8> = (0..size).map(|at| u8::try_from(at % 251).expect("small")).collect();
        let crc = crc32c::crc32c(&block);
        let file = |number: usize| {
            let name = format!("{number:06}.sst");
            #[expect(clippy::disallowed_methods, reason = "test setup")]
            std::fs::write(dir.path().join(&name), &block).expect("written");
            StateFile { name, len: size as u64, crc }
        };
        let list = FileList { files: (0..8).map(file).collect(), ..FileList::default() };
        let started = std::time::Instant::now();
        list.check(&crate::OsFileSystem, dir.path()).expect("intact");
        let took = started.elapsed();
        println!("{} MiB of state compared in {took:?}", (8 * size) >> 20);
        assert!(took < mq_timing::speed_bound(std::time::Duration::from_secs(10)), "{took:?}");
        for number in [0, 7] {
            let open = std::fs::File::options().write(true).open(dir.path().join(&list.files[number].name));
            let open = open.expect("exists");
            open.write_all_at(&[255], 77).expect("written");
            let wrong = list.check(&crate::OsFileSystem, dir.path()).expect_err("corrupt").to_string();
            assert!(wrong.contains(&list.files[number].name), "{wrong}");
            open.write_all_at(&block[77..78], 77).expect("written");
        }
        list.check(&crate::OsFileSystem, dir.path()).expect("restored");
    }

    #[test]
    fn list_of_many_chunks_is_written_whole() {
        let range =
            |topic| QueueRange { id: QueueId::new(topic, 1, 0), min: QueueOffset(1), next: QueueOffset(2) };
        let list =
            FileList { files: Vec::new(), queues: (0..80_000).map(range).collect(), kept: kept(70_000) };
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (path, applied) = (dir.path().join("files"), EntryId::new(2, 7));
        list.write(&crate::OsFileSystem, &path, applied).expect("written");
        let bytes = std::fs::read(&path).expect("read");
        assert!(bytes == list.encode(applied));
        assert!(FileList::decode(&path, &bytes, applied).expect("intact") == list);
    }

    #[test]
    fn list_round_trips_and_detects_bit_flips() {
        let list = FileList {
            files: vec![StateFile { name: "000012.sst".to_owned(), len: 1 << 40, crc: 0xdead_beef }],
            queues: vec![QueueRange {
                id: QueueId::new(1, 2, 3),
                min: QueueOffset(4),
                next: QueueOffset(1 << 33),
            }],
            kept: kept(2),
        };
        let (path, applied) = (Path::new("files"), EntryId::new(2, 7));
        let bytes = list.encode(applied);
        assert_eq!(FileList::decode(path, &bytes, applied).expect("intact"), list);
        FileList::decode(path, &bytes, EntryId::new(2, 8)).expect_err("the list of another checkpoint");
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            FileList::decode(path, &bytes, applied).expect_err("a bit flip is detected");
        }
    }
}
