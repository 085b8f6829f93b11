//! Kept files, in which needed items outlast their segments.
//!
//! ```text
//! <group>/kept/<segment>-<generation>         see `file.rs`; both numbers have 20 digits
//! <group>/kept/<segment>-<generation>.tmp     being written; `.copy.tmp` while it is fetched from another member
//! <group>/kept-index/<segment>-<generation>   its key index, which is local (`keys.rs`)
//! ```
//!
//! The generation is the log index of the command that asked for the file. A later generation has a subset of the items.
//!
//! Invariants:
//! - A checkpoint lists the current files and the floor, and is taken only while no file is pending.
//! - A file is deleted only once no retained checkpoint lists it, and a segment once all of them have a floor above it.
//! - A file gets its name only after it has been synced and read back.
//! - On a full disk, a segment may be deleted as soon as its file is written, so a file that no checkpoint lists yet survives a restart.
//! - An item that the current files should have is never reported as absent.

mod file;
mod keys;
mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

pub use self::file::{ITEM_OVERHEAD, KeptReader, KeptWriter};
pub use self::repair::KeptCopy;
use crate::error::Result;
use crate::fs::{File, FileSystem, OpenMode, create_dir_durably, remove_path};
use crate::{ItemRead, LogIndex, LogOffset, StoreError};

pub(crate) const DIR: &str = "kept";
const INDEX_DIR: &str = "kept-index";
/// The space that a file leaves free, which grows with its size. It begins below the level at which a broker releases its reserve.
const FREE_BYTES: Range<u64> = 256 << 10..32 << 20;

/// Identifies the content of a kept file on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptName {
    pub segment: LogOffset,
    pub generation: LogIndex,
}

impl fmt::Display for KeptName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:020}", self.segment.0, self.generation.0)
    }
}

impl KeptName {
    fn parse(name: &str) -> Option<Self> {
        let (segment, generation) = name.split_once('-')?;
        Some(Self {
            segment: LogOffset(segment.parse().ok()?),
            generation: LogIndex(generation.parse().ok()?),
        })
    }
}

/// A complete kept file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptFile {
    pub name: KeptName,
    pub len: u64,
    /// crc32c of the whole file.
    pub crc: u32,
}

/// The first offset of the log that a state needs, and the last entry below it.
pub type KeptFloor = (LogOffset, LogIndex);

/// What a checkpoint has below its floor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeptList {
    pub floor: KeptFloor,
    /// Sorted by segment.
    pub files: Vec<KeptFile>,
}

impl KeptList {
    fn contains(&self, name: KeptName) -> bool {
        self.files.binary_search_by_key(&name, |file| file.name).is_ok()
    }
}

#[derive(Debug, Default)]
struct Table {
    /// Set by the first thinning.
    floor: Option<KeptFloor>,
    /// Items from here on are in the log.
    log_from: LogOffset,
    /// The floor before the first thinning.
    purged: LogOffset,
    /// By segment, as are the next four.
    files: BTreeMap<LogOffset, KeptFile>,
    /// The generations that are still to be written.
    pending: BTreeMap<LogOffset, LogIndex>,
    /// Why the pending or else the current file must come from another member.
    repairs: BTreeMap<LogOffset, StoreError>,
    unindexed: BTreeSet<LogOffset>,
    /// The oldest and newest second in each key index that has been opened.
    seconds: BTreeMap<LogOffset, (u32, u32)>,
    /// Files of segments above the floor, written before a restart. Replay asks for them again.
    unlisted: BTreeMap<KeptName, KeptFile>,
    /// Replaced files that are not deleted yet, with their lengths.
    obsolete: BTreeMap<KeptName, u64>,
    /// The lengths of `files` and `obsolete`.
    bytes: u64,
    /// Counts the events that may give the writer work.
    version: u64,
    lacks_space: bool,
    is_about_to_reject: bool,
    /// A verification waits for a pending file, or a query for a key index.
    is_awaited: bool,
    closed: bool,
}

impl Table {
    fn is_current(&self, name: KeptName) -> bool {
        self.files.get(&name.segment).is_some_and(|file| file.name == name)
    }

    /// Returns the file that a segment has, or is about to get.
    fn wanted(&self, segment: LogOffset) -> Option<KeptName> {
        let pending =
            self.pending.get(&segment).map(|generation| KeptName { segment, generation: *generation });
        pending.or(self.files.get(&segment).map(|file| file.name))
    }

