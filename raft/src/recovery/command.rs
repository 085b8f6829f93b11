//! The servers' `force-recover` command.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mq_node::tls::{NodeTls, NodeTlsSection};
use mq_protocol::cluster as wire;
use mq_protocol::feature_level::LATEST;
use mq_runtime::random::Random;
use mq_store::{DataLock, FileSystem, OsFileSystem, StoreError};

use super::{Origin, PROBE_TIMEOUT, Recovery, fence};
use crate::apply::MakeApply;
use crate::config::GroupConfig;
use crate::network::local::{Local, Uuid};
use crate::network::peers::Peers;

/// A request to recover groups of one stopped node.
pub struct ForceRecover<'a> {
    /// The node's data directory.
    pub data: &'a Path,
    /// For asking the other members whether they run.
    pub tls: &'a NodeTlsSection,
    /// The groups to recover.
    pub groups: Vec<GroupConfig>,
    /// Opens a group's state.
    pub make_apply: MakeApply,
    /// What a lost entry means for users.
    pub consequences: &'a str,
    /// Recover; otherwise only print what may be lost.
    pub confirmed: bool,
}

impl std::fmt::Debug for ForceRecover<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ForceRecover").field("data", &self.data).finish_non_exhaustive()
    }
}

impl ForceRecover<'_> {
    /// Prints what each group may lose and, if confirmed, recovers them. No group is recovered unless all can be.
    ///
    /// # Errors
    /// Fails if the recovery is not confirmed, if this node or another member runs, or if a group does not open.
    pub fn run(self) -> Result<(), Box<dyn Error>> {
        let fs: Arc<dyn FileSystem> = Arc::new(OsFileSystem);
        check_owner(self.data)?;
        let _lock = DataLock::acquire(&*fs, self.data).map_err(|error| match error {
            StoreError::Locked { .. } => format!("{error}; stop the node first"),
            error => error.to_string(),
        })?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let peers = Peers::new(runtime.handle().clone(), NodeTls::new(self.tls)?);
        let (mut recoveries, mut running) = (Vec::new(), Vec::new());
        for config in &self.groups {
            let recovery = Recovery::open(config, &fs, &self.make_apply)?;
            let meta = recovery.meta();
            if (&meta.cluster, &meta.node) != (&config.cluster, &config.node_name) {
                let (dir, node, cluster) = (config.dir.display(), meta.node, meta.cluster);
                return Err(
                    format!("{dir} belongs to node {node} of cluster {cluster}, not to this one").into()
                );
            }
            println!("{}", recovery.describe()?);
            let nodes = runtime.block_on(recovery.running_members(&peers));
            running.extend(nodes.into_iter().map(|node| format!("{node} ({})", config.group)));
            recoveries.push(recovery);
        }
        if !running.is_empty() {
            return Err(format!(
                "other members are running with their data: {}. If they form a majority with this node, start it instead. \
                 Otherwise stop them, and recover on the member with the highest term and then index",
                running.join(", ")
            )
            .into());
        }
        println!(
            "No other member responded with its data. Make sure that they are lost, and not merely unreachable."
        );
        println!("{}", self.consequences);
        if !self.confirmed {
            return Err("nothing was recovered; repeat with --yes to accept this loss".into());
        }
        for recovery in recoveries {
            let group = recovery.config.group.clone();
            println!("{group}: recovered as {}", recovery.take_over(Origin::Survivor, &Random::from_os())?);
        }
        println!(
            "Start this node. Then start the others with empty data directories and `join`, and run `mqadmin joinNode`."
        );
        Ok(())
    }
}

/// Checks that this user owns the data directory. Files of another user would keep the server from starting.
///
/// # Errors
/// Describes the problem.
pub fn check_owner(data: &Path) -> Result<(), String> {
    mq_store::rollback::check_owner(data)
}

impl Recovery {
    /// Describes where the log ends and what is known to be missing.
    fn describe(&self) -> Result<String, StoreError> {
        let (meta, last) = (self.meta(), self.last);
        let mut lines =
            vec![format!("{}: the log ends at term {}, index {}", meta.group, last.term.0, last.index.0)];
        lines.push(match self.log.last_items(None)? {
            Some(newest) => {
                let time = SystemTime::UNIX_EPOCH + Duration::from_millis(newest.store_time);
                format!("whatever was acknowledged after {} is lost", humantime::format_rfc3339_millis(time))
            }
            None => "this member has stored no request: whatever was acknowledged is lost".to_owned(),
        });
        if let Some(successor) = fence::load(&self.files)? {
            lines.push(format!(
                "the group was already recovered without it, as {successor}: whatever that group acknowledged is lost"
            ));
        } else if self.files.vote().is_some_and(|vote| vote.committed && vote.node == meta.node_id) {
            lines.push(
                "this member was the leader: nothing is lost unless the others elected a new one".to_owned(),
            );
        }
        if let Some(lost) = meta.lost_tail {
            lines.push(format!("its own last write, up to index {}, was torn or corrupt", lost.upto.index.0));
        }
        for range in &meta.damage {
            lines.push(format!(
                "log offsets {} to {} are corrupt and stay unreadable",
                range.offset,
                range.end()
            ));
        }
        if self.missing_segments > 0 {
            lines.push(format!(
                "it has no kept file for {} of its deleted segments: messages in those may be lost",
                self.missing_segments
            ));
        }
        let others: Vec<_> = self
            .members
            .nodes()
            .filter(|(id, _)| **id != meta.node_id)
            .map(|(_, node)| node.node.as_str())
            .collect();
        if !others.is_empty() {
            lines.push(format!("members to remove and fence: {}", others.join(", ")));
        }
        Ok(lines.join("\n  "))
    }

    /// Returns the other members that respond with their data, in this group or in another generation of it.
    async fn running_members(&self, peers: &Peers) -> Vec<String> {
        let meta = self.meta();
        let local =
            Local::new(&meta.cluster, &meta.group, meta.node_id, &meta.store_id, &meta.group_uuid, LATEST);
        let local = &local;
        let others = self.members.nodes().filter(|(id, _)| **id != meta.node_id);
        let probes = others.map(|(id, node)| async move {
            let mut control = peers.get(&node.raft_address).ok()?.control();
            let request = wire::ProbeRequest { header: Some(local.header(*id)), members: Vec::new() };
            let is_running = match tokio::time::timeout(PROBE_TIMEOUT, control.probe(request)).await.ok()? {
                Ok(response) => {
                    local.check_response(response.get_ref().header.as_ref(), *id, Uuid::Equal).is_ok()
                }
                Err(rejection) => fence::rival(&rejection).is_some(),
            };
            is_running.then(|| node.node.clone())
        });
        futures::future::join_all(probes).await.into_iter().flatten().collect()
    }
}
