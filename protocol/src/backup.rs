//! The manifest of a backup directory, which lists one file per group.
//!
//! ```text
//!  0 "MQBK"
//!  4 version u32        little-endian; also the version of the groups' files
//!  8 BackupManifest     protobuf
//!    SHA-256            of everything before it
//! ```

use std::collections::BTreeSet;

use prost::Message;
use sha2::{Digest, Sha256};

use crate::cluster::{BackupGroup, BackupManifest};

/// File name of the manifest. A directory without it is not a complete backup.
pub const MANIFEST: &str = "MANIFEST";
/// Maximum size of a manifest.
pub const MANIFEST_BYTES_MAX: u64 = 16 << 20;
/// The format that this release writes, and the newest that it reads.
pub const VERSION: u32 = 1;
/// Maximum size of a record in a group's file, which fits the largest frame.
pub const RECORD_BYTES_MAX: usize = 16 << 20;

const MAGIC: &[u8; 4] = b"MQBK";
const NAME_BYTES_MAX: usize = 64;

/// Why a backup cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A later release wrote it.
    #[error("the backup has format version {0}, and this release reads versions up to {VERSION}")]
    Newer(u32),
    /// A file is truncated, altered or malformed.
    #[error("{file} is corrupt: {problem}")]
    Corrupt {
        /// Name of the file.
        file: String,
        /// What is wrong with it.
        problem: String,
    },
}

/// Encodes a manifest.
#[must_use]
pub fn encode(manifest: &BackupManifest) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes(), &manifest.encode_to_vec()].concat();
    bytes.extend(Sha256::digest(&bytes));
    bytes
}

/// Decodes and validates a manifest.
pub fn decode(bytes: &[u8]) -> Result<BackupManifest, BackupError> {
    let corrupt = |problem: &str| BackupError::Corrupt { file: MANIFEST.into(), problem: problem.into() };
    let rest = bytes.strip_prefix(MAGIC).ok_or_else(|| corrupt("it is not a backup's manifest"))?;
    let (version, rest) = rest.split_first_chunk().ok_or_else(|| corrupt("it is truncated"))?;
    let version = u32::from_le_bytes(*version);
    if version > VERSION {
        return Err(BackupError::Newer(version));
    }
    let (body, digest) = rest.split_last_chunk::<32>().ok_or_else(|| corrupt("it is truncated"))?;
    if Sha256::digest(&bytes[..bytes.len() - digest.len()])[..] != digest[..] {
        return Err(corrupt("its SHA-256 does not match"));
    }
    let manifest = BackupManifest::decode(body).map_err(|error| corrupt(&error.to_string()))?;
    if manifest.groups.is_empty() {
        return Err(corrupt("it lists no group"));
    }
    let mut files = BTreeSet::new();
    for group in &manifest.groups {
        let file = file_name(&group.name, group.name_servers).map_err(|problem| corrupt(&problem))?;
        if !files.insert(file) {
            return Err(corrupt(&format!("it lists group {} twice", group.name)));
        }
        if !(1..=group.segment_size).contains(&group.frame_limit.into()) {
            let BackupGroup { name, segment_size, frame_limit, .. } = group;
            return Err(corrupt(&format!(
                "{name} has frame limit {frame_limit} and segment size {segment_size}"
            )));
        }
    }
    Ok(manifest)
}

/// Returns the name of a group's file. Fails for a group name that could lead out of the backup's directory.
pub fn file_name(group: &str, name_servers: bool) -> Result<String, String> {
    if name_servers {
        return Ok("name-servers.snapshot".to_owned());
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if !(1..=NAME_BYTES_MAX).contains(&group.len()) || !group.chars().all(allowed) || group.starts_with('.') {
        return Err(format!("{group:.80?} is not the name of a broker group"));
    }
    Ok(format!("group-{group}.snapshot"))
}

/// Measures and hashes a group's file.
#[derive(Clone, Debug, Default)]
pub struct FileDigest {
    bytes: u64,
    hash: Sha256,
}

impl FileDigest {
    /// Adds the next bytes of the file.
    pub fn update(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.hash.update(bytes);
    }

    /// Returns the size and the SHA-256.
    #[must_use]
    pub fn finish(self) -> (u64, Vec<u8>) {
        (self.bytes, self.hash.finalize().to_vec())
    }

    /// Compares the whole file with its description.
    pub fn check(self, group: &BackupGroup) -> Result<(), BackupError> {
        let (bytes, sha256) = self.finish();
        check_size(group, bytes)?;
        if sha256 == group.sha256 {
            return Ok(());
        }
        let (found, expected) = (hex::encode(sha256), hex::encode(&group.sha256));
        Err(corrupt_file(group, format!("its SHA-256 is {found}, expected {expected}")))
    }
}

/// Compares the size of a group's file with its description.
pub fn check_size(group: &BackupGroup, bytes: u64) -> Result<(), BackupError> {
    match bytes == group.bytes {
        true => Ok(()),
        false => Err(corrupt_file(group, format!("it has {bytes} bytes, expected {}", group.bytes))),
    }
}

/// Returns the error for a problem in a group's file.
#[must_use]
pub fn corrupt_file(group: &BackupGroup, problem: String) -> BackupError {
    let file = file_name(&group.name, group.name_servers).unwrap_or_else(|_| "a group's file".to_owned());
    BackupError::Corrupt { file, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(names: &[&str]) -> BackupManifest {
        let group = |name: &&str| BackupGroup {
            name: (*name).to_owned(),
            segment_size: 64,
            frame_limit: 8,
            ..BackupGroup::default()
        };
        BackupManifest { started_ms: 7, groups: names.iter().map(group).collect() }
    }

    #[test]
    fn manifest_round_trips_and_detects_any_change() {
        let bytes = encode(&manifest(&["a", "b"]));
        assert_eq!(decode(&bytes), Ok(manifest(&["a", "b"])));
        for at in 0..bytes.len() {
            let mut altered = bytes.clone();
            altered[at] ^= 1;
            decode(&altered).expect_err("altered");
            decode(&bytes[..at]).expect_err("truncated");
        }
        assert_eq!(decode(b"MQBK\x02\0\0\0"), Err(BackupError::Newer(2)));
    }

    #[test]
    fn names_must_be_unique_file_names() {
        for names in [&["../a"][..], &["/a"], &["a/b"], &[".."], &[""], &["a", "a"], &[]] {
            decode(&encode(&manifest(names))).expect_err("invalid");
        }
    }
}
