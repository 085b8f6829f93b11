//! Test cluster options.

use std::sync::Arc;
use std::time::Duration;

use mq_runtime::clock::Clock;
use mq_store::fs::FileSystem;

use crate::config::{Limits, Timers};

/// Settings of a test cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// Cluster name.
    pub cluster: String,
    /// Segment size in bytes.
    pub segment_size: u64,
    /// Maximum frame size in bytes.
    pub frame_limit: u32,
    /// Timers.
    pub timers: Timers,
    /// Memory and batch limits.
    pub limits: Limits,
    /// File system of each member; defaults to the operating system's.
    pub file_systems: Vec<Arc<dyn FileSystem>>,
    /// Clock of each member; defaults to the system clock.
    pub clocks: Vec<Arc<dyn Clock>>,
    /// If set, members run a [`super::KeptState`] that checkpoints after this many frames; otherwise a
    /// [`super::MapState`].
    pub checkpoint_every: Option<u64>,
    /// Enables openraft's leader restore: a former leader campaigns as soon as it restarts.
    pub leader_restore: bool,
}

impl Options {
    /// Returns the defaults with a leader lease that outlasts a stall of the machine.
    ///
    /// Transfers and fast failover do not wait for the lease. Any other election takes over five seconds.
    #[must_use]
    pub fn steady() -> Self {
        let [election_min, election_max, quorum_loss_probe] = [2, 3, 6].map(Duration::from_secs);
        let timers = Timers { election_min, election_max, quorum_loss_probe, ..Timers::test() };
        Self { timers, ..Self::default() }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cluster: "test".into(),
            segment_size: 1 << 20,
            frame_limit: 64 << 10,
            timers: Timers::test(),
            limits: Limits::default(),
            file_systems: Vec::new(),
            clocks: Vec::new(),
            checkpoint_every: None,
            leader_restore: false,
        }
    }
}
