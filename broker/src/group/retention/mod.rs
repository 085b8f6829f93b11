//! Retention (D13): the leader looks now and then which segments of its group's log may go, and proposes the new lower
//! bound. What is decided is in the log, so that all members keep the same; files go locally, behind it.

pub mod policy;
mod relocate;

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::{RetentionCommand, RetentionResult, TimeCommand};
use mq_protocol::command;
use mq_raft::GroupStatusView;
use mq_store::{LogIndex, LogOffset, StoreError, Term};
use tokio_util::sync::CancellationToken;

use crate::config::{DiskSection, RetentionSection};
use crate::group::disk::members::MembersRoom;
use crate::group::{BrokerGroup, decode_result, encode_command};
use crate::model::BrokerError;
use crate::state::{SealedSegment, StateView};
use policy::{Facts, Manual, Why, decide};

/// Longest wait for the commit of one bound.
const COMMIT_MAX: Duration = Duration::from_secs(5);

/// What a pass came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cleaned {
    /// Segments that were given up.
    pub segments: usize,
    /// The bound now.
    pub bound: RetentionResult,
}

/// Looks after the logs of the groups that this node leads.
#[derive(Debug)]
pub struct Retention {
    settings: RetentionSection,
    disk: DiskSection,
    members: Arc<MembersRoom>,
}

impl Retention {
    /// With these settings, and what is known of the members' disks.
    pub fn new(settings: RetentionSection, disk: DiskSection, members: Arc<MembersRoom>) -> Self {
        Self { settings, disk, members }
    }

    /// Looks after one group until stopped.
    pub async fn run(self: Arc<Self>, group: Arc<BrokerGroup>, stop: CancellationToken) {
        let every = Duration::from_millis(self.settings.clean_interval_ms);
        while tokio::time::timeout(every, stop.cancelled()).await.is_err() {
            let leadership = group.leadership().borrow().clone();
            if !leadership.me || !leadership.ready {
                continue;
            }
            let deadline = Instant::now() + COMMIT_MAX;
            if let Err(error) = self.pass(&group, leadership.term, Manual::default(), deadline).await {
                // The next pass looks again at what there is then.
                tracing::warn!(group = group.name, %error, "retention: this pass did nothing");
            }
        }
    }

    /// One look, as the leader of `term`. Done = the new bound is on a majority's disks and applied here.
    pub async fn pass(
        &self,
        group: &BrokerGroup,
        term: Term,
        manual: Manual,
        deadline: Instant,
    ) -> Result<Cleaned, BrokerError> {
        let view = group.open()?.view.clone();
        let segments = view.sealed_segments();
        if segments.is_empty() {
            return Ok(bound(&view));
        }
        let facts = self.facts(group, &view, segments);
        let due_time = facts.due_time;
        let (settings, disk, looking) = (self.settings.clone(), self.disk.clone(), view.clone());
        let decided = tokio::task::spawn_blocking(move || {
            let mut failed = None;
            let mut settled = |floor| {
                looking.settled_below(floor).unwrap_or_else(|error| {
                    failed = Some(error);
                    false
                })
            };
            let decided = decide(&settings, &disk, &facts, manual, &mut settled);
            if let Some(error) = failed {
                return Err(error);
            }
            let Some((count, why)) = decided else { return Ok(None) };
            Ok(Some((facts.segments[..count].to_vec(), why, facts.log_end)))
        });
        let decided = decided.await;
        let decided = decided??;
        let Some((segments, why, log_end)) = decided else { return Ok(bound(&view)) };
        let count = free(group, term, (&view, &segments, log_end), deadline).await?;
        let Some(last) = count.checked_sub(1).and_then(|last| segments.get(last)) else {
            return Ok(bound(&view));
        };
        let result = propose(group, term, (due_time, *last), deadline).await?;
        if result.changed {
            announce(group, count, why, *last);
        }
        Ok(Cleaned { segments: if result.changed { count } else { 0 }, bound: result })
    }

