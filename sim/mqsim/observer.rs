//! Checks the invariants of the log and of elections after every step of a node.
//!
//! The observer is a thread of the node's process, because it may have to wait for one of the node's locks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mq_raft::{GroupState, GroupStatusView, RaftGroup, Role, Transport};
use mq_store::{CommitLog, EntryId, FlushedWatermark, LogIndex, Term};

use crate::history;
use crate::node::{self, Node};
use crate::random::one_in;

const EXIT_TIME: Duration = Duration::from_secs(2);

/// The entries that a node has ever synced.
#[derive(Default)]
pub struct Synced {
    /// That of its latest log, which still acknowledges entries while the group stops.
    watermark: Option<Arc<dyn FlushedWatermark>>,
    highest: BTreeMap<Term, LogIndex>,
}

impl Synced {
    pub fn update(&mut self, newer: Option<Arc<dyn FlushedWatermark>>) {
        for id in self.watermark.iter().chain(&newer).filter_map(|watermark| watermark.flushed()) {
            let index = self.highest.entry(id.term).or_insert(id.index);
            *index = id.index.max(*index);
        }
        self.watermark = newer.or(self.watermark.take());
    }

    pub fn includes(&mut self, id: EntryId) -> bool {
        // The node's own observer may be waiting for a lock.
        self.update(None);
        self.highest.range(id.term..).any(|(_, index)| *index >= id.index)
    }
}

struct Observer {
    node: Arc<Node>,
    /// The voters before and after the last change.
    voters: [BTreeSet<u64>; 2],
    /// The last entry of the log when that change was seen. Only the new voters can commit a later one.
    changed_at: Option<LogIndex>,
}

/// The caller sets `group` once it has started.
pub fn spawn(node: Arc<Node>, transport: Arc<Transport>, group: Arc<OnceLock<RaftGroup>>) {
    let mut observer = Observer { node, voters: Default::default(), changed_at: None };
    std::thread::spawn(move || {
        loop {
            let watermark = transport.log(node::GROUP).map(|log| log.watermark());
            observer.node.record.lock().synced.update(watermark);
            if let Some(group) = group.get() {
                observer.check(group);
            }
            mq_sim::await_step();
        }
    });
}

fn contains(log: &CommitLog, id: EntryId) -> bool {
    log.entry_id(id.index) == Some(id) || log.purged().is_some_and(|purged| purged.index >= id.index)
}

/// Returns one in how many of such transitions a fault should follow. Faults at random times would rarely hit them.
fn fault_odds(before: &GroupStatusView, now: &GroupStatusView) -> Option<u64> {
    let voters = |status: &GroupStatusView| status.members.iter().filter(|member| member.voter).count();
    if before.state == GroupState::Waiting {
        None
    } else if now.log_end < before.log_end
        || voters(now) != voters(before)
        || now.transfers.len() != before.transfers.len()
    {
        Some(2)
    } else {
        (now.state != before.state || now.term != before.term).then_some(10)
    }
}

impl Observer {
    fn check(&mut self, group: &RaftGroup) {
        let status = group.status();
        self.check_failed_sync();
        self.check_identity(status.node_id);
        let is_intact = !self.node.record.lock().is_corrupted();
        assert!(
            !is_intact || !status.waiting_for.contains("corrupt"),
            "an intact disk: {}",
            status.waiting_for
        );
        if let Some(log) = group.log().filter(|_| status.state != GroupState::Stopped) {
            self.check_durability(&status, &log);
            self.check_vote();
            if status.state == GroupState::Leader {
                self.check_leader(&status, &log);
            }
        }
        let before = std::mem::take(&mut self.node.process.lock().status);
        let requests_fault = fault_odds(&before, &status).is_some_and(one_in);
        self.node.process.lock().status = status;
        if requests_fault && self.node.settings.targeted_faults {
            self.node.request_fault();
        }
    }

    fn check_failed_sync(&self) {
        let process = self.node.process.lock();
        if let Some((time, path)) = &process.failed_sync {
            let limit = EXIT_TIME + process.paused + process.stalled;
            assert!(time.elapsed() < limit, "the process survives a failed sync of {}", path.display());
        }
    }

