//! Sends the requests of plans, and reports where they took effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use futures::StreamExt as _;
use mq_protocol::cluster::PlaceTopicRequest;
use mq_protocol::internal::topic_retention;
use mq_protocol::plan::{ATTEMPTS, Inventory, Name, Plan, PlanError, Request, Step};

use super::{Cluster, Gaps, OperationError, Result};
use crate::admin::{Admin, AdminError};
use crate::error::Cause;

pub const CONCURRENT_REQUESTS: usize = 16;

/// Makes the plan with this index again, from newer copies of its topic.
type Replan<'a> = &'a (dyn Fn(usize, &Inventory) -> Result<Plan, PlanError> + Sync);

/// The result of a change of a topic or consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applied {
    /// Each broker group that got a request, and whether its copy was created or changed.
    pub broker_groups: Vec<(String, bool)>,
    /// What was not done as requested, and why.
    pub warnings: Vec<String>,
}

/// What became of one plan.
pub struct Outcome {
    pub plan: Plan,
    /// For each step that succeeded, whether it changed anything.
    pub changes: Vec<bool>,
    pub error: Option<AdminError>,
}

pub struct Report {
    /// In the order of the plans, without those that were not started.
    pub outcomes: Vec<Outcome>,
    skipped: usize,
    gaps: Gaps,
}

impl Admin {
    /// Sends one request.
    pub(super) async fn send_step(&self, step: &Step) -> Result<bool, AdminError> {
        let request = match &step.request {
            Request::ConsumerGroup(request) => return self.put_subscription_group(request.clone()).await,
            Request::Topic(request) => request,
        };
        let changed = self.send_topic(request).await?;
        if let Some(topic) = request.topic.as_ref().filter(|topic| topic.retention_s() > 0) {
            let name = (topic.namespace.clone(), topic.name.clone());
            let listed = self.list_topics(&topic.group, false, name).await?.topics;
            topic_retention::confirm(&topic.group, topic, &listed).map_err(AdminError::Invalid)?;
        }
        Ok(changed)
    }

    /// Uses `PutTopic` where it is sufficient, because the first release has no `PlaceTopic`.
    async fn send_topic(&self, request: &PlaceTopicRequest) -> Result<bool, AdminError> {
        if request.write_queues.is_some() || !request.placement.is_empty() {
            match self.place_topic(request.clone()).await {
                // The method is not implemented. Such a broker group would not store a placement anyway.
                Err(AdminError::Failed(Cause::Transport { .. })) if request.write_queues.is_none() => {}
                Err(AdminError::Failed(Cause::Transport { .. })) => {
                    let text =
                        "fewer write queues than read queues require feature level 3; upgrade the brokers";
                    return Err(AdminError::Invalid(text.to_owned()));
                }
                result => return result,
            }
        }
        self.put_topic(request.topic.clone().unwrap_or_default()).await
    }
}

impl Cluster {
    /// Executes the plans. A plan ends at its first failure, and no further plan starts after one that `stops`.
    pub async fn execute(
        &self,
        plans: Vec<Plan>,
        stops: fn(&AdminError) -> bool,
        replan: Replan<'_>,
        on_done: &(dyn Fn() + Sync),
    ) -> Report {
        let (total, stopped) = (plans.len(), &AtomicBool::new(false));
        let run = |(index, plan)| async move {
            if stopped.load(Ordering::Relaxed) {
                return None;
            }
            let outcome = self.execute_one(index, plan, replan).await;
            stopped.fetch_or(outcome.error.as_ref().is_some_and(stops), Ordering::Relaxed);
            on_done();
            Some(outcome)
        };
        let runs =
            futures::stream::iter(plans.into_iter().enumerate()).map(run).buffered(CONCURRENT_REQUESTS);
        let outcomes: Vec<_> =
            runs.collect::<Vec<_>>().await.into_iter().map_while(|outcome| outcome).collect();
        let missing: Vec<_> = outcomes.iter().flat_map(|outcome| outcome.plan.missing.clone()).collect();
        Report { skipped: total - outcomes.len(), gaps: self.gaps.among(&missing), outcomes }
    }

