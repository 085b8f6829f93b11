//! RocketMQ's `TopicConfig` and `SubscriptionGroupConfig`, as its `exportMetadata` and its brokers write them.

use std::collections::BTreeSet;

use mq_protocol::internal::RETENTION_S_MAX;
use mq_protocol::internal::topic_retention::HOURS_MAX;
use mq_protocol::names;
use mq_protocol::plan::{READ, WRITE, is_derived};
use mq_protocol::v2::MessageType;
use serde_json::Value;

use super::backoff::Backoff;
use super::fastjson::{Fields, scalar, shown};
use super::{ConsumerGroup, Definitions, Exclusion, Item, Layout, Note, Queues, Settings, Topic};
use crate::topic_retention::{RESERVE_TIME, parse_hours};
use crate::topics::message_type;

/// The permission bit of the topics that serve as templates for new ones.
const INHERIT: u32 = 1;
/// What a new topic gets for the settings that the file lacks.
const DEFAULT_QUEUES: Queues = Queues { read: 16, write: 16, permission: READ | WRITE };
/// The topic over which RocketMQ's proxies exchange heartbeats.
const PROXY_TOPIC: &str = "DefaultHeartBeatSyncerTopic";

/// The settings and attributes that RaftMQ lacks, with the values that describe what it does anyway.
const FIXED: &[(&str, &[&str])] = &[
    ("topicFilterType", &["single_tag"]),
    ("topicSysFlag", &["0"]),
    ("queue.type", &["simplecq"]),
    ("cleanup.policy", &["delete"]),
    ("lite.topic.expiration", &["-1"]),
    ("retryQueueNums", &["1"]),
    ("brokerId", &["0"]),
    ("whichBrokerWhenConsumeSlowly", &["0", "1"]),
    ("notifyConsumerIdsChangedEnable", &["true"]),
    ("groupSysFlag", &["0"]),
    ("subscriptionDataSet", &["[]"]),
    ("priority.factor", &["100"]),
];
/// Settings that RocketMQ's broker stores but does not use.
const UNUSED: [&str; 2] = ["consumeFromMinEnable", "consumeTimeoutMinute"];
/// Tables that have no equivalent.
const UNSUPPORTED_TABLES: [(&str, &str); 3] = [
    ("forbiddenTable", "its groups may read the topics that it forbids; deny them with createAcl"),
    ("topicQueueMappingInfoMap", "static topics become ordinary topics"),
    ("topicQueueMappingDetailMap", "static topics become ordinary topics"),
];

pub(super) fn read(root: &Value) -> Result<Definitions, String> {
    let mut found = Definitions::default();
    if let Some(list) = root.as_array() {
        return read_list(root, list);
    }
    let mut top = Fields::new(root, root)?;
    let (topics, groups) = (top.object("topicConfigTable")?, top.object("subscriptionGroupTable")?);
    if topics.is_none() && groups.is_none() {
        return Err(
            "not a metadata file: it has no format, topicConfigTable or subscriptionGroupTable".to_owned()
        );
    }
    // Only the export of a cluster has this key, and it adds up the queues of all brokers.
    let is_total = top.take("exportTime").is_some();
    let layout = if is_total { Layout::Total } else { Layout::PerBroker };
    let topics: Vec<_> = topics.into_iter().flat_map(Fields::rest).collect();
    let own = broker_topics(root, &topics);
    for (name, value) in topics {
        found.topics.push(item(name, |notes| match own.contains(name) {
            true => Err(Exclusion::Skipped("a RocketMQ broker's own topic".to_owned())),
            false if is_derived(name) => Err(Exclusion::derived()),
            false => topic(name, Fields::new(root, value)?, layout, notes),
        }));
    }
    for (name, value) in groups.into_iter().flat_map(Fields::rest) {
        found
            .consumer_groups
            .push(item(name, |notes| consumer_group(name, Fields::new(root, value)?, notes)));
    }
    if is_total {
        // The sum is above the default in nearly every group, and does not tell whether anybody set it.
        let is_sum = |note: &mut Note| note.text().starts_with("retryQueueNums ");
        let sums: usize =
            found.consumer_groups.iter_mut().map(|item| item.notes.extract_if(.., is_sum).count()).sum();
        if sums > 0 {
            found.warnings.push(
                "retryQueueNums is not supported: a retry topic has one queue in each broker group"
                    .to_owned(),
            );
        }
    }
    for (key, effect) in UNSUPPORTED_TABLES {
        if top.take(key).and_then(Value::as_object).is_some_and(|table| !table.is_empty()) {
            found.warnings.push(format!("{key} is not supported: {effect}"));
        }
    }
    Ok(found)
}

