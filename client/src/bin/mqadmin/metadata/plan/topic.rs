//! Plans the import of a topic.

use std::collections::BTreeSet;

use mq_protocol::cluster::{PlaceTopicRequest, PutTopicRequest, TopicInfo};
use mq_protocol::feature_level::TOPIC_PLACEMENT;
use mq_protocol::topic_type::{self, takes_fifo};

use super::{Changes, Planner, Request, difference};
use crate::metadata::document::{placement_of, type_of};
use crate::metadata::{Copies, Layout, Name, Queues, Topic};
use crate::output::permission_name;
use crate::topics::QUEUES_MAX;
use crate::topics::attributes::{WRITE, is_fifo, write_queues};

/// A topic as it must be after the import.
struct Wanted {
    message_type: u32,
    copies: Copies<Queues>,
    /// Empty unless the topic takes FIFO messages.
    placement: Vec<String>,
}

impl Planner<'_> {
    pub(super) fn plan_topic(&mut self, name: &Name, topic: Topic) -> Result<Changes, String> {
        let (catalog, none, mut changes) = (self.catalog, Copies::new(), Changes::default());
        let existing = catalog.topics.get(name).unwrap_or(&none);
        let mut wanted = self.lay_out(topic, existing, &mut changes.notes);
        for (group, copy) in existing {
            let Some(queues) = wanted.copies.get_mut(group) else { continue };
            if copy.queues > queues.read {
                changes
                    .notes
                    .push(format!("{group} keeps its {} read queues; queues are never removed", copy.queues));
                queues.read = copy.queues;
            }
        }
        self.preserve_drains(&mut wanted, existing, &mut changes.notes)?;
        self.check(&wanted, existing)?;
        let reorders = reorders(&wanted, existing);
        if let Some(change) = &reorders {
            self.check_reorder(change)?;
        }
        let moves = !wanted.placement.is_empty() && wanted.placement != placement_of(existing);
        let request = |group: &String, queues: Queues| {
            let topic = PutTopicRequest {
                group: group.clone(),
                namespace: name.0.clone(),
                name: name.1.clone(),
                queues: Some(queues.read),
                permission: Some(queues.permission),
                message_type: Some(wanted.message_type),
                create_only: false,
                allow_reorder: reorders.is_some(),
                allow_several_broker_groups: wanted.placement.len() > 1,
            };
            let write_queues = Some(queues.write).filter(|write| *write < queues.read);
            Request::Topic(PlaceTopicRequest {
                topic: Some(topic),
                write_queues,
                placement: wanted.placement.clone(),
            })
        };
        // Existing copies come first, so that they give up message groups before a new copy takes them.
        for (group, copy) in existing {
            let queues = wanted.copies.get(group).copied().unwrap_or_else(|| queues_of(copy));
            let differences = differences(copy, queues, &wanted, moves);
            if !differences.is_empty() {
                changes.push(group, differences.join(", "), request(group, queues));
            }
        }
        for (group, queues) in wanted.copies.iter().filter(|(group, _)| !existing.contains_key(*group)) {
            changes.push(group, describe(wanted.message_type, *queues), request(group, *queues));
            if let Some(fifo_topics) = self.targets.get_mut(group) {
                *fifo_topics += usize::from(takes_fifo(wanted.message_type));
            }
        }
        Ok(changes)
    }

    /// Assigns the topic's queues to broker groups.
    fn lay_out(&self, topic: Topic, existing: &Copies<TopicInfo>, notes: &mut Vec<String>) -> Wanted {
        let message_type = topic.message_type.or(type_of(existing)).unwrap_or(self.import.default_type);
        let (settings, is_total) = match topic.layout {
            Layout::PerBroker(settings) => (settings, false),
            Layout::Total(settings) => (settings, true),
            Layout::Exact { copies: exported, placement } => {
                let mut copies = Copies::<Queues>::new();
                for (group, queues) in &exported {
                    let merged = copies.entry(self.target_of(group)).or_insert(*queues);
                    merged.read = merged.read.max(queues.read);
                    merged.write = merged.write.max(queues.write);
                    merged.permission |= queues.permission;
                }
                if copies.len() < exported.len() {
                    notes.push(format!("its {} copies are merged into {}", exported.len(), copies.len()));
                }
                let placement: BTreeSet<_> = placement.iter().map(|group| self.target_of(group)).collect();
                return Wanted { message_type, copies, placement: placement.into_iter().collect() };
            }
        };
        let placement = if takes_fifo(message_type) { self.place(existing) } else { Vec::new() };
        let groups = if placement.is_empty() { self.everywhere(existing) } else { placement.clone() };
        let shares = if is_total { u32::try_from(groups.len()).unwrap_or(u32::MAX).max(1) } else { 1 };
        // A new copy of an existing topic takes the settings that the file lacks from another copy.
        let model = existing
            .iter()
            .min_by_key(|(group, _)| self.catalog.in_service.get(*group))
            .map(|(_, copy)| copy);
        let mut copies = Copies::new();
        for group in groups {
            let current = existing.get(&group).or(model).map(queues_of);
            let total =
                current.map(|own| Queues { read: own.read * shares, write: own.write * shares, ..own });
            let queues = settings.apply(total, notes);
            let share =
                Queues { read: queues.read.div_ceil(shares), write: queues.write.div_ceil(shares), ..queues };
            if share.write != queues.write / shares {
                let (all, each) = (queues.write, share.write);
                notes.push(format!("its {all} write queues become {each} in each of {shares} broker groups"));
            }
            copies.insert(group, share);
        }
        let mut seen = BTreeSet::new();
        notes.retain(|note| seen.insert(note.clone()));
        Wanted { message_type, copies, placement }
    }

    /// Keeps the permissions in broker groups that are being drained, and fails if one would have to take sends.
    fn preserve_drains(
        &self,
        wanted: &mut Wanted,
        existing: &Copies<TopicInfo>,
        notes: &mut Vec<String>,
    ) -> Result<(), String> {
        for (group, queues) in wanted.copies.iter_mut().filter(|(group, _)| self.keeps_draining(group)) {
            if let Some(copy) = existing.get(group).filter(|copy| copy.permission != queues.permission) {
                queues.permission = copy.permission;
                notes.push(format!(
                    "{group} is being drained and keeps permission {}; name it with --broker-group to change that",
                    permission_name(copy.permission)
                ));
            }
            let joins_placement = wanted.placement.contains(group) && !placement_of(existing).contains(group);
            if joins_placement || queues.permission & WRITE != 0 {
                return Err(format!(
                    "it would send messages to {group}, which is being drained; name it with --broker-group to proceed"
                ));
            }
        }
        Ok(())
    }

    /// Chooses the placement of a FIFO topic from RocketMQ: where it is, or else one broker group, as `topic create` does.
    fn place(&self, existing: &Copies<TopicInfo>) -> Vec<String> {
        if existing.values().any(is_fifo) {
            return placement_of(existing);
        }
        if !existing.is_empty() {
            return existing.keys().cloned().collect();
        }
        Vec::from_iter(self.everywhere(existing).into_iter().min_by_key(|group| self.targets.get(group)))
    }

    fn check(&self, wanted: &Wanted, existing: &Copies<TopicInfo>) -> Result<(), String> {
        if let Some(queues) = wanted.copies.values().find(|queues| queues.read > QUEUES_MAX) {
            return Err(format!(
                "it needs {} queues in one broker group, the limit is {QUEUES_MAX}",
                queues.read
            ));
        }
        let mut others = existing.iter().filter(|(group, _)| !wanted.copies.contains_key(*group));
        if let Some((group, copy)) = others.find(|(_, copy)| copy.message_type != wanted.message_type) {
            let kind = topic_type::name(copy.message_type);
            return Err(format!(
                "it is {kind} in {group}, which the import does not cover; change its type first"
            ));
        }
        let has_copy = |group: &&String| wanted.copies.contains_key(*group) || existing.contains_key(*group);
        if let Some(group) = wanted.placement.iter().find(|group| !has_copy(group)) {
            return Err(format!("its placement includes {group}, which would have no copy of it"));
        }
        let becomes_fifo = !existing.is_empty() && !existing.values().any(is_fifo);
        if becomes_fifo && wanted.placement.len() > 1 && !self.import.allow_several_broker_groups {
            return Err(format!(
                "it would become a FIFO topic in {}; pass --allow-several-broker-groups to proceed",
                wanted.placement.join(", ")
            ));
        }
        let is_spread = !wanted.placement.is_empty() && wanted.copies.len() > 1;
        if !self.stores_placement && (is_spread || wanted.copies.values().any(|copy| copy.write < copy.read))
        {
            return Err(format!(
                "it needs feature level {TOPIC_PLACEMENT}; run `mqadmin feature-level raise`"
            ));
        }
        Ok(())
    }
}

