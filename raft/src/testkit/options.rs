//! Test cluster options.

use std::sync::Arc;

use mq_runtime::clock::Clock;
use mq_store::fs::FileSystem;

use crate::config::{Limits, Timers};

/// Settings of a test cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// Cluster name.
    pub cluster: String,
    /// Bytes of a segment.
    pub segment_size: u64,
    /// Largest frame.
    pub frame_limit: u32,
    /// Timers.
    pub timers: Timers,
    /// Bounds.
    pub limits: Limits,
    /// File layers by member; the system's where none is given.
    pub file_systems: Vec<Arc<dyn FileSystem>>,
    /// Clocks by member; the system's where none is given.
    pub clocks: Vec<Arc<dyn Clock>>,
    /// States are [`super::KeptState`]s with a checkpoint every so many frames; else [`super::MapState`]s.
    pub checkpoint_every: Option<u64>,
    /// Enables openraft's leader restore, for the test that shows it to lose data.
    pub leader_restore: bool,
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
