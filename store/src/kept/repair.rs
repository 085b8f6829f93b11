//! Finds the kept files that must come from another member, and receives them. A file is the same on all members and
//! verifies itself, so any member's copy will do.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{DIR, KeptFile, KeptFiles, KeptName, check_space};
use crate::error::Result;
use crate::fs::{File, OpenMode};
use crate::snapshot::Manifest;
use crate::{LogOffset, StoreError};

const CHUNK_BYTES: usize = 1 << 20;

/// A file that is being fetched. Dropping it deletes what has arrived.
#[derive(Debug)]
pub struct KeptCopy {
    kept: KeptFiles,
    name: KeptName,
    file: Arc<dyn File>,
    len: u64,
}

impl KeptCopy {
    /// Returns the number of bytes that have arrived.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.len
    }

    /// Appends a chunk. Items are larger in a kept file than in their segment, but not four times as large.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let (len, limit) = (self.len + bytes.len() as u64, 4 * self.kept.0.segment_size);
        if len > limit {
            return Err(StoreError::limit("length of a kept file", len, limit));
        }
        check_space(&*self.kept.0.fs, self.file.path(), self.len, bytes.len() as u64)?;
        self.file.write_at(&[IoSlice::new(bytes)], self.len)?;
        self.len = len;
        Ok(())
    }

    /// Verifies the file and makes it current.
    pub fn finish(self) -> Result<()> {
        let listed = self.kept.file(self.name.segment).filter(|file| file.name == self.name);
        let check = |reader: &super::KeptReader| match listed.filter(|listed| *listed != reader.listed()) {
            Some(listed) => {
                let [expected, found] = [listed, reader.listed()].map(|file| format!("{file:?}"));
                Err(StoreError::corrupt(self.file.path(), 0, expected, found))
            }
            None => reader.visit(&mut |_, _| Ok(())),
        };
        self.kept.commit(&self.file, self.name, check, Ok(()))
    }
}

impl Drop for KeptCopy {
    fn drop(&mut self) {
        drop(self.kept.0.fs.remove_file(self.file.path()));
    }
}

impl KeptFiles {
    /// Schedules a repair if the error shows that a current file is corrupt or missing. Returns whether it is about a kept file.
    pub fn report(&self, error: &StoreError) -> bool {
        let path = match error {
            StoreError::Corrupt { path, .. } | StoreError::StateDamaged { file: path, .. } => path,
            StoreError::Io { path, .. } if error.is_not_found() || error.is_unreadable() => path,
            _ => return false,
        };
        let name = path.strip_prefix(&self.0.dir).ok().and_then(|name| KeptName::parse(name.to_str()?));
        if let Some(name) = name.filter(|name| self.0.table.lock().is_current(*name)) {
            self.request_copy(name.segment, error);
        }
        name.is_some()
    }

    /// Schedules the repair of a segment's file, or the fetch of its pending one, which this member cannot write.
    pub fn request_copy(&self, segment: LogOffset, cause: &StoreError) {
        let mut table = self.0.table.lock();
        if let Some(name) = table.wanted(segment)
            && table.repairs.insert(segment, cause.clone()).is_none()
        {
            tracing::error!(%name, %cause, "a kept file must be fetched from another member");
        }
    }

    /// Returns whether a segment waits for a file from another member.
    #[must_use]
    pub fn needs_repair(&self, segment: LogOffset) -> bool {
        self.0.table.lock().repairs.contains_key(&segment)
    }

    /// Returns whether any segment waits for a file from another member.
    #[must_use]
    pub fn has_repairs(&self) -> bool {
        !self.0.table.lock().repairs.is_empty()
    }

    /// Returns whether a segment's file is pending, and this member cannot write it.
    #[must_use]
    pub fn is_stuck(&self, segment: LogOffset) -> bool {
        let table = self.0.table.lock();
        table.pending.contains_key(&segment) && (table.lacks_space || table.repairs.contains_key(&segment))
    }

