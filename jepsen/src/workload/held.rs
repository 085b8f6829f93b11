//! The delay and transaction workloads. Producers end most transactions (some twice, with conflicting
//! outcomes) and recall some delayed messages, through any node. Transaction checks resolve the rest, with an
//! outcome derived from the message. Readers tail the queues, which are all scanned at the end.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_runtime::clock::SystemClock;
use parking_lot::Mutex;
use rand::Rng;
use sha2::{Digest, Sha256};
use tokio::task::JoinSet;

use super::caller::Caller;
use super::log;
use crate::body;
use crate::generator::{Pace, ProcessNumber};
use crate::history::Recorder;
use crate::history::record::{Check, End, Hold, Kind, Operation, Recall, Role};
use crate::wire::{Miss, Session};
use crate::wire_held::{Question, Questions, Until};

/// First process number of the readers, and of those who are asked: senders never get there.
const READERS: u64 = 300_000;
const ASKED: u64 = 600_000;
/// Who answer, for each member that asks.
const ANSWERERS: usize = 3;
const PAUSE: Duration = Duration::from_millis(50);
/// Whoever is asked again about a message after so long is the last to be asked.
pub const QUIET: Duration = Duration::from_secs(5);
/// Longest delay of a message.
const DELAY_MS_MAX: u64 = 6_000;

/// What messages wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// A time.
    Delay,
    /// The end of a transaction.
    Transaction,
}

/// What the load looks like.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Who is there, and how the readers read; its senders are those of messages that wait.
    pub log: log::Plan,
    /// What messages wait for.
    pub what: What,
}

/// How a transaction ends, whoever is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Commit,
    Rollback,
    /// Nobody knows, for ever.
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
    /// Time of the newest question, in ms since `started`.
    asked: AtomicU64,
    /// Questions that wait for their answer, and their messages: one that is asked for again is answered once. Apart from the
    /// streams, which are read at once: what lies in a stream is lost with it, and counts as asked.
    questions: Mutex<(VecDeque<Question>, BTreeSet<String>)>,
}

impl Shared {
    fn asked(&self, question: Question) {
        let elapsed = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.asked.fetch_max(elapsed, Ordering::Relaxed);
        self.recorder.remark(Role::Harness, Operation::Check(Check { mid: question.mid.clone() }));
        let mut questions = self.questions.lock();
        if questions.1.insert(question.mid.clone()) {
            questions.0.push_back(question);
        }
    }
}

/// Something to do about a message that was stored.
struct Later {
    at: Instant,
    mid: String,
    handle: String,
    act: Act,
}

#[derive(Clone, Copy)]
enum Act {
    Recall,
    End { commit: bool },
}

struct Worker {
    shared: Arc<Shared>,
    caller: Caller,
    counter: u64,
    later: Vec<Later>,
}

impl Worker {
    fn new(shared: &Arc<Shared>, phase: &str, index: u64, (first, step): (u64, u64)) -> Self {
        let plan = &shared.plan.log;
        let process = ProcessNumber::new(first + index, step.max(1));
        let caller =
            Caller::new(&shared.recorder, &plan.run, plan.seed, &format!("held-{phase}-{index}"), process);
        Self { shared: Arc::clone(shared), caller, counter: 0, later: Vec::new() }
    }

    fn node(&self, at: usize) -> String {
        self.shared.plan.log.members[at].node.clone()
    }

    async fn session(&mut self, at: usize) -> Result<&mut Session, Miss> {
        let plan = &self.shared.plan.log;
        self.caller.session(at, &plan.members[at].client, &plan.target).await
    }

