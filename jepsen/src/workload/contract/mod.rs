//! The contract workload: short sequential cases, each of which compares a part of the manual with an exact model.
//!
//! Every case has topics and consumer groups of its own, so one that is abandoned after an unknown outcome cannot disturb
//! the next. Cases wait for faults between their steps, so that their state must survive those.

mod deliveries;
mod failover;
mod groups;
mod kept;
mod leases;
mod members;
mod model;
mod names;
mod offsets;
mod pending;
mod pop;
mod producing;
mod reading;
mod retention;
mod retries;
mod topics;
mod volume;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all, select};
use rand::Rng;
use tokio::sync::watch;

use super::Workload;
use super::actor::{Actor, Step, Stop};
use super::driver::{Context, Driver};
use super::workers::{Worker, Workers};
use crate::checker::retain::{CASE_ENDED, CASE_PLANNED};
use crate::generator::pause;

/// Attempts on the healed cluster for a case that has never reached its end.
const FINAL_ATTEMPTS: usize = 4;
/// A case counts as this many sends for `--rate`.
const SENDS_PER_CASE: u32 = 3;

pub(super) const WORKLOAD: Workload = Workload {
    settings: &[
        super::NO_STOP_GRACE,
        "limits.transaction_check_after_ms=1500",
        "limits.transaction_check_interval_ms=1000",
        "limits.transaction_checks_max=6",
        "consume.renewed_invisible_ms=6000",
        "consume.renew_step_ms=6000",
        "consume.renew_ahead_ms=3000",
        "consume.client_silence_ms=4000",
        "consume.renew_ms_max=16000",
        "consume.unwanted_retry_ms=2000",
    ],

    ..Workload::new("contract", "Compare the responses of both protocols with an exact model", |_| {
        Box::new(Contract::default())
    })
};

/// A condition on the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// Retention deletes nothing.
    Kept,
    /// Retention deletes messages within seconds.
    Purged,
    /// No clock steps.
    RealTime,
    /// The run sets segments of 16 MiB or more.
    LargeSegments,
    /// The case has not passed yet.
    Once,
}

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    needs: &'static [Need],
    run: for<'a> fn(&'a mut Actor) -> BoxFuture<'a, Step>,
}

macro_rules! cases {
    ($($module:ident::$name:ident [$($need:ident),*],)+) => {
        &[$(Case { name: stringify!($name), needs: &[$(Need::$need),*], run: |actor| Box::pin($module::$name(actor)) }),+]
    };
}

const CASES: &[Case] = cases![
    producing::content [Kept],
    producing::pipelining [Kept],
    producing::deduplication [Kept],
    producing::limits [],
    producing::priorities [Kept],
    reading::filters [Kept],
    reading::large_responses [Kept],
    reading::lookups [Kept],
    reading::long_polls [Kept],
    deliveries::unordered [Kept],
    deliveries::ordered [Kept],
    leases::expiry [Kept],
    leases::lasting_leases [Kept],
    leases::renewal [Kept],
    leases::renewal_limit [Kept, Once],
    offsets::commits [Kept],
    offsets::resets [Kept],
    offsets::time_search [Kept],
    offsets::queue_sharing [Kept],
    offsets::start_by_time [Kept],
    retries::send_backs [Kept, RealTime],
    retries::orderly_retries [Kept, RealTime],
    retries::delay_levels [Kept, RealTime],
    pop::pops [Kept],
    pop::ordered_pops [Kept],
    pop::consume_modes [],
    members::rebalancing [],
    members::locks [],
    members::notices [],
    members::handover [Kept],
    members::sessions [],
    members::changed_topics [Kept],
    pending::delays [Kept, RealTime],
    pending::transactions [Kept],
    pending::transaction_checks [Kept, RealTime],
    pending::check_rotation [Kept],
    topics::resizing [Kept],
    topics::permissions [Kept],
    topics::deletion [Kept],
    topics::subscriptions [Kept],
    topics::creation [Kept],
    topics::first_placement [],
    groups::group_settings [],
    groups::queue_order [Kept],
    groups::unwanted_retries [Kept],
    groups::protocol_change [Kept],
    groups::broadcasts [Kept],
    names::routes [],
    names::remoting_settings [],
    names::revisions [],
    failover::fresh_reads [Kept],
    failover::connection_retries [Kept],
    failover::idle_consumers [Kept],
    volume::simultaneous_delays [Kept, RealTime, Once],
    volume::blocked_message_group [Kept, Once],
    volume::deep_backlog [Kept, LargeSegments, Once],
    retention::pinned_messages [Purged, RealTime],
    retention::skipped_messages [Purged],
];

/// The cases of the retain workload.
const KEPT_CASES: &[Case] = cases![
    kept::kept_delays [],
    kept::kept_send_backs [],
    kept::kept_dead_letters [],
    kept::kept_resets [],
    kept::kept_deletions [],
];

/// Repeats one case.
struct CaseRunner {
    context: Arc<Context>,
    case: Case,
    runs: u32,
    passed: u32,
    is_violated: bool,
    /// Why the case was last abandoned.
    abandoned: String,
    /// For one of [`KEPT_CASES`]: closes when the load stops.
    load: Option<watch::Receiver<()>>,
}

impl CaseRunner {
    fn new(context: &Arc<Context>, case: Case, load: Option<watch::Receiver<()>>) -> Self {
        let context = Arc::clone(context);
        Self { context, case, runs: 0, passed: 0, is_violated: false, abandoned: String::new(), load }
    }

    fn actor(&mut self) -> Actor {
        let mut actor = Actor::new(&self.context, &format!("{}-{}", self.case.name, self.runs + 1));
        actor.at = actor.random.random_range(0..self.context.cluster.lasting_groups());
        actor
    }

