//! A broker group with one queue and one consumer group. It takes the steps of the rules as `execute` does, but at once.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::rc::Rc;
use std::time::Instant;

use mq_protocol::cluster::item_result::Code;
use mq_protocol::cluster::pull_commit_command::Action;
use mq_protocol::cluster::{SubscriptionCommand, SubscriptionState};
use mq_protocol::feature_level::LATEST;
use mq_store::{QueueId, Term, WriteBatch};
use prost::Message as _;

use super::super::change::Change;
use super::super::input::{Done, Query, QueueState, Reader, Request};
use super::super::observed::{INHERITED_FOR, Observed, Pulls};
use super::super::rules::{self, Decision, Step};
use crate::group::consume::offset::commit_command;
use crate::state::delivery::Deliveries;
use crate::state::keys::{GroupRef, ProgressKey};
use crate::state::tests::QueueMachine;

thread_local! {
    static ORIGIN: Instant = Instant::now();
    /// A state machine for each incarnation and range of the queue.
    static MACHINES: RefCell<HashMap<(u32, u64, u64), QueueMachine>> = RefCell::default();
}

/// A delayed proposal. Without `done`, it ends its request.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub change: Box<Change>,
    pub done: Option<Done>,
}

impl Hash for Pending {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        format!("{self:?}").hash(hasher);
    }
}

/// The first log index and queue offset after a recovery.
#[derive(Clone, Copy, Hash)]
struct Recovery {
    index: u64,
    offset: u64,
}

#[derive(Clone)]
pub(super) struct Leader {
    deliveries: Rc<Deliveries>,
    observed: Observed,
    incarnation: u32,
    min: u64,
    end: u64,
    recovery: Option<Recovery>,
    /// The log index of the last reset or recovery. Other entries need none.
    index: u64,
    /// It advances only at a recovery and at the purge of its first offset.
    store_time: u64,
    /// The subscription began after retention had passed the first reused offset.
    is_new_subscription: bool,
    now: Instant,
    pub has_members: bool,
    /// The next proposal of a request is returned as [`Pending`].
    pub delays: bool,
}

impl Leader {
    pub(super) fn new() -> Self {
        let (mut deliveries, now) = (Deliveries::default(), ORIGIN.with(|origin| *origin));
        deliveries.set_feature_level(LATEST);
        Self {
            deliveries: Rc::new(deliveries),
            observed: Observed::new(Term(1), now, Default::default()),
            incarnation: 1,
            min: 0,
            end: 0,
            recovery: None,
            index: 0,
            store_time: 1,
            is_new_subscription: false,
            now,
            has_members: false,
            delays: false,
        }
    }

    pub(super) fn key(&self) -> ProgressKey {
        ProgressKey { group: GroupRef { id: 1, incarnation: 1 }, queue: QueueId::new(1, self.incarnation, 0) }
    }

    pub(super) fn range(&self) -> (u64, u64) {
        (self.min, self.end)
    }

    fn state(&self, done: Done) -> QueueState {
        let queue = QueueState::new(&self.deliveries, self.key(), self.range(), done);
        QueueState { recovery_index: self.recovery.map(|recovery| recovery.index), ..queue }
    }

    fn start(&self) -> u64 {
        self.deliveries.recorded_start(&self.key()).unwrap_or(0).max(self.min)
    }

    fn first_reused(&self) -> Option<u64> {
        let recovered = self.recovery.map(|recovery| recovery.offset).filter(|offset| *offset >= self.min);
        (self.incarnation > 1 && self.min == 0).then_some(0).or(recovered)
    }

    /// Returns the stored messages from the group's start up to its offset, if it has one.
    pub(super) fn passed(&self) -> Option<Range<u64>> {
        self.deliveries.progress(&self.key()).map(|progress| self.start()..progress.cursor)
    }

    pub(super) fn is_counted(&self, offset: u64) -> bool {
        self.deliveries.skips().reason(self.key(), offset).is_some()
    }

    /// Returns whether the manual promises no redirection from a stale position.
    pub(super) fn is_unfenced(&self, reader: Reader) -> bool {
        self.passed().is_none() && (reader == Reader::Grpc || self.is_new_subscription)
    }

