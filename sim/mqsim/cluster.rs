//! Supervises the nodes: starts and ends their processes, and ends each fault when its time is up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_raft::{GroupState, Role};
use mq_sim::LinkQuality;

use crate::node::{self, End, Node, ProcessState};
use crate::random::{below, millis};
use crate::settings::Settings;

type Action = Box<dyn FnOnce(&mut Cluster)>;

pub struct Cluster {
    pub settings: Arc<Settings>,
    /// Sorted, with the next one last.
    timers: Vec<(Instant, Action)>,
}

impl Cluster {
    pub fn start(settings: Settings) -> Self {
        let mut cluster = Self { settings: Arc::new(settings), timers: Vec::new() };
        cluster.add_founders();
        cluster
    }

    fn add_founders(&mut self) {
        for (number, role) in (1..).zip(self.settings.layout.roles()) {
            self.add(number, *role);
        }
    }

    /// Deletes the group's directory on all hosts, and restarts them.
    pub fn recreate(&mut self) {
        for node in self.nodes() {
            self.crash(&node, End::Kill, Duration::ZERO);
            node.record.lock().wiped = true;
        }
        node::forget_all();
        self.add_founders();
    }

    /// Returns the nodes that have a disk, including removed members.
    pub fn nodes(&self) -> Vec<Arc<Node>> {
        node::all().into_iter().filter(|node| !node.record.lock().wiped).collect()
    }

    /// Returns the nodes that should be the voters.
    pub fn members(&self) -> Vec<Arc<Node>> {
        node::all().into_iter().filter(|node| !node.record.lock().retired).collect()
    }

    pub fn leader(&self) -> Option<Arc<Node>> {
        let leaders = self.nodes().into_iter().filter(|node| node.status().state == GroupState::Leader);
        leaders.max_by_key(|node| node.status().term)
    }

    /// Returns whether exactly the members are voters, and that is committed.
    pub fn is_reconciled(&self) -> bool {
        let expected = BTreeSet::from_iter(self.members().iter().map(|node| (node.record.lock().id, true)));
        self.leader().map(|leader| leader.status()).is_some_and(|status| {
            let actual = BTreeSet::from_iter(status.members.iter().map(|member| (member.id, member.voter)));
            actual == expected && status.committed == status.last
        })
    }

    pub fn healthy_link(&self) -> LinkQuality {
        LinkQuality { latency: self.settings.network_latency, loss: 0.0 }
    }

    pub fn add(&mut self, number: u8, role: Role) {
        let node = Node::create(number, role, &self.settings);
        for other in self.nodes() {
            node.host().set_link(other.host(), self.healthy_link());
            other.host().set_link(node.host(), self.healthy_link());
        }
        self.start_after(millis([1, 300]), node);
    }

    /// Replaces the node's disk with an empty one.
    pub fn wipe(&mut self, node: &Arc<Node>) {
        self.crash(node, End::PowerCut, Duration::ZERO);
        let mut record = node.record.lock();
        (record.wiped, record.retired) = (true, true);
        drop(record);
        self.add(node.number, node.role);
    }

    pub fn crash(&mut self, node: &Arc<Node>, end: End, downtime: Duration) {
        let Some(process) = node.handle() else { return };
        *node.process.lock() = ProcessState::default();
        tracing::info!(node = node.number, ?end, ?downtime, "ending a process");
        let fs = &mut node.record.lock().fs;
        if end == End::PowerCut {
            process.power_off();
            *fs = fs.power_cut(below(u64::MAX));
        } else {
            process.kill();
            *fs = fs.kill();
        }
        self.start_after(downtime, node.clone());
    }

    fn start_after(&mut self, delay: Duration, node: Arc<Node>) {
        self.after(delay, move |cluster| {
            if !node.record.lock().wiped {
                tracing::info!(node = node.number, "starting a process");
                let own = node.clone();
                let process = node.host().spawn(move || own.serve());
                process.set_cpu_delay(cluster.settings.cpu_delay);
                node.process.lock().handle = Some(process);
            }
        });
    }

    pub fn after(&mut self, delay: Duration, action: impl FnOnce(&mut Self) + 'static) {
        let due = Instant::now() + delay;
        self.timers.insert(self.timers.partition_point(|(at, _)| *at > due), (due, Box::new(action)));
    }

    /// Returns early with a node that requests a fault.
    pub fn run_for(&mut self, time: Duration) -> Option<Arc<Node>> {
        let end = Instant::now() + time;
        loop {
            for node in self.nodes() {
                let ended = node.process.lock().ended;
                if let Some(ended) = ended {
                    self.crash(&node, ended, millis([20, 2_000]));
                } else if std::mem::take(&mut node.process.lock().requests_fault) {
                    return Some(node);
                }
            }
            let now = Instant::now();
            match self.timers.pop_if(|(due, _)| *due <= now) {
                Some((_, action)) => action(self),
                None if end <= now => return None,
                None => {
                    std::thread::park_timeout(self.timers.last().map_or(end, |(due, _)| end.min(*due)) - now)
                }
            }
        }
    }
}
