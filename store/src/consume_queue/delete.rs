//! Deletes the queue files that no retained checkpoint needs.
//!
//! The writer's lock orders a deletion with appends and rebuilds. It is released while a file's blocks are freed, which
//! waits for the disk and would stall apply.

use parking_lot::MutexGuard;

use super::files::{FileId, file_path, queue_dir, topic_dir};
use super::table::{QueueTable, Table};
use super::truncate::file_numbers;
use super::writer::Writer;
use super::{QueueId, UNITS_PER_FILE};
use crate::checkpoint::QueueRange;
use crate::error::Result;
use crate::fs::{OpenMode, remove_path};

impl QueueTable {
    /// Deletes the files that no retained checkpoint needs. `kept` yields each checkpoint's ranges.
    pub(crate) fn delete_unneeded_files<'a>(
        &self,
        kept: impl Iterator<Item = &'a [QueueRange]>,
    ) -> Result<()> {
        let kept: Vec<&[QueueRange]> = kept.collect();
        let min_needed = |ranges: &[QueueRange], id: QueueId| {
            let at = ranges.binary_search_by_key(&id, |range| range.id).ok()?;
            Some(ranges[at].min.0)
        };
        let mut writer = self.0.writer.lock();
        for id in writer.removed.clone() {
            if kept.iter().all(|ranges| min_needed(ranges, id).is_none()) {
                self.0.delete_queue(&mut writer, id)?;
            }
        }
        for id in writer.trimmed.clone() {
            // A checkpoint that does not list the queue replays it from offset 0, so it needs every file.
            let needed = kept.iter().map(|ranges| min_needed(ranges, id).unwrap_or(0)).min();
            self.0.trim_queue(&mut writer, id, needed.unwrap_or(u64::MAX))?;
            MutexGuard::bump(&mut writer);
        }
        Ok(())
    }
}

impl Table {
    /// Deletes a queue's directory, and its topic's if that becomes empty. Stops if the replay recreates the queue.
    fn delete_queue(&self, writer: &mut MutexGuard<'_, Writer>, id: QueueId) -> Result<()> {
        let (queue, topic) = (queue_dir(&self.root, id), topic_dir(&self.root, id));
        let mut numbers = file_numbers(&*self.fs, &self.root, id).unwrap_or_default();
        while writer.removed.contains(&id) {
            self.files.forget(id);
            writer.unwritten.remove(&id);
            writer.dirty.forget(&self.root, id);
            if let Some(number) = numbers.pop() {
                self.delete_file(writer, FileId { queue: id, number })?;
                continue;
            }
            if self.fs.exists(&queue)? {
                self.fs.remove_dir_all(&queue)?;
            }
            if self.fs.exists(&topic)? && self.fs.read_dir(&topic)?.is_empty() {
                self.fs.remove_dir_all(&topic)?;
                writer.dirty.directories.remove(&topic);
            }
            writer.removed.remove(&id);
        }
        Ok(())
    }

    /// Deletes the files below both `needed` and the queue's minimum, except the last, whose name preserves its offset.
    fn trim_queue(&self, writer: &mut MutexGuard<'_, Writer>, id: QueueId, needed: u64) -> Result<()> {
        let min = self.queue(id).map(|queue| queue.range().0);
        // Before the lock is released, so that a queue that is trimmed meanwhile stays listed.
        if min.is_none_or(|min| min <= needed) {
            writer.trimmed.remove(&id);
        }
        // Without a minimum, the whole queue is being deleted.
        let Some(min) = min else { return Ok(()) };
        let mut numbers = file_numbers(&*self.fs, &self.root, id)?;
        numbers.pop();
        (numbers.into_iter().map(|number| FileId { queue: id, number }))
            .take_while(|file| file.first() + UNITS_PER_FILE <= min.min(needed))
            .try_for_each(|file| self.delete_file(writer, file))
    }

    fn delete_file(&self, writer: &mut MutexGuard<'_, Writer>, id: FileId) -> Result<()> {
        let path = file_path(&self.root, id);
        // An unlinked file keeps its blocks until it is closed.
        let file = self.fs.open(&path, OpenMode::Read);
        self.files.close(id);
        writer.dirty.files.remove(&id);
        remove_path(&*self.fs, &path)?;
        MutexGuard::unlocked_fair(writer, || drop(file));
        Ok(())
    }
}
