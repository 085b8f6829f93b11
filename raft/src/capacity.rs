//! Capacity checks before proposals and appends, so that a full disk causes a rejection instead of a failed
//! write.

use std::fmt;

use crate::error::ProposeError;

/// A resource limit was exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CapacityExceeded {
    /// Name of the resource, or without a limit, the whole cause.
    pub what: &'static str,
    /// Its current value.
    pub value: u64,
    /// Its limit, or 0 if the cause is not a limit.
    pub limit: u64,
}

impl CapacityExceeded {
    /// Checks that `needed` bytes fit into the `available` free space.
    ///
    /// # Errors
    /// Reports the shortfall in bytes.
    pub fn unless_free(needed: u64, available: u64) -> Result<(), Self> {
        let missing = needed.saturating_sub(available);
        match missing {
            0 => Ok(()),
            value => Err(Self { what: "the disk is full", value, limit: 0 }),
        }
    }
}

impl fmt::Display for CapacityExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { what, limit: 0, .. } => f.write_str(what),
            Self { what, value, limit } => write!(f, "{what} reached {value}; the limit is {limit}"),
        }
    }
}

impl From<CapacityExceeded> for ProposeError {
    fn from(CapacityExceeded { what, value, limit }: CapacityExceeded) -> Self {
        Self::Busy { what, value, limit }
    }
}

/// Reports whether this node can accept more data. Called on the hot path, so it must not do I/O.
pub trait CapacityCheck: Send + Sync + 'static {
    /// Checks whether this node may propose as the leader.
    ///
    /// # Errors
    /// A limit is exceeded; nothing is proposed.
    fn propose(&self) -> Result<(), CapacityExceeded>;

    /// Checks whether this node may append the leader's entries. Should be more lenient than
    /// [`CapacityCheck::propose`], because commands that free space are replicated too.
    ///
    /// # Errors
    /// A limit is exceeded. The leader retries later, and this node continues to vote and follow.
    fn append(&self) -> Result<(), CapacityExceeded>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limit_that_was_reached_is_named() {
        let full = CapacityExceeded::unless_free(2, 1).expect_err("one byte short");
        assert_eq!(ProposeError::from(full).to_string(), "busy: the disk is full");
        let limited = ProposeError::Busy { what: "unflushed bytes", value: 3, limit: 2 };
        assert_eq!(limited.to_string(), "busy: unflushed bytes reached 3; the limit is 2");
    }
}
