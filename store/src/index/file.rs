//! An index file: entries sorted by hash and offset, in individually checksummed blocks.
//!
//! ```text
//! block 0     0 "MQIX" · version u16 = 1 · zero u16
//!             8 segment u64 · from u64 · to u64       log offsets: the frames in from..to were read
//!            32 tail u64 · chain u32                  offset and head_crc of the last of these frames
//!            44 first u32 · last u32                  seconds since 1970 of the oldest and the newest entry
//!            52 zero u32 · entries u64
//! block k     up to 255 times { hash u64, unit u32, seconds u32 }        unit = (offset of the item's body - segment) / 8
//! each block: 4,096 bytes, zero after its content, the last 4 bytes crc32c of segment, block number and the rest
//! little-endian
//! ```
//!
//! Invariants: every block but the last is full; the file has exactly the blocks that `entries` needs.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::IoSlice;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Buf;

use super::IndexEntry;
use crate::fs::{File, FileSystem, OpenMode, replace_file_with};
use crate::search::BlockSearch;
use crate::{LogOffset, StoreError, checksum};

const MAGIC: &[u8; 4] = b"MQIX";
const VERSION: u16 = 1;
const BLOCK: usize = 4_096;
const ENTRY: usize = 16;
const PER_BLOCK: u64 = ((BLOCK - 4) / ENTRY) as u64;
/// Bytes written at once.
const WRITE: usize = 256 * BLOCK;
/// Bounds the memory of a file's [`Lookup::pivots`]. A run of the default size has fewer blocks.
const PIVOTS_MAX: u64 = 512;

const _: () = assert!(PER_BLOCK == 255);

/// The contents of block 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub segment: LogOffset,
    pub from: LogOffset,
    pub to: LogOffset,
    pub tail: LogOffset,
    pub chain: u32,
    pub first: u32,
    pub last: u32,
    pub entries: u64,
}

fn block_crc(segment: LogOffset, number: u64, bytes: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&segment.0.to_le_bytes());
    checksum::crc32c_append(crc32c::crc32c_append(crc, &number.to_le_bytes()), bytes)
}

fn seal(segment: LogOffset, number: u64, block: &mut [u8]) {
    let (bytes, crc) = block.split_at_mut(BLOCK - 4);
    crc.copy_from_slice(&block_crc(segment, number, bytes).to_le_bytes());
}

impl Header {
    fn encode(&self) -> [u8; BLOCK] {
        let mut block = [0; BLOCK];
        block[..4].copy_from_slice(MAGIC);
        block[4..6].copy_from_slice(&VERSION.to_le_bytes());
        for (i, number) in [self.segment.0, self.from.0, self.to.0, self.tail.0].into_iter().enumerate() {
            block[8 + i * 8..][..8].copy_from_slice(&number.to_le_bytes());
        }
        for (i, number) in [self.chain, self.first, self.last].into_iter().enumerate() {
            block[40 + i * 4..][..4].copy_from_slice(&number.to_le_bytes());
        }
        block[56..64].copy_from_slice(&self.entries.to_le_bytes());
        seal(self.segment, 0, &mut block);
        block
    }

    fn decode(block: &[u8; BLOCK]) -> Option<Self> {
        let known = block.starts_with(MAGIC) && block[4..6] == VERSION.to_le_bytes();
        let mut buf = &block[8..];
        let [segment, from, to, tail] = [(); 4].map(|()| LogOffset(buf.get_u64_le()));
        let [chain, first, last, _zero] = [(); 4].map(|()| buf.get_u32_le());
        known.then_some(Self { segment, from, to, tail, chain, first, last, entries: buf.get_u64_le() })
    }

    /// Returns the number of blocks with entries.
    fn blocks(&self) -> u64 {
        self.entries.div_ceil(PER_BLOCK)
    }

