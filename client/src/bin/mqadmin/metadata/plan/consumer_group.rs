//! Turns a consumer group in a file into a request to the planner, and describes the plan.

use mq_protocol::cluster::{ExponentialPolicy, SubscriptionGroupInfo};
use mq_protocol::plan::{self, ConsumerGroupSpec, Inventory, PlanError, Request};

use super::{Changes, Planner, difference};
use crate::metadata::backoff::{self, Backoff};
use crate::metadata::{ConsumerGroup, Copies, Name, Note, Settings};

impl Planner<'_> {
    pub(super) fn plan_consumer_group(
        &self,
        cluster: &Inventory,
        name: &Name,
        group: &ConsumerGroup,
    ) -> Result<Changes, PlanError> {
        let (existing, mut notes) = (cluster.consumer_group(name), Vec::new());
        let mut layout = match group {
            ConsumerGroup::Exact(copies) => self.merge(copies, &mut notes),
            ConsumerGroup::Everywhere(settings) => {
                let targets = plan::consumer_group_targets(cluster, name, &self.scope)?;
                targets.into_iter().map(|group| (group, settings.clone())).collect()
            }
        };
        let is_unordered =
            |group| layout.get(group).is_some_and(|settings: &Settings| settings.ordered == Some(false));
        if existing.iter().any(|(group, copy)| copy.ordered && is_unordered(*group)) {
            self.check_reorder("it from ordered to unordered")?;
        }
        // The default must be spelled out only to replace another backoff, which a new copy would inherit.
        if existing.iter().all(|(_, copy)| is_default(&copy.retry_pauses_ms, copy.exponential)) {
            for settings in
                layout.values_mut().filter(|copy| is_default(&copy.retry_pauses_ms, copy.exponential))
            {
                settings.retry_pauses_ms.clear();
            }
        }
        let settings = Settings { namespace: name.0.clone(), name: name.1.clone(), ..Settings::default() };
        let spec = ConsumerGroupSpec { settings, layout };
        let mut plan = plan::plan_consumer_group(cluster, &spec, &self.scope)?;
        // A new copy without a backoff inherits that of another, so those with the default come first.
        plan.steps.sort_by_key(|step| {
            spec.layout
                .get(&step.broker_group)
                .map(|copy| !is_default(&copy.retry_pauses_ms, copy.exponential))
        });
        Ok(Changes::new(plan, notes, |step| {
            let Request::ConsumerGroup(request) = &step.request else { return None };
            let copy = existing.iter().find(|(group, _)| *group == step.broker_group);
            let text =
                copy.map_or_else(|| describe(request), |(_, copy)| differences(copy, request).join(", "));
            Some(text).filter(|text| !text.is_empty())
        }))
    }

    /// Assigns the exported copies to broker groups. The first one for each is kept.
    fn merge(&self, exported: &Copies<Settings>, notes: &mut Vec<Note>) -> Copies<Settings> {
        let mut copies = Copies::new();
        for (group, settings) in exported {
            if copies.entry(self.target_of(group)).or_insert_with(|| settings.clone()) != settings {
                notes.push(Note::Adjusted(format!(
                    "its copy in {group} has other settings than the one that it is merged with"
                )));
            }
        }
        copies
    }
}

fn is_default(delays_ms: &[u64], exponential: Option<ExponentialPolicy>) -> bool {
    Backoff::new(delays_ms, exponential).delays_ms == backoff::DEFAULT_MS
}

fn differences(old: &SubscriptionGroupInfo, new: &Settings) -> Vec<String> {
    let has_backoff = !new.retry_pauses_ms.is_empty() || new.exponential.is_some();
    let is_same_backoff = Backoff::new(&old.retry_pauses_ms, old.exponential)
        == Backoff::new(&new.retry_pauses_ms, new.exponential);
    let all = [
        new.ordered.and_then(|new| difference("ordered", old.ordered, new)),
        new.max_attempts.and_then(|new| difference("max attempts", old.max_attempts, new)),
        new.consume_enabled.and_then(|new| difference("consumption", old.consume_enabled, new)),
        new.broadcast_enabled.and_then(|new| difference("broadcast", old.broadcast_enabled, new)),
        (has_backoff && !is_same_backoff).then(|| "backoff".to_owned()),
    ];
    all.into_iter().flatten().collect()
}

fn describe(settings: &Settings) -> String {
    let all = [
        Some(if settings.ordered == Some(true) { "ordered" } else { "new" }.to_owned()),
        settings.max_attempts.map(|attempts| format!("max attempts {attempts}")),
        settings.consume_enabled.filter(|enabled| !enabled).map(|_| "disabled".to_owned()),
    ];
    all.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