    fn retire(&mut self, segment: LogOffset) {
        self.obsolete.extend(self.files.remove(&segment).map(|old| (old.name, old.len)));
        self.pending.remove(&segment);
        self.lacks_space &= !self.pending.is_empty();
        self.repairs.remove(&segment);
        self.unindexed.remove(&segment);
        self.seconds.remove(&segment);
    }

    fn make_current(&mut self, file: KeptFile) {
        self.retire(file.name.segment);
        self.files.insert(file.name.segment, file);
        self.unindexed.insert(file.name.segment);
    }
}

#[derive(Debug)]
struct Shared {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    index_dir: PathBuf,
    segment_size: u64,
    table: Mutex<Table>,
    changed: Condvar,
}

/// The kept files of a group. Clones share them. Methods that return a `Result` block on disk I/O.
#[derive(Clone, Debug)]
pub struct KeptFiles(Arc<Shared>);

impl KeptFiles {
    /// Opens the files of the last of `lists`, which belong to the retained checkpoints, and deletes older ones that none has.
    /// A file that is missing or has another length needs a repair.
    pub(crate) fn open(
        fs: Arc<dyn FileSystem>,
        group: &Path,
        segment_size: u64,
        lists: &[Option<Arc<KeptList>>],
    ) -> Result<Self> {
        let (dir, index_dir, mut table) = (group.join(DIR), group.join(INDEX_DIR), Table::default());
        if let Some(Some(newest)) = lists.last() {
            (table.floor, table.log_from) = (Some(newest.floor), newest.floor.0);
            table.files = newest.files.iter().map(|file| (file.name.segment, *file)).collect();
        }
        for file in lists.iter().flatten().flat_map(|list| &list.files) {
            if !table.is_current(file.name) {
                table.obsolete.insert(file.name, file.len);
            }
        }
        table.bytes = table.files.values().map(|file| file.len).chain(table.obsolete.values().copied()).sum();
        let is_needed = |name| {
            table.is_current(name) || table.obsolete.contains_key(&name) || name.segment >= table.log_from
        };
        let present = remove_others(&*fs, &dir, is_needed)?;
        for &name in present.iter().filter(|name| name.segment >= table.log_from) {
            let path = dir.join(name.to_string());
            match fs.open(&path, OpenMode::Read).and_then(|file| KeptReader::open(file, name)) {
                Ok(reader) => _ = table.unlisted.insert(name, reader.listed()),
                Err(error) if error.is_environmental() => return Err(error),
                Err(_) => remove_path(&*fs, &path)?,
            }
        }
        if !table.unlisted.is_empty() {
            // The last process may have ended between a rename and its sync.
            fs.sync_dir(&dir)?;
        }
        let indexed = remove_others(&*fs, &index_dir, |name| table.is_current(name))?;
        for KeptFile { name, len, .. } in table.files.values() {
            let path = dir.join(name.to_string());
            let error = match fs.len(&path) {
                Err(error) if error.is_environmental() => return Err(error),
                Err(error) => Some(error),
                Ok(found) => (found != *len)
                    .then(|| StoreError::corrupt(&path, 0, format!("{len} bytes"), found.to_string())),
            };
            table.repairs.extend(error.map(|error| (name.segment, error)));
            table.unindexed.extend((!indexed.contains(name)).then_some(name.segment));
        }
        let (table, changed) = (Mutex::new(table), Condvar::new());
        Ok(Self(Arc::new(Shared { fs, dir, index_dir, segment_size, table, changed })))
    }

