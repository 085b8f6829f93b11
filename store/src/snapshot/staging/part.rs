//! A part of a snapshot that comes in chunks.

use std::io::IoSlice;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use crate::commit_log::SegmentWriter;
use crate::error::Result;
use crate::fs::File;

/// Writes a fetched file.
#[derive(Debug)]
pub struct FileWriter {
    pub(super) file: Arc<dyn File>,
    pub(super) path: PathBuf,
    pub(super) at: u64,
    pub(super) crc: u32,
}

/// Appends the chunks of one part. Durable after [`super::Staging::finish_file`] or
/// [`super::Staging::finish_segment`].
pub trait PartWriter: Send + 'static {
    /// Returns the next write position: a file offset, or a log offset for a segment.
    fn at(&self) -> u64;

    /// Appends bytes, frames of a segment checked.
    ///
    /// # Errors
    /// The write failed, or these are not the frames that follow.
    fn write(&mut self, bytes: &Bytes) -> Result<()>;
}

impl PartWriter for FileWriter {
    fn at(&self) -> u64 {
        self.at
    }

    fn write(&mut self, bytes: &Bytes) -> Result<()> {
        self.file.write_at(&[IoSlice::new(bytes)], self.at)?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.at += bytes.len() as u64;
        Ok(())
    }
}

impl PartWriter for SegmentWriter {
    fn at(&self) -> u64 {
        self.end().0
    }

    fn write(&mut self, bytes: &Bytes) -> Result<()> {
        SegmentWriter::write(self, bytes)
    }
}