/// Reads the input of `updateTopicList` or `updateSubGroupList`.
fn read_list(root: &Value, list: &[Value]) -> Result<Definitions, String> {
    let mut found = Definitions::default();
    for (number, value) in (1..).zip(list) {
        let at = |error: String| format!("entry {number}: {error}");
        let mut fields = Fields::new(root, value).map_err(at)?;
        if let Some(name) = fields.text("topicName").map_err(at)? {
            found.topics.push(item(name, |notes| topic(name, fields, Layout::PerBroker, notes)));
        } else if let Some(name) = fields.text("groupName").map_err(at)? {
            found.consumer_groups.push(item(name, |notes| consumer_group(name, fields, notes)));
        } else {
            return Err(at("it has no topicName or groupName".to_owned()));
        }
    }
    Ok(found)
}

/// RocketMQ's namespaces are prefixes of ordinary names.
fn item<T>(name: &str, read: impl FnOnce(&mut Vec<Note>) -> Result<T, Exclusion>) -> Item<T> {
    let mut notes = Vec::new();
    let definition = read(&mut notes);
    Item { name: (String::new(), name.to_owned()), definition, notes }
}

/// Returns the topics that a broker names after itself and its cluster. Only its own file lists them, along with the
/// reserved topics.
fn broker_topics<'a>(root: &Value, topics: &[(&'a str, &Value)]) -> BTreeSet<&'a str> {
    let all: BTreeSet<_> = topics.iter().map(|(name, _)| *name).collect();
    let mut own = BTreeSet::new();
    if !all.iter().any(|name| is_built_in(name)) {
        return own;
    }
    // The cluster's topic is a template with 16 queues. Since RocketMQ 4.6, a reply topic identifies it.
    let (mut candidates, mut has_reply) = (Vec::new(), false);
    for &(name, value) in topics.iter().filter(|(name, _)| !is_built_in(name)) {
        let number = |key| Fields::new(root, value).ok()?.number::<u32>(key).ok()?;
        if number("perm").is_none_or(|perm| perm & INHERIT == 0) {
            continue;
        }
        let reply = all.get(format!("{name}_REPLY_TOPIC").as_str());
        has_reply |= reply.is_some();
        // Only a broker can create a topic with an invalid name.
        let is_own_name = name == "DefaultCluster" || names::topic(name).is_err();
        if reply.is_some() || number("writeQueueNums") == Some(1) || is_own_name {
            own.extend(reply.copied().into_iter().chain([name]));
        }
        if number("writeQueueNums") == Some(DEFAULT_QUEUES.write) {
            candidates.push(name);
        }
    }
    if !has_reply {
        // Importing the cluster's topic does less harm than skipping an application's.
        let is_only = candidates.len() == 1;
        own.extend(candidates.into_iter().filter(|name| is_only || name.to_lowercase().contains("cluster")));
    }
    own
}

/// Returns whether RocketMQ's brokers create the topic themselves.
fn is_built_in(topic: &str) -> bool {
    topic == mq_protocol::predefined::BENCHMARK_TOPIC || names::is_reserved_topic(topic)
}

/// Clients send to the trace topic themselves, so it does not count.
pub(crate) fn is_system_topic(name: &str) -> bool {
    (name.starts_with("RMQ_SYS_") && name != names::TRACE_TOPIC) || name == PROXY_TOPIC || is_built_in(name)
}

pub(crate) fn is_system_group(name: &str) -> bool {
    names::is_reserved_group(name) || name.strip_prefix("CID_") == Some(PROXY_TOPIC)
}