    /// Returns how many segments below the start of the log may have needed items that only another member has. Meant for a group
    /// that has not replayed its log yet.
    #[must_use]
    pub fn missing_below(&self, log_start: LogOffset) -> u64 {
        let table = self.0.table.lock();
        let deleted_early = log_start.0.saturating_sub(table.log_from.0) / self.0.segment_size;
        let copied = table.unlisted.keys().map(|name| name.segment).filter(|segment| *segment < log_start);
        (deleted_early + table.repairs.len() as u64).saturating_sub(BTreeSet::from_iter(copied).len() as u64)
    }

    /// Returns the first file from a segment on that must come from another member, and why.
    #[must_use]
    pub fn next_repair(&self, from: LogOffset) -> Option<(KeptName, StoreError)> {
        let table = self.0.table.lock();
        table
            .repairs
            .range(from..)
            .find_map(|(segment, cause)| Some((table.wanted(*segment)?, cause.clone())))
    }

    /// Begins to receive a file.
    pub fn receive(&self, name: KeptName) -> Result<KeptCopy> {
        Ok(KeptCopy { kept: self.clone(), name, file: self.create(name, "copy.tmp")?, len: 0 })
    }

    /// Reads a chunk for another member, which verifies it. The chunk is empty at the end of the file.
    pub fn chunk(&self, name: KeptName, at: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; CHUNK_BYTES];
        let read =
            self.0.fs.open(&self.path(name), OpenMode::Read).and_then(|file| file.read_at(&mut bytes, at));
        bytes.truncate(read.inspect_err(|error| _ = self.report(error))?);
        Ok(bytes)
    }

    /// Frees space for the snapshot of a later state: deletes the files of the segments in which that state needs nothing, and with
    /// `replaced` also those that it has in a later generation. Until this member has caught up, reading them fails.
    pub fn discard_for(&self, manifest: &Manifest, replaced: bool) -> Result<()> {
        let shipped = manifest.files.iter().filter_map(|file| file.path.strip_prefix(DIR).ok()?.to_str());
        let needed = BTreeMap::from_iter(
            shipped.filter_map(KeptName::parse).map(|name| (name.segment, name.generation)),
        );
        let is_unneeded = |name: &KeptName| {
            needed.get(&name.segment).is_none_or(|later| replaced && *later > name.generation)
        };
        let files = Vec::from_iter(
            self.0.table.lock().files.range(..manifest.physical_start()).map(|(_, file)| file.name),
        );
        files.into_iter().filter(is_unneeded).try_for_each(|name| self.remove(name))
    }

    /// Returns the files of the segments that overlap a range, as of the last thinning, and those that are already written.
    pub(crate) fn wanted_within(&self, range: &Range<LogOffset>) -> Vec<(KeptName, Option<KeptFile>)> {
        let table = self.0.table.lock();
        let overlaps =
            |segment: &LogOffset| segment.0 + self.0.segment_size > range.start.0 && *segment < range.end;
        let segments = BTreeSet::from_iter(table.files.keys().chain(table.pending.keys()).copied());
        let names = segments.into_iter().filter(overlaps).filter_map(|segment| table.wanted(segment));
        names
            .map(|name| (name, table.files.get(&name.segment).copied().filter(|file| file.name == name)))
            .collect()
    }

    /// Reads a whole file, waiting up to `timeout` for it to be written or repaired. Returns `None` if it was replaced before that.
    pub(crate) fn verify(&self, name: KeptName, timeout: Duration) -> Result<Option<KeptFile>> {
        let deadline = Instant::now() + timeout;
        loop {
            let version = self.version().ok_or(StoreError::Stopped)?;
            let error = match self.file(name.segment).filter(|file| file.name == name) {
                Some(file) => match self.with_reader(name.segment, |reader| reader.visit(&mut |_, _| Ok(())))
                {
                    Ok(_) => return Ok(Some(file)),
                    Err(error) => error,
                },
                None if self.is_pending(name) => {
                    self.0.table.lock().is_awaited = true;
                    StoreError::io("wait for", &self.path(name), std::io::ErrorKind::TimedOut.into())
                }
                None => return Ok(None),
            };
            self.wait(version, deadline.checked_duration_since(Instant::now()).ok_or(error)?);
        }
    }
}
