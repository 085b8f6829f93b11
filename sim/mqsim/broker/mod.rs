//! Runs the shipped brokers and name servers under the operations of clients and operators, and compares what those see
//! with [`mq_model`].

mod audit;
mod consume;
mod dice;
mod faults;
mod groups;
mod kept;
mod operations;
mod plan;
mod produce;
mod pull;
mod receive;
mod recovery;
mod retention;
mod servers;
mod space;
mod stored;
mod topics;
mod usage;
mod wire;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mq_client::admin::Admin;
use mq_model::{Checked, Model, require};
use mq_protocol::cluster::TopicInfo;
use parking_lot::Mutex;

use self::dice::Dice;
pub use self::operations::names as operation_names;
use self::plan::{Plan, Step};
use self::servers::Cluster;
pub use self::servers::name as server_name;

/// How long anything that is due may take once faults have stopped.
const PATIENCE: Duration = Duration::from_secs(45);

/// The plan and the steps so far, for the report of a failure.
static JOURNAL: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// What an operation did, or `None` if the state did not allow it.
type Outcome = Checked<Option<String>>;

struct Run {
    plan: &'static Plan,
    cluster: Cluster,
    admin: Admin,
    model: Model,
    /// Each step has its own, so that dropping a step changes the others little.
    dice: Dice,
    wire: wire::Wire,
    faults: faults::Faults,
    producer: produce::Producer,
    consumers: Vec<consume::Consumer>,
    retention: retention::Retention,
    recovery: recovery::Recovery,
    /// The broker groups that are not retired.
    broker_groups: Vec<&'static str>,
    /// The copies of the topics, as last listed.
    copies: BTreeMap<(String, &'static str), TopicInfo>,
    /// Counts the changes that listings have shown.
    changes: u64,
    /// The footprint of the empty cluster.
    empty: stored::Footprint,
    /// The steps that began with messages below the start of a log.
    steps_with_kept: usize,
}

/// Runs the steps of a seed, or those in `selection`. Returns a summary, and panics if a property is violated.
#[tokio::main(flavor = "current_thread")]
pub async fn run(seed: u64, selection: Option<&[usize]>) -> String {
    usage::exclude_this_thread();
    let plan: &Plan = Box::leak(Box::new(Plan::draw(seed)));
    JOURNAL.lock().push(format!("  {plan}"));
    tracing::info!(%plan);
    let mut run = Run::new(plan, seed);
    let mut done = BTreeSet::new();
    let result = async {
        run.prepare().await?;
        for (index, step) in plan.steps.iter().enumerate() {
            if selection.is_none_or(|selection| selection.contains(&index)) && run.step(index, step).await? {
                done.insert(step.operation.name);
            }
        }
        Checked::Ok(())
    };
    result.await.unwrap_or_else(|violation| std::panic::panic_any(violation));
    let progress = mq_sim::progress();
    format!(
        "{:?}, {:.0?}, {} thread switches, trace {:016x}, {} steps with kept messages; exceptions {:?}; operations {}",
        plan.layout,
        progress.time,
        progress.steps,
        progress.digest,
        run.steps_with_kept,
        run.model.exceptions,
        Vec::from_iter(done).join(",")
    )
}

/// Returns the number of steps that a seed draws.
pub fn step_count(seed: u64) -> usize {
    Plan::draw(seed).steps.len()
}

/// Returns the plan and the steps that had an effect, each on a line that starts with its index.
pub fn journal() -> Vec<String> {
    JOURNAL.try_lock().map_or_else(Vec::new, |journal| journal.clone())
}

impl Run {
    fn new(plan: &'static Plan, seed: u64) -> Self {
        let cluster = Cluster::start(plan);
        Self {
            plan,
            admin: cluster.admin(),
            cluster,
            model: Model::default(),
            dice: Dice::new(seed),
            wire: wire::Wire::default(),
            faults: faults::Faults::default(),
            producer: produce::Producer::default(),
            consumers: plan.groups.iter().map(consume::Consumer::new).collect(),
            retention: retention::Retention::default(),
            recovery: recovery::Recovery::default(),
            broker_groups: plan.broker_groups.to_vec(),
            copies: BTreeMap::new(),
            changes: 0,
            empty: BTreeMap::new(),
            steps_with_kept: 0,
        }
    }

