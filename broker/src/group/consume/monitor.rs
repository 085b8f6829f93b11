//! Detects misconfigured subscriptions, using bounded soft state on the leader.
//!
//! * Members of a group use different filters. The first receive to reach an offset skips it for the whole
//!   group if its filter does not match, so delivery is arbitrary.
//! * An unordered group consumes a FIFO topic, so message groups lose their order.
//!
//! Each is logged when it begins and shown in the consumer group list while it lasts. The first also has a
//! metric.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::MessageType;
use parking_lot::Mutex;

use super::{Filter, ResolvedSubscription};
use crate::state::{SubscriptionGroup, Topic};

/// Further subscriptions are not monitored until [`super::ConsumeService::filter_conflicts`] has dropped expired ones.
const MAX_SUBSCRIPTIONS: usize = 200_000;
/// Maximum clients tracked per subscription.
const MAX_CLIENTS: usize = 64;
/// A filter expires when unused for this long. Consumers poll about every 20 s.
const FILTER_TTL: Duration = Duration::from_secs(90);

/// Returns whether `topic` is a FIFO topic and `group` is unordered.
pub(crate) fn breaks_fifo_order(topic: &Topic, group: &SubscriptionGroup) -> bool {
    topic.message_type == MessageType::Fifo as u32 && !group.ordered
}

/// Id and incarnation of a group and of a topic.
type SubscriptionKey = [u32; 4];

/// The filters recently used with one subscription.
#[derive(Debug)]
struct Observed {
    topic: Arc<Topic>,
    group: Arc<SubscriptionGroup>,
    by_client: BTreeMap<String, (Filter, Instant)>,
    /// Whether the current filter conflict, or loss of order, has been logged.
    warned_filters: bool,
    warned_order: bool,
}

impl Observed {
    fn has_conflict(&self) -> bool {
        let mut filters = self.by_client.values().map(|(filter, _)| filter);
        filters.next().is_some_and(|first| filters.any(|filter| filter != first))
    }

    fn conflict(&self) -> Option<FilterConflict> {
        let Self { topic, group, by_client, .. } = self;
        let filters = by_client.iter().map(|(client, (filter, _))| (client.clone(), filter.to_string()));
        self.has_conflict().then(|| FilterConflict {
            topic: Arc::clone(topic),
            group: Arc::clone(group),
            filters: filters.collect(),
        })
    }

    /// Drops expired filters and returns whether any remain.
    fn expire(&mut self, now: Instant) -> bool {
        self.by_client.retain(|_, (_, seen)| now.duration_since(*seen) < FILTER_TTL);
        !self.by_client.is_empty()
    }

    /// Takes current metadata, because the topic type and the group's ordering can change.
    fn check_order(&mut self, topic: &Topic, group: &SubscriptionGroup) {
        let loses = breaks_fifo_order(topic, group);
        if loses && !self.warned_order {
            tracing::warn!(
                topic = topic.name,
                group = group.name,
                "unordered group consumes a FIFO topic; message order is not preserved"
            );
        }
        self.warned_order = loses;
    }

    fn check_filters(&mut self) {
        let has_conflict = self.has_conflict();
        if has_conflict && !self.warned_filters {
            let clients: Vec<String> =
                self.by_client.iter().map(|(client, (filter, _))| format!("{client}: {filter}")).collect();
            tracing::warn!(
                topic = self.topic.name,
                group = self.group.name,
                clients = clients.join(", "),
                "consumers in a group use different filters; a message that one skips may be skipped for all"
            );
        }
        self.warned_filters = has_conflict;
    }
}

/// Different filters that members of one group use on one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FilterConflict {
    pub topic: Arc<Topic>,
    pub group: Arc<SubscriptionGroup>,
    /// Client id and filter, sorted by client id.
    pub filters: Vec<(String, String)>,
}

impl FilterConflict {
    /// Returns the number of distinct filters.
    pub(crate) fn count(&self) -> usize {
        self.filters.iter().map(|(_, filter)| filter).collect::<BTreeSet<_>>().len()
    }
}

#[derive(Debug, Default)]
pub(super) struct SubscriptionMonitor {
    subscriptions: Mutex<BTreeMap<SubscriptionKey, Observed>>,
}

impl SubscriptionMonitor {
    /// Records that `client` is receiving with `filter`.
    pub(super) fn observe(&self, resolved: &ResolvedSubscription, client: &str, filter: &Filter) {
        let ResolvedSubscription { topic, group } = resolved;
        let (key, now) = ([group.id, group.incarnation, topic.id, topic.incarnation], Instant::now());
        let mut subscriptions = self.subscriptions.lock();
        if subscriptions.len() >= MAX_SUBSCRIPTIONS && !subscriptions.contains_key(&key) {
            let event =
                format_args!("the filters of subscriptions beyond {MAX_SUBSCRIPTIONS} are not compared");
            return mq_node::health::Limit::Monitored.reached(event);
        }
        let observed = subscriptions.entry(key).or_insert_with(|| Observed {
            topic: Arc::clone(topic),
            group: Arc::clone(group),
            by_client: BTreeMap::new(),
            warned_filters: false,
            warned_order: false,
        });
        observed.check_order(topic, group);
        if let Some((known, seen)) = observed.by_client.get_mut(client)
            && known == filter
        {
            *seen = now;
            return;
        }
        observed.expire(now);
        if observed.by_client.len() < MAX_CLIENTS || observed.by_client.contains_key(client) {
            observed.by_client.insert(client.to_owned(), (filter.clone(), now));
        }
        observed.check_filters();
    }
}

impl super::ConsumeService {
    /// Returns the current filter conflicts that this node has observed as leader.
    pub(crate) fn filter_conflicts(&self) -> Vec<FilterConflict> {
        let now = Instant::now();
        let mut subscriptions = self.monitor.subscriptions.lock();
        subscriptions.retain(|_, observed| observed.expire(now));
        subscriptions.values().filter_map(Observed::conflict).collect()
    }

    /// Like [`Self::filter_conflicts`], for one group.
    pub(crate) fn filter_conflicts_of(&self, group: &SubscriptionGroup) -> Vec<FilterConflict> {
        let (now, key) = (Instant::now(), |topic| [group.id, group.incarnation, topic, topic]);
        let mut subscriptions = self.monitor.subscriptions.lock();
        let conflicts = subscriptions.range_mut(key(0)..=key(u32::MAX)).filter_map(|(_, observed)| {
            observed.expire(now);
            observed.conflict()
        });
        conflicts.collect()
    }
}
