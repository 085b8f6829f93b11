//! Divides the file descriptors between the caches of open files and the connections.

use mq_runtime::open_files;
use mq_store::state::STATE_FILES;

use crate::config::{BrokerConfig, ConfigError};

/// Descriptors for Raft, metrics and probe connections, their listeners, logging and the async runtimes.
/// Under a low limit, they get a quarter of it.
const RESERVED_PER_PROCESS: u64 = 512;
/// Descriptors for a group's identity, index, checkpoints and snapshots in transit.
const RESERVED_PER_GROUP: u64 = 64;
/// A cache does not shrink below this, which is also the minimum of RocksDB.
const CACHE_FILES_MIN: u64 = 20;
const CLIENTS_PER_API_CONNECTION: u32 = 4;
const API_CONNECTIONS_MIN: u32 = 16;

/// Connection limits of the listeners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connections {
    /// Limit of the client port and all remoting connections together.
    pub client: u32,
    /// Limit of the API port.
    pub api: u32,
    /// Total number of descriptors that the process may use.
    pub files: u64,
    /// The open ConsumeQueue files, segments and state files of each group.
    caches: [u32; 3],
}

impl Connections {
    /// Raises the open-file limit and returns the configured limits, reduced to fit it.
    pub fn within_limits(config: &BrokerConfig) -> Result<Self, ConfigError> {
        Self::within(config, open_files::raise())
    }

    /// Sets the sizes of the file caches that these limits assume.
    pub fn resize_caches(&self, config: &mut BrokerConfig) {
        let [queue_files, segment_files, state_files] = self.caches;
        if self.caches != configured_caches(config) {
            tracing::warn!(
                files = self.files,
                queue_files,
                segment_files,
                state_files,
                "open-file limit reduces the file caches"
            );
        }
        (config.limits.queue_files_max, config.limits.segment_files_max) = (queue_files, segment_files);
        mq_store::state::limit_open_files(state_files);
    }

    fn within(config: &BrokerConfig, allowed: u64) -> Result<Self, ConfigError> {
        let limits = &config.limits;
        let files = if limits.open_files_max == 0 { allowed } else { allowed.min(limits.open_files_max) };
        let groups = config.data_groups().count() as u64;
        let listeners = config.remoting.port.len() as u64 * 2;
        let witnesses = mq_raft::Witnesses::FILES * config.witnessed_groups().len() as u64;
        let fixed = RESERVED_PER_PROCESS.min(files / 4) + listeners + witnesses + RESERVED_PER_GROUP * groups;
        let wanted = limits.connections_max + api(limits.connections_max);
        let for_caches = files.saturating_sub(fixed + (files / 4).min(wanted.into()));
        let caches = shrink(configured_caches(config), for_caches / groups.max(1));
        let reserved = fixed + groups * u64::from(caches.iter().sum::<u32>());
        let settings = "the number of broker groups";
        let available = open_files::connections(files, reserved, wanted.into(), settings);
        let available = available.map_err(|problem| ConfigError {
            key: "limits.open_files_max".into(),
            problem: problem.to_string(),
        })?;
        if available >= u64::from(wanted) {
            return Ok(Self {
                client: limits.connections_max,
                api: api(limits.connections_max),
                files,
                caches,
            });
        }
        let available = u32::try_from(available).unwrap_or(u32::MAX);
        let api = available / (CLIENTS_PER_API_CONNECTION + 1);
        let client = available - api;
        tracing::warn!(
            files,
            reserved,
            client,
            api,
            wanted = limits.connections_max,
            "open-file limit allows fewer connections than limits.connections_max"
        );
        Ok(Self { client, api, files, caches })
    }
}

fn configured_caches(config: &BrokerConfig) -> [u32; 3] {
    [config.limits.queue_files_max, config.limits.segment_files_max, STATE_FILES]
}

/// Reduces the caches in proportion until they fit into `budget`, or have their minimum size.
fn shrink(caches: [u32; 3], budget: u64) -> [u32; 3] {
    let total = u64::from(caches.iter().sum::<u32>());
    caches.map(|size| {
        let share = (u64::from(size) * budget.min(total) / total).max(CACHE_FILES_MIN);
        u32::try_from(share).map_or(size, |share| share.min(size))
    })
}

fn api(client: u32) -> u32 {
    (client / CLIENTS_PER_API_CONNECTION).max(API_CONNECTIONS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{BrokerSection, GroupSection};

    fn config(groups: usize) -> BrokerConfig {
        let group = |number| GroupSection { name: format!("g{number}"), members: Vec::new() };
        BrokerConfig {
            broker: BrokerSection { group: (0..groups).map(group).collect() },
            ..BrokerConfig::default()
        }
    }

    #[test]
    fn defaults_need_fewer_than_fourteen_thousand_files() {
        let expected = Connections { client: 10_000, api: 2_500, files: 14_000, caches: [256; 3] };
        assert_eq!(Connections::within(&config(1), 14_000), Ok(expected));
    }

    #[test]
    fn low_limit_reduces_connections_or_prevents_startup() {
        let few = Connections::within(&config(1), 4_096).expect("enough to start");
        assert_eq!((few.client + few.api, few.files), (4_096 - 1_344, 4_096));
        assert!(few.client > 3 * few.api && few.api > 0, "{few:?}");
        let small = Connections::within(&config(3), 1_024).expect("the caches shrink");
        assert_eq!((small.caches, small.client + small.api), ([35; 3], 261));
        let error = Connections::within(&config(6), 1_024).expect_err("too many groups");
        assert_eq!(error.key, "limits.open_files_max");
        let text = error.to_string();
        assert!(text.contains("limit of 1024 is too low: need 1000 for files"), "{text}");
        assert!(text.contains("lower the number of broker groups"), "{text}");
    }

    #[test]
    fn setting_can_lower_but_not_raise_the_system_limit() {
        let mut config = config(1);
        config.limits.open_files_max = 2_000;
        assert_eq!(Connections::within(&config, 1 << 20).expect("enough").files, 2_000);
        assert_eq!(Connections::within(&config, 1_900).expect("enough").files, 1_900);
    }
}