    fn len(&self) -> u64 {
        (1 + self.blocks()).saturating_mul(BLOCK as u64)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct IndexFile {
    pub path: PathBuf,
    pub header: Header,
    /// Created by the first lookup, and shared by all clones.
    lookup: Arc<OnceLock<Lookup>>,
}

#[derive(Debug)]
struct Lookup {
    map: Option<Arc<dyn File>>,
    /// The hashes that the first steps of every binary search compare with, or 0 until their block has been read. The
    /// first step is at 1, and step `n` is followed by `2n` or `2n + 1`.
    pivots: Box<[AtomicU64]>,
}

impl Lookup {
    fn new(map: Option<Arc<dyn File>>, header: &Header) -> Self {
        let steps = (header.blocks() + 1).next_power_of_two().min(PIVOTS_MAX);
        Self { map, pivots: (0..steps).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Returns the number of the first entry in the first block that ends with `hash` or a higher one.
    fn seek(&self, reader: &mut Reader, hash: u64) -> Result<u64, StoreError> {
        let (mut search, mut step) = (BlockSearch::new(reader.header.blocks(), hash), 1);
        while let Some((middle, cached)) = search.middle().zip(self.pivots.get(step)) {
            let mut pivot = cached.load(Ordering::Relaxed);
            if pivot == 0 {
                (_, pivot) = reader.hashes(middle)?;
                cached.store(pivot, Ordering::Relaxed);
            }
            search.narrow(middle, pivot);
            step = 2 * step + usize::from(pivot < hash);
        }
        Ok(search.finish(|block| reader.hashes(block))? * PER_BLOCK)
    }
}

impl IndexFile {
    /// Loads the file at `path`, verifying its header and length.
    pub fn load(fs: &dyn FileSystem, path: &Path) -> Result<Self, StoreError> {
        let file = fs.open(path, OpenMode::Read)?;
        let mut block = [0; BLOCK];
        let read = file.read_at(&mut block, 0)?;
        let corrupted = |found: String| StoreError::corrupt(path, 0, "an index file", found);
        let header = Header::decode(&block).filter(|_| read == BLOCK);
        let header = header.ok_or_else(|| corrupted("another header".to_owned()))?;
        check(path, header.segment, 0, &block)?;
        let len = file.len()?;
        if len != header.len() {
            return Err(corrupted(format!("{len} bytes for {} entries", header.entries)));
        }
        Ok(Self { path: path.to_path_buf(), header, lookup: Arc::default() })
    }

    pub fn open(&self, fs: &dyn FileSystem) -> Result<Reader, StoreError> {
        let file = fs.open(&self.path, OpenMode::Read)?;
        Ok(Reader { file, header: self.header, block: None })
    }

    /// Returns the ascending offsets of entries with `hash` stored within the time range.
    pub fn offsets(
        &self,
        fs: &dyn FileSystem,
        hash: u64,
        seconds: &RangeInclusive<u32>,
    ) -> Result<Vec<LogOffset>, StoreError> {
        if self.header.first > *seconds.end() || self.header.last < *seconds.start() {
            return Ok(Vec::new());
        }
        let lookup = self.lookup.get_or_init(|| Lookup::new(fs.map(&self.path), &self.header));
        let mut reader = match &lookup.map {
            Some(map) => Reader { file: Arc::clone(map), header: self.header, block: None },
            None => self.open(fs)?,
        };
        let mut low = lookup.seek(&mut reader, hash)?;
        let mut high = (low + PER_BLOCK).min(self.header.entries);
        while low < high {
            let middle = low + (high - low) / 2;
            if reader.entry(middle)?.hash < hash {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        let mut offsets = Vec::new();
        while low < self.header.entries {
            let entry = reader.entry(low)?;
            if entry.hash != hash {
                break;
            }
            if seconds.contains(&entry.seconds) {
                offsets.push(entry.offset);
            }
            low += 1;
        }
        Ok(offsets)
    }
}

fn check(path: &Path, segment: LogOffset, number: u64, block: &[u8]) -> Result<(), StoreError> {
    let (bytes, crc) = block.split_at(BLOCK - 4);
    let expected = block_crc(segment, number, bytes);
    if crc != expected.to_le_bytes() {
        let found = format!("another checksum than {expected:08x}");
        return Err(StoreError::corrupt(path, number * BLOCK as u64, "a block of the index", found));
    }
    Ok(())
}

/// Reads entries by number, caching the last block.
pub(crate) struct Reader {
    file: Arc<dyn File>,
    header: Header,
    block: Option<(u64, Box<[u8; BLOCK]>)>,
}

impl Reader {
    /// Returns the first and last hash of a block, counted from the first with entries.
    fn hashes(&mut self, block: u64) -> Result<(u64, u64), StoreError> {
        let end = ((block + 1) * PER_BLOCK).min(self.header.entries);
        Ok((self.entry(block * PER_BLOCK)?.hash, self.entry(end - 1)?.hash))
    }

    /// Returns entry `number`, which must be less than the header's `entries`.
    pub fn entry(&mut self, number: u64) -> Result<IndexEntry, StoreError> {
        let wanted = 1 + number / PER_BLOCK;
        if self.block.as_ref().is_none_or(|(cached, _)| *cached != wanted) {
            let mut block = Box::new([0; BLOCK]);
            let at = wanted * BLOCK as u64;
            let read = self.file.read_at(block.as_mut_slice(), at)?;
            if read != BLOCK {
                let found = format!("{read} bytes");
                return Err(StoreError::corrupt(self.file.path(), at, "a block of the index", found));
            }
            check(self.file.path(), self.header.segment, wanted, block.as_slice())?;
            self.block = Some((wanted, block));
        }
        let (_, block) = self.block.as_ref().expect("read above");
        let at = (number % PER_BLOCK) as usize * ENTRY;
        let mut buf = &block[at..at + ENTRY];
        let (hash, unit, seconds) = (buf.get_u64_le(), buf.get_u32_le(), buf.get_u32_le());
        Ok(IndexEntry { hash, offset: LogOffset(self.header.segment.0 + u64::from(unit) * 8), seconds })
    }
}

/// Atomically and durably writes sorted entries to a new file at `path`.
pub(crate) fn write(
    fs: &dyn FileSystem,
    path: &Path,
    header: Header,
    entries: &mut dyn Iterator<Item = Result<IndexEntry, StoreError>>,
) -> Result<IndexFile, StoreError> {
    let mut tmp = path.as_os_str().to_owned();
    tmp.push(".tmp");
    let write = |file: &dyn File| write_entries(file, header, entries);
    let header = replace_file_with(fs, path, Path::new(&tmp), OpenMode::Create, write)?;
    Ok(IndexFile { path: path.to_path_buf(), header, lookup: Arc::default() })
}

/// Fills an empty file. Returns its header, which has the number of entries.
fn write_entries(
    file: &dyn File,
    header: Header,
    entries: impl Iterator<Item = Result<IndexEntry, StoreError>>,
) -> Result<Header, StoreError> {
    let (mut bytes, mut at) = (Vec::with_capacity(WRITE), BLOCK as u64);
    let mut count = 0;
    for entry in entries {
        let IndexEntry { hash, offset, seconds } = entry?;
        let unit = (offset.0 - header.segment.0) / 8;
        bytes.extend_from_slice(&hash.to_le_bytes());
        bytes.extend_from_slice(&(unit as u32).to_le_bytes());
        bytes.extend_from_slice(&seconds.to_le_bytes());
        count += 1;
        if count % PER_BLOCK == 0 {
            end_block(header.segment, at, &mut bytes);
        }
        if bytes.len() == WRITE {
            file.write_at(&[IoSlice::new(&bytes)], at)?;
            at += bytes.len() as u64;
            bytes.clear();
        }
    }
    if count % PER_BLOCK != 0 {
        end_block(header.segment, at, &mut bytes);
    }
    file.write_at(&[IoSlice::new(&bytes)], at)?;
    let header = Header { entries: count, ..header };
    file.write_at(&[IoSlice::new(&header.encode())], 0)?;
    Ok(header)
}

/// Pads and checksums the last block of `bytes`, which start at file offset `at`.
fn end_block(segment: LogOffset, at: u64, bytes: &mut Vec<u8>) {
    let full = bytes.len().next_multiple_of(BLOCK);
    bytes.resize(full, 0);
    let number = (at + full as u64) / BLOCK as u64 - 1;
    seal(segment, number, &mut bytes[full - BLOCK..]);
}

struct Input {
    reader: Reader,
    next: u64,
    entries: u64,
}

/// Merges the entries of sorted files.
pub(super) struct Merge {
    inputs: Vec<Input>,
    heads: BinaryHeap<Reverse<(IndexEntry, usize)>>,
    failed: bool,
}

impl Merge {
    pub fn new(fs: &dyn FileSystem, files: &[IndexFile]) -> Result<Self, StoreError> {
        let mut merge = Self { inputs: Vec::new(), heads: BinaryHeap::new(), failed: false };
        for file in files {
            let input = Input { reader: file.open(fs)?, next: 0, entries: file.header.entries };
            merge.inputs.push(input);
            merge.pull(merge.inputs.len() - 1)?;
        }
        Ok(merge)
    }

    fn pull(&mut self, index: usize) -> Result<(), StoreError> {
        let input = &mut self.inputs[index];
        if input.next < input.entries {
            let entry = input.reader.entry(input.next)?;
            input.next += 1;
            self.heads.push(Reverse((entry, index)));
        }
        Ok(())
    }
}

impl Iterator for Merge {
    type Item = Result<IndexEntry, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let Reverse((entry, index)) = self.heads.pop()?;
        if let Err(error) = self.pull(index) {
            self.failed = true;
            return Some(Err(error));
        }
        Some(Ok(entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OsFileSystem;

    fn header(entries: &[IndexEntry]) -> Header {
        Header {
            segment: LogOffset(1 << 20),
            from: LogOffset(1 << 20),
            to: LogOffset(2 << 20),
            tail: LogOffset(1 << 20),
            chain: 7,
            first: entries.iter().map(|entry| entry.seconds).min().unwrap_or(u32::MAX),
            last: entries.iter().map(|entry| entry.seconds).max().unwrap_or(0),
            entries: 0,
        }
    }

    fn sample_entries(count: u64) -> Vec<IndexEntry> {
        (0..count)
            .map(|n| IndexEntry {
                hash: n / 3 * 7,
                offset: LogOffset((1 << 20) + n * 8),
                seconds: 100 + n as u32,
            })
            .collect()
    }

    #[test]
    fn entries_are_found_by_hash_and_time() {
        let dir = tempfile::tempdir().expect("temp dir");
        for count in [0, 1, 254, 255, 256, 70_000] {
            let entries = sample_entries(count);
            let path = dir.path().join(format!("{count}"));
            let mut source = entries.iter().copied().map(Ok);
            write(&OsFileSystem, &path, header(&entries), &mut source).expect("written");
            let file = IndexFile::load(&OsFileSystem, &path).expect("intact");
            assert_eq!(file.header.entries, count);
            for n in (0..count).step_by(1 + count as usize / 50) {
                let same: Vec<_> = entries.iter().filter(|e| e.hash == n / 3 * 7).map(|e| e.offset).collect();
                let hash = n / 3 * 7;
                assert_eq!(file.offsets(&OsFileSystem, hash, &(0..=u32::MAX)).expect("read"), same);
                let one =
                    file.offsets(&OsFileSystem, hash, &(100 + n as u32..=100 + n as u32)).expect("read");
                assert_eq!(one, [LogOffset((1 << 20) + n * 8)]);
            }
            assert!(file.offsets(&OsFileSystem, 5, &(0..=u32::MAX)).expect("read").is_empty());
        }
    }

    fn written(dir: &Path, entries: &[IndexEntry]) -> IndexFile {
        let mut source = entries.iter().copied().map(Ok);
        write(&OsFileSystem, &dir.join("file"), header(entries), &mut source).expect("written")
    }

    #[test]
    fn hash_that_spans_blocks_is_found_whole_also_beyond_the_pivots() {
        let (dir, mut entries) = (tempfile::tempdir().expect("temp dir"), sample_entries(300_000));
        entries.iter_mut().zip(0..).for_each(|(entry, n)| entry.hash = n / 700 * 2);
        let file = written(dir.path(), &entries);
        assert!(file.header.blocks() > 2 * PIVOTS_MAX);
        let find = |hash| file.offsets(&OsFileSystem, hash, &(0..=u32::MAX)).expect("read");
        for same in entries.chunks(700) {
            assert!(find(same[0].hash).into_iter().eq(same.iter().map(|entry| entry.offset)));
            assert_eq!(find(same[0].hash + 1), []);
        }
    }

    #[test]
    fn later_lookup_in_a_run_reads_only_the_block_of_its_hash() {
        let (dir, entries) = (tempfile::tempdir().expect("temp dir"), sample_entries(70_000));
        let file = written(dir.path(), &entries);
        let find = |n: usize| file.offsets(&OsFileSystem, entries[n].hash, &(0..=u32::MAX));
        find(3).expect("read");
        let other_blocks = vec![0; file.header.len() as usize - 2 * BLOCK];
        let raw = OsFileSystem.open(&file.path, OpenMode::ReadWrite).expect("open");
        raw.write_at(&[IoSlice::new(&other_blocks)], 2 * BLOCK as u64).expect("written");
        assert_eq!(find(30).expect("in the intact block"), [30, 31, 32].map(|n| entries[n].offset));
        find(300).expect_err("in a corrupt block");
    }

    #[test]
    fn bit_flip_in_any_block_is_detected() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("file");
        let entries = sample_entries(600);
        write(&OsFileSystem, &path, header(&entries), &mut entries.iter().copied().map(Ok)).expect("written");
        let bytes = std::fs::read(&path).expect("read");
        for at in (0..bytes.len()).step_by(97) {
            let mut bytes = bytes.clone();
            bytes[at] ^= 0x10;
            let file = OsFileSystem.open(&path, OpenMode::ReadWrite).expect("open");
            file.write_at(&[IoSlice::new(&bytes)], 0).expect("written");
            let found = IndexFile::load(&OsFileSystem, &path).and_then(|file| {
                let mut reader = file.open(&OsFileSystem)?;
                (0..600).map(|n| reader.entry(n)).collect::<Result<Vec<_>, _>>()
            });
            found.expect_err("a flipped bit in a header or a block");
        }
    }
}
