//! Online backups, and their restore into a new cluster.
//!
//! A group's file in a backup is a recorded snapshot transfer: a series of records, each a
//! little-endian `u32` length and that many bytes.
//!
//! ```text
//! SnapshotPart*     the snapshot's manifest, up to the part marked `complete`
//! chunk*            the segments, as whole frames, and then the files, in the manifest's order
//! ```
//!
//! [`mq_protocol::backup`] defines the manifest of the whole backup, which has the digests of these files.

mod copy;
mod install;
mod records;
mod restore;

pub use copy::{BackupApi, service};
pub use restore::{Detach, Restore};
