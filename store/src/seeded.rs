//! Deliberate bugs (feature `seeded-bugs`) that show that the tests catch them. `MQ_BUG=B<n>` selects the bug
//! with discriminant `n`. Without the feature, a server fails to start if the variable is set.

/// The variable that names the bug.
pub const VARIABLE: &str = "MQ_BUG";

/// A seeded bug. At most one is enabled per process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// The leader acknowledges a send before it is committed.
    ConfirmBeforeCommit = 1,
    /// A follower reports unsynced frames as flushed.
    FollowerReportsEarly = 2,
    /// No member syncs the log.
    NobodySyncs = 3,
    /// A vote is written but not synced.
    VoteNotSynced = 4,
    /// A truncation is applied in memory only.
    TruncationInMemory = 8,
    /// A name server serves a linearizable read without a read barrier.
    StaleRead = 9,
    /// A name server checks the expected revision before proposing instead of in apply.
    CompareBeforeProposing = 10,
    /// A committed offset is kept only by the leader.
    OffsetOnlyOnLeader = 11,
    /// An ack succeeds before it is committed.
    AckBeforeCommit = 12,
    /// A message is delivered although an earlier one of its message group is not settled.
    MessageGroupUnlocked = 16,
    /// A later commit or rollback of a transaction overrides the first.
    LaterEndCounts = 18,
    /// Timers of delayed messages are lost on restart.
    TimersInMemory = 19,
    /// Results of native sends are forgotten, so a retry is stored again.
    DuplicatesForgotten = 21,
    /// A new leader counts delivery attempts from the start.
    AttemptsRestart = 22,
    /// A wiped node rejoins under its old id.
    WipedNodeReturns = 24,
    /// A removed or partitioned leader keeps acknowledging without a quorum.
    RemovedNodeConfirms = 25,
    /// Item and frame checksums are not verified on read.
    ChecksumNotVerified = 27,
    /// A failed sync is retried, and its frames are acknowledged if the retry succeeds.
    FailedSyncRetried = 28,
    /// A member that truncated the end of its log votes and campaigns like any other.
    TruncatedMemberVotes = 29,
    /// A recreated topic shows the messages of the deleted one.
    DeletedTopicVisible = 30,
    /// Retention drops messages that its policy keeps.
    RetentionSkipsMessages = 31,
    /// A new leader forgets the queue locks.
    QueueLocksForgotten = 32,
    /// A deposed leader's report replaces a newer route.
    StaleRouteAccepted = 33,
    /// A witness votes for a candidate that lacks entries of its log.
    WitnessVotesBlindly = 34,
    /// A witness acknowledges frames without syncing them.
    WitnessSkipsSync = 35,
}

const ALL: [Bug; 25] = [
    Bug::ConfirmBeforeCommit,
    Bug::FollowerReportsEarly,
    Bug::NobodySyncs,
    Bug::VoteNotSynced,
    Bug::TruncationInMemory,
    Bug::StaleRead,
    Bug::CompareBeforeProposing,
    Bug::OffsetOnlyOnLeader,
    Bug::AckBeforeCommit,
    Bug::MessageGroupUnlocked,
    Bug::LaterEndCounts,
    Bug::TimersInMemory,
    Bug::DuplicatesForgotten,
    Bug::AttemptsRestart,
    Bug::WipedNodeReturns,
    Bug::RemovedNodeConfirms,
    Bug::ChecksumNotVerified,
    Bug::FailedSyncRetried,
    Bug::TruncatedMemberVotes,
    Bug::DeletedTopicVisible,
    Bug::RetentionSkipsMessages,
    Bug::QueueLocksForgotten,
    Bug::StaleRouteAccepted,
    Bug::WitnessVotesBlindly,
    Bug::WitnessSkipsSync,
];

/// A seeded bug in the thinning of the log. It shares its numbers with [`Bug`], which cannot get new variants.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ThinBug {
    /// A segment is deleted once the checkpoints are past it, and not past the command that thinned it.
    SourceDeletedEarly = 40,
    /// A member with a full disk deletes segments of whose kept files only one other member has a copy.
    OneCopySuffices = 41,
    /// A kept file lacks the record of a pointer in the same segment.
    PointerTargetDropped = 42,
    /// Send-backs, dead letters and redrives take a record below the floor for purged.
    FloorHidesRecords = 43,
    /// A record that cannot be read from its kept file counts as purged.
    UnreadableIsPurged = 44,
}

impl ThinBug {
    const ALL: [Self; 5] = [
        Self::SourceDeletedEarly,
        Self::OneCopySuffices,
        Self::PointerTargetDropped,
        Self::FloorHidesRecords,
        Self::UnreadableIsPurged,
    ];

    /// Returns whether this bug is enabled.
    #[must_use]
    #[inline]
    pub fn is_enabled(self) -> bool {
        selection::is_chosen(self as u8)
    }
}