    async fn run(&mut self, mut actor: Actor) {
        self.runs += 1;
        let passed_before = self.passed;
        match (self.case.run)(&mut actor).await {
            Ok(()) => self.passed += 1,
            Err(Stop::Abandoned(reason)) => self.abandoned = reason,
            Err(violation) => {
                actor.report(&violation);
                self.is_violated = true;
            }
        }
        if self.load.is_some() && passed_before == 0 && (self.passed > 0 || self.is_violated) {
            self.context.phase(&format!("{CASE_ENDED}{}", self.case.name));
        } else if !self.is_violated && !self.runs.is_power_of_two() {
            // The other topics stay, so that the comparison of the replicas covers their state.
            actor.pauses_after = None;
            actor.progressed();
            let _ = actor.delete_topic().await;
        }
    }

    async fn finish(mut self) {
        for _ in 0..FINAL_ATTEMPTS {
            if self.passed == 0 && !self.is_violated {
                let actor = self.actor();
                self.run(actor).await;
            }
        }
        let Self { context, case: Case { name, .. }, runs, passed, abandoned, .. } = &self;
        context.phase(&format!("note: case {name}: {passed} of {runs} reached their end"));
        if *passed == 0 && !self.is_violated {
            context.phase(&format!("unmet: case {name} was always abandoned: {abandoned}"));
        }
    }
}

impl Worker for CaseRunner {
    async fn step(&mut self) {
        let mut actor = self.actor();
        let mean =
            Duration::from_secs(CASES.len() as u64) * SENDS_PER_CASE / self.context.settings.rate.max(1);
        tokio::time::sleep(pause(&mut actor.random, mean).clamp(mean / 20, mean)).await;
        actor.pauses_after = actor.coin().then(|| actor.random.random_range(3..20));
        if !self.is_violated && (self.passed == 0 || !self.case.needs.contains(&Need::Once)) {
            // Another pass without load would last until the messages of the retain workload have expired.
            match self.load.clone().filter(|_| self.passed > 0) {
                Some(mut load) => _ = select(pin!(load.changed()), pin!(self.run(actor))).await,
                None => self.run(actor).await,
            }
        }
    }
}

/// Runs [`KEPT_CASES`] beside a load whose messages expire.
#[derive(Default)]
pub(super) struct KeptCases {
    runners: Workers<CaseRunner>,
    load: Option<watch::Sender<()>>,
}

impl KeptCases {
    pub(super) fn start(context: &Context) -> Self {
        let (context, load) = (Arc::new(context.clone()), watch::Sender::new(()));
        let runners = Workers::start(KEPT_CASES.iter().map(|case| {
            context.phase(&format!("{CASE_PLANNED}{}", case.name));
            CaseRunner::new(&context, *case, Some(load.subscribe()))
        }));
        Self { runners, load: Some(load) }
    }

    /// Ends the cases that have passed before.
    pub(super) fn request_stop(&mut self) {
        self.runners.request_stop();
        self.load = None;
    }

    pub(super) async fn finish(&mut self) -> anyhow::Result<()> {
        join_all(self.runners.stop().await?.into_iter().map(CaseRunner::finish)).await;
        Ok(())
    }
}

#[derive(Default)]
struct Contract {
    runners: Workers<CaseRunner>,
    /// One unconsumed message per broker group, which must keep a full disk from being cleaned.
    anchors: Vec<Actor>,
}

#[tonic::async_trait(?Send)]
impl Driver for Contract {
    async fn set_up(&mut self, context: &Context) -> anyhow::Result<()> {
        context.create_topic_and_groups().await?;
        let context = Arc::new(context.clone());
        for at in (0..context.cluster.lasting_groups()).filter(|_| context.retention().is_none()) {
            for attempt in 1.. {
                let mut anchor = Actor::new(&context, &format!("anchor-{at}-{attempt}"));
                anchor.at = at;
                match retention::drop_anchor(&mut anchor).await {
                    Ok(()) => self.anchors.push(anchor),
                    Err(Stop::Abandoned(_)) if attempt < FINAL_ATTEMPTS => continue,
                    Err(Stop::Abandoned(reason)) => anyhow::bail!(reason),
                    Err(violation) => anchor.report(&violation),
                }
                break;
            }
        }
        Ok(())
    }

    fn start(&mut self, context: &Context) {
        let context = Arc::new(context.clone());
        let is_met = |need: &Need| match need {
            Need::Kept => context.retention().is_none(),
            Need::Purged => context.retention().is_some(),
            Need::RealTime => !context.settings.cluster.clocks,
            Need::LargeSegments => context.setting("log.segment_size") >= Some(16 << 20),
            Need::Once => true,
        };
        let cases = CASES.iter().filter(|case| case.needs.iter().all(is_met));
        self.runners = Workers::start(cases.map(|case| CaseRunner::new(&context, *case, None)));
    }

    /// The running cases may need the healed cluster, so they end in [`Self::finish`].
    async fn stop(&mut self) -> anyhow::Result<()> {
        self.runners.request_stop();
        Ok(())
    }

    async fn finish(&mut self, _: &Context) -> anyhow::Result<()> {
        join_all(self.runners.stop().await?.into_iter().map(CaseRunner::finish)).await;
        for anchor in &mut self.anchors {
            match anchor.expect_bounds(0).await {
                Ok(()) => {}
                Err(Stop::Abandoned(reason)) => anchor.context.phase(&format!("unmet: {reason}")),
                Err(violation) => anchor.report(&violation),
            }
        }
        Ok(())
    }
}
