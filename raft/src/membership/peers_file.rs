//! The `raft/peers` file: the members to contact for a repair before the log can be opened.
//!
//! ```text
//!  crc32c u32 of the rest, little-endian · body of a membership frame (raftmq.cluster.v1.Membership)
//! ```
//! It caches the membership in the log and is rewritten when that changes. It is not authoritative, because
//! all fetched data is verified. A missing, corrupt or stale file is therefore not an error; the configured
//! member list is the fallback.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use mq_store::fs::{OpenMode, replace_file};
use mq_store::{GroupFiles, StoreError};

use crate::config::NodeId;
use crate::membership::codec;
use crate::network::local::KnownMember;
use crate::types::{Members, Node};

/// Larger files are ignored.
const BYTES_MAX: u64 = 1 << 20;

/// Returns the member records that message headers are checked against.
pub(crate) fn known_members(members: &Members) -> BTreeMap<NodeId, KnownMember> {
    let known = members.nodes().map(|(id, node)| {
        let Node { node, raft_address, store_id, feature_level, role, .. } = node.clone();
        (*id, KnownMember { node, raft_address, store_id, feature_level, role })
    });
    known.collect()
}

fn path(files: &GroupFiles) -> PathBuf {
    files.dir().join("raft").join("peers")
}

/// Replaces the file atomically.
pub(crate) fn save(files: &GroupFiles, members: &Members) -> Result<(), StoreError> {
    let body = codec::encode(members);
    replace_file(&**files.fs(), &path(files), &[&crc32c::crc32c(&body).to_le_bytes()[..], &body[..]].concat())
}

/// Reads the file. Returns an empty map if it is unusable.
pub(crate) fn load(files: &GroupFiles) -> BTreeMap<NodeId, KnownMember> {
    let read = || -> Result<Option<Members>, StoreError> {
        let (fs, path) = (files.fs(), path(files));
        if !fs.exists(&path)? || fs.len(&path)? > BYTES_MAX {
            return Ok(None);
        }
        let file = fs.open(&path, OpenMode::Read)?;
        let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or(0)];
        let read = file.read_at(&mut bytes, 0)?;
        bytes.truncate(read);
        let Some((crc, body)) = bytes.split_first_chunk::<4>() else { return Ok(None) };
        if u32::from_le_bytes(*crc) != crc32c::crc32c(body) {
            return Ok(None);
        }
        Ok(codec::decode(&Bytes::copy_from_slice(body)).ok())
    };
    match read() {
        Ok(members) => members.as_ref().map(known_members).unwrap_or_default(),
        Err(error) => {
            tracing::warn!(%error, "failed to read the peers file");
            BTreeMap::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use std::collections::BTreeSet;
    use std::sync::Arc;

    use mq_store::fs::OsFileSystem;

    use super::*;

    #[test]
    fn round_trips_and_ignores_corrupt_file() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let files = GroupFiles::open(Arc::new(OsFileSystem), dir.path()).expect("opens");
        assert!(load(&files).is_empty());
        let node =
            |name: &str| Node { node: name.into(), raft_address: format!("{name}:1"), ..Node::default() };
        for names in [vec![(1, "b1"), (1007, "a-longer-name")], vec![(1, "b1")]] {
            let nodes: BTreeMap<_, _> = names.iter().map(|(id, name)| (*id, node(name))).collect();
            let members = Members::new(vec![BTreeSet::from([1])], nodes).expect("valid");
            save(&files, &members).expect("written");
            assert_eq!(load(&files), known_members(&members));
        }
        let file = files.fs().open(&path(&files), OpenMode::ReadWrite).expect("there");
        file.write_at(&[IoSlice::new(&[7])], 9).expect("written");
        assert!(load(&files).is_empty(), "checksum mismatch");
        file.set_len(2).expect("truncated");
        assert!(load(&files).is_empty(), "too short");
    }
}
