//! Moves topics and consumer groups between broker groups, and reports each step.

use std::collections::BTreeSet;

use futures::future::try_join_all;
use mq_protocol::cluster::{PutSubscriptionGroupRequest, SubscriptionGroupInfo, TopicInfo};
use mq_protocol::plan::{
    Contents, Copies, GroupState, Inventory, Name, Step, WRITE, display, is_derived, placement_of,
    placement_without,
};

use super::{Listing, Obstacle, OperationError, Result};
use crate::admin::{Admin, AdminError};

/// Progress of a drain or a retirement.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Event<'a> {
    /// A change has taken effect.
    #[non_exhaustive]
    Step {
        /// The broker group that it concerns.
        broker_group: &'a str,
        /// What was done.
        text: &'a str,
    },
    /// Something needs attention, and the operation continues.
    Warning(&'a str),
    /// What keeps the broker group from being retired.
    #[non_exhaustive]
    Remaining {
        /// Empty once it is drained.
        obstacles: &'a [Obstacle],
        /// Whether this is the last such event.
        is_final: bool,
    },
}

impl Admin {
    /// Creates all consumer groups, and all topics except FIFO and MIXED ones, in a broker group.
    #[doc(hidden)]
    pub async fn extend_to(&self, group: &str, on_event: impl Fn(Event<'_>) + Sync) -> Result {
        let editor = Editor { admin: self, on_event: &on_event };
        let others = in_service(editor.read_others(group).await?, None);
        let own = editor.read(group).await?;
        // Consumer groups come first, so that they exist when consumers find the new copies of the topics.
        for name in others.consumer_group_names() {
            if let (Some((_, model)), None) =
                (others.consumer_group(name).first(), own.consumer_groups.get(name))
            {
                editor.copy_consumer_group(name, model, group).await?;
            }
        }
        for name in others.topic_names() {
            match others.model(name) {
                _ if own.topics.contains_key(name) => {}
                Some(topic) if !topic.takes_fifo() => editor.copy_topic(name, topic, group).await?,
                _ => editor.report(
                    group,
                    &format!("skipped topic {}: its message groups must not move", display(name)),
                ),
            }
        }
        editor.copy_derived_topics(others.groups.keys(), group).await
    }

    /// Stores the placement of every FIFO topic that has none, so that it no longer depends on the name servers' routes.
    #[doc(hidden)]
    pub async fn store_placements(&self) -> Result {
        let editor = Editor { admin: self, on_event: &|_| {} };
        let all = editor.read_all(editor.group_names().await?).await?;
        for name in all.topic_names() {
            editor.store_placement(name, &all.topic(name)).await?;
        }
        Ok(())
    }
}

/// Drops the retired broker groups, except `named`.
pub(super) fn in_service(mut cluster: Inventory, named: Option<&str>) -> Inventory {
    cluster.groups.retain(|group, own| own.state != GroupState::Retired || named == Some(group.as_str()));
    cluster
}

/// Returns whether a copy of the topic assigns message groups to `group`.
pub(super) fn is_placed_on(cluster: &Inventory, name: &Name, group: &str) -> bool {
    cluster.topic(name).iter().any(|(_, topic)| topic.placement.iter().any(|placed| placed == group))
}

/// Fails if a placement names a broker group that is neither `group` nor one of `others`.
pub(super) fn check_complete(others: &Inventory, group: &str, own: Option<&Contents>) -> Result {
    for (name, topic) in others.groups.values().chain(own).flat_map(|contents| &contents.topics) {
        let mut placed = topic.placement.iter().filter(|placed| *placed != group);
        if let Some(unseen) = placed.find(|placed| !others.groups.contains_key(*placed)) {
            return Err(OperationError::rejected(format!(
                "topic {} is placed on {unseen}, which none of the given brokers hosts; pass the name servers \
                 with -n, or add one of its members to --broker",
                display(name)
            )));
        }
    }
    Ok(())
}

#[derive(Clone, Copy)]
pub(super) struct Editor<'a> {
    pub admin: &'a Admin,
    pub on_event: &'a (dyn Fn(Event<'_>) + Sync),
}

