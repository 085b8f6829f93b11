//! The topics and consumer groups of every broker group.

use std::collections::{BTreeMap, BTreeSet};

use super::{Name, Plan, Request, Scope, is_derived};
use crate::cluster::{ListTopicsResponse, SubscriptionGroupInfo, TopicInfo};
use crate::names;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GroupState {
    #[default]
    Active,
    /// It has topics, and none takes sends.
    ReadOnly,
    /// It has no topic, and has the consumer group that marks it as retired.
    Retired,
}

/// What one broker group holds.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub state: GroupState,
    pub topics: BTreeMap<Name, TopicInfo>,
    /// Without the marker of a retired broker group.
    pub consumer_groups: BTreeMap<Name, SubscriptionGroupInfo>,
    /// The broker group's own permission rejects sends.
    pub rejects_sends: bool,
    fifo_topics: usize,
    is_draining: bool,
}

impl Contents {
    #[must_use]
    pub fn new(
        broker_group: &str,
        topics: Vec<TopicInfo>,
        consumer_groups: Vec<SubscriptionGroupInfo>,
    ) -> Self {
        let marker = names::retired_marker(broker_group);
        let is_marker = |info: &SubscriptionGroupInfo| {
            info.namespace.is_empty() && info.name == marker && !info.consume_enabled
        };
        let state = if topics.is_empty() && consumer_groups.iter().any(is_marker) {
            GroupState::Retired
        } else if crate::predefined::is_closed(
            topics.iter().map(|topic| (topic.name.as_str(), topic.permission)),
        ) {
            GroupState::ReadOnly
        } else {
            GroupState::Active
        };
        let fifo_topics =
            topics.iter().filter(|topic| !is_derived(&topic.name) && topic.takes_fifo()).count();
        let topics = topics.into_iter().map(|topic| ((topic.namespace.clone(), topic.name.clone()), topic));
        let consumer_groups = consumer_groups
            .into_iter()
            .filter(|info| !info.name.starts_with(names::RETIRED_PREFIX))
            .map(|info| ((info.namespace.clone(), info.name.clone()), info));
        Self {
            state,
            topics: topics.collect(),
            consumer_groups: consumer_groups.collect(),
            rejects_sends: false,
            fifo_topics,
            is_draining: false,
        }
    }

    /// Like [`Self::new`], from a broker's response.
    #[must_use]
    pub fn listed(
        broker_group: &str,
        listing: ListTopicsResponse,
        consumer_groups: Vec<SubscriptionGroupInfo>,
    ) -> Self {
        Self { rejects_sends: listing.read_only, ..Self::new(broker_group, listing.topics, consumer_groups) }
    }

    /// Replaces the copy of one topic with the one among `listed`, and drops all other topics.
    #[must_use]
    pub fn narrowed(&self, name: &Name, listed: Vec<TopicInfo>) -> Self {
        let copy = listed.into_iter().find(|topic| topic.namespace == name.0 && topic.name == name.1);
        let topics = copy.map(|copy| (name.clone(), copy)).into_iter().collect();
        Self { topics, consumer_groups: BTreeMap::new(), ..*self }
    }
}

/// The state of a cluster, as far as a plan needs it.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The broker groups that responded.
    pub groups: BTreeMap<String, Contents>,
    /// The others, and whether each has a topic, where the routes tell.
    pub unreachable: BTreeMap<String, BTreeMap<Name, bool>>,
    /// The cluster may have further broker groups.
    pub is_partial: bool,
    /// A broker group is below the feature level that stores placements, so every copy takes message groups.
    pub ignores_placements: bool,
    /// A broker group is below the feature level that has retention per topic.
    pub lacks_topic_retention: bool,
}

impl Inventory {
    #[must_use]
    pub fn new(groups: impl IntoIterator<Item = (String, Contents)>) -> Self {
        let mut cluster = Self { groups: groups.into_iter().collect(), ..Self::default() };
        let has_moved = |name: &Name| {
            !is_derived(&name.1) && cluster.topic(name).iter().any(|(_, copy)| copy.is_writable())
        };
        let is_draining =
            |own: &Contents| own.state == GroupState::ReadOnly && own.topics.keys().any(has_moved);
        let draining: Vec<_> = cluster.groups.values().map(is_draining).collect();
        cluster
            .groups
            .values_mut()
            .zip(draining)
            .for_each(|(own, is_draining)| own.is_draining = is_draining);
        cluster
    }

