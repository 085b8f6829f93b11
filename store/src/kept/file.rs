//! A kept file: the items of one purged segment that are still needed, under their physical offsets.
//!
//! ```text
//! item*     0 crc u32                  crc32c of the item's physical offset, the rest of this header and the body
//!           4 kind u8 · flags u8 · version u16
//!           8 distance u32             bytes from the start of its frame to its body
//!          12 term u64 · index u64 · store time u64 · lease time u64       of its frame
//!          44 body
//! table     blocks of up to 255 times { unit u32, body length u32, position u64 }, then crc32c of the block's number and
//!           entries                    unit = (physical offset - segment) / 8
//! footer    0 "MQKF" · version u16 = 1 · zero u16
//!           8 segment u64 · generation u64 · items u64 · position of the table u64
//!          40 crc32c of everything before the footer u32 · crc32c of the footer before it u32
//! little-endian
//! ```
//!
//! Invariants: items ascend by offset and have no gaps between them. The bytes depend only on the name and the items.

use std::io::IoSlice;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::{KeptFile, KeptName, check_space};
use crate::checksum::crc32c_append;
use crate::error::Result;
use crate::fs::{File, FileSystem};
use crate::search::BlockSearch;
use crate::{ItemRead, LogIndex, LogOffset, StoreError, Term};

const MAGIC: &[u8; 4] = b"MQKF";
const VERSION: u16 = 1;
const HEADER_LEN: usize = 44;
const ENTRY_LEN: usize = 16;
const FOOTER_LEN: usize = 48;
const PER_BLOCK: u64 = 255;
const BLOCK_LEN: u64 = PER_BLOCK * ENTRY_LEN as u64 + 4;
/// Bytes written and synced at once. A large sync would delay those of the log.
const WRITE_BYTES: usize = 2 << 20;

/// The bytes that a kept file adds to the body of each item.
pub const ITEM_OVERHEAD: u64 = (HEADER_LEN + ENTRY_LEN) as u64;

#[derive(Clone, Copy, Debug)]
struct Entry {
    unit: u32,
    len: u32,
    position: u64,
}

impl Entry {
    fn end(self) -> u64 {
        self.position.saturating_add(HEADER_LEN as u64 + u64::from(self.len))
    }
}

/// Returns the checksum of bytes that are valid only at one offset or block number.
fn crc_at(place: u64, bytes: &[u8]) -> u32 {
    crc32c_append(crc32c::crc32c(&place.to_le_bytes()), bytes)
}

/// Fills an empty file.
#[derive(Debug)]
pub struct KeptWriter {
    fs: Arc<dyn FileSystem>,
    file: Arc<dyn File>,
    name: KeptName,
    buffer: Vec<u8>,
    written: u64,
    crc: u32,
    table: Vec<Entry>,
}

impl KeptWriter {
    pub(super) fn new(fs: Arc<dyn FileSystem>, file: Arc<dyn File>, name: KeptName) -> Self {
        Self { fs, file, name, buffer: Vec::new(), written: 0, crc: 0, table: Vec::new() }
    }

