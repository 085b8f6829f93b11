//! Keeps a pull consumer's queues of one source in step with the leader: heartbeats, locks, automatic commits and resets.
//!
//! A member reads a queue only while it holds its lock. To hand one over, it stops returning its messages, waits until the
//! application has finished with those that it has, and then commits and unlocks in one request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use mq_protocol::cluster::{QueueEpoch, QueueMember, QueuePosition, SyncQueuesResponse};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::queues::{Held, SyncOrder};
use super::{Pull, SeekTo, no_such_queue, queue_of};
use crate::client::millis;
use crate::consumer::receive::Source;
use crate::consumer::sources::{Failures, pause_after};
use crate::error::ReceiveError;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while a queue changes hands.
const HANDOVER_INTERVAL: Duration = Duration::from_millis(200);
/// How long an application that does not poll can keep a queue from its next holder.
const HANDOVER_MAX: Duration = Duration::from_secs(60);

pub(super) struct Coordinator {
    pull: Arc<Pull>,
    source: Source,
    /// Where a broadcasting consumer starts in the queues that it finds next.
    start: SeekTo,
    /// The queues that this consumer should hold.
    assigned: BTreeSet<u32>,
    /// The queues that are given up, with their final commits, until the leader has confirmed that.
    releasing: BTreeMap<u32, Option<QueuePosition>>,
    sequence: u32,
    sync_order: SyncOrder,
}

impl Coordinator {
    /// Starts a coordinator, unless the source has no queue for this consumer. The receiver gets the result of joining.
    pub(super) fn spawn(
        pull: &Arc<Pull>,
        source: Source,
        stop: CancellationToken,
        start: SeekTo,
    ) -> Option<oneshot::Receiver<Result<(), ReceiveError>>> {
        let manual = pull
            .options
            .assigned
            .iter()
            .flat_map(|all| all.range(queue_of(&source, 0)..=queue_of(&source, u32::MAX)));
        let assigned: BTreeSet<_> = manual.map(|queue| queue.id).collect();
        if pull.options.assigned.is_some() && assigned.is_empty() {
            return None;
        }
        let coordinator = Self {
            pull: Arc::clone(pull),
            source,
            start,
            assigned,
            releasing: BTreeMap::new(),
            sequence: 0,
            sync_order: SyncOrder::default(),
        };
        let (joined, result) = oneshot::channel();
        crate::spawn("pull-coordinator", pull.coordinators.track_future(coordinator.run(stop, joined)));
        Some(result)
    }

    fn is_member(&self) -> bool {
        self.pull.options.assigned.is_none() && self.pull.options.broadcast_from.is_none()
    }

    async fn run(mut self, stop: CancellationToken, joined: oneshot::Sender<Result<(), ReceiveError>>) {
        let mut result = self.sync(false).await;
        if result.is_ok() && self.is_member() {
            // The first request only learns the assignment.
            result = self.sync(false).await;
        }
        let _ = joined.send(result);
        let (mut failures, mut pause) = (Failures::default(), HANDOVER_INTERVAL);
        while stop.run_until_cancelled(sleep(pause)).await.is_some() {
            let started = Instant::now();
            match self.sync(false).await {
                Ok(()) => {
                    failures.clear();
                    pause = if self.is_handing_over() { HANDOVER_INTERVAL } else { HEARTBEAT_INTERVAL };
                }
                Err(error) => {
                    pause = pause_after(&error);
                    if failures.record(&self.pull.shared, &self.source, &error, started) {
                        self.pull.report(error);
                    }
                }
            }
        }
        if let Err(error) = self.sync(true).await {
            tracing::debug!(topic = self.source.topic.name, %error, "failed to release queues; their locks will expire");
        }
    }

    fn is_handing_over(&self) -> bool {
        !self.pull.queues.lock().of(&self.source).map(|(id, _)| id).eq(self.assigned.iter().copied())
    }

    async fn sync(&mut self, leaving: bool) -> Result<(), ReceiveError> {
        let _order = Arc::clone(&self.sync_order).lock_owned().await;
        let (pull, sent) = (Arc::clone(&self.pull), Instant::now());
        let (commits, member) = self.prepare(leaving, sent);
        if leaving && commits.is_empty() && member.is_none() {
            return Ok(());
        }
        let requested = member.as_ref().map(|member| member.lock.clone());
        // A lock counts from the first attempt, so a request that takes longer would gain little.
        let deadline = pull.shared.deadline().min(sent + pull.options.session / 2);
        let response = pull
            .shared
            .sync_queues(&self.source, commits, member, pull.options.broadcast_from.is_none(), deadline)
            .await?;
        self.releasing.clear();
        if leaving {
            return Ok(());
        }
        self.follow_offsets(&response.positions);
        match requested {
            Some(requested) => self.apply_locks(&requested, response, sent),
            None => self.open_assigned(&response.positions).await?,
        }
        Ok(())
    }

