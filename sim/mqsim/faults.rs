//! Random faults. They overlap, but only one voter at a time loses synced data.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_sim::LinkQuality;
use mq_store::fs::Failure;

use crate::cluster::Cluster;
use crate::disk::{self, Region};
use crate::node::{self, End, Node};
use crate::operator::Request;
use crate::random::{below, choose, millis, one_in, pick};

/// A removed member keeps running, so replacements are limited.
const HOSTS_MAX: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash,
    CrashSeveral,
    CrashInFileOperation,
    Shutdown,
    Pause,
    Isolate,
    Split,
    DegradeLinks,
    ResetConnections,
    StallDisk,
    FailDisk,
    FillDisk,
    Corrupt,
    CorruptTail,
    Wipe,
    StepClock,
    Transfer,
    Replace,
}

const ALL: [Fault; 18] = {
    use Fault::*;
    [
        Crash,
        CrashSeveral,
        CrashInFileOperation,
        Shutdown,
        Pause,
        Isolate,
        Split,
        DegradeLinks,
        ResetConnections,
        StallDisk,
        FailDisk,
        FillDisk,
        Corrupt,
        CorruptTail,
        Wipe,
        StepClock,
        Transfer,
        Replace,
    ]
};

#[derive(Debug)]
pub struct Nemesis {
    /// A run that has few kinds of faults combines them more often.
    enabled: Vec<Fault>,
    /// The host whose disk may be corrupted or wiped.
    unreliable: u8,
}

fn duration() -> Duration {
    millis([50, 1_000, 2_000, 6_000])
}

fn end() -> End {
    pick([End::Kill, End::PowerCut])
}

/// A wiped voter counts as the lost disk until it is removed.
fn may_lose_a_disk(cluster: &Cluster) -> bool {
    node::all().len() == cluster.nodes().len() || cluster.is_reconciled()
}

impl Nemesis {
    pub fn draw(cluster: &Cluster) -> Self {
        let mut enabled = Vec::from_iter((0..pick([3, 6, 20])).map(|_| pick(ALL)));
        enabled.push(pick([Fault::Crash, Fault::CrashSeveral, Fault::Isolate]));
        let hosts = cluster.members().len() + usize::from(enabled.contains(&Fault::Replace));
        Self { enabled, unreliable: 1 + below(hosts as u64) as u8 }
    }

    /// Returns `None` if the chosen fault does not apply now.
    pub fn inject(&self, cluster: &mut Cluster, target: Option<Arc<Node>>) -> Option<()> {
        let fault = if target.is_some() && one_in(2) { Fault::Crash } else { *choose(&self.enabled)? };
        let node = match fault {
            Fault::Corrupt | Fault::CorruptTail | Fault::Wipe => cluster
                .members()
                .into_iter()
                .find(|node| node.number == self.unreliable && may_lose_a_disk(cluster)),
            Fault::Transfer => cluster.leader(),
            _ => target.or(cluster.leader().filter(|_| one_in(3))).or_else(|| choose(cluster.nodes())),
        }?;
        node.handle()?;
        tracing::info!(?fault, node = node.number, "injecting a fault");
        let applied = apply(fault, &node, cluster);
        if applied.is_none() {
            tracing::info!(?fault, "the fault does not apply now");
        }
        applied
    }
}

fn apply(fault: Fault, node: &Arc<Node>, cluster: &mut Cluster) -> Option<()> {
    match fault {
        Fault::Crash => cluster.crash(node, end(), duration()),
        Fault::CrashSeveral => {
            let end = end();
            for node in cluster.nodes().iter().filter(|_| !one_in(4)) {
                cluster.crash(node, end, duration());
            }
        }
        Fault::CrashInFileOperation => crash_in_file_operation(node.clone(), cluster),
        Fault::Shutdown => node.process.lock().request = Some(Request::Shutdown),
        Fault::Pause => {
            let (process, time) = (node.handle()?, duration());
            node.process.lock().paused += time;
            process.set_paused(true);
            cluster.after(time, move |_| process.set_paused(false));
        }
        Fault::Isolate => partition(cluster, &[node.number]),
        Fault::Split => partition(cluster, &[node.number, choose(cluster.nodes())?.number]),
        Fault::DegradeLinks => {
            let link = LinkQuality { latency: millis([1, 100, 1_000]), loss: pick([0.0, 0.1, 1.0]) };
            impair(cluster, link, |_, _| one_in(3));
        }
        Fault::ResetConnections => (0..pick([1, 20])).for_each(|_| node.host().reset_connection()),
        Fault::StallDisk => {
            let (mut process, time) = (node.process.lock(), 2 * duration());
            process.stalled_until = Some(Instant::now() + time);
            process.stalled += time;
        }
        Fault::FailDisk => {
            node.record.lock().fs.fail(pick([Failure::Once, Failure::LostSync, Failure::ForEver])(below(20)));
        }
        Fault::FillDisk => node.process.lock().full_until = Some(Instant::now() + duration()),
        Fault::Corrupt => disk::corrupt(node, pick([Region::Log, Region::Checkpoints]))?,
        Fault::CorruptTail => {
            cluster.crash(node, End::Kill, duration());
            if one_in(2) {
                apply(Fault::CrashSeveral, node, cluster);
            }
            disk::corrupt(node, Region::LastFrame)?;
        }
        Fault::Wipe => cluster.is_reconciled().then(|| cluster.wipe(node))?,
        Fault::StepClock => {
            node.record.lock().wall_offset_ms = pick([-1, 1]) * millis([100, 3_600_000]).as_millis() as i64
        }
        Fault::Transfer => {
            let target =
                choose(cluster.members()).filter(|_| one_in(2)).map(|target| target.record.lock().id);
            node.process.lock().request = Some(Request::Transfer(target));
        }
        Fault::Replace => {
            let hosts = cluster.nodes().len();
            if !cluster.is_reconciled()
                || hosts == HOSTS_MAX
                || std::mem::replace(&mut node.record.lock().retired, true)
            {
                return None;
            }
            cluster.add(hosts as u8 + 1, node.role);
        }
    }
    Some(())
}

/// Half of these crashes hit a restart: recovery, truncation or the install of a snapshot.
fn crash_in_file_operation(node: Arc<Node>, cluster: &mut Cluster) {
    if one_in(2) {
        cluster.crash(&node, end(), duration());
    }
    node.process.lock().crash_after = Some((below(pick([10, 50, 200])), end()));
}

/// Separates `side` from the other hosts, in one or both directions.
fn partition(cluster: &mut Cluster, side: &[u8]) {
    let open_direction = pick([None, None, Some(false), Some(true)]);
    impair(cluster, LinkQuality { loss: 1.0, ..cluster.healthy_link() }, |from, to| {
        side.contains(&from) != side.contains(&to) && Some(side.contains(&from)) != open_direction
    });
}

fn impair(cluster: &mut Cluster, link: LinkQuality, selects: impl Fn(u8, u8) -> bool) {
    let (nodes, time) = (cluster.nodes(), duration());
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.number != from.number && selects(from.number, to.number)) {
            tracing::debug!(from = from.number, to = to.number, ?link, ?time, "impairing a link");
            let (from, to) = (from.host(), to.host());
            from.set_link(to, link);
            cluster.after(time, move |cluster| from.set_link(to, cluster.healthy_link()));
        }
    }
}
