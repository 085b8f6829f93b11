//! Digests of a snapshot's state, which show that a copy has the same rows.

use std::path::Path;
use std::sync::Arc;

use crate::checkpoint::{checkpoint_dir_name, open_read_only};
use crate::digest::state_parts;
use crate::error::Result;
use crate::{CheckpointPin, DigestPart, FileSystem, State, StoreError};

/// Returns the digest of each family. Blocks while it reads all rows.
pub fn state_digests(state: &dyn State, families: &[&str]) -> Result<Vec<DigestPart>> {
    let mut digests = Err(StoreError::Stopped);
    state.snapshot(&mut |rows| digests = state_parts(rows, families));
    digests
}

/// Like [`state_digests`], for a pinned checkpoint of the group in `dir`. `reader` must differ between concurrent calls.
pub fn checkpoint_digests(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    pin: &CheckpointPin,
    families: &'static [&'static str],
    reader: u64,
) -> Result<Vec<DigestPart>> {
    let dir = dir.join("state");
    // After a crash, the next start deletes it.
    let scratch = dir.join(format!("reader-{reader}.tmp"));
    fs.create_dir_all(&scratch)?;
    let state = open_read_only(fs, &dir.join(checkpoint_dir_name(pin.applied)), &scratch, families);
    let digests = state.and_then(|state| state_digests(&*state, families));
    fs.remove_dir_all(&scratch)?;
    digests
}
