//! State in memory, for tests, the simulation and `mqbroker dev --memory`.
//!
//! Its checkpoint is a directory with one file `state`:
//!
//! ```text
//! "MQKV" | version u16 | families u16 | family*families | crc32c u32 of all before it      little-endian
//! family: name length u16, name, entries u64, entry*entries in key order
//! entry:  key length u32, value length u32, key, value
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Buf;
use parking_lot::RwLock;

use super::{Change, Rows, STORE_FAMILY, State, WriteBatch, own_changes};
use crate::StoreError;
use crate::fs::{FileSystem, OpenMode, write_file};

const MAGIC: &[u8; 4] = b"MQKV";
const VERSION: u16 = 1;
pub(crate) const FILE: &str = "state";

type Family = BTreeMap<Vec<u8>, Vec<u8>>;

/// A [`State`] of `BTreeMap`s.
#[derive(Debug)]
pub struct MemoryState {
    fs: Arc<dyn FileSystem>,
    names: Vec<&'static str>,
    families: RwLock<Vec<Family>>,
}

impl MemoryState {
    /// Creates an empty state whose checkpoints are written through `fs`.
    #[must_use]
    pub fn new(fs: Arc<dyn FileSystem>, families: &'static [&'static str]) -> Self {
        let mut names = families.to_vec();
        names.push(STORE_FAMILY);
        let families = RwLock::new(vec![Family::new(); names.len()]);
        Self { fs, names, families }
    }

    /// Loads the state that [`State::checkpoint`] wrote into `dir`.
    pub fn load(
        fs: Arc<dyn FileSystem>,
        families: &'static [&'static str],
        dir: &Path,
    ) -> Result<Self, StoreError> {
        let path = dir.join(FILE);
        let bytes = read_all(fs.as_ref(), &path)?;
        let state = Self::new(fs, families);
        *state.families.write() = decode(&path, &bytes, &state.names)?;
        Ok(state)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::from(MAGIC);
        bytes.extend(VERSION.to_le_bytes());
        bytes.extend((self.names.len() as u16).to_le_bytes());
        for (name, family) in self.names.iter().zip(self.families.read().iter()) {
            bytes.extend((name.len() as u16).to_le_bytes());
            bytes.extend(name.as_bytes());
            bytes.extend((family.len() as u64).to_le_bytes());
            for (key, value) in family {
                bytes.extend((key.len() as u32).to_le_bytes());
                bytes.extend((value.len() as u32).to_le_bytes());
                bytes.extend(key);
                bytes.extend(value);
            }
        }
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }
}

struct MemoryRows(Vec<Family>);

impl Rows for MemoryRows {
    fn scan(&self, family: usize, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), StoreError> {
        for (key, value) in &self.0[family] {
            if !visit(key, value) {
                break;
            }
        }
        Ok(())
    }
}

impl State for MemoryState {
    fn get(&self, family: usize, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.families.read()[family].get(key).cloned())
    }

    fn scan(
        &self,
        family: usize,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        if to.is_some_and(|to| to <= from) {
            return Ok(());
        }
        let end = to.map_or(Bound::Unbounded, Bound::Excluded);
        let families = self.families.read();
        for (key, value) in families[family].range::<[u8], _>((Bound::Included(from), end)) {
            if !visit(key, value) {
                break;
            }
        }
        Ok(())
    }

    fn snapshot(&self, read: &mut dyn FnMut(&dyn Rows)) {
        let families = self.families.read().clone();
        read(&MemoryRows(families));
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), StoreError> {
        let own = self.families();
        let mut families = self.families.write();
        for (change, is_insert) in batch.changes().zip(batch.inserts()) {
            match change {
                Change::Put { family, key, value } => {
                    let replaced = families[family].insert(key.to_vec(), value.to_vec());
                    debug_assert!(!is_insert || replaced.is_none(), "inserted the existing key {key:?}");
                }
                Change::Delete { family, key } => {
                    families[family].remove(key);
                }
            }
        }
        for (key, value) in own_changes(batch) {
            families[own].insert(key.to_vec(), value);
        }
        Ok(())
    }

    fn checkpoint(&self, path: &Path) -> Result<(), StoreError> {
        self.fs.create_dir_all(path)?;
        write_file(&*self.fs, &path.join(FILE), OpenMode::CreateNew, &self.encode())?;
        self.fs.sync_dir(path)
    }

    fn families(&self) -> usize {
        self.names.len() - 1
    }
}

/// Reads a whole file.
pub(crate) fn read_all(fs: &dyn FileSystem, path: &Path) -> Result<Vec<u8>, StoreError> {
    let file = fs.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or(usize::MAX)];
    let read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

fn decode(path: &Path, file: &[u8], names: &[&str]) -> Result<Vec<Family>, StoreError> {
    let corrupt = |at: usize, found: &str| StoreError::corrupt(path, at as u64, "a state checkpoint", found);
    let (body, crc) = file.split_last_chunk::<4>().ok_or_else(|| corrupt(file.len(), "no checksum"))?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
        return Err(corrupt(file.len(), "wrong checksum"));
    }
    let mut buf = body.strip_prefix(MAGIC).unwrap_or_default();
    if buf.try_get_u16_le() != Ok(VERSION) {
        return Err(corrupt(file.len(), "unknown magic or version"));
    }
    if buf.try_get_u16_le().map(usize::from) != Ok(names.len()) {
        return Err(corrupt(body.len() - buf.len(), "a different number of families"));
    }
    let mut families = Vec::new();
    for name in names {
        let family = decode_family(&mut buf, name);
        families
            .push(family.ok_or_else(|| corrupt(body.len() - buf.len(), &format!("no valid family {name}")))?);
    }
    Ok(families)
}

/// Returns `None` if the next family is truncated or has a different name.
fn decode_family(buf: &mut &[u8], name: &str) -> Option<Family> {
    let len = usize::from(buf.try_get_u16_le().ok()?);
    buf.split_off(..len).filter(|found| *found == name.as_bytes())?;
    let mut family = Family::new();
    for _ in 0..buf.try_get_u64_le().ok()? {
        let (key, value) = (buf.try_get_u32_le().ok()? as usize, buf.try_get_u32_le().ok()? as usize);
        family.insert(buf.split_off(..key)?.to_vec(), buf.split_off(..value)?.to_vec());
    }
    Some(family)
}