    fn update<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.0.table.lock();
        table.version += 1;
        self.0.changed.notify_all();
        let result = change(&mut table);
        table.is_awaited &= !table.pending.is_empty() || !table.unindexed.is_empty();
        result
    }

    /// Records that nothing below `floor` is needed, in a group that has never been thinned.
    pub fn purge(&self, floor: LogOffset) {
        self.update(|table| {
            (table.log_from, table.purged) = (table.log_from.max(floor), table.purged.max(floor))
        });
    }

    /// Returns the floor of a checkpoint from before the first thinning, or a later one below which nothing is needed either.
    pub(crate) fn purged(&self) -> LogOffset {
        self.0.table.lock().purged
    }

    /// Raises the floor. The segments in `write` need a file of this generation, and those in `remove` none.
    pub fn thin(&self, floor: KeptFloor, generation: LogIndex, write: &[LogOffset], remove: &[LogOffset]) {
        self.update(|table| {
            (table.floor, table.log_from) = (Some(floor), floor.0);
            for &segment in write {
                table.pending.insert(segment, generation);
                if let Some(file) = table.unlisted.remove(&KeptName { segment, generation }) {
                    table.bytes += file.len;
                    table.make_current(file);
                }
            }
            remove.iter().for_each(|segment| table.retire(*segment));
        });
    }

    /// Returns whether no file is pending.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.0.table.lock().pending.is_empty()
    }

    /// Returns the offset below which every thinned segment that needs a file has one.
    #[must_use]
    pub fn written_below(&self) -> LogOffset {
        let table = self.0.table.lock();
        let unwritten = table.pending.keys().find(|segment| !table.files.contains_key(segment));
        unwritten.copied().or(table.floor.map(|(offset, _)| offset)).unwrap_or_default()
    }

    /// Returns whether this generation is still to be written.
    #[must_use]
    pub fn is_pending(&self, name: KeptName) -> bool {
        self.0.table.lock().pending.get(&name.segment) == Some(&name.generation)
    }

    /// Returns whether no file is pending, and all replaced ones are deleted.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let table = self.0.table.lock();
        table.pending.is_empty() && table.obsolete.is_empty()
    }

    /// Returns the size of all files, including replaced ones that are not deleted yet.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.table.lock().bytes
    }

    /// Returns the current file of a segment. An older generation stays current until the pending one is written.
    #[must_use]
    pub fn file(&self, segment: LogOffset) -> Option<KeptFile> {
        self.0.table.lock().files.get(&segment).copied()
    }

    /// Returns the list for a checkpoint, or `None` before the first thinning. No file may be pending.
    pub(crate) fn list(&self) -> Option<Arc<KeptList>> {
        let table = self.0.table.lock();
        Some(Arc::new(KeptList { floor: table.floor?, files: table.files.values().copied().collect() }))
    }

    /// Returns the item at an offset that the log no longer has, or `None` if no item there is needed.
    pub fn read(&self, offset: LogOffset) -> Result<Option<ItemRead>> {
        let segment = LogOffset(offset.0 - offset.0 % self.0.segment_size);
        Ok(self.with_reader(segment, |reader| reader.read(offset))?.flatten())
    }

    /// Reads the current file of a segment that the log no longer has. Returns `None` if nothing in the segment is needed.
    /// Corruption schedules a repair. `read` runs again if the file has been replaced and deleted meanwhile.
    pub fn with_reader<T>(
        &self,
        segment: LogOffset,
        mut read: impl FnMut(&KeptReader) -> Result<T>,
    ) -> Result<Option<T>> {
        loop {
            let table = self.0.table.lock();
            let Some(KeptFile { name, .. }) = table.files.get(&segment).copied() else {
                if segment < table.log_from && !table.pending.contains_key(&segment) {
                    return Ok(None);
                }
                let text = format!("segment {segment} was deleted early, and this member has no copy yet");
                let error = std::io::Error::new(std::io::ErrorKind::NotFound, text);
                return Err(StoreError::io("read", &self.0.dir, error));
            };
            drop(table);
            let opened = self.0.fs.open(&self.path(name), OpenMode::Read);
            match opened.and_then(|file| KeptReader::open(file, name)) {
                Err(error) if error.is_not_found() && !self.0.table.lock().is_current(name) => {}
                reader => {
                    let result = reader.and_then(|reader| read(&reader));
                    return result.map(Some).inspect_err(|error| _ = self.report(error));
                }
            }
        }
    }

    /// Writes a pending file. `check` must read all of it back.
    pub fn write(
        &self,
        name: KeptName,
        fill: impl FnOnce(&mut KeptWriter) -> Result<()>,
        check: impl FnOnce(&KeptReader) -> Result<()>,
    ) -> Result<()> {
        let result = self.create(name, "tmp").and_then(|file| {
            let mut writer = KeptWriter::new(Arc::clone(&self.0.fs), Arc::clone(&file), name);
            let filled = fill(&mut writer).and_then(|()| writer.finish());
            self.commit(&file, name, check, filled)
        });
        if result.as_ref().is_err_and(StoreError::is_no_space) {
            let mut table = self.0.table.lock();
            table.lacks_space |= table.pending.contains_key(&name.segment);
        }
        result
    }

    /// Returns whether files are pending, and the disk was too full for one of them.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        self.0.table.lock().lacks_space
    }

    /// Records whether the group is about to reject sends for lack of disk space.
    pub fn set_about_to_reject(&self, is_about_to_reject: bool) {
        self.0.table.lock().is_about_to_reject = is_about_to_reject;
    }

    /// Returns whether files must be written and indexed at full speed.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        let table = self.0.table.lock();
        table.is_about_to_reject || table.is_awaited || table.closed
    }

    fn create(&self, name: KeptName, extension: &str) -> Result<Arc<dyn File>> {
        create_dir_durably(&*self.0.fs, &self.0.dir)?;
        let path = self.path(name).with_extension(extension);
        // After a failed sync, the pages of the old file may never reach the disk.
        if self.0.fs.exists(&path)? {
            remove_path(&*self.0.fs, &path)?;
        }
        self.0.fs.open(&path, OpenMode::CreateNew)
    }

    /// Syncs, checks and renames a temporary file, and makes it current. Deletes it after any error.
    fn commit(
        &self,
        file: &Arc<dyn File>,
        name: KeptName,
        check: impl FnOnce(&KeptReader) -> Result<()>,
        filled: Result<()>,
    ) -> Result<()> {
        let fs = &*self.0.fs;
        let renamed = filled.and_then(|()| {
            file.sync_all()?;
            let reader = KeptReader::open(Arc::clone(file), name)?;
            check(&reader)?;
            fs.rename(file.path(), &self.path(name)).map(|()| reader.listed())
        });
        let listed = renamed.inspect_err(|_| drop(fs.remove_file(file.path())))?;
        fs.sync_dir(&self.0.dir)?;
        self.update(|table| {
            let is_wanted = table.wanted(name.segment) == Some(name);
            if table.is_current(name) {
                if is_wanted {
                    table.repairs.remove(&name.segment);
                }
                return;
            }
            table.bytes += listed.len - table.obsolete.remove(&name).unwrap_or(0).min(listed.len);
            if is_wanted {
                table.make_current(listed);
            } else {
                table.obsolete.insert(name, listed.len);
            }
        });
        Ok(())
    }

    /// Deletes the replaced files that none of the retained checkpoints lists.
    pub(crate) fn delete_unneeded(&self, lists: &[&KeptList]) -> Result<()> {
        let obsolete = Vec::from_iter(self.0.table.lock().obsolete.keys().copied());
        for name in obsolete.into_iter().filter(|name| lists.iter().all(|list| !list.contains(*name))) {
            self.remove(name)?;
            self.update(|table| table.bytes -= table.obsolete.remove(&name).unwrap_or(0));
        }
        Ok(())
    }

    fn remove(&self, name: KeptName) -> Result<()> {
        [self.path(name), self.index_path(name)].iter().try_for_each(|path| {
            remove_path(&*self.0.fs, path)
                .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
        })
    }

    fn path(&self, name: KeptName) -> PathBuf {
        self.0.dir.join(name.to_string())
    }

    fn index_path(&self, name: KeptName) -> PathBuf {
        self.0.index_dir.join(name.to_string())
    }

    /// Returns a number that changes with every file that becomes pending or unindexed, or `None` once closed.
    #[must_use]
    pub fn version(&self) -> Option<u64> {
        let table = self.0.table.lock();
        (!table.closed).then_some(table.version)
    }

    /// Waits until [`Self::version`] has changed, or for `timeout`.
    pub fn wait(&self, version: u64, timeout: Duration) {
        self.0.changed.wait_while_for(&mut self.0.table.lock(), |table| table.version == version, timeout);
    }

    /// Ends all waits.
    pub fn close(&self) {
        self.update(|table| table.closed = true);
    }
}

/// Fails unless the disk has space to spare after `bytes` more are added to a file that has `written`. A write of the log or the state
/// that finds it full is fatal.
fn check_space(fs: &dyn FileSystem, path: &Path, written: u64, bytes: u64) -> Result<()> {
    let needed = bytes + FREE_BYTES.start + (written / 2).min(FREE_BYTES.end);
    if fs.space(path).is_ok_and(|space| space.size > 0 && space.available < needed) {
        return Err(StoreError::io("write", path, std::io::ErrorKind::StorageFull.into()));
    }
    Ok(())
}

/// Deletes everything in `dir`, if that exists, except the files to `keep`. Returns those.
fn remove_others(
    fs: &dyn FileSystem,
    dir: &Path,
    keep: impl Fn(KeptName) -> bool,
) -> Result<BTreeSet<KeptName>> {
    let mut found = BTreeSet::new();
    for entry in if fs.exists(dir)? { fs.read_dir(dir)? } else { Vec::new() } {
        match KeptName::parse(&entry).filter(|name| keep(*name)) {
            Some(name) => _ = found.insert(name),
            None => remove_path(fs, &dir.join(entry))?,
        }
    }
    Ok(found)
}
