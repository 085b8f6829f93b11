//! The delay and transaction workloads. Producers end most transactions (some twice, with conflicting
//! outcomes) and recall some delayed messages, through any node. Transaction checks resolve the rest, with an
//! outcome derived from the message. Half of the sends are native. Readers tail the queues, which are all
//! scanned at the end.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_runtime::clock::SystemClock;
use parking_lot::Mutex;
use rand::Rng;
use sha2::{Digest, Sha256};
use tokio::task::JoinSet;

use super::client::{Route, WorkloadClient};
use super::log;
use super::streak::Streak;
use crate::body;
use crate::generator::{Pacer, ProcessNumber};
use crate::history::Recorder;
use crate::history::record::{Check, End, Hold, Kind, Payload, Recall, Role, Send};
use crate::rpc::pending::{CheckStream, TransactionCheck, VisibleAt};
use crate::rpc::{Outgoing, RequestError, Session};

/// First process numbers of readers and of check handlers, beyond those that senders reach.
const READERS: u64 = 300_000;
const CHECK_HANDLERS: u64 = 600_000;
/// Workers that resolve transaction checks, per member.
const RESOLVERS_PER_MEMBER: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Checks are considered finished when none has arrived for this long.
pub const QUIET: Duration = Duration::from_secs(5);
/// Longest delay of a message.
const DELAY_MS_MAX: u64 = 6_000;

/// The kind of pending message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PendingKind {
    /// Delayed message.
    Delay,
    /// Half message.
    Transaction,
}

/// Workload parameters.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Members, readers and senders. The senders produce pending messages.
    pub log: log::Plan,
    /// The kind of message to send.
    pub kind: PendingKind,
}

/// The outcome of a transaction, derived from its message id so that all producers agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Commit,
    Rollback,
    /// Never resolved.
    Never,
}

fn decision(mid: &str) -> Decision {
    match Sha256::digest(mid).first().copied().unwrap_or_default() {
        0..120 => Decision::Commit,
        120..236 => Decision::Rollback,
        _ => Decision::Never,
    }
}

#[derive(Debug)]
struct Shared {
    plan: Plan,
    recorder: Recorder,
    stop: AtomicBool,
    started: Instant,
    /// Time of the latest transaction check, in ms since `started`.
    last_check_ms: AtomicU64,
    /// Unresolved checks, and their message ids for deduplication. Queued here so that streams are read
    /// promptly: a check left in a broken stream is lost, yet the broker counts it.
    checks: Mutex<(VecDeque<TransactionCheck>, BTreeSet<String>)>,
}

impl Shared {
    fn on_check(&self, check: TransactionCheck) {
        let elapsed = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_check_ms.fetch_max(elapsed, Ordering::Relaxed);
        self.recorder.record_event(Role::Harness, Payload::Check(Check { mid: check.mid.clone() }));
        let mut checks = self.checks.lock();
        if checks.1.insert(check.mid.clone()) {
            checks.0.push_back(check);
        }
    }
}

/// A scheduled action on a stored message.
struct FollowUp {
    at: Instant,
    mid: String,
    handle: String,
    action: Action,
}

#[derive(Clone, Copy)]
enum Action {
    Recall,
    End { commit: bool },
}

struct Worker {
    shared: Arc<Shared>,
    client: WorkloadClient,
    route: Route,
    counter: u64,
    follow_ups: Vec<FollowUp>,
}

impl Worker {
    fn new(shared: &Arc<Shared>, phase: &str, index: u64, (first, step): (u64, u64)) -> Self {
        let plan = &shared.plan.log;
        let process = ProcessNumber::new(first + index, step.max(1));
        let client = WorkloadClient::new(
            &shared.recorder,
            &plan.run,
            plan.seed,
            &format!("held-{phase}-{index}"),
            process,
        );
        Self { shared: Arc::clone(shared), client, route: plan.route(), counter: 0, follow_ups: Vec::new() }
    }

    fn node(&self, at: usize) -> String {
        self.shared.plan.log.members[at].node.clone()
    }

    async fn session(&mut self, at: usize) -> Result<&mut Session, RequestError> {
        let plan = &self.shared.plan.log;
        self.client.session(at, &plan.members[at].client, &plan.target).await
    }

    async fn run(mut self) {
        let plan = &self.shared.plan.log;
        let (mut pacer, mut started) = (Pacer::new(plan.rate, plan.senders), Instant::now());
        while !self.shared.stop.load(Ordering::Relaxed) {
            pacer.wait(&mut self.client.random).await;
            let delay = match self.client.random.random_range(0..100) {
                0..5 => 0,
                // Many in the same second.
                5..50 => 1_000 * self.client.random.random_range(1..=DELAY_MS_MAX / 1_000),
                _ => self.client.random.random_range(1..DELAY_MS_MAX),
            };
            self.hold(delay, self.shared.plan.log.retries).await;
            while let Some(at) = self.follow_ups.iter().position(|next| next.at <= Instant::now()) {
                let next = self.follow_ups.swap_remove(at);
                self.perform(&next.mid, &next.handle, next.action).await;
            }
            if started.elapsed() > Duration::from_secs(30) {
                started = Instant::now();
                self.client.renew();
            }
        }
    }

