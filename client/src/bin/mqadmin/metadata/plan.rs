//! Compares the definitions in the files with the cluster, and decides which requests each broker group gets.

mod consumer_group;
#[cfg(test)]
mod tests;
mod topic;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use mq_protocol::cluster::{PlaceTopicRequest, PutSubscriptionGroupRequest};

use super::import::Import;
use super::report::{Entry, Outcome};
use super::{Catalog, ConsumerGroup, Copies, Definitions, Exclusion, Item, Layout, Name, Topic};
use crate::error::{CliError, CliResult};
use crate::retired;
use crate::topics::attributes::{is_derived, is_fifo};

pub(super) enum Request {
    Topic(PlaceTopicRequest),
    ConsumerGroup(PutSubscriptionGroupRequest),
}

pub(super) struct Planner<'a> {
    import: &'a Import,
    catalog: &'a Catalog,
    /// The broker groups to import into, with the number of FIFO topics in each.
    targets: BTreeMap<String, usize>,
    /// The target of each broker group that a RaftMQ export names.
    renamed: BTreeMap<String, String>,
    /// Whether the feature level allows placements, and fewer write queues than read queues.
    stores_placement: bool,
}

/// The changes of one item.
#[derive(Default)]
struct Changes {
    requests: Vec<(String, Request)>,
    /// Each change with the broker groups that it applies to.
    details: Vec<(String, Vec<String>)>,
    notes: Vec<String>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        import: &'a Import,
        catalog: &'a Catalog,
        definitions: &Definitions,
        stores_placement: bool,
    ) -> CliResult<Self> {
        let named = &import.broker_groups;
        let all = catalog.in_service.keys().filter(|_| named.is_empty());
        let fifo_topics = |group: &String| {
            let own = catalog.topics.values().filter_map(|copies| copies.get(group));
            own.filter(|topic| is_fifo(topic) && !is_derived(&topic.name)).count()
        };
        let targets: BTreeMap<_, _> =
            all.chain(named).map(|group| (group.clone(), fifo_topics(group))).collect();
        if targets.is_empty() {
            return Err(retired::none_in_service());
        }
        let renamed = rename(&broker_groups_in(definitions), &targets, &import.renamings)?;
        Ok(Self { import, catalog, targets, renamed, stores_placement })
    }

    pub(super) fn topic(&mut self, item: Item<Topic>) -> Entry {
        let exists = self.catalog.topics.contains_key(&item.name);
        entry("topic", item, exists, |name, topic| self.plan_topic(name, topic))
    }

    pub(super) fn consumer_group(&self, item: Item<ConsumerGroup>) -> Entry {
        let exists = self.catalog.consumer_groups.contains_key(&item.name);
        entry("consumer group", item, exists, |name, group| self.plan_consumer_group(name, group))
    }

    /// Returns the broker groups for an item that the file assigns to none. One that is being drained gets no new copy.
    fn everywhere<T>(&self, existing: &Copies<T>) -> Vec<String> {
        let is_wanted = |group: &&String| existing.contains_key(*group) || !self.keeps_draining(group);
        self.targets.keys().filter(is_wanted).cloned().collect()
    }

    /// Returns whether a broker group is being drained and `--broker-group` does not name it. A drain needs another
    /// group that takes sends.
    fn keeps_draining(&self, group: &String) -> bool {
        let read_only = &self.catalog.in_service;
        read_only.get(group) == Some(&true)
            && read_only.values().any(|is_read_only| !is_read_only)
            && !self.import.broker_groups.contains(group)
    }

    fn check_reorder(&self, change: &str) -> Result<(), String> {
        if self.import.allow_reorder {
            return Ok(());
        }
        Err(format!("changing {change} can reorder messages; pass --allow-reorder to proceed"))
    }

    fn target_of(&self, exported: &String) -> String {
        self.renamed.get(exported).unwrap_or(exported).clone()
    }
}

fn entry<T>(
    kind: &'static str,
    Item { name, definition, mut notes }: Item<T>,
    exists: bool,
    plan: impl FnOnce(&Name, T) -> Result<Changes, String>,
) -> Entry {
    let excluded = |name, outcome, reason| Entry {
        kind,
        name,
        outcome,
        details: vec![reason],
        notes: Vec::new(),
        requests: Vec::new(),
    };
    let changes = match definition.and_then(|definition| Ok(plan(&name, definition)?)) {
        Ok(changes) => changes,
        Err(Exclusion::Skipped(reason)) => return excluded(name, Outcome::Skipped, reason),
        Err(Exclusion::Invalid(reason)) => return excluded(name, Outcome::Failed, reason),
    };
    let outcome = match (exists, changes.requests.is_empty()) {
        (false, _) => Outcome::Created,
        (true, false) => Outcome::Updated,
        (true, true) => Outcome::Unchanged,
    };
    notes.extend(changes.notes);
    let details = changes.details.iter().map(|(text, groups)| format!("{}: {text}", groups.join(", ")));
    Entry { kind, name, outcome, details: details.collect(), notes, requests: changes.requests }
}

impl Changes {
    fn push(&mut self, broker_group: &str, text: String, request: Request) {
        self.requests.push((broker_group.to_owned(), request));
        match self.details.iter_mut().find(|(known, _)| *known == text) {
            Some((_, groups)) => groups.push(broker_group.to_owned()),
            None => self.details.push((text, vec![broker_group.to_owned()])),
        }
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
    targets: &BTreeMap<String, usize>,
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
    let names: Vec<_> = targets.keys().map(String::as_str).collect();
    for &old in exported.iter().filter(|old| !targets.contains_key(**old)) {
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
