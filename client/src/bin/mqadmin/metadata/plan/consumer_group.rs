//! Plans the import of a consumer group.

use mq_protocol::cluster::{ExponentialPolicy, SubscriptionGroupInfo};

use super::{Changes, Planner, Request, difference};
use crate::metadata::backoff::{self, Backoff};
use crate::metadata::{ConsumerGroup, Copies, Name, Settings};

impl Planner<'_> {
    pub(super) fn plan_consumer_group(&self, name: &Name, group: ConsumerGroup) -> Result<Changes, String> {
        let (none, mut changes) = (Copies::new(), Changes::default());
        let existing = self.catalog.consumer_groups.get(name).unwrap_or(&none);
        let wanted = self.assign(group, existing, &mut changes.notes);
        let mut others = existing.iter().filter(|(group, _)| !wanted.contains_key(*group));
        let contradicts = |ordered: bool| wanted.values().any(|settings| settings.ordered == Some(!ordered));
        if let Some((group, copy)) = others.find(|(_, copy)| contradicts(copy.ordered)) {
            return Err(format!(
                "it has --ordered {} in {group}, which the import does not cover; change that first",
                copy.ordered
            ));
        }
        let is_unordered = |group| wanted.get(group).is_some_and(|settings| settings.ordered == Some(false));
        if existing.iter().any(|(group, copy)| copy.ordered && is_unordered(group)) {
            self.check_reorder("it from ordered to unordered")?;
        }
        let has_own_backoff =
            existing.values().any(|copy| !is_default(&copy.retry_pauses_ms, copy.exponential));
        // A new copy without a backoff inherits that of another, so those with the default come first.
        let mut wanted = Vec::from_iter(wanted);
        wanted.sort_by_key(|(_, copy)| !is_default(&copy.retry_pauses_ms, copy.exponential));
        for (group, settings) in wanted {
            let (namespace, name) = name.clone();
            let mut request = Settings { group: group.clone(), namespace, name, ..settings };
            // The default must be spelled out only to replace another backoff, which a new copy would inherit.
            if !has_own_backoff && is_default(&request.retry_pauses_ms, request.exponential) {
                request.retry_pauses_ms.clear();
            }
            let copy = existing.get(&group);
            // A copy that is added to a consumer group must not skip what the group has yet to receive.
            if !existing.is_empty()
                && let Some(wanted) = request.from_latest.take()
                && wanted != copy.is_some_and(|copy| copy.from_latest)
            {
                changes
                    .notes
                    .push(format!("from_latest = {wanted} is not applied in {group}: the group exists"));
            }
            let text = copy.map_or_else(|| describe(&request), |copy| differences(copy, &request).join(", "));
            if !text.is_empty() {
                changes.push(&group, text, Request::ConsumerGroup(request));
            }
        }
        Ok(changes)
    }

    /// Returns the settings for each broker group.
    fn assign(
        &self,
        group: ConsumerGroup,
        existing: &Copies<SubscriptionGroupInfo>,
        notes: &mut Vec<String>,
    ) -> Copies<Settings> {
        let exported = match group {
            ConsumerGroup::Everywhere(settings) => {
                return self
                    .everywhere(existing)
                    .into_iter()
                    .map(|group| (group, settings.clone()))
                    .collect();
            }
            ConsumerGroup::Exact(copies) => copies,
        };
        let mut copies = Copies::new();
        for (group, settings) in exported {
            let kept = copies.entry(self.target_of(&group)).or_insert_with(|| settings.clone());
            if *kept != settings {
                notes.push(format!(
                    "its copy in {group} has other settings than the one that it is merged with"
                ));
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
