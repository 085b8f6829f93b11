//! Plans the creation, update or extension of a topic.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Copies, Inventory, Name, Plan, PlanError, Request, Scope, Step, WRITE, conflict, is_derived,
    none_in_service, placement_of, require_responses, stored_permission,
};
use crate::MessageType;
use crate::cluster::{PlaceTopicRequest, PutTopicRequest, TopicInfo};
use crate::feature_level::TOPIC_PLACEMENT;
use crate::placement::DEFAULT_QUEUES;
use crate::topic_type::{self, takes_fifo};

/// The queue counts and the permission of one copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queues {
    pub read: u32,
    pub write: u32,
    pub permission: u32,
}

impl From<&TopicInfo> for Queues {
    fn from(copy: &TopicInfo) -> Self {
        Self { read: copy.queues, write: copy.write_queue_count(), permission: copy.permission }
    }
}

/// The settings that a caller names for a topic. An unset one keeps its value, or comes from another copy.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TopicSpec {
    /// Its `queues` is the number of write queues, and its `group` is not used.
    pub topic: PutTopicRequest,
    pub read_queues: Option<u32>,
    /// The copies that an import lays out. They replace the broker groups of the scope, and must not end a drain.
    pub layout: BTreeMap<String, Queues>,
    /// The placement, if the planner must not choose it.
    pub placement: Option<Vec<String>>,
    /// The caller sends the same request to one broker group after another, so the types may differ until it is done.
    pub is_one_of_many: bool,
}

impl From<PutTopicRequest> for TopicSpec {
    fn from(topic: PutTopicRequest) -> Self {
        Self { topic, ..Self::default() }
    }
}

impl TopicSpec {
    #[must_use]
    pub fn name(&self) -> Name {
        (self.topic.namespace.clone(), self.topic.name.clone())
    }

    /// Returns whether the topic accepts FIFO messages after the change.
    fn takes_fifo(&self, copies: &Copies<'_>) -> bool {
        self.topic.message_type.map_or_else(|| copies.iter().any(|(_, copy)| copy.takes_fifo()), takes_fifo)
    }

    /// Returns whether the topic may go to several broker groups.
    fn may_spread(&self, copies: &Copies<'_>) -> bool {
        !self.takes_fifo(copies) || self.topic.allow_several_broker_groups
    }

    fn invalid<T>(&self, text: impl std::fmt::Display) -> Result<T, PlanError> {
        Err(PlanError::Invalid(format!("topic {}: {text}", self.topic.name)))
    }
}

/// Returns the broker groups whose copies get the settings, in order.
pub fn topic_targets(cluster: &Inventory, spec: &TopicSpec, scope: &Scope) -> Result<Vec<String>, PlanError> {
    if !spec.layout.is_empty() {
        return Ok(spec.layout.keys().cloned().collect());
    }
    let (name, mut open) = (spec.name(), cluster.open_to_topics(scope));
    let (copies, subject) = (cluster.topic(&name), format!("topic {}", name.1));
    if matches!(scope, Scope::Named(_)) {
        return Ok(open);
    }
    if !copies.is_empty() {
        let extends = *scope != Scope::Default && spec.may_spread(&copies);
        // The placement records where an interrupted creation was meant to go.
        open.retain(|group| extends || copies.iter().any(|(_, copy)| copy.placement.contains(group)));
        let holders = copies.iter().filter(|(group, _)| scope.names().is_empty() || scope.is_named(group));
        let targets: BTreeSet<_> = holders.map(|(group, _)| (*group).to_owned()).chain(open).collect();
        return Ok(Vec::from_iter(targets));
    }
    let needed = if spec.may_spread(&copies) {
        cluster.unreachable_in(scope)
    } else {
        open = Vec::from_iter(open.into_iter().min_by_key(|group| cluster.fifo_topics(group)));
        if open.is_empty() { cluster.unreachable_in(scope) } else { cluster.unreachable_with(&name, true) }
    };
    require_responses(&subject, needed, &open)?;
    if open.is_empty() { Err(none_in_service()) } else { Ok(open) }
}

