//! The key indexes of kept files. Each member builds its own, in the format of a sealed segment's index.

use std::time::Instant;

use super::{KeptFile, KeptFiles, check_space};
use crate::error::Result;
use crate::fs::create_dir_durably;
use crate::index::file::{self, Header, IndexFile};
use crate::{IndexEntry, ItemRead, LogOffset, StoreError};

/// Adds an entry for each key of the item at an offset.
pub type ItemKeys<'a> = &'a dyn Fn(LogOffset, &ItemRead, &mut Vec<IndexEntry>) -> Result<()>;

impl KeptFiles {
    /// Returns the first segment from `from` on whose file has no key index.
    #[must_use]
    pub fn next_unindexed(&self, from: LogOffset) -> Option<LogOffset> {
        self.0.table.lock().unindexed.range(from..).next().copied()
    }

    /// Builds the key index of a segment's current file.
    pub fn index(&self, segment: LogOffset, keys: ItemKeys<'_>) -> Result<()> {
        let found = self.with_reader(segment, |reader| {
            let mut entries = Vec::new();
            reader.visit(&mut |offset, item| keys(offset, item, &mut entries))?;
            Ok((reader.listed(), entries))
        })?;
        let Some((KeptFile { name, crc, .. }, mut entries)) = found else { return Ok(()) };
        entries.sort_unstable();
        let first = entries.iter().map(|entry| entry.seconds).min().unwrap_or(u32::MAX);
        let last = entries.iter().map(|entry| entry.seconds).max().unwrap_or(0);
        let header = Header {
            segment,
            from: segment,
            to: segment,
            tail: segment,
            chain: crc,
            first,
            last,
            entries: 0,
        };
        create_dir_durably(&*self.0.fs, &self.0.index_dir)?;
        check_space(&*self.0.fs, &self.0.index_dir, 0, size_of_val(entries.as_slice()) as u64)?;
        file::write(&*self.0.fs, &self.index_path(name), header, &mut entries.into_iter().map(Ok))?;
        let is_current = self.update(|table| {
            let is_current = table.is_current(name);
            if is_current {
                table.unindexed.remove(&segment);
            }
            is_current
        });
        // The file may have been deleted before its index was written.
        if is_current { Ok(()) } else { self.0.fs.remove_file(&self.index_path(name)).or(Ok(())) }
    }

    /// Like [`Index::find`](crate::Index::find), for the kept items below `below`.
    pub fn find(
        &self,
        (hash, (first, last)): (u64, (u32, u32)),
        below: LogOffset,
        deadline: Instant,
        visit: &mut dyn FnMut(LogOffset) -> Result<bool>,
    ) -> Result<()> {
        let mut before = below;
        while let Some(file) = self.next_to_search(before, (first, last), deadline)? {
            let segment = file.name.segment;
            let offsets = self.load_index(file).and_then(|index| {
                self.0.table.lock().seconds.insert(segment, (index.header.first, index.header.last));
                index.offsets(&*self.0.fs, hash, &(first..=last))
            });
            match offsets {
                Err(error) if error.is_environmental() => return Err(error),
                Err(error) => self.update(|table| {
                    if table.is_current(file.name) && table.unindexed.insert(segment) {
                        tracing::warn!(%error, "the index of a kept file is corrupt; rebuilding it");
                    }
                }),
                Ok(offsets) => {
                    for offset in offsets.into_iter().rev().filter(|offset| *offset < below) {
                        if !visit(offset)? {
                            return Ok(());
                        }
                    }
                    before = segment;
                }
            }
        }
        Ok(())
    }

    /// Returns the newest file before an offset that may have items of these seconds, once it is indexed.
    fn next_to_search(
        &self,
        before: LogOffset,
        (first, last): (u32, u32),
        deadline: Instant,
    ) -> Result<Option<KeptFile>> {
        let mut table = self.0.table.lock();
        loop {
            let overlaps = |(segment, _): &(&LogOffset, &KeptFile)| {
                table.seconds.get(segment).is_none_or(|(oldest, newest)| *oldest <= last && *newest >= first)
            };
            let Some((&segment, &file)) = table.files.range(..before).rfind(overlaps) else {
                return Ok(None);
            };
            if table.closed || Instant::now() >= deadline {
                let (to, why) = (LogOffset(segment.0 + file.len), ", in a kept file".to_owned());
                return Err(StoreError::NotIndexed { from: segment, to, why });
            }
            if !table.unindexed.contains(&segment) {
                return Ok(Some(file));
            }
            table.is_awaited = true;
            self.0.changed.wait_until(&mut table, deadline);
        }
    }

    fn load_index(&self, file: KeptFile) -> Result<IndexFile> {
        let index = IndexFile::load(&*self.0.fs, &self.index_path(file.name))?;
        match (index.header.segment, index.header.chain) == (file.name.segment, file.crc) {
            true => Ok(index),
            false => Err(StoreError::corrupt(&index.path, 0, "the index of this kept file", "another")),
        }
    }
}
