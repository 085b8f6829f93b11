//! `raft/peers`: who the members are, for what has to be asked of them before the log is open (damage, lost state).
//!
//! ```text
//!  crc32c u32 of the rest, little-endian · body of a membership frame (raftmq.cluster.v1.Membership)
//! ```
//! A copy of what the log has, written when the membership changes. It decides nothing: who is asked proves what it sends.
//! So a missing, damaged or old one is no failure; the settings' list stands in for it.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::PathBuf;

use bytes::Bytes;
use mq_store::fs::OpenMode;
use mq_store::{GroupFiles, StoreError};

use crate::config::NodeId;
use crate::membership::codec;
use crate::network::local::Known;
use crate::types::{Members, Node};

/// A longer file is not read.
const BYTES_MAX: u64 = 1 << 20;

/// The members of a membership, as messages are checked against them.
pub(crate) fn known(members: &Members) -> BTreeMap<NodeId, Known> {
    let known = members.nodes().map(|(id, node)| {
        let Node { node, raft_address, store_id, feature_level, .. } = node.clone();
        (*id, Known { node, raft_address, store_id, feature_level })
    });
    known.collect()
}

fn path(files: &GroupFiles) -> PathBuf {
    files.dir().join("raft").join("peers")
}

/// Replaces the file as a whole.
pub(crate) fn save(files: &GroupFiles, members: &Members) -> Result<(), StoreError> {
    let (fs, path) = (files.fs(), path(files));
    let tmp = path.with_extension("tmp");
    let body = codec::encode(members);
    let file = fs.open(&tmp, OpenMode::Create)?;
    file.set_len(0)?;
    file.write_at(&[IoSlice::new(&crc32c::crc32c(&body).to_le_bytes()), IoSlice::new(&body)], 0)?;
    file.sync_all()?;
    fs.rename(&tmp, &path)?;
    fs.sync_dir(&files.dir().join("raft"))
}

/// What the file says; nothing if it cannot be used.
pub(crate) fn load(files: &GroupFiles) -> BTreeMap<NodeId, Known> {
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
        Ok(members) => members.as_ref().map(known).unwrap_or_default(),
        Err(error) => {
            tracing::warn!("the list of members is not read: {error}");
            BTreeMap::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use mq_store::fs::OsFileSystem;

    use super::*;

    #[test]
    fn the_list_comes_back_and_a_bad_one_is_none() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let files = GroupFiles::open(Arc::new(OsFileSystem), dir.path()).expect("opens");
        assert!(load(&files).is_empty());
        let node =
            |name: &str| Node { node: name.into(), raft_address: format!("{name}:1"), ..Node::default() };
        for names in [vec![(1, "b1"), (1007, "a-longer-name")], vec![(1, "b1")]] {
            let nodes: BTreeMap<_, _> = names.iter().map(|(id, name)| (*id, node(name))).collect();
            let members = Members::new(vec![BTreeSet::from([1])], nodes).expect("valid");
            save(&files, &members).expect("written");
            assert_eq!(load(&files), known(&members));
        }
        let file = files.fs().open(&path(&files), OpenMode::ReadWrite).expect("there");
        file.write_at(&[IoSlice::new(&[7])], 9).expect("written");
        assert!(load(&files).is_empty(), "its checksum does not fit");
        file.set_len(2).expect("cut");
        assert!(load(&files).is_empty(), "too short");
    }
}