/// Plans the requests that give a topic the settings in `spec`.
pub fn plan_topic(cluster: &Inventory, spec: &TopicSpec, scope: &Scope) -> Result<Plan, PlanError> {
    let name = spec.name();
    // A retry or dead-letter topic that a broker group creates on demand has the default retention.
    let needs_all_copies =
        *scope == Scope::Default && is_derived(&name.1) && spec.topic.retention_s.is_some();
    let scope = if needs_all_copies { &Scope::Everywhere } else { scope };
    let copies = &cluster.topic(&name);
    let unseen = cluster.unreachable_with(&name, true);
    let require_holders = |exists: &str| {
        let (broker_groups, alternative) = (cluster.unreachable_with(&name, false), Vec::new());
        let text = format!("topic {}: nothing was changed, because it {exists} in", name.1);
        if broker_groups.is_empty() {
            Ok(())
        } else {
            Err(PlanError::Unreachable { text, broker_groups, alternative })
        }
    };
    let mut spec = spec.clone();
    spec.topic.permission = spec.topic.permission.map(stored_permission);
    if copies.is_empty() && !spec.is_one_of_many {
        require_holders("exists")?;
    }
    // A broker fills in unset settings from the copies it knows, which can include one that was just deleted.
    if copies.is_empty() && unseen.is_empty() && !cluster.is_partial {
        spec.topic.message_type.get_or_insert(MessageType::Normal as u32);
        // A retry or dead-letter topic that is created on demand has one queue.
        let default = if is_derived(&name.1) { 1 } else { DEFAULT_QUEUES };
        spec.topic.queues.get_or_insert(spec.read_queues.unwrap_or(default));
    }
    let targets = topic_targets(cluster, &spec, scope)?;
    if spec.topic.create_only && copies.iter().any(|(group, _)| targets.iter().any(|target| target == group))
    {
        return Err(PlanError::Exists(name.1));
    }
    let mut change = Change { cluster, spec: &spec, scope, copies, targets, warnings: Vec::new() };
    let mut steps = change.steps()?;
    // The type and the placement must be the same in all copies.
    let retypes =
        |(_, copy): &(&str, &TopicInfo)| spec.topic.message_type.is_some_and(|new| new != copy.message_type);
    if steps.iter().any(Step::places) || copies.iter().any(retypes) && !spec.is_one_of_many {
        require_holders("also exists")?;
    }
    steps.retain(|step| !cluster.unreachable.contains_key(&step.broker_group));
    let mut warnings = change.warnings;
    if copies.is_empty() && !unseen.is_empty() {
        warnings.push(format!("cannot check whether topic {} exists in {}", name.1, unseen.join(", ")));
    }
    if copies.is_empty() && scope.names().is_empty() && spec.layout.is_empty() && spec.may_spread(copies) {
        let draining = cluster.groups.keys().filter(|group| cluster.is_draining(group));
        warnings
            .extend(draining.map(|group| format!("{group} is being drained and gets no copy of {}", name.1)));
    }
    for Step { broker_group: group, request, .. } in &steps {
        if let Request::Topic(PlaceTopicRequest { topic: Some(topic), .. }) = request
            && cluster.is_draining(group)
            && topic.permission.map_or(copies.is_empty(), |permission| permission & WRITE != 0)
        {
            warnings.push(format!("{group} was being drained, and takes sends again with {}", name.1));
        }
    }
    let missing = match scope {
        Scope::Default => unseen,
        Scope::Everywhere if !spec.may_spread(copies) => unseen,
        _ => cluster.unreachable_in(scope),
    };
    Ok(Plan { name, steps, warnings, missing })
}

/// A change of one topic in the broker groups `targets`.
struct Change<'a> {
    cluster: &'a Inventory,
    spec: &'a TopicSpec,
    scope: &'a Scope,
    copies: &'a Copies<'a>,
    targets: Vec<String>,
    warnings: Vec<String>,
}

/// The settings to request for one copy.
struct Settings {
    topic: PutTopicRequest,
    write_queues: Option<u32>,
}

