//! The copy of the users in the data directory. All methods block.
//!
//! ```text
//!  version u16 = 1 · CRC-32C of the rest u32 · GetAclTableResponse with the digest and the table    little-endian
//! ```

use std::io::IoSlice;
use std::path::PathBuf;
use std::sync::Arc;

use mq_protocol::cluster::GetAclTableResponse;
use mq_store::checksum::crc32c;
use mq_store::fs::{OpenMode, replace_file_with};
use mq_store::{FileSystem, Result, StoreError};
use prost::Message;

use super::RESPONSE_BYTES_MAX;

const VERSION: u16 = 1;
/// No broker group's name, and so no group's directory, begins with a dot.
const FILE: &str = ".acl";
const TEMPORARY: &str = ".acl.tmp";

#[derive(Clone, Debug)]
pub(super) struct DiskCopy {
    pub fs: Arc<dyn FileSystem>,
    pub data: PathBuf,
}

impl DiskCopy {
    /// Returns `None` if there is no copy.
    pub(super) fn load(&self) -> Result<Option<GetAclTableResponse>> {
        let path = self.data.join(FILE);
        let file = match self.fs.open(&path, OpenMode::Read) {
            Err(error) if error.is_not_found() => return Ok(None),
            file => file?,
        };
        let corrupt = |expected: &str, found: String| StoreError::corrupt(&path, 0, expected, found);
        // A longer file fails the checksum.
        let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or(usize::MAX).min(RESPONSE_BYTES_MAX)];
        let read = file.read_at(&mut bytes, 0)?;
        let Some((&[v0, v1, checksum @ ..], body)) = bytes[..read].split_first_chunk::<6>() else {
            return Err(corrupt("a header", format!("{read} bytes")));
        };
        let version = u16::from_le_bytes([v0, v1]);
        if version != VERSION {
            return Err(corrupt(&format!("version {VERSION}"), format!("version {version}")));
        }
        if crc32c(body) != u32::from_le_bytes(checksum) {
            return Err(corrupt("a matching checksum", "another".to_owned()));
        }
        let stored = GetAclTableResponse::decode(body).ok().filter(|stored| stored.table.is_some());
        stored.map(Some).ok_or_else(|| corrupt("a table", "other data".to_owned()))
    }

    /// Replaces the copy atomically. Each call writes a new file, so a failed sync is not retried.
    pub(super) fn store(&self, table: &GetAclTableResponse) -> Result<()> {
        let (temporary, body) = (self.data.join(TEMPORARY), table.encode_to_vec());
        let (version, checksum) = (VERSION.to_le_bytes(), crc32c(&body).to_le_bytes());
        self.remove_file(TEMPORARY)?;
        replace_file_with(&*self.fs, &self.data.join(FILE), &temporary, OpenMode::CreatePrivate, |file| {
            file.write_at(&[&version[..], &checksum, &body].map(IoSlice::new), 0)
        })
    }

    /// Deletes the copy, which needs no free space.
    pub(super) fn remove(&self) -> Result<()> {
        self.remove_file(FILE)?;
        self.remove_file(TEMPORARY)?;
        self.fs.sync_dir(&self.data)
    }

    fn remove_file(&self, name: &str) -> Result<()> {
        match self.fs.remove_file(&self.data.join(name)) {
            Err(error) if error.is_not_found() => Ok(()),
            result => result,
        }
    }
}
