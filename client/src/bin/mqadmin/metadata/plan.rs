//! Passes the definitions in the files to the planner, and describes what its plans change.

mod consumer_group;
#[cfg(test)]
mod tests;
mod topic;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use mq_protocol::plan::{Inventory, Plan, PlanError, Scope, Step};

use super::import::Import;
use super::report::{Entry, Note, Outcome};
use super::{ConsumerGroup, Definitions, Exclusion, Item, Layout, Name, Topic};
use crate::error::{CliError, CliResult, with_flags};

pub(super) struct Planner<'a> {
    import: &'a Import,
    definitions: &'a Definitions,
    scope: Scope,
    /// The target of each broker group that a RaftMQ export names.
    renamed: BTreeMap<String, String>,
}

/// The changes of one item.
struct Changes {
    plan: Plan,
    /// Each change with the broker groups that it applies to.
    details: Vec<(String, Vec<String>)>,
    notes: Vec<Note>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        import: &'a Import,
        cluster: &Inventory,
        definitions: &'a Definitions,
    ) -> CliResult<Self> {
        let named = import.broker_groups.clone();
        let scope = if named.is_empty() { Scope::Everywhere } else { Scope::Among(named) };
        let targets = cluster.in_service(&scope);
        if targets.is_empty() {
            return Err(CliError::usage(
                "every broker group that was found is retired; name one with --broker-group",
            ));
        }
        let renamed = rename(&broker_groups_in(definitions), &targets, &import.renamings)?;
        Ok(Self { import, definitions, scope, renamed })
    }

    /// Plans an item. Topics are numbered before consumer groups.
    pub(super) fn entry(&self, cluster: &Inventory, index: usize) -> Entry {
        let Definitions { topics, consumer_groups, .. } = self.definitions;
        if let Some(item) = topics.get(index) {
            let exists = !cluster.topic(&item.name).is_empty();
            return entry("topic", item, exists, |name, topic| self.plan_topic(cluster, name, topic));
        }
        let item = &consumer_groups[index - topics.len()];
        let exists = !cluster.consumer_group(&item.name).is_empty();
        entry("consumer group", item, exists, |name, group| self.plan_consumer_group(cluster, name, group))
    }

    fn check_reorder(&self, change: &str) -> Result<(), PlanError> {
        if self.import.allow_reorder {
            return Ok(());
        }
        Err(PlanError::Invalid(format!(
            "changing {change} can reorder messages; pass --allow-reorder to proceed"
        )))
    }

    fn target_of(&self, exported: &String) -> String {
        self.renamed.get(exported).unwrap_or(exported).clone()
    }
}

fn entry<T>(
    kind: &'static str,
    Item { name, definition, notes }: &Item<T>,
    exists: bool,
    plan: impl FnOnce(&Name, &T) -> Result<Changes, PlanError>,
) -> Entry {
    let excluded = |outcome, reason: &str| {
        let reason = reason.strip_prefix(&format!("{kind} {}: ", name.1)).unwrap_or(reason);
        let details = vec![with_flags(reason)];
        Entry { kind, name: name.clone(), outcome, details, notes: Vec::new(), plan: Plan::default() }
    };
    let Changes { plan, details, notes: more } =
        match definition.as_ref().map(|definition| plan(name, definition)) {
            Ok(Ok(changes)) => changes,
            Ok(Err(error)) => return excluded(Outcome::Failed, &error.to_string()),
            Err(Exclusion::Skipped(reason)) => return excluded(Outcome::Skipped, reason),
            Err(Exclusion::Invalid(reason)) => return excluded(Outcome::Failed, reason),
        };
    let outcome = match (exists, plan.steps.is_empty()) {
        (false, _) => Outcome::Created,
        (true, false) => Outcome::Updated,
        (true, true) => Outcome::Unchanged,
    };
    let details = details.iter().map(|(text, groups)| format!("{}: {text}", groups.join(", "))).collect();
    Entry { kind, name: name.clone(), outcome, details, notes: [notes.clone(), more].concat(), plan }
}

impl Changes {
    /// Keeps the steps that change something, which are those that `describe` has a text for.
    fn new(mut plan: Plan, mut notes: Vec<Note>, describe: impl Fn(&Step) -> Option<String>) -> Self {
        let mut details: Vec<(String, Vec<String>)> = Vec::new();
        plan.steps.retain(|step| {
            let Some(text) = describe(step) else { return false };
            match details.iter_mut().find(|(known, _)| *known == text) {
                Some((_, groups)) => groups.push(step.broker_group.clone()),
                None => details.push((text, vec![step.broker_group.clone()])),
            }
            true
        });
        notes.extend(plan.warnings.iter().map(|text| Note::Adjusted(with_flags(text))));
        Self { plan, details, notes }
    }
}

/// Describes a setting if it changes.
fn difference<T: PartialEq + Display>(setting: &str, old: T, new: T) -> Option<String> {
    (old != new).then(|| format!("{setting} from {old} to {new}"))
}

fn broker_groups_in(definitions: &Definitions) -> BTreeSet<&String> {
    let mut groups = BTreeSet::new();
    for item in &definitions.topics {
        if let Ok(Topic { layout: Layout::Exact { copies, placement }, .. }) = &item.definition {
            groups.extend(copies.keys().chain(placement));
        }
    }
    for item in &definitions.consumer_groups {
        if let Ok(ConsumerGroup::Exact(copies)) = &item.definition {
            groups.extend(copies.keys());
        }
    }
    groups
}

/// Assigns each exported broker group the target that `--map` gives, or the one of the same name, or the only one.
fn rename(
    exported: &BTreeSet<&String>,
    targets: &[String],
    renamings: &[(String, String)],
) -> CliResult<BTreeMap<String, String>> {
    let mut renamed = BTreeMap::new();
    for (old, new) in renamings {
        if !exported.contains(old) {
            return Err(CliError::usage(format!(
                "--map {old}={new}: the files name no broker group {old:?}"
            )));
        }
        if renamed.insert(old.clone(), new.clone()).is_some_and(|other| other != *new) {
            return Err(CliError::usage(format!("--map gives two targets for {old}")));
        }
    }
    let names: Vec<_> = targets.iter().map(String::as_str).collect();
    for &old in exported.iter().filter(|old| !targets.contains(old)) {
        match names[..] {
            _ if renamed.contains_key(old) => {}
            [only] => drop(renamed.insert(old.clone(), only.to_owned())),
            _ => {
                return Err(CliError::usage(format!(
                    "the export has broker group {old:?}, which is not among {}; assign it with --map OLD=NEW",
                    names.join(", ")
                )));
            }
        }
    }
    Ok(renamed)
}