    fn facts(&self, group: &BrokerGroup, view: &StateView, segments: Vec<SealedSegment>) -> Facts {
        let status = group.raft.status();
        let start = group.raft.log().map(|log| log.physical_start());
        Facts {
            due_time: group.raft.due_time().max(view.due_time()),
            segments,
            log_end: status.log_end,
            held_by_all: self.held_by_all(&status),
            used_percent: self.members.fullest(&status).max(group.disk.used_percent()),
            disk_follows: start.is_some_and(|start| start >= view.floor().offset),
        }
    }

    /// The last entry that every other member seen lately has.
    fn held_by_all(&self, status: &GroupStatusView) -> LogIndex {
        let wait = Duration::from_secs(self.settings.wait_for_member_s);
        let others = status.members.iter().filter(|member| member.id != status.node_id);
        let seen = others.filter(|member| self.members.seen_within(&status.group, &member.api_address, wait));
        seen.map(|member| {
            member.matched.unwrap_or_else(|| self.members.applied(&status.group, &member.api_address))
        })
        .min()
        .unwrap_or(LogIndex(u64::MAX))
    }
}

/// How many of these segments may go, after records that hold too many of them were written again.
async fn free(
    group: &BrokerGroup,
    term: Term,
    (view, segments, log_end): (&StateView, &[SealedSegment], LogOffset),
    deadline: Instant,
) -> Result<usize, BrokerError> {
    let look = || {
        let (view, segments) = (view.clone(), segments.to_vec());
        let looking = tokio::task::spawn_blocking(move || {
            let count = not_needed(&view, &segments)?;
            Ok::<_, StoreError>((count, relocate::worth(&view, &segments[count..], log_end)?))
        });
        async {
            let looked = looking.await;
            looked.map_err(BrokerError::from)
        }
    };
    let (count, worth) = look().await??;
    let Some(worth) = worth else { return Ok(count) };
    let pinned = &segments[count..count + worth];
    if let Some((first, last)) = pinned.first().zip(pinned.last()) {
        let (range, times) = ((first.base, last.end), (relocate::until(deadline), deadline));
        if let Err(error) = relocate::rescue(group, term, range, times).await {
            tracing::warn!(group = group.name, %error, "records that hold files of the log stay where they are");
        }
    }
    Ok(look().await??.0)
}

/// How many of these segments may go, for all that messages which wait and pointers still need.
fn not_needed(view: &StateView, segments: &[SealedSegment]) -> Result<usize, StoreError> {
    for count in (1..=segments.len()).rev() {
        let Some(last) = segments.get(count - 1) else { break };
        if !view.is_pinned_below(last.end)? {
            return Ok(count);
        }
    }
    Ok(0)
}

fn bound(view: &StateView) -> Cleaned {
    let floor = view.floor();
    let bound = RetentionResult { changed: false, offset: floor.offset.0, index: floor.index.0 };
    Cleaned { segments: 0, bound }
}

async fn propose(
    group: &BrokerGroup,
    term: Term,
    (due_time, last): (u64, SealedSegment),
    deadline: Instant,
) -> Result<RetentionResult, BrokerError> {
    let command = RetentionCommand { offset: last.end.0, index: last.last.0 };
    let items = vec![
        encode_command(command::TIME, &TimeCommand { due_time }),
        encode_command(command::RETENTION, &command),
    ];
    let proposed = group.raft.propose_ignoring_capacity(term, items, deadline).await?;
    let result = decode_result(proposed.results.get(1))?;
    match BrokerError::from_result(&result, "retention") {
        Some(error) => Err(error),
        None => Ok(result.retention.unwrap_or_default()),
    }
}

fn announce(group: &BrokerGroup, segments: usize, why: Why, last: SealedSegment) {
    let reason = match why {
        Why::Age => "their last messages are older than retention.file_reserved_s",
        Why::Size => "the log is longer than retention.log_bytes_max",
        Why::Disk => "a disk is used to disk.clean_forcibly_percent or more",
    };
    let (group, below) = (&group.name, last.end);
    tracing::info!(group, segments, %below, reason, "files of the log are given up");
}
