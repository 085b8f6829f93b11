//! State shared by all simulated processes on one disk.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Condvar;

use super::Failure;
use super::disk::Disk;

/// Input/output error of the system.
pub(super) const EIO: i32 = 5;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) disk: Disk,
    /// Number of processes that were killed; handles of an older one are dead.
    pub(super) generation: u64,
    pub(super) calls: u64,
    pub(super) reads: u64,
    pub(super) failure: Option<Failure>,
    /// Blocks that cannot be read, by inode and number.
    pub(super) bad: BTreeSet<(usize, u64)>,
    pub(super) locks: Vec<(PathBuf, u64)>,
    /// Syncs wait while this is set.
    pub(super) stalled: bool,
    /// How many of them do.
    pub(super) stalled_syncs: usize,
    pub(super) stall_ended: Arc<Condvar>,
}

/// The effect of a failing operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Nothing,
    All,
}

impl State {
    pub(super) fn release(&mut self) {
        self.stalled = false;
        self.stall_ended.notify_all();
    }

    pub(super) fn alive(&self, generation: u64) -> io::Result<()> {
        if generation == self.generation { Ok(()) } else { Err(io::Error::other("this process is dead")) }
    }

    pub(super) fn fails_read(&mut self) -> io::Result<()> {
        let call = self.reads;
        self.reads += 1;
        match self.failure {
            Some(Failure::Read(at)) if at == call => Err(io::Error::from_raw_os_error(EIO)),
            Some(Failure::ReadForEver(at)) if at <= call => Err(io::Error::from_raw_os_error(EIO)),
            _ => Ok(()),
        }
    }

    pub(super) fn fails(&mut self, write: bool) -> io::Result<Option<Effect>> {
        let call = self.calls;
        self.calls += 1;
        Ok(match self.failure {
            Some(Failure::Once(at) | Failure::LostSync(at)) if at == call => Some(Effect::Nothing),
            Some(Failure::ForEver(at)) if at == call && write => Some(Effect::All),
            Some(Failure::ForEver(at)) if at <= call => Some(Effect::Nothing),
            _ => None,
        })
    }
}
