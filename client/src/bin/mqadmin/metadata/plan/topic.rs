//! Turns a topic in a file into a request to the planner, and describes the plan.

use std::collections::BTreeSet;

use mq_protocol::MessageType;
use mq_protocol::cluster::{PutTopicRequest, TopicInfo};
use mq_protocol::feature_level::{TOPIC_PLACEMENT, TOPIC_RETENTION};
use mq_protocol::plan::{self, Inventory, Plan, PlanError, Request, Scope, Step, TopicSpec, placement_of};
use mq_protocol::topic_type::{self, takes_fifo};

use super::{Changes, Planner, difference};
use crate::metadata::{Copies, Layout, Name, Note, Queues, Topic};
use crate::output::permission_name;
use crate::topic_retention::{self, RESERVE_TIME};
use crate::topics::QUEUES_MAX;

impl Planner<'_> {
    pub(super) fn plan_topic(
        &self,
        cluster: &Inventory,
        name: &Name,
        topic: &Topic,
    ) -> Result<Changes, PlanError> {
        let (existing, mut notes) = (cluster.topic(name), Vec::new());
        let (old_type, old_placement) =
            (cluster.model(name).map(|copy| copy.message_type), placement_of(&existing));
        let default_type =
            if plan::is_derived(&name.1) { MessageType::Normal as u32 } else { self.import.default_type };
        let message_type = topic.message_type.or(old_type).unwrap_or(default_type);
        let mut spec = TopicSpec::from(PutTopicRequest {
            namespace: name.0.clone(),
            name: name.1.clone(),
            message_type: Some(message_type),
            retention_s: retention(cluster, topic, &mut notes),
            allow_reorder: self.import.allow_reorder,
            ..PutTopicRequest::default()
        });
        let (layout, placement) = self.lay_out(cluster, &spec, &topic.layout, &mut notes)?;
        if let Some(old) = old_type.filter(|old| takes_fifo(*old) && !takes_fifo(message_type)) {
            let [from, to] = [old, message_type].map(topic_type::name);
            self.check_reorder(&format!("its type from {from} to {to}"))?;
        }
        // The file is permission enough for a new topic, and for one that is FIFO already.
        spec.topic.allow_several_broker_groups =
            self.import.allow_several_broker_groups || old_type.is_none_or(takes_fifo);
        (spec.layout, spec.placement) = (layout, Some(placement.clone()));
        let plan = plan::plan_topic(cluster, &spec, &self.scope)?;
        check_limits(cluster, &spec.layout, &plan).map_err(PlanError::Invalid)?;
        Ok(Changes::new(plan, notes, |step| {
            let copy = existing.iter().find(|(group, _)| *group == step.broker_group).map(|(_, copy)| *copy);
            describe(step, copy, placement != old_placement)
        }))
    }

    /// Assigns the topic's queues to broker groups. Returns them with the placement.
    fn lay_out(
        &self,
        cluster: &Inventory,
        spec: &TopicSpec,
        layout: &Layout,
        notes: &mut Vec<Note>,
    ) -> Result<(Copies<Queues>, Vec<String>), PlanError> {
        let (settings, is_total) = match layout {
            Layout::PerBroker(settings) => (settings, false),
            Layout::Total(settings) => (settings, true),
            Layout::Exact { copies: exported, placement } => {
                let mut copies = Copies::<Queues>::new();
                for (group, queues) in exported {
                    let merged = copies.entry(self.target_of(group)).or_insert(*queues);
                    merged.read = merged.read.max(queues.read);
                    merged.write = merged.write.max(queues.write);
                    merged.permission |= queues.permission;
                }
                if copies.len() < exported.len() {
                    notes.push(Note::Adjusted(format!(
                        "its {} copies are merged into {}",
                        exported.len(),
                        copies.len()
                    )));
                }
                let placement: BTreeSet<_> = placement.iter().map(|group| self.target_of(group)).collect();
                return Ok((copies, placement.into_iter().collect()));
            }
        };
        let name = &spec.name();
        let (existing, is_fifo) = (cluster.topic(name), spec.topic.message_type.is_some_and(takes_fifo));
        // A FIFO topic stays where its message groups are.
        let groups = match placement_of(&existing) {
            placement if is_fifo && !placement.is_empty() => placement,
            _ if is_fifo && !existing.is_empty() => plan::topic_targets(cluster, spec, &Scope::Default)?,
            _ => plan::topic_targets(cluster, spec, &self.scope)?,
        };
        let shares = if is_total { u32::try_from(groups.len()).unwrap_or(u32::MAX).max(1) } else { 1 };
        let mut copies = Copies::new();
        for group in &groups {
            let copy = existing.iter().find(|(holder, _)| holder == group).map(|(_, copy)| *copy);
            let current = copy.or_else(|| cluster.model(name)).map(Queues::from);
            let total =
                current.map(|own| Queues { read: own.read * shares, write: own.write * shares, ..own });
            let queues = settings.apply(total, notes);
            let share =
                Queues { read: queues.read.div_ceil(shares), write: queues.write.div_ceil(shares), ..queues };
            if share.write != queues.write / shares {
                let (all, each) = (queues.write, share.write);
                notes.push(Note::Adjusted(format!(
                    "its {all} write queues become {each} in each of {shares} broker groups"
                )));
            }
            copies.insert(group.clone(), share);
        }
        let mut seen = BTreeSet::new();
        notes.retain(|note| seen.insert(note.clone()));
        Ok((copies, if is_fifo { groups } else { Vec::new() }))
    }
}