    /// Sends one message and schedules its follow-up. Returns its id and handle if acknowledged.
    async fn hold(&mut self, delay_ms: u64, retries: bool) -> Option<(String, String)> {
        let mid = format!("{}-{}-{}", self.shared.plan.log.run, self.client.process(), self.counter);
        self.counter += 1;
        let body = body::encode(&mid, self.client.random.random_range(0..1_500));
        let until = match self.shared.plan.kind {
            PendingKind::Delay => VisibleAt::Due(SystemClock::wall_now_ms() + delay_ms),
            PendingKind::Transaction => VisibleAt::End,
        };
        let due_ms = match until {
            VisibleAt::Due(ms) => Some(ms),
            VisibleAt::End => None,
        };
        let mut message = Outgoing { visible_at: Some(until), ..Outgoing::new(&mid, body) };
        if self.client.random.random_bool(0.5) {
            let queue = self.client.choose_queue(&self.shared.plan.log.queue_numbers());
            message.native = Some(self.client.native(queue));
        }
        // Only native producers retry, so that no message may be stored twice.
        let retry = retries && message.native.is_some() && self.client.random.random_bool(0.5);
        let op = |send: Send| Payload::Hold(Hold { mid: send.mid, due_ms });
        let handle = self.client.send(&self.route, &message, retry, op).await?.handle;
        self.plan(&mid, &handle, delay_ms);
        Some((mid, handle))
    }

    fn plan(&mut self, mid: &str, handle: &str, delay_ms: u64) {
        let mut add = |after_ms, action| {
            let at = Instant::now() + Duration::from_millis(after_ms);
            self.follow_ups.push(FollowUp { at, mid: mid.to_owned(), handle: handle.to_owned(), action });
        };
        let dice: u32 = self.client.random.random_range(0..100);
        match (self.shared.plan.kind, decision(mid)) {
            // Recall before, at or shortly after the due time.
            (PendingKind::Delay, _) if dice < 10 => {
                add(self.client.random.random_range(0..=delay_ms + 200), Action::Recall);
            }
            // 30% are left to transaction checks.
            (PendingKind::Transaction, Decision::Commit | Decision::Rollback) if dice < 70 => {
                let commit = decision(mid) == Decision::Commit;
                let after = self.client.random.random_range(0..1_000);
                add(after, Action::End { commit });
                if dice < 5 {
                    add(after + self.client.random.random_range(0..500), Action::End { commit: !commit });
                }
            }
            _ => {}
        }
    }

    /// Recalls a message or ends its transaction. Returns whether that succeeded.
    async fn perform(&mut self, mid: &str, handle: &str, action: Action) -> bool {
        let at = self.client.random.random_range(0..self.shared.plan.log.members.len());
        let node = self.node(at);
        let op = match action {
            Action::Recall => Payload::Recall(Recall { mid: mid.to_owned() }),
            Action::End { commit } => Payload::End(End { mid: mid.to_owned(), commit }),
        };
        let process = self.client.begin(op.clone(), &node);
        let done = match (self.session(at).await, action) {
            (Ok(session), Action::Recall) => session.recall(handle).await,
            (Ok(session), Action::End { commit }) => session.end(mid, handle, commit).await,
            (Err(error), _) => Err(error),
        };
        match done {
            Ok(()) => {
                self.client.end(process, Kind::Ok, op, &node, None);
                true
            }
            Err(error) => {
                self.client.record_failure(process, op, &node, error).await;
                false
            }
        }
    }

    /// Receives transaction checks as a gRPC producer connected to `member`.
    async fn receive_checks(mut self, member: usize) {
        let mut stream: Option<CheckStream> = None;
        while !self.shared.stop.load(Ordering::Relaxed) {
            let Some(open) = &mut stream else {
                self.client.renew();
                stream = match self.session(member).await {
                    Ok(session) => session.open_check_stream().await.ok(),
                    Err(_) => None,
                };
                if stream.is_none() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                continue;
            };
            match open.next().await {
                Ok(Some(check)) => self.shared.on_check(check),
                Ok(None) => {}
                Err(_) => stream = None,
            }
        }
    }