impl<'a> Change<'a> {
    fn copy_in(&self, broker_group: &str) -> Option<&'a TopicInfo> {
        self.copies.iter().find(|(group, _)| *group == broker_group).map(|(_, copy)| *copy)
    }

    fn is_empty(&self) -> bool {
        self.copies.iter().all(|(_, copy)| copy.stored() == 0)
    }

    fn steps(&mut self) -> Result<Vec<Step>, PlanError> {
        self.check_type()?;
        let mut settings = BTreeMap::new();
        for group in self.targets.clone() {
            settings.insert(group.clone(), self.settings(group)?);
        }
        let placement = match &self.spec.placement {
            Some(placement) => self.check_placement(placement, &settings).map(|()| placement.clone())?,
            None => self.choose_placement(&settings)?,
        };
        let is_new = placement != placement_of(self.copies);
        let mut steps = Vec::new();
        for &(group, copy) in self.copies {
            let moves = !placement.is_empty() && placement != copy.placement;
            // The placement is checked: no message can be reordered, or the caller accepts it.
            let is_forced = moves && (is_new || !copy.placement.is_empty());
            match settings.remove(group) {
                Some(Settings { mut topic, write_queues }) => {
                    let is_unused = moves && self.spec.placement.is_none() && self.is_empty();
                    if !is_unused {
                        self.check_write_queues(copy, write_queues)?;
                    }
                    topic.allow_reorder |= is_forced || is_unused;
                    steps.push(Step::topic(topic, write_queues, if moves { &placement } else { &[] }, false));
                }
                None if moves && copy.takes_fifo() => {
                    steps.push(Step::place(group, &self.spec.name(), &placement, is_forced));
                }
                None => {}
            }
        }
        // A copy must give up message groups before another one takes them.
        let old = placement_of(self.copies);
        steps.sort_by_key(|Step { broker_group, .. }| {
            (placement.contains(broker_group), !old.contains(broker_group))
        });
        for Settings { mut topic, write_queues } in settings.into_values() {
            // A broker of release 0.1.1 may not have seen the new placement of the other copies yet.
            topic.allow_reorder |= !self.copies.is_empty() && !placement.is_empty();
            steps.push(Step::topic(topic, write_queues, &placement, true));
        }
        steps.iter_mut().for_each(|step| step.expect(self.copies));
        Ok(steps)
    }

    /// Rejects a change that would leave the topic with two types.
    fn check_type(&self) -> Result<(), PlanError> {
        let Some(wanted) = self.spec.topic.message_type.filter(|_| !self.spec.is_one_of_many) else {
            return Ok(());
        };
        let mut others =
            self.copies.iter().filter(|(group, _)| self.targets.iter().all(|target| target != group));
        others.find(|(_, copy)| copy.message_type != wanted).map_or(Ok(()), |(group, copy)| {
            let [old, new] = [copy.message_type, wanted].map(topic_type::name);
            self.spec.invalid(format!(
                "it is {old} in {group} and cannot be {new} elsewhere; change every copy at once"
            ))
        })
    }

    fn check_write_queues(&self, copy: &TopicInfo, wanted: Option<u32>) -> Result<(), PlanError> {
        let (topic, old) = (&self.spec.topic, copy.write_queue_count());
        match wanted.filter(|new| *new != old) {
            Some(new) if takes_fifo(topic.message_type.unwrap_or(copy.message_type)) => {
                self.check_reorder(&format!("it from {old} to {new} write queues"))
            }
            _ => Ok(()),
        }
    }

    fn check_reorder(&self, change: &str) -> Result<(), PlanError> {
        if self.spec.topic.allow_reorder {
            return Ok(());
        }
        self.spec.invalid(format!(
            "changing {change} would make message groups lose their order; set allow_reorder to proceed"
        ))
    }

    /// Returns the named settings, and for a new copy also those of an existing one. Queues are never removed.
    fn settings(&mut self, group: String) -> Result<Settings, PlanError> {
        let (spec, old) = (self.spec, self.copy_in(&group));
        let (mut write, mut read, mut permission) =
            (spec.topic.queues, spec.read_queues, spec.topic.permission);
        if let Some(queues) = spec.layout.get(&group) {
            (write, read) = (Some(queues.write), Some(queues.read));
            permission = Some(self.permission_in_layout(&group, queues.permission)?);
        }
        let write = write.or(match (read, old) {
            (Some(read), Some(old)) if read <= old.queues || old.write_queue_count() < old.queues => {
                Some(old.write_queue_count())
            }
            _ => read,
        });
        let present = old.map_or(0, |old| old.queues);
        if let Some((read, write)) = read.zip(write) {
            let name = &spec.topic.name;
            if read < write {
                self.warnings.push(format!(
                    "{name} gets {write} read queues in {group} instead of {read}, so that every write queue is read"
                ));
            }
            if read.max(write) < present {
                self.warnings.push(format!(
                    "{group} keeps the {present} read queues of {name}; queues are never removed"
                ));
            }
        }
        let model = self.cluster.model(&spec.name()).filter(|_| old.is_none());
        let topic = PutTopicRequest {
            group,
            queues: read.max(write).map(|count| count.max(present)).or(model.map(|model| model.queues)),
            permission: permission.or(model.map(|model| model.permission)),
            message_type: spec.topic.message_type.or(model.map(|model| model.message_type)),
            retention_s: spec.topic.retention_s.or(model.and_then(TopicInfo::own_retention_s)),
            ..spec.topic.clone()
        };
        Ok(Settings { topic, write_queues: write.or(model.map(TopicInfo::write_queue_count)) })
    }

    fn stays_draining(&self, broker_group: &str) -> bool {
        self.cluster.is_draining(broker_group) && !self.scope.is_named(broker_group)
    }

    fn permission_in_layout(&mut self, group: &str, wanted: u32) -> Result<u32, PlanError> {
        match self.copy_in(group) {
            _ if !self.stays_draining(group) => Ok(wanted),
            Some(copy) => {
                if copy.permission != wanted {
                    let kept = copy.permission;
                    self.warnings.push(format!(
                        "{group} is being drained and keeps permission {kept}; name it in `scope` to change that"
                    ));
                }
                Ok(copy.permission)
            }
            None if wanted & WRITE == 0 => Ok(wanted),
            None => self.reject_draining(group),
        }
    }

    fn reject_draining<T>(&self, group: &str) -> Result<T, PlanError> {
        self.spec.invalid(format!(
            "it would send messages to {group}, which is being drained; name it in `scope` to proceed"
        ))
    }

    fn require_several(&self, placement: &[String]) -> Result<(), PlanError> {
        if placement.len() < 2 || self.spec.topic.allow_several_broker_groups {
            return Ok(());
        }
        self.spec.invalid(format!(
            "it would be a FIFO topic in {}; set allow_several_broker_groups to proceed",
            placement.join(", ")
        ))
    }

    fn check_placement(
        &self,
        new: &[String],
        settings: &BTreeMap<String, Settings>,
    ) -> Result<(), PlanError> {
        let old = placement_of(self.copies);
        for group in new {
            if self.stays_draining(group) && !old.contains(group) {
                return self.reject_draining(group);
            }
            if !settings.contains_key(group) && self.copy_in(group).is_none() {
                return self
                    .spec
                    .invalid(format!("its placement includes {group}, which would have no copy of it"));
            }
        }
        self.require_several(new)?;
        if new.is_empty() || old.is_empty() || self.spec.topic.allow_reorder {
            return Ok(());
        }
        self.require_agreement()?;
        match old == new {
            true => Ok(()),
            false => {
                self.check_reorder(&format!("its placement from {} to {}", old.join(","), new.join(",")))
            }
        }
    }

    fn require_agreement(&self) -> Result<(), PlanError> {
        conflict(self.copies).map_or(Ok(()), |conflict| {
            self.spec.invalid(format!(
                "its placements differ ({}); run `mqadmin topic repair` first",
                conflict.description
            ))
        })
    }

    /// Returns the placement that all copies must have, or nothing if the change does not concern it.
    fn choose_placement(&mut self, settings: &BTreeMap<String, Settings>) -> Result<Vec<String>, PlanError> {
        let topic = &self.spec.topic;
        // While a change of the placement is incomplete, any of its broker groups may own message groups.
        let mut old = BTreeSet::from_iter(placement_of(self.copies));
        old.extend(self.copies.iter().flat_map(|(_, copy)| copy.placement.iter().cloned()));
        let becomes_fifo = |group: &&String| {
            self.copy_in(group).is_none_or(|copy| !copy.takes_fifo() && topic.message_type.is_some())
        };
        let added: Vec<_> = self.targets.iter().filter(becomes_fifo).collect();
        if !self.spec.takes_fifo(self.copies) || added.is_empty() && !topic.allow_several_broker_groups {
            return Ok(Vec::new());
        }
        let is_safe = self.is_empty() || topic.allow_reorder;
        if !is_safe {
            self.require_agreement()?;
        }
        if !topic.allow_several_broker_groups && added.iter().all(|group| old.contains(*group)) {
            return Ok(Vec::from_iter(old));
        }
        // A read-only copy would reject its message groups, so it joins only if no copy takes sends.
        let is_writable = |group: &&String| {
            let permission =
                settings[*group].topic.permission.or(self.copy_in(group).map(|copy| copy.permission));
            permission.is_none_or(|permission| permission & WRITE != 0)
        };
        let mut new = Vec::from_iter(&old | &settings.keys().filter(is_writable).cloned().collect());
        if new.is_empty() {
            new.clone_from(&self.targets);
        }
        let old = Vec::from_iter(old);
        self.require_several(&new)?;
        if old.is_empty() || new == old || is_safe {
            return Ok(new);
        }
        if self.cluster.ignores_placements {
            return self.spec.invalid(format!(
                "it holds messages, and below feature level {TOPIC_PLACEMENT} a new copy moves message groups; \
                 set allow_reorder to proceed"
            ));
        }
        self.warnings.push(format!(
            "topic {} holds messages, so its message groups stay in {}; to spread them, wait until the messages are \
             consumed, set allow_reorder and repeat the request",
            topic.name,
            old.join(", ")
        ));
        Ok(old)
    }
}