    pub(super) fn queried(&self, request: &Request<'_>) -> [bool; 3] {
        let observed = &self.observed;
        [observed.queries(request).is_empty(), observed.has_queried(request), observed.got_no_offset(request)]
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.deliveries.is_subscribed(self.key().subscription())
    }

    /// Calls a rule until it decides.
    pub(super) fn decide<T>(
        &mut self,
        done: &mut Done,
        rule: impl Fn(&QueueState, &mut Observed, Instant) -> Decision<T>,
    ) -> Result<T, Pending> {
        for _ in 0..10 {
            match rule(&self.state(*done), &mut self.observed, self.now) {
                Ok(result) => return Ok(result),
                Err(Step::Barrier) => done.barrier = true,
                Err(Step::Flush) => {
                    self.flush();
                    done.flush = true;
                }
                Err(Step::FindStart) => done.start = Some(self.start()),
                Err(Step::FindFirstReused) => done.first_reused = Some(self.first_reused()),
                Err(Step::FindAge) => done.is_young = Some(self.min == 0),
                Err(Step::Propose(change) | Step::Abandon(change)) => self.propose(change, Some(*done))?,
            }
        }
        panic!("the rule does not decide in {:?}", self.state(*done));
    }

    pub(super) fn propose(&mut self, change: Change, done: Option<Done>) -> Result<(), Pending> {
        if std::mem::take(&mut self.delays) {
            return Err(Pending { change: Box::new(change), done });
        }
        self.apply(&change);
        Ok(())
    }

    /// Rejects a delayed history as a full disk does.
    pub(super) fn reject(&mut self, change: &Change) {
        let Change::History(history) = change else { panic!("{change:?} is not a history") };
        let queue = self.state(Done::default());
        self.observed.pulls(&queue).back_off(history, self.now);
    }

    /// Returns `None` if the result fails the request.
    pub(super) fn apply(&mut self, change: &Change) -> Option<()> {
        self.index += u64::from(matches!(change, Change::Fence(_)));
        let code = MACHINES.with_borrow_mut(|machines| {
            let machine = machines
                .entry((self.incarnation, self.min, self.end))
                .or_insert_with(|| QueueMachine::new(self.incarnation, self.min..self.end));
            machine.apply(Rc::make_mut(&mut self.deliveries), self.index, &change.clone().encode())
        });
        assert!(matches!(code, Code::Ok | Code::Rejected | Code::OffsetAboveEnd), "{code:?} for {change:?}");
        (code != Code::OffsetAboveEnd).then_some(())
    }

    pub(super) fn flush(&mut self) {
        if let Some(commit) = self.observed.collected.remove(&self.key()) {
            let change =
                Change::collected(&self.state(Done::default()), &mut self.observed, Action::Raise, commit);
            self.apply(&change);
        }
    }

    pub(super) fn query(&mut self, request: &Request<'_>) -> Option<u64> {
        self.flush();
        let (stored, wants_latest) = (self.passed().map(|passed| passed.end), request.reader == Reader::Push);
        if request.reader == Reader::Grpc {
            self.observed.record_query(request, true);
            return stored.or(Some(self.min));
        }
        let query = Query { stored, only_stored: false, wants_latest };
        let rule = |queue: &QueueState, observed: &mut _, _| rules::query(queue, observed, request, query);
        self.decide(&mut Done::default(), rule).expect("a query proposes nothing")
    }

    /// Returns the next offset and whether that is a redirection, or `None` if the pull has no subscription.
    pub(super) fn pull(
        &mut self,
        request: &Request<'_>,
        mut done: Done,
    ) -> Result<Option<(u64, bool)>, Pending> {
        if rules::is_clustering(&self.observed, request) {
            self.subscribe();
        }
        if let Some(target) =
            self.decide(&mut done, |queue, observed, now| rules::pull(queue, observed, request, now))?
        {
            return Ok(Some((target, true)));
        }
        if request.reader == Reader::Unknown {
            return Ok(None);
        }
        if !(self.min..=self.end).contains(&request.offset) {
            let nearest = rules::nearest_offset(request.offset, self.range(), self.first_reused());
            let rule = |queue: &QueueState, observed: &mut _, now| {
                rules::out_of_range(queue, observed, request, nearest, now)
            };
            return Ok(Some((self.decide(&mut done, rule)?, true)));
        }
        let next = self.end.min(request.offset + 1);
        self.decide(&mut done, |queue, observed, now| {
            rules::respond(queue, observed, request, (request.offset..next, next), now)
        })?;
        Ok(Some((next, false)))
    }