    /// Appends the item whose body is at `offset`, which must be in the segment and above the previous one.
    pub fn push(&mut self, offset: LogOffset, item: &ItemRead) -> Result<()> {
        let unit =
            unit_of(self.name, offset).filter(|unit| self.table.last().is_none_or(|last| last.unit < *unit));
        let unordered =
            || StoreError::corrupt(self.file.path(), self.written, "a later item", offset.to_string());
        let (unit, start) = (unit.ok_or_else(unordered)?, self.buffer.len());
        self.table.push(Entry { unit, len: item.body.len() as u32, position: self.written + start as u64 });
        self.buffer.put_u32_le(0);
        self.buffer.extend([item.kind, item.flags]);
        self.buffer.put_u16_le(item.version);
        self.buffer.put_u32_le((offset.0 - item.frame_offset.0) as u32);
        for number in [item.term.0, item.index.0, item.store_time, item.lease_time] {
            self.buffer.put_u64_le(number);
        }
        self.buffer.extend_from_slice(&item.body);
        let crc = crc_at(offset.0, &self.buffer[start + 4..]);
        self.buffer[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        self.sync_if_full()
    }

    fn sync_if_full(&mut self) -> Result<()> {
        if self.buffer.len() < WRITE_BYTES {
            return Ok(());
        }
        self.flush()?;
        self.file.sync_data()
    }

    fn flush(&mut self) -> Result<()> {
        check_space(&*self.fs, self.file.path(), self.written, self.buffer.len() as u64)?;
        self.file.write_at(&[IoSlice::new(&self.buffer)], self.written)?;
        self.crc = crc32c_append(self.crc, &self.buffer);
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Writes the table and the footer, without a final sync.
    pub(super) fn finish(mut self) -> Result<()> {
        let (table, table_at) = (std::mem::take(&mut self.table), self.written + self.buffer.len() as u64);
        for (number, block) in (0..).zip(table.chunks(PER_BLOCK as usize)) {
            let start = self.buffer.len();
            for entry in block {
                self.buffer.put_u32_le(entry.unit);
                self.buffer.put_u32_le(entry.len);
                self.buffer.put_u64_le(entry.position);
            }
            self.buffer.put_u32_le(crc_at(number, &self.buffer[start..]));
            self.sync_if_full()?;
        }
        let mut footer = Vec::from(MAGIC);
        footer.put_u16_le(VERSION);
        footer.put_u16_le(0);
        for number in [self.name.segment.0, self.name.generation.0, table.len() as u64, table_at] {
            footer.put_u64_le(number);
        }
        footer.put_u32_le(crc32c_append(self.crc, &self.buffer));
        footer.put_u32_le(crc32c::crc32c(&footer));
        self.buffer.extend(footer);
        self.flush()
    }
}

fn unit_of(name: KeptName, offset: LogOffset) -> Option<u32> {
    let distance = offset.0.checked_sub(name.segment.0).filter(|distance| distance.is_multiple_of(8))?;
    u32::try_from(distance / 8).ok()
}

/// Reads a kept file, and verifies every byte that it uses.
#[derive(Debug)]
pub struct KeptReader {
    file: Arc<dyn File>,
    listed: KeptFile,
    items: u64,
    table_at: u64,
}

impl KeptReader {
    pub(super) fn open(file: Arc<dyn File>, name: KeptName) -> Result<Self> {
        let len = file.len()?;
        let at = len.saturating_sub(FOOTER_LEN as u64);
        let footer = read_exact(&*file, at, FOOTER_LEN)?;
        let mut fields = &footer[8..];
        let [segment, generation, items, table_at] = [(); 4].map(|()| fields.get_u64_le());
        let [content_crc, crc] = [(); 2].map(|()| fields.get_u32_le());
        let table_len = items.saturating_mul(ENTRY_LEN as u64).saturating_add(items.div_ceil(PER_BLOCK) * 4);
        let is_valid = crc == crc32c::crc32c(&footer[..FOOTER_LEN - 4])
            && footer.starts_with(MAGIC)
            && footer[4..6] == VERSION.to_le_bytes()
            && (segment, generation) == (name.segment.0, name.generation.0)
            && table_at.checked_add(table_len) == Some(at);
        if !is_valid {
            return Err(StoreError::corrupt(file.path(), at, "the footer of this kept file", "other bytes"));
        }
        let listed = KeptFile { name, len, crc: crc32c_append(content_crc, &footer) };
        Ok(Self { file, listed, items, table_at })
    }

    pub(super) fn listed(&self) -> KeptFile {
        self.listed
    }

    /// Returns the item whose body is at `offset`, if the file has it.
    pub fn read(&self, offset: LogOffset) -> Result<Option<ItemRead>> {
        let Some(unit) = unit_of(self.listed.name, offset) else { return Ok(None) };
        let (blocks, mut last_read) = (self.items.div_ceil(PER_BLOCK), None);
        let number = BlockSearch::new(blocks, unit.into()).finish(|number| {
            let (_, block) = last_read.insert((number, self.block(number)?));
            Ok((block[0].unit.into(), block[block.len() - 1].unit.into()))
        })?;
        let block = match last_read {
            _ if number == blocks => return Ok(None),
            Some((read, block)) if read == number => block,
            _ => self.block(number)?,
        };
        let found = block.binary_search_by_key(&unit, |entry| entry.unit).ok();
        found.map(|at| self.item(block[at]).map(|(_, item)| item)).transpose()
    }

    /// Visits all items in order, and thereby verifies the whole file.
    pub fn visit(&self, visit: &mut dyn FnMut(LogOffset, &ItemRead) -> Result<()>) -> Result<()> {
        let mut position = 0;
        for number in 0..self.items.div_ceil(PER_BLOCK) {
            for entry in self.block(number)? {
                if entry.position != position {
                    return Err(self.corrupt(position, "an item"));
                }
                let (offset, item) = self.item(entry)?;
                visit(offset, &item)?;
                position = entry.end();
            }
        }
        if position == self.table_at { Ok(()) } else { Err(self.corrupt(position, "the table")) }
    }

    fn block(&self, number: u64) -> Result<Vec<Entry>> {
        let (count, at) =
            (PER_BLOCK.min(self.items - number * PER_BLOCK), self.table_at + number * BLOCK_LEN);
        let bytes = read_exact(&*self.file, at, count as usize * ENTRY_LEN + 4)?;
        let (entries, crc) = bytes.split_at(bytes.len() - 4);
        if crc != crc_at(number, entries).to_le_bytes() {
            return Err(self.corrupt(at, "a block of the table"));
        }
        let decode = |mut entry: &[u8]| Entry {
            unit: entry.get_u32_le(),
            len: entry.get_u32_le(),
            position: entry.get_u64_le(),
        };
        Ok(entries.chunks(ENTRY_LEN).map(decode).collect())
    }

    fn item(&self, entry: Entry) -> Result<(LogOffset, ItemRead)> {
        if entry.end() > self.table_at {
            return Err(self.corrupt(entry.position, "an item"));
        }
        let offset = LogOffset(self.listed.name.segment.0 + u64::from(entry.unit) * 8);
        let mut bytes =
            Bytes::from(read_exact(&*self.file, entry.position, HEADER_LEN + entry.len as usize)?);
        if bytes.get_u32_le() != crc_at(offset.0, &bytes) {
            return Err(self.corrupt(entry.position, "an item"));
        }
        let item = ItemRead {
            kind: bytes.get_u8(),
            flags: bytes.get_u8(),
            version: bytes.get_u16_le(),
            frame_offset: LogOffset(offset.0.saturating_sub(bytes.get_u32_le().into())),
            term: Term(bytes.get_u64_le()),
            index: LogIndex(bytes.get_u64_le()),
            store_time: bytes.get_u64_le(),
            lease_time: bytes.get_u64_le(),
            body: bytes,
        };
        Ok((offset, item))
    }

    fn corrupt(&self, at: u64, expected: &str) -> StoreError {
        StoreError::corrupt(self.file.path(), at, expected, "other bytes")
    }
}

fn read_exact(file: &dyn File, at: u64, len: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    match file.read_at(&mut bytes, at)? {
        read if read == len => Ok(bytes),
        read => Err(StoreError::corrupt(file.path(), at, format!("{len} bytes"), read.to_string())),
    }
}