impl Editor<'_> {
    pub(super) fn report(self, broker_group: &str, text: &str) {
        (self.on_event)(Event::Step { broker_group, text });
    }

    pub(super) fn warn_without_name_servers(self) {
        if !self.admin.has_name_servers() {
            (self.on_event)(Event::Warning(
                "without -n, only the broker groups of the given brokers are seen, and the name servers are not updated",
            ));
        }
    }

    /// Reads a broker group, without its retry and dead-letter topics.
    pub(super) async fn read(self, group: &str) -> Result<Contents, AdminError> {
        let mut contents = self.admin.contents(group, Listing::Settings).await?;
        contents.topics.retain(|(_, name), _| !is_derived(name));
        Ok(contents)
    }

    async fn group_names(self) -> Result<Vec<String>> {
        Ok(self.admin.broker_groups().await?.into_iter().map(|group| group.name).collect())
    }

    /// Reads all broker groups but one. Fails unless `except` is registered and all others respond.
    pub(super) async fn read_others(self, except: &str) -> Result<Inventory> {
        let mut groups = self.group_names().await?;
        if !groups.iter().any(|group| group == except) {
            let text = format!("unknown broker group {except:?}; found: {}", groups.join(", "));
            return Err(OperationError::not_found(text));
        }
        groups.retain(|group| group != except);
        self.read_all(groups).await
    }

    async fn read_all(self, groups: Vec<String>) -> Result<Inventory> {
        let read = |group: String| async move { self.read(&group).await.map(|found| (group, found)) };
        Ok(Inventory::new(try_join_all(groups.into_iter().map(read)).await?))
    }

    pub(super) async fn copy_topic(self, name: &Name, topic: &TopicInfo, to: &str) -> Result {
        self.admin.send_step(&Step::copy(to, name, topic)).await?;
        self.report(to, &format!("created topic {}", display(name)));
        Ok(())
    }

    /// Copies the retry and dead-letter topics that have their own retention. Created on demand, they would have the default.
    pub(super) async fn copy_derived_topics(
        self,
        from: impl IntoIterator<Item = impl AsRef<str>>,
        to: &str,
    ) -> Result {
        let name = |topic: &TopicInfo| (topic.namespace.clone(), topic.name.clone());
        let mut present = BTreeSet::from_iter(self.admin.topics(to, false).await?.iter().map(name));
        for group in from {
            for topic in self.admin.topics(group.as_ref(), false).await? {
                if is_derived(&topic.name) && topic.retention_s > 0 && present.insert(name(&topic)) {
                    self.copy_topic(&name(&topic), &topic, to).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn copy_consumer_group(
        self,
        name: &Name,
        model: &SubscriptionGroupInfo,
        to: &str,
    ) -> Result {
        let step = Step::consumer_group(to, name, PutSubscriptionGroupRequest::default(), Some(model));
        self.admin.send_step(&step).await?;
        self.report(to, &format!("created consumer group {}", display(name)));
        Ok(())
    }

    pub(super) async fn set_permission(self, group: &str, name: &Name, permission: u32) -> Result {
        self.admin.send_step(&Step::permit(group, name, permission)).await?;
        let state = if permission & WRITE == 0 { "no longer takes sends" } else { "takes sends again" };
        self.report(group, &format!("topic {} {state}", display(name)));
        Ok(())
    }

    /// Stores the placement that a FIFO topic has in effect in those of its copies that have none. Returns whether there
    /// were any. No message group moves: a broker that knows of other copies rejects the request.
    pub(super) async fn store_placement(self, name: &Name, copies: &Copies<'_>) -> Result<bool> {
        let (placement, mut has_stored) = (placement_of(copies), false);
        for (group, copy) in copies {
            if copy.takes_fifo() && copy.placement.is_empty() {
                self.admin.send_step(&Step::place(group, name, &placement, false)).await?;
                has_stored = true;
            }
        }
        Ok(has_stored)
    }

    /// Moves the message groups of `group` to the other copies of a FIFO topic. No other message group moves.
    ///
    /// `own`, the group's copy, must be read-only and consumed. It is then safe for the copies to change one by one: each
    /// message group has one successor, which rejects it until it has the new placement. Without `own`, the group's
    /// messages are given up, and it need not respond.
    pub(super) async fn hand_over(
        self,
        group: &str,
        name: &Name,
        own: Option<&TopicInfo>,
        others: &Inventory,
    ) -> Result {
        let copies = others.topic(name);
        let Some(placement) = placement_without(group, &copies) else { return Ok(()) };
        let is_placed = |topic: &TopicInfo| topic.placement.iter().any(|placed| placed == group);
        if own.is_some_and(is_placed) {
            // First, so that this copy accepts no message group again even if it is made writable.
            self.admin.send_step(&Step::place(group, name, &placement, true)).await?;
        }
        let outdated = copies.iter().filter(|(_, topic)| is_placed(topic));
        let step = |other| match own {
            Some(_) => Step::take_over(other, name, &placement),
            None => Step::place(other, name, &placement, true),
        };
        let steps: Vec<_> = outdated.map(|(other, _)| step(other)).collect();
        if !try_join_all(steps.iter().map(|step| self.admin.send_step(step))).await?.is_empty() {
            let text =
                format!("the message groups of topic {} moved to {}", display(name), placement.join(", "));
            self.report(group, &text);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_placed_group_must_be_seen() {
        let others = Inventory::new([("b".to_owned(), Contents::default())]);
        let check = |placement: &str| {
            let topic = TopicInfo {
                placement: placement.chars().map(String::from).collect(),
                ..TopicInfo::default()
            };
            check_complete(&others, "a", Some(&Contents::new("a", vec![topic], Vec::new())))
        };
        assert!(check("ab").is_ok());
        assert!(check("abc").is_err_and(|error| error.to_string().contains("placed on c")));
    }

    #[test]
    fn a_retired_group_counts_only_if_it_is_named() {
        let count = |named| {
            let mut retired = Contents::default();
            retired.state = GroupState::Retired;
            in_service(Inventory::new([("b".to_owned(), retired)]), named).groups.len()
        };
        assert_eq!([None, Some("b"), Some("c")].map(count), [0, 1, 0]);
    }
}