fn topic(
    name: &str,
    mut fields: Fields<'_>,
    layout: fn(QueueSettings) -> Layout,
    notes: &mut Vec<Note>,
) -> Result<Topic, Exclusion> {
    if is_system_topic(name) {
        return Err(Exclusion::Skipped("a system topic".to_owned()));
    }
    check_name(name, "topicName", &mut fields)?;
    let queues = QueueSettings::parse(&mut fields)?;
    let mut kind = fields.boolean("order")?.filter(|order| *order).map(|_| MessageType::Fifo as u32);
    let mut retention_s = None;
    for (key, value) in attributes(&mut fields)?.chain(fields.rest()) {
        if key.trim_start_matches('-').eq_ignore_ascii_case(RESERVE_TIME) {
            retention_s = Some(if key.starts_with('-') { 0 } else { reserve_time(value, notes)? });
            continue;
        }
        match value.as_str().map(str::trim).filter(|_| key.eq_ignore_ascii_case("message.type")) {
            Some(name) if name.eq_ignore_ascii_case("UNSPECIFIED") => {}
            Some(name) => {
                let named = message_type(name).map_err(|error| format!("message.type: {error}"))?;
                if kind.replace(named).is_some() && !mq_protocol::topic_type::takes_fifo(named) {
                    notes
                        .push(Note::Unsupported(format!("order = true is not supported for a {name} topic")));
                }
            }
            None => note_unsupported(key, value, notes),
        }
    }
    if kind == Some(MessageType::Lite as u32) {
        return Err(Exclusion::Invalid("LITE topics are not supported".to_owned()));
    }
    Ok(Topic { message_type: kind, retention_s, layout: layout(queues) })
}

/// Converts `reserve.time` to seconds. RocketMQ has no upper limit, so a longer time becomes the longest retention.
fn reserve_time(value: &Value, notes: &mut Vec<Note>) -> Result<u64, String> {
    let text = scalar(value);
    match parse_hours(&text) {
        Err(_) if text.parse::<u64>().is_ok() => {
            notes.push(Note::Unsupported(format!(
                "{RESERVE_TIME} {text} becomes {HOURS_MAX}: a longer retention is not supported"
            )));
            Ok(RETENTION_S_MAX)
        }
        result => result,
    }
}

/// A topic's queue counts and permission. An unset one is not in the file.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct QueueSettings {
    pub read: Option<u32>,
    pub write: Option<u32>,
    pub perm: Option<u32>,
}

impl QueueSettings {
    fn parse(fields: &mut Fields<'_>) -> Result<Self, String> {
        let (read, write) = (fields.number("readQueueNums")?, fields.number("writeQueueNums")?);
        match fields.number::<u32>("perm")? {
            Some(perm @ 16..) => Err(format!("perm must be 0 to 15, got {perm}")),
            perm => Ok(Self { read, write, perm }),
        }
    }

    /// Applies the settings to the `current` queues, or to the defaults. Returns queues that RaftMQ can have: at least
    /// one, and no write queue that is not read.
    pub(super) fn apply(self, current: Option<Queues>, notes: &mut Vec<Note>) -> Queues {
        let base = current.unwrap_or(DEFAULT_QUEUES);
        let (read, write) = (self.read.unwrap_or(base.read), self.write.unwrap_or(base.write));
        let perm = self.perm.unwrap_or(base.permission);
        let mut permission = perm & (READ | WRITE);
        if permission != perm {
            notes.push(Note::Adjusted(format!(
                "perm {perm} becomes {permission}: only the read and write bits are supported"
            )));
        }
        for (count, bit, key, access) in
            [(read, READ, "readQueueNums", "read"), (write, WRITE, "writeQueueNums", "write")]
        {
            if count == 0 {
                permission &= !bit;
                notes.push(Note::Adjusted(format!("{key} 0 becomes a topic without {access} permission")));
            }
        }
        if (1..write).contains(&read) {
            notes.push(Note::Adjusted(format!(
                "readQueueNums {read} becomes {write}: every write queue is read"
            )));
        }
        let read = read.max(write).max(1);
        Queues { read, write: if write == 0 { read } else { write }, permission }
    }
}

