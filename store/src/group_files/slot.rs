//! A small record stored twice in one file, so that it survives a crash or one corrupt slot.
//!
//! ```text
//!  slot A at 0, slot B at 4096, each:
//!  0        4      8              16     20       24            4096
//!  +--------+------+--------------+------+--------+---------+----+
//!  | "MQS1" | crc  | sequence u64 | len  | zero   | payload | 0… |
//!  +--------+------+--------------+------+--------+---------+----+
//!  little-endian; crc = crc32c of bytes 8 to 24 + len
//! ```
//!
//! A change is written to A and synced, then to B and synced, and only then reported. A crash before A is synced leaves the
//! old record in B; a later one leaves the new record in A, with the higher sequence. Both slots hold every reported change,
//! so corruption of one does not revert it.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use bytes::Buf;

use crate::StoreError;
use crate::error::Result;
use crate::fs::{File, FileSystem, OpenMode};
use crate::seeded::{self, Bug};

const SLOT_LEN: usize = 4096;
const SLOT_A: u64 = 0;
const SLOT_B: u64 = SLOT_LEN as u64;
const HEADER_LEN: usize = 24;
const MAGIC: &[u8; 4] = b"MQS1";

/// Maximum payload of a record.
pub(crate) const PAYLOAD_MAX: usize = SLOT_LEN - HEADER_LEN;

/// A record in two slots.
#[derive(Debug)]
pub(crate) struct TwoSlots {
    file: Arc<dyn File>,
    sequence: u64,
}

struct Record {
    sequence: u64,
    payload: Vec<u8>,
}

enum Slot {
    Empty,
    Valid(Record),
    Corrupt { expected: String, found: String },
}

impl TwoSlots {
    /// Opens or creates the file, brings both slots to the newer record, and syncs it. The caller syncs the directory.
    pub(crate) fn open(fs: &dyn FileSystem, path: &Path) -> Result<(Self, Option<Vec<u8>>)> {
        let file = fs.open(path, OpenMode::Create)?;
        let newest = read_newest(&*file)?;
        let mut slots = Self { file, sequence: 0 };
        let Some((newer, Record { sequence, payload })) = newest else {
            slots.file.write_at(&[IoSlice::new(&[0; 2 * SLOT_LEN])], SLOT_A)?;
            slots.file.sync_data()?;
            return Ok((slots, None));
        };
        // After a crash or failed sync, either slot may be only in the page cache. Rewrite both, the newer
        // first, so that another crash cannot destroy both.
        let image = slot_image(sequence, &payload);
        for at in if newer == SLOT_A { [SLOT_A, SLOT_B] } else { [SLOT_B, SLOT_A] } {
            slots.file.write_at(&[IoSlice::new(&image)], at)?;
            slots.file.sync_data()?;
        }
        slots.sequence = sequence;
        Ok((slots, Some(payload)))
    }