    async fn execute_one(&self, index: usize, mut plan: Plan, replan: Replan<'_>) -> Outcome {
        let (mut attempts, mut changed) = (0, BTreeSet::new());
        loop {
            attempts += 1;
            let (mut changes, mut error) = (Vec::new(), None);
            while let (Some(step), None) = (plan.steps.get(changes.len()), &error) {
                match self.groups.admin.send_step(step).await {
                    Ok(has_changed) => {
                        changed.extend(has_changed.then(|| step.broker_group.clone()));
                        changes.push(changed.contains(&step.broker_group));
                    }
                    Err(failure) => error = Some(failure),
                }
            }
            // Another caller may have placed the topic since it was read.
            if matches!(error, Some(AdminError::Invalid(_)))
                && plan.steps[changes.len()].places()
                && attempts < ATTEMPTS
                && let Some(now) = self.read_again(&plan.name).await
            {
                match replan(index, &now) {
                    Ok(next) => {
                        plan = next;
                        continue;
                    }
                    Err(failure) => error = Some(self.explain(failure).cause().clone()),
                }
            }
            return Outcome { plan, changes, error };
        }
    }

    /// Returns the inventory with only one topic, as it is now.
    async fn read_again(&self, name: &Name) -> Option<Inventory> {
        let mut now = Inventory {
            groups: BTreeMap::new(),
            unreachable: self.inventory.unreachable.clone(),
            ..self.inventory
        };
        for (group, contents) in &self.inventory.groups {
            let listed = self.groups.admin.list_topics(group, true, name.clone()).await.ok()?.topics;
            now.groups.insert(group.clone(), contents.narrowed(name, listed));
        }
        Some(now)
    }
}

impl Outcome {
    /// Iterates over the broker groups in which a step succeeded, and whether it changed anything.
    pub fn done(&self) -> impl Iterator<Item = (&str, bool)> {
        self.plan.steps.iter().zip(&self.changes).map(|(step, changed)| (&*step.broker_group, *changed))
    }

    /// Describes the failure, and how to complete the plan. `noun` is the kind of resource.
    #[must_use]
    pub fn failure(&self, noun: &str) -> Option<OperationError> {
        let names = |steps: &[Step]| steps.iter().map(|step| step.broker_group.clone()).collect::<Vec<_>>();
        let (error, (applied, remaining)) =
            (self.error.clone()?, self.plan.steps.split_at(self.changes.len()));
        let text = format!("{noun} {} in {}: {error}", self.plan.name.1, remaining.first()?.broker_group);
        let error = OperationError::new(error, text);
        if applied.is_empty() {
            return Some(error);
        }
        let option = match remaining.iter().any(|step| step.creates) {
            true => format!(" with `scope` {}", names(remaining).join(",")),
            false => String::new(),
        };
        let applied = names(applied).join(", ");
        Some(
            error.with_note(&format!(
                "it took effect in {applied}; repeat the request{option} to complete it"
            )),
        )
    }
}

impl Report {
    /// Fails with the first failure, or if a broker group that needs a request was unreachable.
    pub fn check(&self, noun: &str) -> Result {
        match self.outcomes.iter().find_map(|outcome| outcome.failure(noun)) {
            Some(error) if self.skipped > 0 => {
                Err(error.with_note(&format!("{} further rows were not tried", self.skipped)))
            }
            Some(error) => Err(error),
            None => self
                .gaps
                .check("not applied in")
                .map_err(|error| error.with_note("repeat the request to complete it")),
        }
    }

    pub(super) fn into_applied(self, noun: &str) -> Result<Applied> {
        self.check(noun)?;
        let done = self.outcomes.iter().flat_map(Outcome::done);
        Ok(Applied {
            broker_groups: done.map(|(group, changed)| (group.to_owned(), changed)).collect(),
            warnings: self.outcomes.into_iter().flat_map(|outcome| outcome.plan.warnings).collect(),
        })
    }
}
