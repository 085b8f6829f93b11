//! Exit codes of the servers.

use std::process::ExitCode;

/// The reason a server process exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// A requested shutdown.
    Done,
    /// A failure without a more specific code.
    Failed,
    /// Invalid arguments or settings.
    Config,
    /// A write or sync failed. Check the disk before restarting.
    Disk,
    /// Corrupt data or a diverged replica.
    Damage,
    /// The data directory belongs to another cluster, group or node, or was wiped.
    Identity,
}

impl Exit {
    /// Returns the process exit code.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Config => 2,
            Self::Disk => 70,
            Self::Damage => 71,
            Self::Identity => 72,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_never_change() {
        let all = [Exit::Done, Exit::Failed, Exit::Config, Exit::Disk, Exit::Damage, Exit::Identity];
        assert_eq!(all.map(Exit::code), [0, 1, 2, 70, 71, 72]);
    }
}