    async fn run(mut self) {
        let plan = &self.shared.plan.log;
        let (mut pace, mut born) = (Pace::new(plan.rate, plan.senders), Instant::now());
        while !self.shared.stop.load(Ordering::Relaxed) {
            pace.turn(&mut self.caller.random).await;
            let delay = match self.caller.random.random_range(0..100) {
                0..5 => 0,
                // Many in the same second.
                5..50 => 1_000 * self.caller.random.random_range(1..=DELAY_MS_MAX / 1_000),
                _ => self.caller.random.random_range(1..DELAY_MS_MAX),
            };
            self.hold(delay).await;
            while let Some(at) = self.later.iter().position(|later| later.at <= Instant::now()) {
                let later = self.later.swap_remove(at);
                self.act(&later.mid, &later.handle, later.act).await;
            }
            if born.elapsed() > Duration::from_secs(30) {
                born = Instant::now();
                self.caller.renew();
            }
        }
    }

    /// Stores one message and plans what happens to it; its handle when it was confirmed.
    async fn hold(&mut self, delay_ms: u64) -> Option<(String, String)> {
        let at = self.caller.choose(self.shared.plan.log.members.len());
        let node = self.node(at);
        let mid = format!("{}-{}-{}", self.shared.plan.log.run, self.caller.process(), self.counter);
        self.counter += 1;
        let body = body::encode(&mid, self.caller.random.random_range(0..1_500));
        let until = match self.shared.plan.what {
            What::Delay => Until::Due(SystemClock::wall_now_ms() + delay_ms),
            What::Transaction => Until::End,
        };
        let due_ms = match until {
            Until::Due(ms) => Some(ms),
            Until::End => None,
        };
        let call = Operation::Hold(Hold { mid: mid.clone(), due_ms });
        let process = self.caller.begin(call.clone(), &node);
        let held = match self.session(at).await {
            Ok(session) => session.hold(&mid, body, until).await,
            Err(miss) => Err(miss),
        };
        match held {
            Ok(handle) => {
                self.caller.end(process, Kind::Ok, call, &node, None);
                self.plan(&mid, &handle, delay_ms);
                Some((mid, handle))
            }
            Err(miss) => {
                self.caller.missed(process, call, &node, miss).await;
                None
            }
        }
    }

    fn plan(&mut self, mid: &str, handle: &str, delay_ms: u64) {
        let mut add = |after_ms, act| {
            let at = Instant::now() + Duration::from_millis(after_ms);
            self.later.push(Later { at, mid: mid.to_owned(), handle: handle.to_owned(), act });
        };
        let dice: u32 = self.caller.random.random_range(0..100);
        match (self.shared.plan.what, decision(mid)) {
            // Before its time, at its time, and a little later.
            (What::Delay, _) if dice < 10 => {
                add(self.caller.random.random_range(0..=delay_ms + 200), Act::Recall);
            }
            // Three of ten are left to whoever is asked.
            (What::Transaction, Decision::Commit | Decision::Rollback) if dice < 70 => {
                let commit = decision(mid) == Decision::Commit;
                let after = self.caller.random.random_range(0..1_000);
                add(after, Act::End { commit });
                if dice < 5 {
                    add(after + self.caller.random.random_range(0..500), Act::End { commit: !commit });
                }
            }
            _ => {}
        }
    }

    /// Takes a message back, or ends its transaction; true when that is confirmed.
    async fn act(&mut self, mid: &str, handle: &str, act: Act) -> bool {
        let at = self.caller.random.random_range(0..self.shared.plan.log.members.len());
        let node = self.node(at);
        let call = match act {
            Act::Recall => Operation::Recall(Recall { mid: mid.to_owned() }),
            Act::End { commit } => Operation::End(End { mid: mid.to_owned(), commit }),
        };
        let process = self.caller.begin(call.clone(), &node);
        let done = match (self.session(at).await, act) {
            (Ok(session), Act::Recall) => session.recall(handle).await,
            (Ok(session), Act::End { commit }) => session.end(mid, handle, commit).await,
            (Err(miss), _) => Err(miss),
        };
        match done {
            Ok(()) => {
                self.caller.end(process, Kind::Ok, call, &node, None);
                true
            }
            Err(miss) => {
                self.caller.missed(process, call, &node, miss).await;
                false
            }
        }
    }

