//! Queues and their files, after the table.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Table;
use crate::StoreError;
use crate::consume_queue::QueueId;
use crate::consume_queue::files::{FileId, byte_of, file_path, queue_dir, topic_dir};
use crate::consume_queue::queue::Queue;
use crate::consume_queue::writer::Writer;

impl Table {
    pub fn queue(&self, id: QueueId) -> Option<Arc<Queue>> {
        self.queues.read().get(&id).cloned()
    }

    pub(super) fn queue_for_append(
        &self,
        writer: &mut Writer,
        id: QueueId,
    ) -> Result<Arc<Queue>, StoreError> {
        if let Some(queue) = self.queue(id) {
            return Ok(queue);
        }
        // A queue created after the checkpoint is hidden at restart and recreated by replay. Its files are
        // overwritten, and stale bytes after the new units are never read.
        writer.removed.remove(&id);
        let queue = Arc::new(Queue::new(id, 0, 0));
        self.queues.write().insert(id, queue.clone());
        Ok(queue)
    }

    /// Deletes a queue's directory, and its topic's if that becomes empty.
    pub(super) fn delete_files(&self, writer: &mut Writer, id: QueueId) -> Result<(), StoreError> {
        self.files.forget(id);
        writer.dirty.forget(&self.root, id);
        let (queue, topic) = (queue_dir(&self.root, id), topic_dir(&self.root, id));
        if self.fs.exists(&queue)? {
            self.fs.remove_dir_all(&queue)?;
        }
        if self.fs.exists(&topic)? && self.fs.read_dir(&topic)?.is_empty() {
            self.fs.remove_dir_all(&topic)?;
            writer.dirty.directories.remove(&topic);
        }
        Ok(())
    }

    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub fn read_exact(&self, id: FileId, start: u64, bytes: &mut [u8]) -> Result<(), StoreError> {
        let file = self.files.get(id, false)?;
        let read = file.read_at(bytes, start)?;
        if read == bytes.len() {
            return Ok(());
        }
        let (expected, found) = (start + bytes.len() as u64, start + read as u64);
        let expected = format!("{expected} bytes of published units");
        Err(StoreError::corrupt(&file_path(&self.root, id), found, expected, format!("{found} bytes")))
    }

    /// Builds the corruption error for a queue that disagrees with the log about its next offset.
    pub(super) fn hole(&self, id: QueueId, next: u64, at: u64) -> StoreError {
        let path = file_path(&self.root, FileId::containing(id, next));
        StoreError::corrupt(&path, byte_of(next), format!("unit {next}"), format!("unit {at}"))
    }
}