    fn check_identity(&self, id: u64) {
        if self.node.record.lock().id != id {
            assert!(node::all().iter().all(|other| other.record.lock().id != id), "member id {id} is reused");
            self.node.record.lock().id = id;
        }
    }

    /// Checks that the node keeps what it has synced, across all of its processes.
    fn check_durability(&self, status: &GroupStatusView, log: &CommitLog) {
        let flushed = log.watermark().flushed();
        let committed = flushed.and_then(|id| history::lock().committed_up_to(id.index));
        let durable = self.node.record.lock().durable;
        let (committed, lost) =
            (committed.filter(|id| contains(log, *id)), durable.filter(|id| !contains(log, *id)));
        let purged = log.purged();
        let mut record = self.node.record.lock();
        // A witness discards its log after any corruption.
        let may_lose = record.log_corrupted || (record.is_corrupted() && self.node.role == Role::Witness);
        if let Some(id) = lost.filter(|_| !may_lose) {
            panic!("entry {id} was committed and synced here, and is lost");
        }
        assert!(status.term >= record.term, "the vote of term {} is lost", record.term);
        (record.term, record.durable) = (status.term, durable.max(committed));
        (record.purged, record.exit) = (purged, None);
    }

    /// Checks that a data member's vote changes only for a later term or for the winner.
    fn check_vote(&self) -> Option<()> {
        let files = self.node.process.lock().files.clone()?;
        let now = files.vote()?;
        let before = self.node.record.lock().vote.replace(now)?;
        assert!(
            now == before || (now.term, now.committed) > (before.term, before.committed),
            "{now:?} replaces {before:?}"
        );
        Some(())
    }

    fn check_leader(&mut self, status: &GroupStatusView, log: &CommitLog) {
        let (term, me) = (status.term, status.node_id);
        let earlier = history::lock().leaders.insert(term, me);
        assert!(earlier.is_none_or(|leader| leader == me), "term {term} has two leaders");
        assert!(self.node.role == Role::Data || !status.leader_ready, "a witness serves as the leader");
        let inherited = history::lock().commits.range(..term).next_back().map(|(_, id)| *id);
        if let Some(id) = inherited {
            assert!(contains(log, id), "the leader of term {term} lacks the committed entry {id}");
        }
        let voters =
            BTreeSet::from_iter(status.members.iter().filter(|member| member.voter).map(|member| member.id));
        if earlier.is_none() {
            self.voters = [voters.clone(), voters];
        } else if voters != self.voters[1] {
            let before = std::mem::take(&mut self.voters[1]);
            assert!((&before ^ &voters).len() == 1, "the voters change from {before:?} to {voters:?}");
            (self.voters, self.changed_at) = ([before, voters], status.last);
        }
        let committed = status.committed.and_then(|index| log.entry_id(index)).filter(|id| id.term == term);
        if let Some(id) = committed.filter(|id| history::lock().commits.insert(term, *id) != Some(*id)) {
            history::lock().commit(id);
            self.check_quorum(id);
            self.check_witness_purges(id);
        }
    }

    /// Checks that two other voters have what a witness has deleted.
    fn check_witness_purges(&self, committed: EntryId) {
        let mut voters = node::all();
        voters.retain(|node| self.voters[1].contains(&node.record.lock().id));
        for witness in voters.iter().filter(|node| node.role == Role::Witness) {
            let Some(id) = witness.record.lock().purged.filter(|id| *id <= committed) else { continue };
            let holders = Vec::from_iter(voters.iter().filter(|node| {
                let mut record = node.record.lock();
                record.synced.includes(id) && (node.role == Role::Data || record.purged < Some(id))
            }));
            assert!(holders.len() >= 2, "the witness has deleted entry {id}, which only {holders:?} have");
        }
    }

    fn check_quorum(&self, id: EntryId) {
        let holders = BTreeSet::from_iter(node::all().iter().filter_map(|node| {
            let mut record = node.record.lock();
            record.synced.includes(id).then_some(record.id)
        }));
        let [old, new] = self.voters.each_ref().map(|voters| (voters & &holders).len() > voters.len() / 2);
        assert!(
            new || old && Some(id.index) <= self.changed_at,
            "entry {id} is committed, but only {holders:?} of {:?} have synced it",
            self.voters[1]
        );
    }
}
