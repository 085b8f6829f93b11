//! The file that `exportMetadata` writes.

use std::collections::BTreeSet;

use mq_protocol::cluster::{ExponentialPolicy, SubscriptionGroupInfo, TopicInfo};
use mq_protocol::internal::topic_retention;
use mq_protocol::plan::{Inventory, READ, WRITE, is_derived, placement_of};
use mq_protocol::topic_type;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::backoff::{self, Backoff};
use super::{ConsumerGroup, Copies, Definitions, Exclusion, Item, Layout, Name, Queues, Settings, Topic};
use crate::topics::message_type;

pub(super) const FORMAT: &str = "raftmq-metadata";
pub(super) const VERSION: u32 = 1;

/// Reading leaves the entries as values, so that an error can name the entry.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Document<T, G> {
    pub format: String,
    pub version: u32,
    #[serde(default)]
    pub exported_ms: u64,
    #[serde(default = "Vec::new")]
    pub topics: Vec<T>,
    #[serde(default = "Vec::new")]
    pub consumer_groups: Vec<G>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TopicEntry {
    #[serde(default)]
    namespace: String,
    name: String,
    r#type: String,
    #[serde(default)]
    placement: Vec<String>,
    /// Written only if the topic has its own, because earlier releases reject the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retention_s: Option<u64>,
    copies: Vec<TopicCopy>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TopicCopy {
    broker_group: String,
    queues: u32,
    write_queues: u32,
    permission: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GroupEntry {
    #[serde(default)]
    namespace: String,
    name: String,
    copies: Vec<GroupCopy>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupCopy {
    broker_group: String,
    ordered: bool,
    max_attempts: u32,
    /// Empty for the default list or exponential backoff.
    #[serde(default)]
    retry_pauses_ms: Vec<u64>,
    exponential_pauses: Option<Exponential>,
    from_latest: bool,
    consume_enabled: bool,
    broadcast_enabled: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Exponential {
    initial_ms: u64,
    max_ms: u64,
    multiplier_percent: u32,
}

impl TopicEntry {
    pub(super) fn new(cluster: &Inventory, name: &Name) -> Self {
        let copy = |(group, copy): &(&str, &TopicInfo)| TopicCopy {
            broker_group: (*group).to_owned(),
            queues: copy.queues,
            write_queues: copy.write_queue_count(),
            permission: copy.permission,
        };
        let (copies, kind) = (cluster.topic(name), cluster.model(name).map_or(0, |model| model.message_type));
        Self {
            namespace: name.0.clone(),
            name: name.1.clone(),
            r#type: topic_type::name(kind).to_owned(),
            placement: placement_of(&copies),
            // The brokers' default may be longer than any other, and an import must shorten none.
            retention_s: copies
                .iter()
                .try_fold(0, |longest, (_, copy)| Some(copy.own_retention_s()?.max(longest))),
            copies: copies.iter().map(copy).collect(),
        }
    }

    fn definition(self) -> Result<Topic, String> {
        let kind = message_type(self.r#type.trim())?;
        let retention_s = self.retention_s;
        topic_retention::check(retention_s)?;
        let copies = by_broker_group(self.copies.into_iter().map(TopicCopy::queues))?;
        let placement = match (topic_type::takes_fifo(kind), self.placement.is_empty()) {
            (true, true) => copies.keys().cloned().collect(),
            (false, false) => return Err("only a FIFO or MIXED topic has a placement".to_owned()),
            _ => BTreeSet::from_iter(self.placement).into_iter().collect(),
        };
        Ok(Topic { message_type: Some(kind), retention_s, layout: Layout::Exact { copies, placement } })
    }
}

impl TopicCopy {
    fn queues(self) -> Result<(String, Queues), String> {
        let Self { broker_group, queues: read, write_queues: write, permission } = self;
        if !(1..=read).contains(&write) {
            return Err(format!("write_queues must be at least 1 and at most queues ({read}), got {write}"));
        }
        if permission & !(READ | WRITE) != 0 {
            return Err(format!("permission must be 0, 2, 4 or 6, got {permission}"));
        }
        Ok((broker_group, Queues { read, write, permission }))
    }
}

impl GroupEntry {
    pub(super) fn new(cluster: &Inventory, name: &Name) -> Self {
        let copy = |(broker_group, info): (&str, &SubscriptionGroupInfo)| GroupCopy {
            broker_group: broker_group.to_owned(),
            ordered: info.ordered,
            max_attempts: info.max_attempts,
            retry_pauses_ms: Some(info.retry_pauses_ms.clone())
                .filter(|list| *list != backoff::DEFAULT_MS)
                .unwrap_or_default(),
            exponential_pauses: info.exponential.map(
                |ExponentialPolicy { initial_ms, max_ms, multiplier_percent }| Exponential {
                    initial_ms,
                    max_ms,
                    multiplier_percent,
                },
            ),
            from_latest: info.from_latest,
            consume_enabled: info.consume_enabled,
            broadcast_enabled: info.broadcast_enabled,
        };
        let copies = cluster.consumer_group(name).into_iter().map(copy).collect();
        Self { namespace: name.0.clone(), name: name.1.clone(), copies }
    }

    fn definition(self) -> Result<ConsumerGroup, String> {
        by_broker_group(self.copies.into_iter().map(GroupCopy::settings)).map(ConsumerGroup::Exact)
    }
}

impl GroupCopy {
    fn settings(self) -> Result<(String, Settings), String> {
        if self.max_attempts == 0 {
            return Err("max_attempts must be at least 1, got 0".to_owned());
        }
        let exponential =
            self.exponential_pauses.map(|Exponential { initial_ms, max_ms, multiplier_percent }| {
                ExponentialPolicy { initial_ms, max_ms, multiplier_percent }
            });
        let settings = Settings {
            ordered: Some(self.ordered),
            max_attempts: Some(self.max_attempts),
            retry_pauses_ms: Backoff::new(&self.retry_pauses_ms, exponential).checked()?.delays_ms,
            exponential,
            from_latest: Some(self.from_latest),
            consume_enabled: Some(self.consume_enabled),
            broadcast_enabled: Some(self.broadcast_enabled),
            ..Settings::default()
        };
        Ok((self.broker_group, settings))
    }
}

fn by_broker_group<T>(list: impl Iterator<Item = Result<(String, T), String>>) -> Result<Copies<T>, String> {
    let mut copies = Copies::new();
    for copy in list {
        let (group, copy) = copy?;
        if copies.insert(group.clone(), copy).is_some() {
            return Err(format!("it has two copies in {group:?}"));
        }
    }
    if copies.is_empty() { Err("it has no copies".to_owned()) } else { Ok(copies) }
}

pub(super) fn read(root: Value) -> Result<Definitions, String> {
    if root["format"] != FORMAT || root["version"] != VERSION {
        let [format, version] = ["format", "version"].map(|key| super::fastjson::shown(&root[key]));
        return Err(format!(
            "format {format}, version {version}: this mqadmin reads \"{FORMAT}\", version {VERSION}"
        ));
    }
    let document: Document<Value, Value> = serde_json::from_value(root).map_err(|error| error.to_string())?;
    let mut topics = items("topics", document.topics, TopicEntry::definition)?;
    for Item { name, definition, .. } in &mut topics {
        if is_derived(&name.1) && !definition.as_ref().is_ok_and(|topic| topic.retention_s.is_some()) {
            *definition = Err(Exclusion::derived());
        }
    }
    Ok(Definitions {
        topics,
        consumer_groups: items("consumer_groups", document.consumer_groups, GroupEntry::definition)?,
        warnings: Vec::new(),
    })
}

fn items<E: DeserializeOwned, T>(
    key: &str,
    entries: Vec<Value>,
    define: fn(E) -> Result<T, String>,
) -> Result<Vec<Item<T>>, String> {
    let item = |(number, entry): (usize, Value)| {
        let name = entry["name"].as_str().ok_or_else(|| format!("entry {number} of {key} has no name"))?;
        let name = (entry["namespace"].as_str().unwrap_or_default().to_owned(), name.to_owned());
        let definition = serde_json::from_value(entry).map_err(|error| error.to_string()).and_then(define);
        Ok(Item { name, definition: definition.map_err(Into::into), notes: Vec::new() })
    };
    (1..).zip(entries).map(item).collect()
}