/// Returns the retention to request. RocketMQ works without a topic's `reserve.time`, so that is dropped if the cluster lacks the feature.
fn retention(cluster: &Inventory, topic: &Topic, notes: &mut Vec<Note>) -> Option<u64> {
    let seconds = topic.retention_s?;
    if seconds == 0 || matches!(topic.layout, Layout::Exact { .. }) {
        return Some(seconds);
    } else if cluster.lacks_topic_retention {
        notes.push(Note::Unsupported(format!(
            "{RESERVE_TIME} is not supported below feature level {TOPIC_RETENTION}"
        )));
        return None;
    }
    notes.push(Note::Retention(format!(
        "{RESERVE_TIME} becomes a retention of {}, after which even unconsumed messages are deleted; RocketMQ applies it only to \
         tiered storage",
        topic_retention::display(seconds)
    )));
    Some(seconds)
}

/// Finds what a broker would reject, so that an invalid file changes nothing.
fn check_limits(cluster: &Inventory, copies: &Copies<Queues>, plan: &Plan) -> Result<(), String> {
    if let Some(queues) = copies.values().find(|queues| queues.read > QUEUES_MAX) {
        return Err(format!(
            "it needs {} queues in one broker group, the limit is {QUEUES_MAX}",
            queues.read
        ));
    }
    let needs_level = |step: &Step| {
        step.places() && copies.len() > 1
            || matches!(&step.request, Request::Topic(request) if request.write_queues.is_some())
    };
    if cluster.ignores_placements && plan.steps.iter().any(needs_level) {
        return Err(format!("it needs feature level {TOPIC_PLACEMENT}; run `mqadmin feature-level raise`"));
    }
    Ok(())
}

/// Describes what a step changes. `moves` tells whether the placement in effect changes, which concerns even a copy that
/// stores none.
fn describe(step: &Step, copy: Option<&TopicInfo>, moves: bool) -> Option<String> {
    let Request::Topic(request) = &step.request else { return None };
    let (topic, base) = (request.topic.as_ref()?, copy.cloned().unwrap_or_default());
    let (old, kind) =
        (Queues::from(&base), topic_type::name(topic.message_type.unwrap_or(base.message_type)));
    let (read, write) =
        topic.queues.map_or((old.read, old.write), |all| (all, request.write_queues.unwrap_or(all)));
    let permission = permission_name(topic.permission.unwrap_or(old.permission));
    let retention_s = topic.retention_s.unwrap_or(base.retention_s);
    let retention = topic_retention::display(retention_s);
    if copy.is_none() {
        let writable = if write < read { format!(", {write} write queues") } else { String::new() };
        let kept = if retention_s > 0 { format!(", retention {retention}") } else { String::new() };
        return Some(format!("{kind}, {read} queues{writable}, {permission}{kept}"));
    }
    let is_placed = step.places() && (moves || !base.placement.is_empty());
    let all = [
        difference("type", topic_type::name(base.message_type), kind),
        difference("queues", old.read, read),
        difference("write queues", old.write, write),
        difference("permission", permission_name(old.permission), permission),
        difference("retention", topic_retention::display(base.retention_s), retention),
        is_placed.then(|| format!("placement {}", request.placement.join(","))),
    ];
    all.into_iter().flatten().reduce(|text, next| format!("{text}, {next}"))
}