fn consumer_group(
    name: &str,
    mut fields: Fields<'_>,
    notes: &mut Vec<Note>,
) -> Result<ConsumerGroup, Exclusion> {
    if is_system_group(name) {
        return Err(Exclusion::Skipped("a system group".to_owned()));
    }
    check_name(name, "groupName", &mut fields)?;
    let policy = fields.object("groupRetryPolicy")?.map(|policy| Backoff::from_policy(policy)?.checked());
    let Backoff { delays_ms, exponential } = policy.transpose()?.unwrap_or_default();
    let settings = Settings {
        ordered: fields.boolean("consumeMessageOrderly")?,
        max_attempts: fields.number::<u32>("retryMaxTimes")?.map(|retries| retries.saturating_add(1)),
        consume_enabled: fields.boolean("consumeEnable")?,
        broadcast_enabled: fields.boolean("consumeBroadcastEnable")?,
        retry_pauses_ms: delays_ms,
        exponential,
        ..Settings::default()
    };
    attributes(&mut fields)?
        .chain(fields.rest())
        .for_each(|(key, value)| note_unsupported(key, value, notes));
    Ok(ConsumerGroup::Everywhere(settings))
}

fn check_name(name: &str, key: &str, fields: &mut Fields<'_>) -> Result<(), String> {
    match fields.text(key)? {
        Some(other) if other != name => Err(format!("its {key} is {}", shown(&other.into()))),
        _ => Ok(()),
    }
}

/// The input of an update has a `+` before each key.
fn attributes<'a>(
    fields: &mut Fields<'a>,
) -> Result<impl Iterator<Item = (&'a str, &'a Value)> + use<'a>, String> {
    let all = fields.object("attributes")?.into_iter().flat_map(Fields::rest);
    Ok(all.map(|(key, value)| (key.trim_start_matches('+'), value)))
}

fn note_unsupported(key: &str, value: &Value, notes: &mut Vec<Note>) {
    let is_default = |(name, values): &(&str, &[&str])| {
        name.eq_ignore_ascii_case(key) && values.contains(&scalar(value).as_str())
    };
    if !FIXED.iter().any(is_default) && !UNUSED.iter().any(|name| name.eq_ignore_ascii_case(key)) {
        notes.push(Note::Unsupported(format!("{key} = {} is not supported", shown(value))));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the topics that are imported from a broker's file with these further topics, permissions and queue counts.
    fn imported(further: &[(&str, u32, u32)]) -> Vec<String> {
        let common =
            [("SELF_TEST_TOPIC", 6, 1), ("BenchmarkTest", 6, 1_024), ("TBW102", 7, 8), ("broker-a", 7, 1)];
        let entry = |&(name, perm, queues): &(&str, u32, u32)| {
            (name.to_owned(), json!({ "perm": perm, "readQueueNums": queues, "writeQueueNums": queues }))
        };
        let table: serde_json::Map<_, _> = common.iter().chain(further).map(entry).collect();
        let topics = read(&json!({ "topicConfigTable": table })).expect("valid").topics;
        topics.into_iter().filter(|topic| topic.definition.is_ok()).map(|topic| topic.name.1).collect()
    }

    #[test]
    fn system_prefix_counts_whatever_follows_it() {
        let own = [
            ("mq1.example.com", 7, 1),
            ("rmq_sys_SYNC_BROKER_MEMBER_mq1.example.com", 1, 1),
            ("rmq_sys_REVIVE_LOG_example.com", 6, 8),
            ("example.com", 7, 16),
            ("orders", 7, 16),
        ];
        assert_eq!(imported(&own), ["orders"]);
        assert!(is_system_topic(own[1].0) && is_system_topic(&format!("rmq_sys_{}", "x".repeat(200))));
        assert!(is_system_group("CID_RMQ_SYS_a.b") && is_system_group("rmq_sys_a.b"));
        assert!(!is_system_topic("TBW102.x") && !is_system_group("a.b"));
    }

    #[test]
    fn own_topics_of_a_broker_are_skipped_with_or_without_a_reply_topic() {
        assert_eq!(imported(&[("DefaultCluster", 7, 16), ("orders", 6, 16)]), ["orders"]);
        assert_eq!(imported(&[("prod", 7, 16), ("orders", 7, 8)]), ["orders"]);
        assert_eq!(
            imported(&[("DefaultCluster", 7, 16), ("mq-cluster", 7, 16), ("orders", 7, 16)]),
            ["orders"]
        );
        assert_eq!(imported(&[("prod", 7, 16), ("prod_REPLY_TOPIC", 6, 1), ("orders", 7, 16)]), ["orders"]);
    }
}
