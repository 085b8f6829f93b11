//! Writes and reads the records of a group's file.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mq_protocol::backup::{FileDigest, RECORD_BYTES_MAX};
use mq_store::StoreError;

/// Returns the record of `payload`, after adding it to the file's digest.
pub(super) fn encode(payload: &[u8], digest: &mut FileDigest) -> Bytes {
    let record = [&(payload.len() as u32).to_le_bytes(), payload].concat();
    digest.update(&record);
    record.into()
}

/// Opens a regular file and returns its size. Opening a pipe would block.
pub(super) fn open(path: &Path) -> Result<(File, u64), StoreError> {
    let opened = path.metadata().and_then(|found| match found.is_file() {
        true => Ok((File::open(path)?, found.len())),
        false => Err(io::Error::other("not a regular file")),
    });
    opened.map_err(|error| StoreError::io("open", path, error))
}

/// Reads records and hashes what it reads.
pub(super) struct Reader {
    path: PathBuf,
    file: BufReader<File>,
    digest: FileDigest,
    pub offset: u64,
    pub len: u64,
}

impl Reader {
    pub(super) fn open(path: PathBuf) -> Result<Self, StoreError> {
        let (file, len) = open(&path)?;
        Ok(Self { path, file: BufReader::new(file), digest: FileDigest::default(), offset: 0, len })
    }

    /// Returns the next record, which must have at most `max` bytes.
    pub(super) fn record(&mut self, max: u64) -> Result<Bytes, StoreError> {
        let max = max.min(RECORD_BYTES_MAX as u64);
        let len = u64::from(bytes::Buf::get_u32_le(&mut self.read(4)?));
        if !(1..=max).contains(&len) {
            return Err(self.corrupt(format!("a record of 1 to {max} bytes"), len.to_string()));
        }
        self.read(len)
    }

    fn read(&mut self, len: u64) -> Result<Bytes, StoreError> {
        if len > self.len - self.offset {
            return Err(self.corrupt(format!("{len} more bytes"), "the end of the file".to_owned()));
        }
        let mut bytes = vec![0; len as usize];
        self.file.read_exact(&mut bytes).map_err(|error| StoreError::io("read", &self.path, error))?;
        self.digest.update(&bytes);
        self.offset += len;
        Ok(bytes.into())
    }

    pub(super) fn corrupt(&self, expected: impl Into<String>, found: String) -> StoreError {
        StoreError::corrupt(&self.path, self.offset, expected, found)
    }

    /// Reads the rest of the file and returns the digest of all of it.
    pub(super) fn finish(mut self) -> Result<FileDigest, StoreError> {
        while self.offset < self.len {
            self.read((self.len - self.offset).min(1 << 20))?;
        }
        Ok(self.digest)
    }
}
