//! Bugs that can be built in on purpose (feature `seeded-bugs`), to show that the tests find them. A build without the
//! feature has none of them and refuses to start when `MQ_BUG` asks for one.

/// The variable that names the bug.
pub const VARIABLE: &str = "MQ_BUG";

/// What can be built in. The servers of one process have at most one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// B1: a leader confirms a send as soon as it is on its way into the log, before it is committed.
    ConfirmBeforeCommit = 1,
    /// B2: a follower reports frames as flushed that it only wrote.
    FollowerReportsEarly = 2,
    /// B3: nobody syncs the log.
    NobodySyncs = 3,
    /// B4: a vote is written, but not synced.
    VoteNotSynced = 4,
    /// B8: a truncation is done in memory only.
    TruncationInMemory = 8,
    /// B18: a later end of a transaction takes the place of the first one.
    LaterEndCounts = 18,
    /// B19: timers of delayed messages live in memory only and go with the process.
    TimersInMemory = 19,
    /// B24: a node that was wiped takes part again under its old id.
    WipedNodeReturns = 24,
    /// B25: a leader without a majority, because it was removed or is cut off, goes on confirming in its term.
    RemovedNodeConfirms = 25,
    /// B27: checksums of items and frames are not looked at when they are read.
    ChecksumNotVerified = 27,
    /// B28: a failed sync is tried again, and its frames are confirmed when the second try succeeds.
    FailedSyncRetried = 28,
    /// B29: a member that truncated the end of its log votes and campaigns like any other.
    TruncatedMemberVotes = 29,
}

const ALL: [Bug; 12] = [
    Bug::ConfirmBeforeCommit,
    Bug::FollowerReportsEarly,
    Bug::NobodySyncs,
    Bug::VoteNotSynced,
    Bug::TruncationInMemory,
    Bug::LaterEndCounts,
    Bug::TimersInMemory,
    Bug::WipedNodeReturns,
    Bug::RemovedNodeConfirms,
    Bug::ChecksumNotVerified,
    Bug::FailedSyncRetried,
    Bug::TruncatedMemberVotes,
];

impl Bug {
    /// The bug that a text like `B2` names.
    fn named(text: &str) -> Option<Self> {
        ALL.into_iter().find(|bug| text == format!("B{}", *bug as u8))
    }
}

/// Why a server must not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// This build has no bugs.
    #[error("{VARIABLE}={0} asks for a bug, and this build has none built in; unset it")]
    NotBuiltIn(String),
    /// There is no such bug.
    #[error("{VARIABLE}={0} names no bug")]
    Unknown(String),
}

/// Looks at the environment once, before anything else: an error must end the process.
pub fn admit() -> Result<(), Refused> {
    match std::env::var_os(VARIABLE) {
        None => Ok(()),
        Some(text) => take(&text.to_string_lossy(), cfg!(feature = "seeded-bugs")),
    }
}

/// Like [`admit`], for a server whose bugs nobody looks for: it has none, whatever the variable says.
pub fn admit_none() -> Result<(), Refused> {
    match std::env::var_os(VARIABLE) {
        Some(text) if !cfg!(feature = "seeded-bugs") => {
            Err(Refused::NotBuiltIn(text.to_string_lossy().into_owned()))
        }
        _ => Ok(()),
    }
}

fn take(text: &str, built_in: bool) -> Result<(), Refused> {
    if !built_in {
        return Err(Refused::NotBuiltIn(text.to_owned()));
    }
    let bug = Bug::named(text).ok_or_else(|| Refused::Unknown(text.to_owned()))?;
    tracing::error!("{text} is built in: {bug:?}. Whatever is stored here may be lost");
    #[cfg(feature = "seeded-bugs")]
    choose(bug);
    Ok(())
}

#[cfg(feature = "seeded-bugs")]
mod chosen {
    use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

    use super::Bug;

    static CHOSEN: AtomicU8 = AtomicU8::new(0);
    static FOLLOWING: AtomicBool = AtomicBool::new(false);

    /// Builds a bug into this process.
    pub fn choose(bug: Bug) {
        CHOSEN.store(bug as u8, Ordering::Relaxed);
    }

    /// True if this bug is built in.
    #[must_use]
    pub fn has(bug: Bug) -> bool {
        CHOSEN.load(Ordering::Relaxed) == bug as u8
    }

    /// The frames that are appended now came from another member.
    pub fn set_following(following: bool) {
        FOLLOWING.store(following, Ordering::Relaxed);
    }

    /// The writer leaves the sync of a batch out.
    pub(crate) fn skips_sync() -> bool {
        let following = FOLLOWING.load(Ordering::Relaxed);
        has(Bug::NobodySyncs) || (has(Bug::FollowerReportsEarly) && following)
    }
}

#[cfg(not(feature = "seeded-bugs"))]
mod chosen {
    use super::Bug;

    /// True if this bug is built in: never in this build.
    #[must_use]
    #[inline(always)]
    pub const fn has(_: Bug) -> bool {
        false
    }

    /// Of interest to a bug only.
    #[inline(always)]
    pub const fn set_following(_: bool) {}

    #[inline(always)]
    pub(crate) const fn skips_sync() -> bool {
        false
    }
}

#[cfg(feature = "seeded-bugs")]
pub use chosen::choose;
pub(crate) use chosen::skips_sync;
pub use chosen::{has, set_following};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shipped_build_refuses_every_bug_and_an_unknown_one_is_none() {
        assert_eq!(take("B2", false), Err(Refused::NotBuiltIn("B2".into())));
        assert_eq!(take("", false), Err(Refused::NotBuiltIn(String::new())));
        for text in ["B5", "b2", "", "B2,B3"] {
            assert_eq!(take(text, true), Err(Refused::Unknown(text.into())));
        }
        assert_eq!(Bug::named("B28"), Some(Bug::FailedSyncRetried));
    }
}