    pub(super) fn register(&mut self) {
        self.has_members = true;
        self.subscribe();
    }

    /// Starts at offset 0 of a young queue, and otherwise at its end.
    pub(super) fn subscribe(&mut self) {
        let key = self.key().subscription();
        if self.deliveries.is_subscribed(key) {
            return;
        }
        self.is_new_subscription = self.min > 0 && self.first_reused().is_none();
        let state = Some(SubscriptionState { since: self.store_time, ..SubscriptionState::default() });
        let starts = Vec::from_iter((self.min > 0).then_some(self.end));
        let record = SubscriptionCommand { state, starts, ..SubscriptionCommand::default() };
        Rc::make_mut(&mut self.deliveries).subscribe(key, record, &mut WriteBatch::new());
    }

    pub(super) fn send(&mut self) {
        self.end += 1;
    }

    pub(super) fn reset(&mut self, offset: u64) {
        self.subscribe();
        self.flush();
        self.apply(&Change::Fence(commit_command(self.key(), offset)));
    }

    pub(super) fn purge(&mut self, min: u64) {
        let (raised, batch) = (BTreeMap::from([(self.key().queue, (self.min, min))]), &mut WriteBatch::new());
        let deliveries = Rc::make_mut(&mut self.deliveries);
        deliveries.raise(&raised, |_| false, batch);
        if self.recovery.is_some_and(|recovery| (self.min..min).contains(&recovery.offset)) {
            deliveries.record_recovery_purge(self.store_time + 1, batch);
            self.store_time += 2;
        }
        self.min = min;
    }

    pub(super) fn restore(&mut self, backup: &Self) {
        let index = self.index + 1;
        let recovery = Some(Recovery { index, offset: backup.end });
        *self = Self { index, recovery, store_time: self.store_time + 1, now: self.now, ..backup.clone() };
        Rc::make_mut(&mut self.deliveries).recover(index, &mut WriteBatch::new());
        (self.is_new_subscription, self.delays) = (false, false);
        self.begin_term();
    }

    pub(super) fn recreate(&mut self) {
        Rc::make_mut(&mut self.deliveries).remove_topic(1, &mut WriteBatch::new());
        (self.incarnation, self.min, self.end) = (self.incarnation + 1, 0, 0);
        self.recovery = self.recovery.map(|recovery| Recovery { offset: 0, ..recovery });
        self.is_new_subscription = false;
    }

    pub(super) fn begin_term(&mut self) {
        self.observed =
            Observed::new(Term(1), self.now, [(self.key().queue, self.end)].into_iter().collect());
    }

    pub(super) fn wait(&mut self) {
        self.now += INHERITED_FOR;
        self.observed.expire(self.now);
    }
}

impl Hash for Leader {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let (key, queue) = (self.key(), self.state(Done::default()));
        let pulls = self.observed.known_pulls(&queue).map(|pulls| Pulls {
            count: 0,
            independent: None,
            ..pulls.clone()
        });
        (queue.cursor, queue.is_subscribed, queue.predates_purge, self.start(), self.range()).hash(hasher);
        (
            pulls,
            self.observed.collected.get(&key),
            self.observed.inherited.get(&key.queue),
            self.observed.term,
        )
            .hash(hasher);
        (self.incarnation, self.recovery, self.is_new_subscription, self.now, self.has_members, self.delays)
            .hash(hasher);
        queue.history.map(|history| history.encode_to_vec()).hash(hasher);
        (self.min..self.end).for_each(|offset| self.is_counted(offset).hash(hasher));
    }
}