    /// A producer that is connected to one node and answers what it is asked.
    async fn answer(mut self, member: usize) {
        let mut stream: Option<Questions> = None;
        while !self.shared.stop.load(Ordering::Relaxed) {
            let Some(open) = &mut stream else {
                self.caller.renew();
                stream = match self.session(member).await {
                    Ok(session) => session.questions().await.ok(),
                    Err(_) => None,
                };
                if stream.is_none() {
                    tokio::time::sleep(PAUSE).await;
                }
                continue;
            };
            match open.next().await {
                Ok(Some(question)) => self.shared.asked(question),
                Ok(None) => {}
                Err(_) => stream = None,
            }
        }
    }

    /// Ends what was asked for.
    async fn end_asked(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let question = self.shared.questions.lock().0.pop_front();
            let Some(Question { mid, transaction_id }) = question else {
                tokio::time::sleep(PAUSE / 5).await;
                continue;
            };
            match decision(&mid) {
                Decision::Commit => drop(self.act(&mid, &transaction_id, Act::End { commit: true }).await),
                Decision::Rollback => drop(self.act(&mid, &transaction_id, Act::End { commit: false }).await),
                Decision::Never => {}
            }
            self.shared.questions.lock().1.remove(&mid);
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
    /// Senders, producers that are asked, and readers of the main phase.
    pub fn main(plan: &Plan, recorder: &Recorder) -> Self {
        Self::start(plan, recorder, ("main", 0), plan.log.senders)
    }

    /// Only those who are asked, and readers.
    pub fn rest(plan: &Plan, recorder: &Recorder, first_process: u64) -> Self {
        Self::start(plan, recorder, ("final", first_process), 0)
    }

    fn start(plan: &Plan, recorder: &Recorder, (phase, first): (&str, u64), senders: u64) -> Self {
        let shared = Arc::new(Shared {
            plan: plan.clone(),
            recorder: recorder.clone(),
            stop: AtomicBool::new(false),
            started: Instant::now(),
            asked: AtomicU64::new(0),
            questions: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for index in 0..senders {
            tasks.spawn(Worker::new(&shared, phase, index, (first, senders)).run());
        }
        if plan.what == What::Transaction {
            let members = plan.log.members.len();
            let numbers = (first + ASKED, (members * (1 + ANSWERERS)) as u64);
            let mut workers =
                (0..).map(|index| Worker::new(&shared, &format!("{phase}-asked"), index, numbers));
            for (member, worker) in (0..members).zip(&mut workers) {
                tasks.spawn(worker.answer(member));
            }
            for worker in workers.take(members * ANSWERERS) {
                tasks.spawn(worker.end_asked());
            }
        }
        let readers = log::Plan { senders: 0, ..plan.log.clone() };
        let readers = log::Load::start(&readers, recorder, first + READERS);
        Self { shared, tasks, readers }
    }

    /// Sends so many messages, shown within about a second, one after the other; how many were confirmed.
    pub async fn probe(&self, count: u64, first_process: u64) -> u64 {
        let mut worker = Worker::new(&self.shared, "probe", 0, (first_process, 1));
        let mut confirmed = 0;
        for _ in 0..count {
            let Some((mid, handle)) = worker.hold(1_000).await else { continue };
            worker.later.clear();
            confirmed += u64::from(match self.shared.plan.what {
                What::Delay => true,
                What::Transaction => worker.act(&mid, &handle, Act::End { commit: true }).await,
            });
        }
        confirmed
    }

    /// Waits until everything that waits for a time is due, and nobody has been asked for a while; false when that does not
    /// happen within `limit`.
    pub async fn await_quiet(&self, limit: Duration) -> bool {
        let least = Duration::from_millis(DELAY_MS_MAX) + Duration::from_secs(2);
        let began = Instant::now();
        loop {
            let asked =
                self.shared.started + Duration::from_millis(self.shared.asked.load(Ordering::Relaxed));
            if began.elapsed() >= least && asked.elapsed() >= QUIET {
                return true;
            }
            if began.elapsed() > limit {
                return false;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Ends all workers after their present call.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.readers.stop().await?;
        while let Some(ended) = self.tasks.join_next().await {
            ended?;
        }
        Ok(())
    }
}
