//! The topics that a broker group publishes in RocketMQ's name servers.

use std::collections::BTreeMap;
use std::sync::Arc;

use mq_protocol::MessageType;
use mq_protocol::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX};
use mq_protocol::plan::{INHERIT, Queues, READ, WRITE};
use mq_remoting::migration::{Migration, Move, Stage};
use mq_remoting::routes::AUTO_CREATE_TOPIC;

use super::Settings;
use crate::group::BrokerGroup;
use crate::state::{StateView, Topic};

pub(super) type Table = BTreeMap<String, Queues>;

const fn one_queue(permission: u32) -> Queues {
    Queues { read: 1, write: 1, permission }
}

/// Returns the topics through which RocketMQ's proxy and repliers find a broker group. They also make a table long enough:
/// a name server rejects a first registration with one topic.
pub(super) fn predefined(cluster: &str, broker_group: &str) -> Table {
    let names = [cluster.to_owned(), broker_group.to_owned(), format!("{cluster}_REPLY_TOPIC")];
    names.into_iter().map(|name| (name, one_queue(READ | WRITE))).collect()
}

/// Changes whenever the result of [`published`] may. It must be read first.
#[derive(PartialEq, Eq)]
pub(super) struct Inputs {
    settings: Arc<Settings>,
    permission: u32,
    catalog: Option<[u64; 3]>,
}

impl Inputs {
    pub(super) fn read(settings: &Arc<Settings>, group: &BrokerGroup) -> Self {
        let catalog = group.open().ok().map(|open| open.view.shared().catalog.read().version());
        Self { settings: Arc::clone(settings), permission: group.permission(), catalog }
    }
}

pub(super) fn published(settings: &Settings, group: &BrokerGroup, view: &StateView) -> Table {
    let migration = &settings.migration;
    // These routes also introduce the broker group to push consumers before any of their topics moves.
    let retries = one_queue(migration.source.retry_topics.as_ref().map_or(READ, Move::raftmq_permission));
    let consumers = view.groups().into_iter().filter(|consumer| consumer.namespace.is_empty());
    let mut table: Table =
        consumers.map(|consumer| (format!("{RETRY_PREFIX}{}", consumer.name), retries)).collect();
    for topic in view.topics().iter().filter(|topic| topic.namespace.is_empty()) {
        if let Some(permission) = permission(migration, &group.name, topic) {
            let write = topic.write_queue_count();
            table.insert(topic.name.clone(), Queues { read: view.routed_queues(topic), write, permission });
        }
    }
    let wiped = if settings.read_only_groups.contains(&group.name) { WRITE } else { 0 };
    let mask = group.permission() & !wiped;
    table.values_mut().for_each(|queues| queues.permission &= mask);
    table
}

/// Returns the topic whose route producers use for a new topic, if the broker group would create that.
pub(super) fn template(settings: &Settings, group: &BrokerGroup) -> Option<(String, Queues)> {
    let own = group.settings();
    let is_open = group.open().is_ok()
        && group.permission() & WRITE != 0
        && !settings.read_only_groups.contains(&group.name)
        && !group.is_closed();
    let (count, permission) = (own.default_topic_queues, READ | WRITE | INHERIT);
    (is_open && own.creates_topics())
        .then(|| (AUTO_CREATE_TOPIC.to_owned(), Queues { read: count, write: count, permission }))
}

/// Returns `None` for a topic that is left out. Even with permission 0, consumers would ask this broker group for their peers.
fn permission(migration: &Migration, broker_group: &str, topic: &Topic) -> Option<u32> {
    let staged = match migration.topics.get(&topic.name) {
        Some(Move { stage: Stage::Announced, .. }) => return None,
        Some(state) => state.raftmq_permission(),
        None if migration.source.finished || migration.source.was_finished => topic.permission,
        None if topic.name.starts_with(DEAD_LETTER_PREFIX) => READ,
        None => return None,
    };
    let is_placed = topic.message_type != MessageType::Fifo as u32
        || topic.placement.is_empty()
        || topic.placement.iter().any(|name| name == broker_group);
    Some(if is_placed && topic.writable() { staged } else { staged & !WRITE })
}
