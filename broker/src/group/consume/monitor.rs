//! What somebody should know of how a group receives a topic. Soft state of the leader, bounded.
//!
//! Members that subscribe it with different filters (RB-96): each position of a queue is judged by the filter of the receive that
//! comes to it first, which passes it over for the whole group if it does not want it; so it is chance who gets what. And
//! a FIFO topic that a group without order receives (RB-73): its message groups come in any order. The log says each when it begins;
//! the list of subscription groups shows it, and a metric the first, for as long as it is so.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::MessageType;
use parking_lot::Mutex;

use super::filter::Filter;
use crate::state::{SubscriptionGroup, Topic};

/// Topics and groups that are remembered; further ones are not looked at until some are forgotten.
const MAX_PAIRS: usize = 10_000;
/// Clients of one topic and group that are remembered.
const MAX_CLIENTS: usize = 64;
/// A filter that was not asked with for so long is forgotten: a consumer asks every 20 s or so.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(90);

/// Whether a group without order receives from a topic that has one.
pub(crate) fn loses_order(topic: &Topic, group: &SubscriptionGroup) -> bool {
    topic.message_type == MessageType::Fifo as u32 && !group.ordered
}

/// Id and incarnation of a topic and of a group.
type Pair = [u32; 4];

/// A group that receives a topic.
#[derive(Debug)]
struct Receiving {
    topic: Arc<Topic>,
    group: Arc<SubscriptionGroup>,
    by_client: BTreeMap<String, (Filter, Instant)>,
    /// The log has said that the filters differ, and they have since.
    told: bool,
    /// The same of the order.
    told_order: bool,
}

impl Receiving {
    fn contradicting(&self) -> bool {
        let mut filters = self.by_client.values().map(|(filter, _)| filter);
        filters.next().is_some_and(|first| filters.any(|filter| filter != first))
    }

    fn forget(&mut self, now: Instant) {
        self.by_client.retain(|_, (_, seen)| now.duration_since(*seen) < FORGOTTEN_AFTER);
    }

    /// Type and order may change while the group receives.
    fn notice_order(&mut self, topic: &Topic, group: &SubscriptionGroup) {
        let loses = loses_order(topic, group);
        if loses && !self.told_order {
            tracing::warn!(
                topic = topic.name,
                group = group.name,
                "a FIFO topic is received by a group that is not ordered: its message groups come in any order"
            );
        }
        self.told_order = loses;
    }

    fn notice_filters(&mut self) {
        let contradicting = self.contradicting();
        if contradicting && !self.told {
            let clients: Vec<String> =
                self.by_client.iter().map(|(client, (filter, _))| format!("{client}: {filter}")).collect();
            tracing::warn!(
                topic = self.topic.name,
                group = self.group.name,
                clients = clients.join(", "),
                "members of a group subscribe a topic with different filters: what one of them does not want may be passed over for all"
            );
        }
        self.told = contradicting;
    }
}

/// Different filters of one group on one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Contradiction {
    pub topic: Arc<Topic>,
    pub group: Arc<SubscriptionGroup>,
    /// Client and filter, by client.
    pub filters: Vec<(String, String)>,
}

impl Contradiction {
    /// How many different filters there are.
    pub(crate) fn count(&self) -> usize {
        self.filters.iter().map(|(_, filter)| filter).collect::<BTreeSet<_>>().len()
    }
}

/// Who receives what, and what the log has said of it.
#[derive(Debug, Default)]
pub(super) struct Notices {
    pairs: Mutex<BTreeMap<Pair, Receiving>>,
}

impl Notices {
    /// A client receives with this filter.
    pub(super) fn receiving(
        &self,
        topic: &Arc<Topic>,
        group: &Arc<SubscriptionGroup>,
        client: &str,
        filter: &Filter,
    ) {
        let (key, now) = ([topic.id, topic.incarnation, group.id, group.incarnation], Instant::now());
        let mut pairs = self.pairs.lock();
        if pairs.len() >= MAX_PAIRS && !pairs.contains_key(&key) {
            pairs.retain(|_, filters| {
                filters.forget(now);
                !filters.by_client.is_empty()
            });
            if pairs.len() >= MAX_PAIRS {
                return;
            }
        }
        let filters = pairs.entry(key).or_insert_with(|| Receiving {
            topic: Arc::clone(topic),
            group: Arc::clone(group),
            by_client: BTreeMap::new(),
            told: false,
            told_order: false,
        });
        filters.notice_order(topic, group);
        if let Some((known, seen)) = filters.by_client.get_mut(client)
            && known == filter
        {
            *seen = now;
            return;
        }
        filters.forget(now);
        if filters.by_client.len() < MAX_CLIENTS || filters.by_client.contains_key(client) {
            filters.by_client.insert(client.to_owned(), (filter.clone(), now));
        }
        filters.notice_filters();
    }

    /// All that there are now.
    pub(super) fn contradictions(&self) -> Vec<Contradiction> {
        let now = Instant::now();
        let mut pairs = self.pairs.lock();
        pairs.retain(|_, filters| {
            filters.forget(now);
            !filters.by_client.is_empty()
        });
        let contradicting = pairs.values().filter(|filters| filters.contradicting());
        let shown = |filters: &Receiving| {
            filters
                .by_client
                .iter()
                .map(|(client, (filter, _))| (client.clone(), filter.to_string()))
                .collect()
        };
        contradicting
            .map(|filters| Contradiction {
                topic: Arc::clone(&filters.topic),
                group: Arc::clone(&filters.group),
                filters: shown(filters),
            })
            .collect()
    }
}

impl super::Consumer {
    /// Groups of which members subscribe a topic with different filters, as far as this node has led and seen them.
    pub(crate) fn contradictions(&self) -> Vec<Contradiction> {
        self.notices.contradictions()
    }
}