    /// Like [`Self::receive_checks`] over remoting, for one broker group. A task that polls several connections falls
    /// behind on a busy machine.
    async fn receive_remoting_checks(mut self, member: usize, group: usize) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            match async { self.session(member).await?.remoting_check(group).await }.await {
                Ok(Some(check)) => self.shared.on_check(check),
                Ok(None) => {}
                Err(_) => {
                    self.client.renew();
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Resolves queued transaction checks.
    async fn resolve_checks(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let check = self.shared.checks.lock().0.pop_front();
            let Some(TransactionCheck { mid, transaction_id }) = check else {
                tokio::time::sleep(POLL_INTERVAL / 5).await;
                continue;
            };
            let decision = decision(&mid);
            if decision != Decision::Never {
                let commit = decision == Decision::Commit;
                self.perform(&mid, &transaction_id, Action::End { commit }).await;
            }
            self.shared.checks.lock().1.remove(&mid);
        }
    }
}

/// A running load.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
    readers: log::Load,
}

impl Load {
    /// Starts the senders, check handlers and readers of the main phase.
    pub fn main(plan: &Plan, recorder: &Recorder) -> Self {
        Self::start(plan, recorder, ("main", 0), plan.log.senders)
    }

    /// Starts only the check handlers and readers.
    pub fn rest(plan: &Plan, recorder: &Recorder, first_process: u64) -> Self {
        Self::start(plan, recorder, ("final", first_process), 0)
    }

    fn start(plan: &Plan, recorder: &Recorder, (phase, first): (&str, u64), senders: u64) -> Self {
        let shared = Arc::new(Shared {
            plan: plan.clone(),
            recorder: recorder.clone(),
            stop: AtomicBool::new(false),
            started: Instant::now(),
            last_check_ms: AtomicU64::new(0),
            checks: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for index in 0..senders {
            tasks.spawn(Worker::new(&shared, phase, index, (first, senders)).run());
        }
        if plan.kind == PendingKind::Transaction {
            let (members, groups) = (plan.log.members.len(), plan.log.target.broker_groups.len());
            let numbers = (first + CHECK_HANDLERS, (members * (1 + groups + RESOLVERS_PER_MEMBER)) as u64);
            let mut workers =
                (0..).map(|index| Worker::new(&shared, &format!("{phase}-asked"), index, numbers));
            for (member, worker) in (0..members).zip(&mut workers) {
                tasks.spawn(worker.receive_checks(member));
            }
            for member in 0..members {
                for (group, worker) in (0..groups).zip(&mut workers) {
                    tasks.spawn(worker.receive_remoting_checks(member, group));
                }
            }
            for worker in workers.take(members * RESOLVERS_PER_MEMBER) {
                tasks.spawn(worker.resolve_checks());
            }
        }
        let readers = log::Plan { senders: 0, ..plan.log.clone() };
        let readers = log::Load::start(&readers, recorder, first + READERS);
        Self { shared, tasks, readers }
    }

    /// Sends `count` messages that become visible within about a second. Returns how many were acknowledged.
    pub async fn probe(&self, count: u64, first_process: u64) -> u64 {
        let mut worker = Worker::new(&self.shared, "probe", 0, (first_process, 1));
        let mut streak = Streak::new(count);
        while streak.needs_more() {
            let began = Instant::now();
            let Some((mid, handle)) = worker.hold(1_000, false).await else {
                streak.record(false, worker.client.last_failure());
                continue;
            };
            worker.follow_ups.clear();
            let is_acknowledged = match self.shared.plan.kind {
                PendingKind::Delay => true,
                PendingKind::Transaction => worker.perform(&mid, &handle, Action::End { commit: true }).await,
            };
            let cause = worker.client.last_failure();
            let is_over = cause.is_some_and(|cause| {
                cause.code.parse::<i32>() == Ok(mq_protocol::v2::Code::InvalidTransactionId as i32)
            });
            // The broker checks a transaction after 1.5 s, and the answer may roll it back before a late commit.
            if is_over && began.elapsed() >= Duration::from_millis(1_500) {
                streak.record_timeout();
            } else {
                streak.record(is_acknowledged, cause);
            }
        }
        streak.acknowledged()
    }

    /// Waits until all delayed messages are due and checks have stopped. Returns `false` after `limit`.
    pub async fn await_quiet(&self, limit: Duration) -> bool {
        let least = Duration::from_millis(DELAY_MS_MAX) + Duration::from_secs(2);
        let began = Instant::now();
        loop {
            let last_check = self.shared.started
                + Duration::from_millis(self.shared.last_check_ms.load(Ordering::Relaxed));
            if began.elapsed() >= least && last_check.elapsed() >= QUIET {
                return true;
            }
            if began.elapsed() > limit {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops all workers after their current operation.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.readers.stop().await?;
        while let Some(ended) = self.tasks.join_next().await {
            ended?;
        }
        Ok(())
    }
}

#[doc(hidden)]
pub use self::PendingKind as What;
