//! The phases of a run: faults, recovery, a power cut on all hosts, and recovery again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_raft::{GroupState, GroupStatusView};
use mq_runtime::exit::Exit;
use mq_store::EntryId;

use crate::cluster::Cluster;
use crate::faults::Nemesis;
use crate::node::{self, End, Node};
use crate::operator::Request;
use crate::random::{millis, pick, up_to};
use crate::settings::Settings;
use crate::{disk, history};

const FAULT_TIME: Duration = Duration::from_secs(20);
/// Longer than any fault lasts.
const OPERATOR_DELAY: Duration = Duration::from_secs(15);
/// Allows for two overrides and the timeout of a silent snapshot transfer.
const RECOVERY_TIME: Duration = Duration::from_secs(75);

/// Returns a summary. Panics if an invariant is violated.
pub fn run() -> String {
    let mut cluster = Cluster::start(Settings::draw());
    let (nemesis, started, mut faults) = (Nemesis::draw(&cluster), Instant::now(), 0);
    tracing::info!(settings = ?cluster.settings, ?nemesis);
    while started.elapsed() < FAULT_TIME {
        let target = cluster.run_for(up_to(cluster.settings.fault_interval / pick([1, 1, 10, 100])));
        if target.is_some() {
            cluster.run_for(up_to(cluster.settings.sync_time * pick([0, 1, 10])));
        }
        faults += u32::from(nemesis.inject(&mut cluster, target).is_some());
    }
    tracing::info!("no more faults");
    let mut overrides = recover(&mut cluster);
    cluster.members().iter().for_each(|node| disk::forget_repaired(node));
    for node in cluster.nodes() {
        cluster.crash(&node, End::PowerCut, millis([100]));
    }
    overrides.extend(recover(&mut cluster));
    let (history, progress) = (history::lock(), mq_sim::progress());
    format!(
        "{:?}, {faults} faults, {} leaders, {} entries, overrides {overrides:?}, {:.0?}, {} steps, trace {:016x}",
        cluster.settings.layout,
        history.leaders.len(),
        history.frames.len(),
        progress.time,
        progress.steps,
        progress.digest
    )
}

/// Checks that a new write is acknowledged, that both kinds of read succeed, and that every member applies the write and
/// is ready. Returns the overrides that this took.
fn recover(cluster: &mut Cluster) -> Vec<&'static str> {
    let (started, before) = (Instant::now(), history::lock().acknowledged);
    history::lock().reads = Default::default();
    let (mut target, mut overrides, mut deadline) = (None, Vec::new(), OPERATOR_DELAY);
    loop {
        cluster.run_for(millis([100]));
        target = target.or(history::lock().acknowledged.filter(|index| Some(*index) > before));
        let mut statuses = cluster.members().into_iter().map(|node| node.status());
        let caught_up = statuses.all(|status| status.applied >= target && status.not_ready().is_none());
        let reads = history::lock().reads;
        if target.is_some() && reads.barrier && reads.log && caught_up && cluster.is_reconciled() {
            return overrides;
        }
        if started.elapsed() > deadline {
            let nodes = String::from_iter(cluster.nodes().iter().map(|node| describe(node)));
            assert!(
                deadline < RECOVERY_TIME,
                "no progress for {RECOVERY_TIME:?} without faults ({reads:?}):{nodes}"
            );
            tracing::info!("the group has not recovered:{nodes}");
            if has_lost_founding_entry(cluster) {
                cluster.recreate();
                history::lock().leaders.clear();
                overrides.push("recreate");
            }
            overrides.extend(cluster.nodes().iter().filter_map(|node| intervene(node, cluster)));
            deadline += OPERATOR_DELAY;
        }
    }
}

/// Returns whether the first member's log was corrupted while no other member had an entry.
fn has_lost_founding_entry(cluster: &Cluster) -> bool {
    let nodes = cluster.nodes();
    let first = nodes[0].status();
    history::lock().commits.is_empty()
        && nodes[0].record.lock().log_corrupted
        && (first.last.is_none() || corrupt_range(&first.waiting_for).is_some())
        && nodes[1..].iter().all(|node| !node.record.lock().synced.includes(EntryId::new(0, 0)))
}

/// Follows the runbook if `node` waits for an operator by design. That must not lose a committed entry, because all
/// disks but one are intact.
fn intervene(node: &Arc<Node>, cluster: &mut Cluster) -> Option<&'static str> {
    let reason = node.status().waiting_for;
    let awaits_lost_disk = node::all().iter().any(|other| {
        let record = other.record.lock();
        (record.wiped || record.is_corrupted() && other.status().state == GroupState::Waiting)
            && reason.starts_with(&format!("{} to return", node::name(other.number)))
    });
    if awaits_lost_disk && !node.record.lock().is_corrupted() {
        node.process.lock().request = Some(Request::AcceptDataLoss);
        return Some("acceptDataLoss");
    }
    let leader = cluster.leader().filter(|leader| leader.number != node.number)?.status();
    if leader.leader_ready && is_beyond_repair(node, &leader) && !node.record.lock().retired {
        cluster.wipe(node);
        return Some("replaceMember");
    }
    None
}

/// Returns whether corruption keeps the node from starting, or is in a range that the leader does not have.
fn is_beyond_repair(node: &Node, leader: &GroupStatusView) -> bool {
    let record = node.record.lock();
    let Some((from, to)) = corrupt_range(&node.status().waiting_for) else {
        return matches!(record.exit, Some((Exit::Damage, _)));
    };
    let committed_offset =
        record.durable.map_or(0, |id| history::lock().frames[id.index.0 as usize].0.offset.0);
    from < leader.log_start.0 || to > committed_offset
}

fn corrupt_range(reason: &str) -> Option<(u64, u64)> {
    let (from, to) = reason.split_once("log offsets ")?.1.split_once(" are corrupt")?.0.split_once(" to ")?;
    from.parse().ok().zip(to.parse().ok())
}

fn describe(node: &Node) -> String {
    let status = node.status();
    if let (0, Some((_, error))) = (status.node_id, &node.record.lock().exit) {
        return format!("\n  {node:?} exited: {error}");
    }
    let [last, applied] = [status.last, status.applied].map(|index| index.map_or(0, |index| index.0));
    let voters = Vec::from_iter(status.members.iter().filter(|member| member.voter).map(|member| member.id));
    format!(
        "\n  {} ({}, id {}): {} in term {}, last {last}, applied {applied}, voters {voters:?}; {}",
        node::name(node.number),
        node.role.as_str(),
        status.node_id,
        status.state.as_str(),
        status.term,
        status.not_ready().unwrap_or("ready")
    )
}