    /// Gives up the queues that are due, and returns the commits and the membership of the next request.
    fn prepare(&mut self, leaving: bool, now: Instant) -> (Vec<QueuePosition>, Option<QueueMember>) {
        let (options, mut queues) = (&self.pull.options, self.pull.queues.lock());
        let (mut commits, mut kept, mut renewal_due) = (Vec::new(), BTreeSet::new(), false);
        for (id, held) in queues.of(&self.source) {
            let commit = held.commit(held.processed).filter(|_| options.commits_automatically());
            if leaving || held.revoked.is_some_and(|since| !held.is_in_use() || now >= since + HANDOVER_MAX) {
                self.releasing.insert(id, commit);
            } else {
                commits.extend(commit);
                kept.insert(id);
                renewal_due |= held.has_lapsed(now + options.session * 2 / 3);
            }
        }
        if leaving && options.broadcast_from.is_some() {
            let positions = queues
                .of(&self.source)
                .map(|(id, held)| (queue_of(&self.source, id), (held.epoch, held.position)));
            let mut positions = positions.collect();
            queues.suspended.append(&mut positions);
        }
        self.releasing.keys().for_each(|id| queues.remove(queue_of(&self.source, *id)));
        commits.extend(self.releasing.values().flatten());
        let mut unlock: BTreeSet<_> = self.releasing.keys().copied().collect();
        if leaving {
            // A request without a response may have locked these.
            unlock.append(&mut self.assigned);
        }
        let lock = self.assigned.difference(&kept).chain(kept.iter().filter(|_| renewal_due));
        self.sequence = self.sequence.wrapping_add(1);
        let member = self.is_member().then(|| QueueMember {
            id: self.pull.member_id.clone(),
            session_ms: if leaving { 0 } else { millis(options.session) },
            sequence: self.sequence,
            lock: lock.copied().filter(|id| !unlock.contains(id)).collect(),
            unlock: unlock.into_iter().collect(),
            holds_queues: !kept.is_empty(),
        });
        (commits, member)
    }

    /// Records the committed offsets, and follows resets and a topic that was deleted and created again.
    fn follow_offsets(&self, positions: &[QueuePosition]) {
        let (mut queues, broadcasting) =
            (self.pull.queues.lock(), self.pull.options.broadcast_from.is_some());
        let (mut gone, mut reset) = (Vec::new(), None);
        for (id, held) in queues.of(&self.source) {
            match positions.get(id as usize).filter(|stored| topic_of(stored.epoch) == topic_of(held.epoch)) {
                None => gone.push(id),
                Some(stored) if stored.epoch != held.epoch && !broadcasting => {
                    reset = held.is_in_use().then_some(id).or(reset);
                    (held.epoch, held.committed) = (stored.epoch, stored.committed.then_some(stored.offset));
                    held.rewinding = false;
                    held.move_to(&self.pull, stored.offset);
                }
                // Also a lower offset, so that the next commit repairs a rewind that arrived late.
                Some(stored) => held.committed = stored.committed.then_some(stored.offset),
            }
        }
        gone.into_iter().for_each(|id| queues.remove(queue_of(&self.source, id)));
        if let Some(id) = reset {
            queues.lost = Some(queue_of(&self.source, id));
        }
    }

    fn apply_locks(&mut self, requested: &[u32], response: SyncQueuesResponse, sent: Instant) {
        let (pull, now) = (&self.pull, Instant::now());
        let mut queues = pull.queues.lock();
        for id in requested {
            let queue = queue_of(&self.source, *id);
            let Some(stored) = response.positions.get(*id as usize).filter(|_| response.locked.contains(id))
            else {
                queues.remove(queue);
                continue;
            };
            let held = queues
                .held
                .entry(queue)
                .or_insert_with(|| Held::new(pull, &self.source, &self.sync_order, stored, stored.offset));
            if held.has_lapsed(now) {
                // Another member may have held the queue meanwhile.
                if stored.offset > held.position && !held.rewinding {
                    held.move_to(pull, stored.offset);
                }
                pull.changed.notify_one();
            }
            held.locked_until = Some(sent + pull.options.session);
        }
        let Some(assignment) = response.assignment else { return };
        self.assigned = assignment.queues.into_iter().collect();
        for (id, held) in queues.of(&self.source) {
            if !self.assigned.contains(&id) {
                held.revoked.get_or_insert(now);
            } else if held.revoked.take().is_some() {
                pull.changed.notify_one();
            }
        }
    }

    /// Starts to read the queues of a consumer that takes no locks.
    async fn open_assigned(&mut self, positions: &[QueuePosition]) -> Result<(), ReceiveError> {
        let (pull, source, sync_order, start) = (&self.pull, &self.source, &self.sync_order, self.start);
        if pull.options.assigned.is_none() {
            self.assigned = positions.iter().map(|stored| stored.queue).collect();
        }
        let held: BTreeSet<_> = pull.queues.lock().of(source).map(|(id, _)| id).collect();
        let open = self.assigned.difference(&held).map(|id| async move {
            let stored = positions.get(*id as usize).ok_or_else(|| no_such_queue(&queue_of(source, *id)))?;
            let queue = queue_of(source, *id);
            let suspended = pull.queues.lock().suspended.remove(&queue);
            let offset = match suspended {
                Some((epoch, position)) if topic_of(epoch) == topic_of(stored.epoch) => position,
                _ if pull.options.broadcast_from.is_some() => {
                    pull.shared.find_offset(source, *id, start).await?
                }
                _ => stored.offset,
            };
            pull.queues.lock().held.insert(queue, Held::new(pull, source, sync_order, stored, offset));
            Ok::<_, ReceiveError>(())
        });
        try_join_all(open).await?;
        self.start = SeekTo::Beginning;
        Ok(())
    }
}

/// Returns the part of an epoch that changes when the topic is deleted and created again.
fn topic_of(epoch: Option<QueueEpoch>) -> Option<(u32, u32)> {
    epoch.map(|epoch| (epoch.topic_id, epoch.topic_incarnation))
}
