//! Room for what a node is to take in: asked before anything is proposed or appended, so that a full disk is an answer and
//! not a failed write.

use crate::error::ProposeError;

/// What is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRoom {
    /// What there is too much, or too little, of.
    pub what: &'static str,
    /// How much.
    pub value: u64,
    /// How much there may be.
    pub limit: u64,
}

impl NoRoom {
    /// Whether so many bytes are free on a disk.
    ///
    /// # Errors
    /// How many are missing.
    pub fn unless_free(needed: u64, available: u64) -> Result<(), Self> {
        let missing = needed.saturating_sub(available);
        match missing {
            0 => Ok(()),
            value => Err(Self { what: "bytes that are missing on the disk", value, limit: 0 }),
        }
    }
}

impl From<NoRoom> for ProposeError {
    fn from(NoRoom { what, value, limit }: NoRoom) -> Self {
        Self::Busy { what, value, limit }
    }
}

/// Asked often: an implementation must answer from memory.
pub trait Room: Send + Sync + 'static {
    /// Whether this node, as the leader, may propose.
    ///
    /// # Errors
    /// What is short; nothing is proposed then.
    fn propose(&self) -> Result<(), NoRoom>;

    /// Whether this node may append what its leader sends. Should hold longer than [`Room::propose`]: what makes room comes
    /// through the log, too.
    ///
    /// # Errors
    /// What is short; the leader tries again later, this node goes on voting and following.
    fn append(&self) -> Result<(), NoRoom>;
}