    /// Durably writes `payload` to both slots.
    pub(crate) fn write(&mut self, payload: &[u8]) -> Result<()> {
        if payload.len() > PAYLOAD_MAX {
            let what = "bytes of a record in two slots";
            return Err(StoreError::limit(what, payload.len() as u64, PAYLOAD_MAX as u64));
        }
        self.sequence += 1;
        let image = slot_image(self.sequence, payload);
        for at in [SLOT_A, SLOT_B] {
            self.file.write_at(&[IoSlice::new(&image)], at)?;
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        if seeded::has(Bug::VoteNotSynced) && self.file.path().ends_with("vote") {
            return Ok(());
        }
        self.file.sync_data()
    }
}

/// Reads the newer valid record without modifying the file; `None` if the file is missing or empty.
pub(crate) fn peek(fs: &dyn FileSystem, path: &Path) -> Result<Option<Vec<u8>>> {
    if !fs.exists(path)? {
        return Ok(None);
    }
    Ok(read_newest(&*fs.open(path, OpenMode::Read)?)?.map(|(_, record)| record.payload))
}

/// Returns the newer valid record and the offset of its slot.
fn read_newest(file: &dyn File) -> Result<Option<(u64, Record)>> {
    let mut bytes = vec![0; 2 * SLOT_LEN];
    file.read_at(&mut bytes, 0)?;
    match (read_slot(&bytes[..SLOT_LEN]), read_slot(&bytes[SLOT_LEN..])) {
        (Slot::Valid(a), Slot::Valid(b)) if a.sequence >= b.sequence => Ok(Some((SLOT_A, a))),
        (_, Slot::Valid(b)) => Ok(Some((SLOT_B, b))),
        (Slot::Valid(a), _) => Ok(Some((SLOT_A, a))),
        // The first write never completed in A, so it was never acknowledged.
        (_, Slot::Empty) => Ok(None),
        (_, Slot::Corrupt { expected, found }) => {
            Err(StoreError::corrupt(file.path(), SLOT_B, expected, found))
        }
    }
}

fn slot_image(sequence: u64, payload: &[u8]) -> Vec<u8> {
    let mut image = vec![0; SLOT_LEN];
    image[..4].copy_from_slice(MAGIC);
    image[8..16].copy_from_slice(&sequence.to_le_bytes());
    image[16..20].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    image[HEADER_LEN..HEADER_LEN + payload.len()].copy_from_slice(payload);
    let crc = crc32c::crc32c(&image[8..HEADER_LEN + payload.len()]);
    image[4..8].copy_from_slice(&crc.to_le_bytes());
    image
}

fn read_slot(slot: &[u8]) -> Slot {
    if slot.iter().all(|b| *b == 0) {
        return Slot::Empty;
    }
    let corrupt = |expected: String, found: String| Slot::Corrupt { expected, found };
    if &slot[..4] != MAGIC {
        return corrupt(format!("{MAGIC:?}"), format!("{:?}", &slot[..4]));
    }
    let mut header = &slot[4..];
    let (stored, sequence, len) = (header.get_u32_le(), header.get_u64_le(), header.get_u32_le() as usize);
    if len > PAYLOAD_MAX {
        return corrupt(format!("at most {PAYLOAD_MAX} bytes"), format!("{len}"));
    }
    let crc = crc32c::crc32c(&slot[8..HEADER_LEN + len]);
    if crc != stored {
        return corrupt(format!("crc {stored:08x}"), format!("{crc:08x}"));
    }
    Slot::Valid(Record { sequence, payload: slot[HEADER_LEN..HEADER_LEN + len].to_vec() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::OsFileSystem;

    fn corrupted(dir: &Path, at: &[usize]) -> Result<Option<Vec<u8>>> {
        let path = dir.join("record");
        let file = OsFileSystem.open(&path, OpenMode::Create)?;
        for at in at {
            let mut byte = [0];
            file.read_at(&mut byte, *at as u64)?;
            file.write_at(&[IoSlice::new(&[byte[0] ^ 1])], *at as u64)?;
        }
        TwoSlots::open(&OsFileSystem, &path).map(|(_, payload)| payload)
    }

    #[test]
    fn one_corrupt_slot_is_tolerated_but_two_are_not() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("record");
        let (mut slots, none) = TwoSlots::open(&OsFileSystem, &path).expect("created");
        assert_eq!(none, None);
        for value in [b"one", b"two"] {
            slots.write(value).expect("written");
        }
        drop(slots);
        for slot in [0, SLOT_LEN] {
            for at in [0, 5, 9, 17, HEADER_LEN + 1] {
                let read = corrupted(dir.path(), &[slot + at]).expect("the other slot is intact");
                assert_eq!(read.as_deref(), Some(&b"two"[..]), "byte {at} of the slot at {slot}");
            }
        }
        let both = corrupted(dir.path(), &[HEADER_LEN, SLOT_LEN + HEADER_LEN]);
        assert!(matches!(both, Err(StoreError::Corrupt { .. })), "{both:?}");
    }

    #[test]
    fn a_crash_between_the_slots_keeps_the_newer_record() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("record");
        let (mut slots, _) = TwoSlots::open(&OsFileSystem, &path).expect("created");
        slots.write(b"old").expect("written");
        slots.file.write_at(&[IoSlice::new(&slot_image(2, b"new"))], SLOT_A).expect("written");
        drop(slots);
        let (_, read) = TwoSlots::open(&OsFileSystem, &path).expect("opened");
        assert_eq!(read.as_deref(), Some(&b"new"[..]));
    }
}