    async fn prepare(&mut self) -> Checked {
        self.await_health().await?;
        self.empty = self.footprints().await?;
        for topic in &self.plan.topics {
            self.create_topic(topic).await?;
        }
        self.audit(true).await
    }

    /// Returns whether the operation had an effect.
    async fn step(&mut self, index: usize, step: &Step) -> Checked<bool> {
        let heading = format!("  {index}: {}", step.operation.name);
        tracing::info!("step {}", heading.trim_start());
        JOURNAL.lock().push(heading);
        self.dice = Dice::new(step.seed);
        self.schedule_fault();
        let has_kept = self.kept_places().next().is_some();
        let Some(description) = (step.operation.run)(self).await? else {
            tracing::info!("skipped, because the state does not allow it");
            JOURNAL.lock().pop();
            return self.recovered().await.map(|()| false);
        };
        note(&description);
        self.steps_with_kept += usize::from(has_kept);
        self.faults.cancel();
        let is_patient = self.dice.coin();
        self.audit(is_patient).await?;
        self.explain().await?;
        self.read_back_after_purge().await?;
        self.find_kept().await?;
        self.check_wait_for_member()?;
        if is_patient {
            self.check_cleaning().await?;
            self.check_own_retention().await?;
            self.check_usage().await?;
        }
        Ok(true)
    }

    /// Returns the model, at the current time.
    fn model(&mut self) -> &mut Model {
        self.model.now = servers::now();
        &mut self.model
    }

    /// Gives the model an observation. If the model objects, it may only lack the latest queue entries.
    async fn expect<T>(&mut self, observation: impl Fn(&mut Model) -> Checked<T>) -> Checked<T> {
        if let Ok(value) = observation(self.model()) {
            return Ok(value);
        }
        self.observe().await?;
        observation(self.model())
    }
}

/// Adds to the journal's line for the current step.
fn note(text: &str) {
    tracing::info!("{text}");
    if let Some(line) = JOURNAL.lock().last_mut().filter(|line| line.len() < 400 && !text.is_empty()) {
        *line += &format!(", {text}");
    }
}

/// Paces the attempts at something that must succeed soon.
struct Patience {
    began: Instant,
    progressed: Instant,
}

impl Patience {
    fn new() -> Self {
        Self { began: Instant::now(), progressed: Instant::now() }
    }

    /// Postpones the deadline, without making the attempts more frequent again.
    fn extend(&mut self) {
        self.progressed = Instant::now();
    }

    /// Waits before the next attempt, or fails with the last one's violation.
    async fn wait(&self, violation: mq_model::Violation) -> Checked {
        if self.progressed.elapsed() > PATIENCE {
            return Err(violation);
        }
        tracing::debug!("waiting: {violation}");
        tokio::time::sleep(
            (self.began.elapsed() / 2).clamp(Duration::from_millis(20), Duration::from_secs(2)),
        )
        .await;
        Ok(())
    }
}

/// Fails unless a body is that of a message that was sent, and returns the message's number.
fn verify_body(model: &Model, body: &[u8]) -> Checked<u64> {
    let digits = body.split(|byte| *byte == b' ').next().and_then(|digits| str::from_utf8(digits).ok());
    let number = digits.and_then(|digits| digits.parse().ok()).unwrap_or(0);
    let is_intact = model.message(number).is_some_and(|message| produce::body(number, message.bytes) == body);
    require!(
        Balance,
        is_intact,
        "nobody sent this body of {} bytes, which names message {number}",
        body.len()
    );
    Ok(number)
}
