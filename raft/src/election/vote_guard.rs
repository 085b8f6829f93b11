//! Keeps a member that lost the end of its log from helping to elect a leader that lacks committed entries.
//!
//! Raft is safe only if a member still has every entry it acknowledged. When recovery truncates the log it records an upper
//! bound of the lost entries ([`LostTail`]). Until its log reaches that bound again, the member does not campaign and votes
//! only for candidates whose log reaches it: it votes as if it had lost nothing.
//!
//! No log may ever reach the bound, because a torn write need not have been replicated. So the bound is lowered to
//! - the end of the current leader's log, which has every entry that is committed or can still be; or
//! - the end of the longest log, once all voters have responded. An entry beyond it was not committed, unless a majority had
//!   synced it and lost it. Then the group waits for an operator.

use mq_protocol::cluster as wire;
use mq_store::seeded::{self, Bug};
use mq_store::{EntryId, LostTail};
use parking_lot::Mutex;

use crate::config::NodeId;

/// The restriction on this member's votes, if there is one.
#[derive(Debug, Default)]
pub(crate) struct VoteGuard(Mutex<Option<Restriction>>);

#[derive(Debug)]
struct Restriction {
    lost: LostTail,
    /// The entry that a candidate's log must reach.
    required: Option<EntryId>,
    waiting_for: String,
}

impl VoteGuard {
    /// Sets the restriction from the durable record. Call it before Raft starts.
    pub(crate) fn load(&self, lost: Option<LostTail>) {
        let lost = lost.filter(|_| !seeded::has(Bug::TruncatedMemberVotes));
        *self.0.lock() = lost.map(|lost| Restriction {
            lost,
            required: Some(lost.upto),
            waiting_for: "the other voters".to_owned(),
        });
    }

    pub(crate) fn is_active(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Returns whether a log that ends at `last` has every committed entry that this member lost.
    pub(crate) fn allows(&self, last: Option<EntryId>) -> bool {
        self.0.lock().as_ref().is_none_or(|restriction| last >= restriction.required)
    }

    /// Returns the last entry that this member is known to have synced and lost.
    pub(crate) fn lost_synced(&self) -> Option<EntryId> {
        self.0.lock().as_ref()?.lost.synced
    }

    /// Describes the condition that this member is waiting for, and the reason.
    pub(crate) fn waiting_for(&self) -> Option<String> {
        let restriction = self.0.lock();
        let Restriction { lost, waiting_for, .. } = restriction.as_ref()?;
        let cause = if lost.synced.is_some() { "corrupt" } else { "torn" };
        Some(format!(
            "{waiting_for}: this member truncated a {cause} log tail and may have lost acknowledged entries up to {} \
             (override: mqadmin acceptDataLoss)",
            lost.upto
        ))
    }

    pub(super) fn update(&self, verdict: Verdict) {
        let mut restriction = self.0.lock();
        let Some(restriction) = restriction.as_mut() else { return };
        restriction.waiting_for = match verdict {
            Verdict::Covered(last) => {
                restriction.required = restriction.required.min(last);
                "replication from the leader".to_owned()
            }
            Verdict::Unreachable(names) => format!("{} to return", names.join(", ")),
            Verdict::Lost => "an operator, because no voter has an intact copy".to_owned(),
        };
    }
}

/// One voter's log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Report {
    pub last: Option<EntryId>,
    pub lost_synced: Option<EntryId>,
    /// The term in which it leads.
    pub leader_term: Option<u64>,
}

impl Report {
    pub(super) fn from_wire(member: NodeId, response: &wire::VoteResponse) -> Self {
        let id = |id: wire::LogId| EntryId::new(id.term, id.index);
        Self {
            last: response.last.map(id),
            lost_synced: response.lost_synced.map(id),
            // A leader that restarts reports its vote as uncommitted.
            leader_term: response
                .vote
                .filter(|vote| vote.committed && vote.node == member)
                .map(|vote| vote.term),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A log that reaches this entry has every committed entry that was lost here.
    Covered(Option<EntryId>),
    /// These voters may have the only intact copy.
    Unreachable(Vec<String>),
    /// A majority lost synced entries that no voter has.
    Lost,
}

/// Decides from the reports of all voters, by name. `term` is the latest term this member had seen when it started.
pub(super) fn decide(voters: &[(String, Option<Report>)], term: u64) -> Verdict {
    let reports = || voters.iter().filter_map(|(_, report)| *report);
    if let Some(leader) = reports().find(|report| report.leader_term >= Some(term)) {
        return Verdict::Covered(leader.last);
    }
    let unreachable: Vec<_> =
        voters.iter().filter(|(_, report)| report.is_none()).map(|(name, _)| name.clone()).collect();
    if !unreachable.is_empty() {
        return Verdict::Unreachable(unreachable);
    }
    let longest = reports().filter_map(|report| report.last).max();
    if reports().filter(|report| report.lost_synced > longest).count() > voters.len() / 2 {
        return Verdict::Lost;
    }
    Verdict::Covered(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> Option<EntryId> {
        Some(EntryId::new(2, index))
    }

    fn log(last: u64) -> Report {
        Report { last: at(last), ..Report::default() }
    }

    fn verdict(reports: &[Option<Report>]) -> Verdict {
        let voters: Vec<_> = (1..).zip(reports).map(|(id, report)| (format!("b{id}"), *report)).collect();
        decide(&voters, 2)
    }

    #[test]
    fn only_a_current_leader_replaces_an_unreachable_voter() {
        let leader = |term| Some(Report { leader_term: Some(term), ..log(9) });
        let waits = Verdict::Unreachable(vec!["b3".to_owned()]);
        assert_eq!(verdict(&[Some(log(7)), Some(log(9)), None]), waits);
        assert_eq!(verdict(&[Some(log(7)), leader(1), None]), waits);
        assert_eq!(verdict(&[Some(log(7)), leader(2), None]), Verdict::Covered(at(9)));
    }

    #[test]
    fn the_longest_log_suffices_unless_a_majority_lost_more() {
        let corrupt = Some(Report { lost_synced: at(9), ..log(7) });
        assert_eq!(verdict(&[corrupt, Some(log(8)), Some(log(6))]), Verdict::Covered(at(8)));
        assert_eq!(verdict(&[corrupt, corrupt, Some(log(9))]), Verdict::Covered(at(9)));
        assert_eq!(verdict(&[corrupt, corrupt, Some(log(8))]), Verdict::Lost);
        assert_eq!(verdict(&[corrupt]), Verdict::Lost);
        assert_eq!(verdict(&[Some(log(7))]), Verdict::Covered(at(7)));
    }
}
