//! The witnesses that a broker or a name server hosts.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use mq_runtime::exit::Exit;
use parking_lot::RwLock;

use super::RaftGroup;
use crate::apply::ApplyError;
use crate::capacity::CapacityCheck;
use crate::config::{Deps, GroupConfig, Limits, MAX_FRAME, Timers};
use crate::error::{Fatal, StartError};
use crate::sections::GroupSection;
use crate::server::transport::Transport;

/// Only a witness that leads reads segments other than its last.
const OPEN_SEGMENTS: usize = 4;

/// The settings and resources of the process that hosts witnesses.
pub struct WitnessHost<'a> {
    /// Name of the cluster.
    pub cluster: &'a str,
    /// Name of the node.
    pub node: &'a str,
    /// Its data directory.
    pub data: &'a Path,
    /// Whether a witness without a directory waits to be added to its group.
    pub join: bool,
    /// The timers, which must be those of the groups.
    pub timers: Timers,
    /// The Raft port.
    pub transport: &'a Arc<Transport>,
    /// `on_fatal` is not called for corruption or a lost directory, which stop only the affected witness.
    pub deps: Deps,
    /// Stops the witnesses from filling the host's disk.
    pub capacity: Arc<dyn CapacityCheck>,
}

/// The witnesses of a process, by group.
#[derive(Debug, Default)]
pub struct Witnesses(RwLock<BTreeMap<String, RaftGroup>>);

impl Witnesses {
    /// File descriptors that one witness needs, including its connections.
    pub const FILES: u64 = 48;

    /// Starts a witness for each of `groups`.
    ///
    /// # Errors
    /// As [`RaftGroup::start`]. The caller must then call [`Self::shutdown`].
    pub async fn start(&self, groups: &[GroupSection], host: WitnessHost<'_>) -> Result<(), StartError> {
        let on_fatal = host.deps.on_fatal.clone();
        let on_fatal = Arc::new(move |fatal: Fatal| match fatal.exit() {
            Exit::Damage | Exit::Identity => {
                tracing::error!(group = fatal.group(), %fatal, "witness stopped; replace it")
            }
            _ => on_fatal(fatal),
        });
        let deps = Deps { on_fatal, ..host.deps.clone() };
        // A witness has its own state machine.
        let no_state =
            Arc::new(|_| Err(ApplyError::Other("this node is not the group's witness".to_owned())));
        for section in groups {
            let config = host.group_config(section);
            match RaftGroup::start(config, host.transport.clone(), deps.clone(), no_state.clone()).await {
                Ok(group) => {
                    group.set_capacity_check(host.capacity.clone());
                    self.0.write().insert(section.name.clone(), group);
                }
                Err(error) if error.exit() == Exit::Damage => {
                    tracing::error!(group = section.name, %error, "witness failed to start; replace it");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the witness of a group.
    #[must_use]
    pub fn named(&self, group: &str) -> Option<RaftGroup> {
        self.0.read().get(group).cloned()
    }

    /// Returns all witnesses that have started.
    #[must_use]
    pub fn all(&self) -> Vec<RaftGroup> {
        self.0.read().values().cloned().collect()
    }

    /// Stops the witnesses gracefully.
    pub async fn shutdown(&self) {
        join_all(self.all().iter().map(RaftGroup::shutdown)).await;
    }

    /// Simulates a process kill.
    #[cfg(feature = "testkit")]
    pub async fn kill(&self) {
        join_all(self.all().iter().map(RaftGroup::kill)).await;
    }
}

impl WitnessHost<'_> {
    fn group_config(&self, section: &GroupSection) -> GroupConfig {
        GroupConfig {
            cluster: self.cluster.to_owned(),
            group: section.name.clone(),
            node_name: self.node.to_owned(),
            members: section.member_configs(),
            join: self.join,
            dir: self.data.join(&section.name),
            // Unused: a witness derives its layout from the identity that a data member proposes.
            segment_size: MAX_FRAME.into(),
            frame_limit: MAX_FRAME,
            timers: self.timers.clone(),
            limits: Limits { open_segments: OPEN_SEGMENTS, ..Limits::default() },
        }
    }
}
