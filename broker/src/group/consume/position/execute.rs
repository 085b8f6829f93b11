//! Runs the rules on the leader: reads their input, takes the steps that they return, and decides again after each.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mq_protocol::cluster::item_result::Code;
use mq_protocol::cluster::pull_commit_command::Action;
use mq_store::{QueueId, Term};
use parking_lot::MutexGuard;

use super::change::Change;
use super::input::{Cursor, Done, Query, QueueState, Reader, Request};
use super::lookup;
use super::observed::{Collected, Observed};
use super::rules::{self, Commit, Decision, Rejection, Step};
use crate::group::consume::{ConsumeService, QueueRead, Subscription};
use crate::model::{BrokerError, ClientInfo, PullResponse, Resource};
use crate::state::keys::{ProgressKey, SubscriptionKey};
use crate::state::{SubscriptionGroup, Topic};

/// A consumer counts as running for this long after a pull, which is longer than any long poll.
const RUNNING_FOR: Duration = Duration::from_secs(40);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

impl ConsumeService {
    /// Locks the table of the current term.
    pub(super) fn observed(&self) -> MutexGuard<'_, Observed> {
        let mut observed = self.pulls.observed.lock();
        let term = self.leader_term().ok();
        if let Some(term) = term.filter(|term| observed.term.is_none_or(|(known, _)| known != *term)) {
            let inherited =
                self.view.shared().term_start.lock().iter().map(|(queue, end)| (*queue, end.0)).collect();
            *observed = Observed::new(term, Instant::now(), inherited);
        }
        observed
    }

    /// Calls a rule. The state is read under the table's lock, so no later call sees an older one.
    pub(super) fn with_state<T>(
        &self,
        key: ProgressKey,
        done: Done,
        rule: impl FnOnce(&QueueState, &mut Observed) -> T,
    ) -> T {
        let mut observed = self.observed();
        let range = self.view.queue_range(key.queue);
        let mut queue = QueueState::new(&self.view.shared().deliveries.lock(), key, range, done);
        queue.recovery_index = self.view.recovery().map(|epoch| epoch.first_index);
        queue.from_latest = queue.cursor.is_none()
            && self.view.group_by_id(key.group.id).is_some_and(|group| group.from_latest);
        rule(&queue, &mut observed)
    }

    /// Calls a rule until it decides. Returns the term of that decision too.
    async fn decide<T>(
        &self,
        request: &Request<'_>,
        deadline: Instant,
        rule: impl Fn(&QueueState, &mut Observed) -> Decision<T>,
    ) -> Result<(T, Term), BrokerError> {
        let mut done = Done::default();
        loop {
            let (decision, term) =
                self.with_state(request.key, done, |queue, observed| (rule(queue, observed), observed.term));
            let (term, _) = term.ok_or(BrokerError::NotLeader { leader: None })?;
            match decision {
                Ok(result) => return Ok((result, term)),
                // Boxed, because a steady request takes no step.
                Err(step) => Box::pin(self.take_step(step, request, &mut done, term, deadline)).await?,
            }
        }
    }

    async fn take_step(
        &self,
        step: Step,
        request: &Request<'_>,
        done: &mut Done,
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let key = request.key;
        match step {
            Step::Barrier => done.barrier = self.read_barrier(deadline).await.map(|()| true)?,
            Step::Flush => done.flush = self.flush_commit(key, term, deadline).await.map(|()| true)?,
            Step::FindStart => done.start = Some(self.start(key, deadline).await?),
            Step::FindFirstReused => done.first_reused = Some(self.first_reused(key.queue, deadline).await?),
            Step::FindAge => {
                done.is_young =
                    Some(self.find(deadline, move |view| lookup::is_young(view, key.queue)).await?);
            }
            // Only pulls can free a full disk, so they do not depend on it.
            Step::Propose(Change::History(history)) => {
                match self.store(Change::History(history.clone()), request, term, deadline).await {
                    Err(BrokerError::Busy { what, .. }) => {
                        done.history = true;
                        if is_full_disk(what) {
                            self.with_state(key, *done, |queue, observed| {
                                observed.pulls(queue).back_off(&history, Instant::now());
                            });
                        }
                    }
                    result => done.history = result?,
                }
            }
            Step::Propose(change) => _ = self.store(change, request, term, deadline).await?,
            Step::Abandon(change) => {
                let (group, consumer_group, offset) = (&self.name, request.group, request.offset);
                let (topic_id, queue) = (key.queue.topic_id, key.queue.queue);
                tracing::warn!(
                    group,
                    consumer_group,
                    topic_id,
                    queue,
                    offset,
                    "consumer ignores an offset reset"
                );
                self.store(change, request, term, deadline).await?;
            }
        }
        Ok(())
    }

    /// Proposes a change. Returns false if another one has made it obsolete.
    async fn store(
        &self,
        change: Change,
        &Request { key, offset, .. }: &Request<'_>,
        term: Term,
        deadline: Instant,
    ) -> Result<bool, BrokerError> {
        let is_fence = matches!(change, Change::Fence(_));
        let result = self.propose(term, vec![change.encode()], deadline).await?.pop().unwrap_or_default();
        if is_fence {
            self.view.shared().arrivals.queue_notifier(key.queue).notify_waiters();
        }
        match result.code() {
            Code::Ok => Ok(true),
            Code::Rejected => Ok(false),
            Code::OffsetAboveEnd => Err(self.out_of_range(key.queue, offset)),
            _ => {
                let topic = self.view.topic_by_id(key.queue.topic_id);
                BrokerError::from_result(&result, topic.as_ref().map_or("", |topic| &topic.name))
                    .map_or(Ok(true), Err)
            }
        }
    }

    /// See [`rules::query`] and [`Query`]. The group need not exist.
    pub(crate) async fn query_offset(
        &self,
        (Resource { namespace, name }, queue): (&Resource, QueueId),
        client: &ClientInfo,
        only_stored: bool,
        wants_latest: bool,
        deadline: Instant,
    ) -> Result<Option<u64>, BrokerError> {
        let group = self.view.group(namespace, name).map(|group| group.key());
        let request = &Request::query(name, group, queue).with_client(client);
        let query = Query { stored: self.stored_offset(namespace, name, queue), only_stored, wants_latest };
        let rule = |queue: &QueueState, observed: &mut _| rules::query(queue, observed, request, query);
        Ok(self.decide(request, deadline, rule).await?.0)
    }

    /// Records that a client has got the group's stored offset, and so has no earlier position.
    pub(crate) fn record_query(&self, request: &Request<'_>) {
        self.observed().record_query(request, true);
    }

    /// See [`rules::is_clustering`].
    pub(crate) fn is_clustering(&self, request: &Request<'_>) -> bool {
        request.reader.is_member() || rules::is_clustering(&self.observed(), request)
    }

    /// See [`rules::pull`].
    pub(crate) async fn admit_pull(
        &self,
        request: &Request<'_>,
        deadline: Instant,
    ) -> Result<Option<u64>, BrokerError> {
        let rule =
            |queue: &QueueState, observed: &mut _| rules::pull(queue, observed, request, Instant::now());
        Ok(self.decide(request, deadline, rule).await?.0)
    }

    /// See [`rules::restart`].
    pub(crate) fn restart_offset(&self, request: &Request<'_>) -> u64 {
        self.with_state(request.key, Done::default(), |queue, _| rules::restart(queue, request.reader))
    }

    /// See [`rules::excluded_scan`].
    pub(crate) async fn pass_excluded(&self, request: &Request<'_>, read: QueueRead<'_>) {
        let (key, done) = (request.key, Done::default());
        let scan =
            self.with_state(key, done, |queue, observed| rules::excluded_scan(queue, observed, request));
        let Some(scan) = scan else { return };
        match Box::pin(self.skip_to_match(read, key.queue, scan.range.clone())).await {
            Ok(end) => self
                .with_state(key, done, |queue, observed| rules::pass_excluded(queue, observed, &scan, end)),
            Err(error) => {
                tracing::debug!(group = request.group, %error, "failed to pass excluded messages; the next pull retries");
            }
        }
    }

    /// Corrects and records the response to an admitted pull.
    pub(crate) async fn finish_pull(
        &self,
        request: &Request<'_>,
        response: &mut PullResponse,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        if response.out_of_range {
            let nearest = response.next_offset;
            let rule = |queue: &QueueState, observed: &mut _| {
                rules::out_of_range(queue, observed, request, nearest, Instant::now())
            };
            response.next_offset = self.decide(request, deadline, rule).await?.0;
            return Ok(());
        }
        if self.is_clustering(request) {
            self.omit_popped(request.key, request.offset, request.reader == Reader::Push, response);
        }
        let rule = |queue: &QueueState, observed: &mut _| {
            let offsets = response.messages.iter().map(|message| message.queue_offset);
            rules::respond(queue, observed, request, (offsets, response.next_offset), Instant::now())
        };
        self.decide(request, deadline, rule).await.map(drop)
    }

    /// Waits until a commit is applied or ignored, or returns why it is rejected.
    pub(crate) async fn commit(
        &self,
        request: &Request<'_>,
        is_awaited: bool,
        deadline: Instant,
    ) -> Result<Option<Rejection>, BrokerError> {
        let rule = |queue: &QueueState, observed: &mut _| {
            rules::commit(queue, observed, request, is_awaited, Instant::now())
        };
        let (commit, term) = self.decide(request, deadline, rule).await?;
        match commit {
            Commit::Done => Ok(None),
            Commit::Rejected(rejection) => Ok(Some(rejection)),
            Commit::Collected => {
                // If this fails, as on a busy leader, the next flush has the commit too.
                self.flush_commit(request.key, term, deadline).await?;
                // A deposed leader discards its collected commits, and the request must then go to the next one.
                (self.leader_term()? == term).then_some(None).ok_or(BrokerError::NotLeader { leader: None })
            }
            Commit::Store(change) => {
                #[cfg(feature = "seeded-bugs")]
                if mq_store::seeded::has(mq_store::seeded::Bug::OffsetOnlyOnLeader) {
                    self.commit_locally(request.key, request.offset);
                    return Ok(None);
                }
                Ok((!self.store(change, request, term, deadline).await?).then_some(Rejection::Reset))
            }
        }
    }

    /// Raises offsets, each given with the reset index that its consumer has seen. Returns which of them are stored.
    pub(crate) async fn commit_synced(
        &self,
        commits: &[(ProgressKey, u64, u64)],
        term: Term,
        deadline: Instant,
    ) -> Result<Vec<bool>, BrokerError> {
        let encode = |rule: fn(&QueueState, &mut Observed, Collected) -> Option<Change>| {
            let changes = commits.iter().filter_map(|&(key, reset_index, offset)| {
                let commit = Collected { reset_index, offset, excluded_from: None };
                self.with_state(key, Done::default(), |queue, observed| rule(queue, observed, commit))
            });
            Vec::from_iter(changes.map(Change::encode))
        };
        self.propose_each(term, encode(rules::follow), deadline).await?;
        let raises =
            encode(|queue, observed, commit| Some(Change::collected(queue, observed, Action::Raise, commit)));
        let results = self.propose_each(term, raises, deadline).await?;
        Ok(results.iter().map(|result| result.code() == Code::Ok).collect())
    }

    /// Returns the locally applied position, or `None` if the group has none in this queue.
    pub(crate) fn cursor(&self, key: ProgressKey) -> Option<Cursor> {
        Cursor::read(&self.view.shared().deliveries.lock(), key)
    }

    /// Returns whether a long poll must end, so that the consumer's next pull meets the fence.
    pub(crate) fn ends_polls(&self, key: ProgressKey) -> bool {
        self.cursor(key).is_some_and(|cursor| cursor.fenced)
    }

    /// Returns whether the last reset has reached no pull yet.
    pub(crate) fn is_reset_unnoticed(&self, key: ProgressKey) -> bool {
        self.with_state(key, Done::default(), |queue, observed| {
            queue.cursor.is_some_and(|cursor| cursor.fenced)
                && observed.known_pulls(queue).is_none_or(|pulls| pulls.redirected.is_none())
        })
    }

    /// Returns whether a consumer has gone back from a cursor with this `end`, and has not committed that yet.
    pub(crate) fn is_replaying(&self, key: ProgressKey, end: u64) -> bool {
        self.with_state(key, Done::default(), |queue, observed| {
            observed.known_pulls(queue).is_some_and(|pulls| pulls.replayed_end == Some(end))
        })
    }

    /// Returns the end of the highest pull that this leader has served since the last reset.
    pub(crate) fn pulled_end(&self, key: ProgressKey) -> Option<u64> {
        self.with_state(key, Done::default(), |queue, observed| {
            observed.known_pulls(queue).map(|pulls| *pulls.span.end())
        })
    }

    /// Counts the write queues of a topic from which this leader has seen no consumer of a group pull or pop.
    pub(crate) fn unread_queues(&self, group: &SubscriptionGroup, topic: &Topic) -> u32 {
        let names = Subscription {
            namespace: &topic.namespace,
            group_namespace: &group.namespace,
            group: &group.name,
            topic: &topic.name,
        };
        if self.is_popping(names) {
            return 0;
        }
        let (key, observed) = (SubscriptionKey::new(group, topic), self.observed());
        let is_unread =
            |queue: &u32| observed.queues.get(&key.queue(*queue)).is_none_or(|pulls| pulls.count == 0);
        (0..topic.write_queue_count()).filter(is_unread).count() as u32
    }

    /// Returns the running consumers of a subscription that keep their own position and are not members of the group.
    pub(crate) fn independent_consumers(&self, subscription: SubscriptionKey) -> BTreeSet<String> {
        let observed = self.observed();
        let queues = observed.queues.iter().filter(|(key, _)| key.subscription() == subscription);
        let running = queues
            .filter_map(|(_, pulls)| pulls.independent.as_ref())
            .filter(|(_, at)| at.elapsed() < RUNNING_FOR);
        running.map(|(name, _)| name.clone()).collect()
    }

    /// Drops the commits of a deposed leader, the entries of deleted groups and topics, and the idle modes.
    pub(crate) fn prune_pull_state(&self, leads: bool) {
        let (mut observed, now) = (self.observed(), Instant::now());
        if !leads {
            observed.collected.clear();
        }
        if observed.swept.is_some_and(|(at, _)| now < at + SWEEP_INTERVAL) {
            return;
        }
        observed.expire(now);
        let deletions = self.view.shared().catalog.read().deletions();
        if observed.swept.replace((now, deletions)).is_none_or(|(_, before)| before != deletions) {
            observed.queues.retain(|key, _| self.view.resolve(key.subscription()).is_some());
            let groups = self.view.groups();
            observed.sweep_queries(groups.iter().map(|group| group.name.as_str()), |queue| {
                self.view
                    .topic_by_id(queue.topic_id)
                    .is_some_and(|topic| topic.incarnation == queue.incarnation)
            });
        }
        drop(observed);
        self.modes.remove_idle();
    }
}

/// Returns whether a busy log lacks disk space, here or on other members. Any other cause may be gone by the next pull.
fn is_full_disk(cause: &str) -> bool {
    cause.ends_with(" full")
}

#[cfg(test)]
mod tests {
    use mq_raft::CapacityExceeded;

    use super::is_full_disk;

    #[test]
    fn a_full_disk_is_told_from_overload() {
        assert!(is_full_disk(CapacityExceeded::unless_free(2, 1).expect_err("one byte short").what));
        assert!(!is_full_disk("unflushed bytes"));
    }
}