    #[must_use]
    pub fn topic_names(&self) -> BTreeSet<&Name> {
        self.groups.values().flat_map(|contents| contents.topics.keys()).collect()
    }

    #[must_use]
    pub fn consumer_group_names(&self) -> BTreeSet<&Name> {
        self.groups.values().flat_map(|contents| contents.consumer_groups.keys()).collect()
    }

    #[must_use]
    pub fn topic(&self, name: &Name) -> Vec<(&str, &TopicInfo)> {
        self.groups.iter().filter_map(|(group, own)| Some((&**group, own.topics.get(name)?))).collect()
    }

    #[must_use]
    pub fn consumer_group(&self, name: &Name) -> Vec<(&str, &SubscriptionGroupInfo)> {
        let copies = self.groups.iter().map(|(group, own)| Some((&**group, own.consumer_groups.get(name)?)));
        copies.flatten().collect()
    }

    /// Returns the copy from which a new one takes its settings. A copy that is being drained is a poor model, and the
    /// types differ only after an interrupted change, when the one that keeps order wins.
    #[must_use]
    pub fn model(&self, name: &Name) -> Option<&TopicInfo> {
        let copies = self.topic(name).into_iter().map(|(_, copy)| copy).rev();
        copies.max_by_key(|copy| (copy.takes_fifo(), copy.is_writable(), copy.permission))
    }

    /// Returns whether a broker group is read-only while one of its topics takes sends in another.
    #[must_use]
    pub fn is_draining(&self, broker_group: &str) -> bool {
        self.groups.get(broker_group).is_some_and(|own| own.is_draining)
    }

    /// Returns the broker groups that `scope` names, or else those that responded and are not retired.
    #[must_use]
    pub fn in_service(&self, scope: &Scope) -> Vec<String> {
        if !scope.names().is_empty() {
            return Vec::from_iter(BTreeSet::from_iter(scope.names().iter().cloned()));
        }
        let groups = self.groups.iter().filter(|(_, own)| own.state != GroupState::Retired);
        groups.map(|(group, _)| group.clone()).collect()
    }

    /// Returns the broker groups that may get a new copy of a topic.
    #[must_use]
    pub fn open_to_topics(&self, scope: &Scope) -> Vec<String> {
        let mut groups = self.in_service(scope);
        groups.retain(|group| scope.is_named(group) || !self.is_draining(group));
        groups
    }

    /// Counts the FIFO copies that `plan` creates, so that the next plan prefers other broker groups.
    pub fn reserve(&mut self, plan: &Plan) {
        for step in plan.steps.iter().filter(|step| step.creates) {
            if matches!(&step.request, Request::Topic(request) if request.placement.contains(&step.broker_group))
                && let Some(contents) = self.groups.get_mut(&step.broker_group)
            {
                contents.fifo_topics += 1;
            }
        }
    }

    /// Returns the number of FIFO topics, or the maximum for a broker group that should get no further one.
    pub(super) fn fifo_topics(&self, broker_group: &str) -> usize {
        let open = self.groups.get(broker_group).filter(|contents| !contents.rejects_sends);
        open.map_or(usize::MAX, |contents| contents.fifo_topics)
    }

    /// Returns the unreachable broker groups within `scope`.
    pub(super) fn unreachable_in(&self, scope: &Scope) -> Vec<String> {
        let groups =
            self.unreachable.keys().filter(|group| scope.names().is_empty() || scope.is_named(group));
        groups.cloned().collect()
    }

    /// Returns the unreachable broker groups that have a topic, and with `unless_known` those that may have it.
    pub(super) fn unreachable_with(&self, name: &Name, unless_known: bool) -> Vec<String> {
        let groups = self.unreachable.iter().filter(|(_, known)| *known.get(name).unwrap_or(&unless_known));
        groups.map(|(group, _)| group.clone()).collect()
    }
}
