//! The settings of a run. Small limits make rare paths common.

use std::time::Duration;

use mq_raft::{Limits, Role, Timers};

use crate::random::{one_in, pick};

pub const FRAME_LIMIT: u32 = 8 << 10;

#[derive(Clone, Copy, Debug)]
pub enum Layout {
    Three,
    Five,
    Pair,
}

impl Layout {
    pub fn roles(self) -> &'static [Role] {
        match self {
            Self::Three => &[Role::Data; 3],
            Self::Five => &[Role::Data; 5],
            Self::Pair => &[Role::Data, Role::Data, Role::Witness],
        }
    }
}

#[derive(Debug)]
pub struct Settings {
    pub layout: Layout,
    pub timers: Timers,
    pub limits: Limits,
    pub segment_size: u64,
    pub checkpoint_frames: u64,
    /// Retention keeps this many entries.
    pub retained_frames: u64,
    /// Writers on each node.
    pub writers: usize,
    /// Whether faults also follow truncations, elections, snapshots and membership changes at once.
    pub targeted_faults: bool,
    // The following are maximums.
    pub write_interval: Duration,
    pub fault_interval: Duration,
    pub network_latency: Duration,
    pub sync_time: Duration,
    pub cpu_delay: Duration,
}

impl Settings {
    pub fn draw() -> Self {
        Self {
            layout: pick([Layout::Three, Layout::Three, Layout::Five, Layout::Pair, Layout::Pair]),
            timers: pick([Timers::lan(), Timers::lan(), Timers::lan(), Timers::test(), Timers::wan()]),
            limits: if one_in(3) { Limits::default() } else { small_limits() },
            segment_size: pick([8 << 10, 8 << 10, 32 << 10, 1 << 20]),
            checkpoint_frames: pick([20, 100, u64::MAX]),
            retained_frames: pick([5, 50, u64::MAX]),
            writers: pick([1, 2, 4]),
            targeted_faults: !one_in(3),
            write_interval: Duration::from_millis(pick([200, 1_000, 2_000])),
            fault_interval: Duration::from_millis(pick([1_000, 2_000, 5_000])),
            network_latency: Duration::from_micros(pick([100, 1_000, 15_000])),
            sync_time: Duration::from_micros(pick([200, 3_000, 20_000])),
            cpu_delay: Duration::from_millis(pick([0, 2, 20])),
        }
    }
}

fn small_limits() -> Limits {
    let default = Limits::default();
    Limits {
        uncommitted_bytes: pick([16 << 10, default.uncommitted_bytes]),
        unflushed_bytes: pick([16 << 10, default.unflushed_bytes]),
        apply_lag: pick([16, default.apply_lag]),
        batch_items: pick([1, default.batch_items]),
        read_bytes: pick([1 << 10, default.read_bytes]),
        append_window: pick([1, default.append_window]),
        follower_bytes: pick([4 << 10, default.follower_bytes]),
        ring_bytes: pick([1 << 10, default.ring_bytes]),
        open_segments: pick([2, default.open_segments]),
        write_batch_bytes: pick([FRAME_LIMIT as usize, default.write_batch_bytes]),
        snapshot_bytes_per_second: pick([256 << 10, default.snapshot_bytes_per_second]),
        repair_bytes: pick([2 << 10, default.repair_bytes]),
        ..default
    }
}