impl Bug {
    /// Parses a value of `MQ_BUG`.
    fn from_name(text: &str) -> Option<Self> {
        ALL.into_iter().find(|bug| text == format!("B{}", *bug as u8))
    }
}

/// Why a server must not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SeededBugError {
    /// This build has no bugs.
    #[error("{VARIABLE}={0} asks for a bug, and this build has none built in; unset it")]
    NotBuiltIn(String),
    /// There is no such bug.
    #[error("{VARIABLE}={0} names no bug")]
    Unknown(String),
}

/// Enables the bug named in the environment. Call it first at startup, and exit on error.
pub fn admit() -> Result<(), SeededBugError> {
    match std::env::var_os(VARIABLE) {
        None => Ok(()),
        Some(text) => enable(&text.to_string_lossy(), cfg!(feature = "seeded-bugs")),
    }
}

#[doc(hidden)]
#[deprecated(note = "use `admit`")]
pub fn admit_none() -> Result<(), SeededBugError> {
    match std::env::var_os(VARIABLE) {
        Some(text) if !cfg!(feature = "seeded-bugs") => {
            Err(SeededBugError::NotBuiltIn(text.to_string_lossy().into_owned()))
        }
        _ => Ok(()),
    }
}

fn enable(text: &str, built_in: bool) -> Result<(), SeededBugError> {
    if !built_in {
        return Err(SeededBugError::NotBuiltIn(text.to_owned()));
    }
    if let Some(bug) = ThinBug::ALL.into_iter().find(|bug| text == format!("B{}", *bug as u8)) {
        tracing::error!(?bug, "{text} is built in; stored data may be lost");
        #[cfg(feature = "seeded-bugs")]
        selection::choose_number(bug as u8);
        return Ok(());
    }
    let bug = Bug::from_name(text).ok_or_else(|| SeededBugError::Unknown(text.to_owned()))?;
    tracing::error!(?bug, "{text} is built in; stored data may be lost");
    #[cfg(feature = "seeded-bugs")]
    choose(bug);
    Ok(())
}

#[cfg(feature = "seeded-bugs")]
mod selection {
    use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

    use super::Bug;

    static CHOSEN: AtomicU8 = AtomicU8::new(0);
    static FOLLOWING: AtomicBool = AtomicBool::new(false);

    /// Enables a bug in this process.
    pub fn choose(bug: Bug) {
        choose_number(bug as u8);
    }

    pub(super) fn choose_number(number: u8) {
        CHOSEN.store(number, Ordering::Relaxed);
    }

    pub(super) fn is_chosen(number: u8) -> bool {
        CHOSEN.load(Ordering::Relaxed) == number
    }

    /// Returns whether this bug is enabled.
    #[must_use]
    pub fn has(bug: Bug) -> bool {
        is_chosen(bug as u8)
    }

    /// Makes every log of the process count as a follower's, for tests without Raft.
    pub fn set_following(following: bool) {
        FOLLOWING.store(following, Ordering::Relaxed);
    }

    /// Returns whether the writer should skip syncing a batch.
    pub(crate) fn skips_sync(log: &crate::commit_log::Shared) -> bool {
        let following = FOLLOWING.load(Ordering::Relaxed) || log.following.load(Ordering::Relaxed);
        let witness = has(Bug::WitnessSkipsSync) && log.files.meta().is_some_and(|meta| meta.witness);
        has(Bug::NobodySyncs) || (has(Bug::FollowerReportsEarly) && following) || witness
    }
}

#[cfg(not(feature = "seeded-bugs"))]
mod selection {
    use super::Bug;

    /// Returns false: this build has no seeded bugs.
    #[must_use]
    #[inline(always)]
    pub const fn has(_: Bug) -> bool {
        false
    }

    #[inline(always)]
    pub(super) const fn is_chosen(_: u8) -> bool {
        false
    }

    /// Does nothing in this build.
    #[inline(always)]
    pub const fn set_following(_: bool) {}

    #[inline(always)]
    pub(crate) const fn skips_sync(_: &crate::commit_log::Shared) -> bool {
        false
    }
}

#[cfg(feature = "seeded-bugs")]
pub use selection::choose;
pub(crate) use selection::skips_sync;
pub use selection::{has, set_following};

#[doc(hidden)]
#[deprecated(note = "use `SeededBugError`")]
pub type Refused = SeededBugError;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_bugs_and_builds_without_the_feature_are_rejected() {
        assert_eq!(enable("B2", false), Err(SeededBugError::NotBuiltIn("B2".into())));
        assert_eq!(enable("", false), Err(SeededBugError::NotBuiltIn(String::new())));
        for text in ["B5", "b2", "", "B2,B3"] {
            assert_eq!(enable(text, true), Err(SeededBugError::Unknown(text.into())));
        }
        assert_eq!(Bug::from_name("B28"), Some(Bug::FailedSyncRetried));
    }
}