fn queues_of(copy: &TopicInfo) -> Queues {
    Queues { read: copy.queues, write: write_queues(copy), permission: copy.permission }
}

/// Describes the change that moves message groups or ends their order, if there is one.
fn reorders(wanted: &Wanted, existing: &Copies<TopicInfo>) -> Option<String> {
    let old = placement_of(existing);
    if wanted.placement.is_empty() {
        let [from, to] = [type_of(existing)?, wanted.message_type].map(topic_type::name);
        return difference("its type", from, to).filter(|_| !old.is_empty());
    }
    let moved =
        difference("its placement", old.join(","), wanted.placement.join(",")).filter(|_| !old.is_empty());
    moved.or_else(|| {
        existing.iter().find_map(|(group, copy)| {
            difference("its write queues", write_queues(copy), wanted.copies.get(group)?.write)
        })
    })
}

/// `moves` tells whether the placement in effect changes, which concerns even a copy that stores none.
fn differences(copy: &TopicInfo, new: Queues, wanted: &Wanted, moves: bool) -> Vec<String> {
    let old = queues_of(copy);
    let is_outdated =
        !wanted.placement.is_empty() && !copy.placement.is_empty() && copy.placement != wanted.placement;
    let all = [
        difference("type", topic_type::name(copy.message_type), topic_type::name(wanted.message_type)),
        difference("queues", old.read, new.read),
        difference("write queues", old.write, new.write),
        difference("permission", permission_name(old.permission), permission_name(new.permission)),
        (moves || is_outdated).then(|| format!("placement {}", wanted.placement.join(","))),
    ];
    all.into_iter().flatten().collect()
}

fn describe(message_type: u32, Queues { read, write, permission }: Queues) -> String {
    let writable = if write < read { format!(", {write} write queues") } else { String::new() };
    format!("{}, {read} queues{writable}, {}", topic_type::name(message_type), permission_name(permission))
}
