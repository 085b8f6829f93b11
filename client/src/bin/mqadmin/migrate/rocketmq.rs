//! Reads a RocketMQ cluster: its masters with their settings, topics, consumer groups, offsets and queues.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use futures::future::join_all;
use mq_protocol::message::Record;
use mq_protocol::message::record::total_size;
use mq_protocol::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX, TRACE_TOPIC};
use mq_protocol::plan::{READ, WRITE};
use mq_remoting::listings::{ClusterInfo, MASTER_ID};
use mq_remoting::migration::Source;
use mq_remoting::{Frame, delay_levels, request, response};
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::sync::OnceCell;

use super::consumers::{self, Members};
use super::pending::Checkpoint;
use super::remote::{Pool, Server, concurrently};
use crate::error::{CliError, CliResult};
use crate::metadata::{expand_references, is_system_group, is_system_topic};

/// Older name servers ignore `REGISTER_TOPIC_IN_NAMESRV` for an existing topic, and those of RocketMQ 4 do not even respond.
const V5_1_4: i32 = 441;
/// Exists on every broker, so a pull creates no group.
const READER_GROUP: &str = "TOOLS_CONSUMER";
/// A pull with this flag carries its subscription, and commits no offset.
const PULL_WITH_SUBSCRIPTION: u32 = 4;
const PULL_BATCH: u64 = 32;

pub(super) struct RocketMq {
    /// Those that responded, with the brokers that they list.
    pub name_servers: Vec<(Server, ClusterInfo)>,
    /// Whether they can all change the permissions of several masters in one step.
    pub has_atomic_routes: bool,
    pub masters: Vec<Master>,
    /// The brokers that have no master in any name server.
    pub without_master: Vec<String>,
    /// The servers that did not respond, with the name of each broker.
    pub failures: Vec<(Option<String>, CliError)>,
    connected: OnceCell<BTreeMap<String, Members>>,
}

pub(super) struct Master {
    pub name: String,
    pub cluster: String,
    pub server: Server,
    /// Its release. Brokers up to 4.9.0 do not respond to a request that they do not know.
    pub version: i32,
    /// Includes passwords.
    settings: BTreeMap<String, String>,
    pub topics: BTreeMap<String, TopicConfig>,
    pub static_topics: BTreeSet<String>,
    pub groups: Map<String, Value>,
    /// The topics that each group may not read.
    pub forbidden: Value,
    /// The progress of its timer wheel, if it has one. It is older than the offsets.
    pub timer_checkpoint: Option<Checkpoint>,
    /// By `topic@group` and queue. They are older than the topics and the queues.
    offsets: BTreeMap<String, BTreeMap<i32, i64>>,
}

#[derive(Clone, Debug, Deserialize, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TopicConfig {
    pub read_queue_nums: u32,
    pub write_queue_nums: u32,
    pub perm: u32,
    pub topic_filter_type: String,
    pub topic_sys_flag: u32,
    pub order: bool,
    #[serde(default)]
    pub attributes: BTreeMap<String, String>,
}

impl TopicConfig {
    pub(super) fn queues(&self) -> Range<u32> {
        0..self.read_queue_nums.max(self.write_queue_nums)
    }

    pub(super) fn message_type(&self) -> Option<&str> {
        let named = self.attributes.get("message.type").map(String::as_str);
        self.order.then_some("FIFO").or(named.filter(|name| *name != "UNSPECIFIED"))
    }
}

/// The connections to RocketMQ. RaftMQ's brokers register without TLS or credentials, so its name servers must need neither.
pub(super) struct Pools {
    pub name_servers: Pool,
    pub brokers: Pool,
}

pub(super) fn lists_master(info: &ClusterInfo, broker: &str) -> bool {
    info.brokers.get(broker).is_some_and(|data| data.addresses.contains_key(&MASTER_ID))
}

impl RocketMq {
    /// Reads every broker that the name servers list or `source` remembers, except RaftMQ's.
    pub(super) async fn read(pools: &Pools, source: &Source) -> CliResult<Self> {
        let mut found = Self {
            name_servers: Vec::new(),
            has_atomic_routes: true,
            masters: Vec::new(),
            without_master: Vec::new(),
            failures: Vec::new(),
            connected: OnceCell::new(),
        };
        let listings = source.name_servers.iter().map(async |address| {
            let server = pools.name_servers.server("name server", address);
            let frame = server.call(Frame::request(request::GET_BROKER_CLUSTER_INFO)).await?;
            server.parse(&frame).map(|info| ((server, info), frame.version))
        });
        for listing in join_all(listings).await {
            match listing {
                Ok((listing, version)) => {
                    found.name_servers.push(listing);
                    found.has_atomic_routes &= version >= V5_1_4;
                }
                Err(error) => found.failures.push((None, error)),
            }
        }
        let mut brokers: BTreeMap<_, BTreeSet<_>> =
            source.masters.iter().map(|name| (name, BTreeSet::new())).collect();
        for (name, data) in found.name_servers.iter().flat_map(|(_, info)| &info.brokers) {
            if data.cluster != source.raftmq_cluster || source.masters.contains(name) {
                let master = data.addresses.get(&MASTER_ID).map(|address| (&data.cluster, address));
                brokers.entry(name).or_default().extend(master);
            }
        }
        let masters = brokers.iter().map(async |(name, listed)| match Vec::from_iter(listed)[..] {
            [] => Ok(None),
            [(cluster, address)] => {
                Master::read(name, cluster, pools.brokers.server(name, address)).await.map(Some)
            }
            _ => Err(CliError::unavailable(format!("the name servers list different masters of {name}"))),
        });
        for (&name, master) in brokers.keys().zip(join_all(masters).await) {
            match master {
                Ok(Some(master)) => found.masters.push(master),
                Ok(None) => found.without_master.push(name.clone()),
                Err(error) if error.may_pass() => found.failures.push((Some(name.clone()), error)),
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Fails while a restarted name server lacks one of `masters`, whose topics are about to change. RocketMQ 4 would take
    /// the registration of one changed topic for the master's whole table, and ignore the complete ones that follow.
    pub(super) async fn check_registered(&self, masters: &[&Master]) -> CliResult {
        if self.has_atomic_routes || masters.is_empty() {
            return Ok(());
        }
        for (server, _) in &self.name_servers {
            let info = server.query(Frame::request(request::GET_BROKER_CLUSTER_INFO)).await?;
            if let Some(master) = masters.iter().find(|master| !lists_master(&info, &master.name)) {
                return Err(server.unavailable(format!("{} has not registered yet", master.name)));
            }
        }
        Ok(())
    }

    /// Returns whether name servers respond, and none of them lists a master.
    pub(super) fn has_stopped(&self) -> bool {
        !self.name_servers.is_empty()
            && self.masters.is_empty()
            && self.failures.iter().all(|(broker, _)| broker.is_none())
    }

    /// Returns the topics that move. RocketMQ does not let the permission of the trace topic change.
    pub(super) fn topics(&self) -> BTreeSet<&str> {
        let own = |master: &Master| {
            [master.name.clone(), master.cluster.clone(), format!("{}_REPLY_TOPIC", master.cluster)]
        };
        let own: BTreeSet<_> = self.masters.iter().flat_map(own).collect();
        let is_derived = |name: &str| name.starts_with(RETRY_PREFIX) || name.starts_with(DEAD_LETTER_PREFIX);
        let names = self.masters.iter().flat_map(|master| master.topics.keys()).map(String::as_str);
        names
            .filter(|&name| {
                !(own.contains(name) || is_derived(name) || is_system_topic(name) || name == TRACE_TOPIC)
            })
            .collect()
    }

    /// Returns the applications' consumer groups.
    pub(super) fn groups(&self) -> BTreeSet<&str> {
        let names = self.masters.iter().flat_map(|master| master.groups.keys()).map(String::as_str);
        names.filter(|name| !is_system_group(name)).collect()
    }

    /// Returns a topic's permission on each master.
    pub(super) fn permissions(&self, topic: &str) -> BTreeMap<String, u32> {
        self.copies(topic).map(|(master, copy)| (master.name.clone(), copy.perm)).collect()
    }

    pub(super) fn copies<'a>(
        &'a self,
        topic: &'a str,
    ) -> impl Iterator<Item = (&'a Master, &'a TopicConfig)> {
        self.masters.iter().filter_map(move |master| Some((master, master.topics.get(topic)?)))
    }

    /// Returns a topic's type, unless it has none or its copies disagree.
    pub(super) fn message_type<'a>(&'a self, topic: &'a str) -> Option<&'a str> {
        let mut types: BTreeSet<_> = self.copies(topic).map(|(_, copy)| copy.message_type()).collect();
        types.pop_first()?.filter(|_| types.is_empty())
    }

    /// Returns the consumer groups that have an offset in a topic on any master. The offsets of a deleted group stay.
    pub(super) fn subscribers(&self, topic: &str) -> BTreeSet<&str> {
        let prefix = &format!("{topic}@");
        let groups = self.masters.iter().flat_map(|master| {
            master.offsets.range(prefix.clone()..).map_while(|(key, _)| key.strip_prefix(prefix))
        });
        groups.filter(|group| self.has_group(group)).collect()
    }

    pub(super) fn has_group(&self, group: &str) -> bool {
        self.group(group).is_some()
    }

    /// Returns the name of an application's consumer group, if it exists.
    pub(super) fn group(&self, group: &str) -> Option<&str> {
        let found = self.masters.iter().find_map(|master| master.groups.get_key_value(group));
        found.map(|(name, _)| name.as_str()).filter(|name| !is_system_group(name))
    }

    /// Returns the consumer group of a retry topic, and for that of a POP consumer also the original topic.
    pub(super) fn retry_owner<'a>(&self, topic: &'a str) -> Option<(&'a str, Option<&'a str>)> {
        // The name is `%RETRY%group`, or for POP `%RETRY%group_topic`, and both parts can contain the separator.
        let rest = topic.strip_prefix(RETRY_PREFIX)?;
        if self.has_group(rest) {
            return Some((rest, None));
        }
        let mut splits = rest.match_indices(['_', '+']).map(|(at, _)| (&rest[..at], &rest[at + 1..]));
        let (group, origin) = splits.find(|(group, origin)| self.subscribers(origin).contains(group))?;
        Some((group, Some(origin)))
    }

    /// Returns the groups that have members on any master. Only the first call asks.
    pub(super) async fn connected(&self) -> CliResult<&BTreeMap<String, Members>> {
        self.connected.get_or_try_init(|| consumers::connected(self)).await
    }
}

impl Master {
    async fn read(name: &str, cluster: &str, server: Server) -> CliResult<Self> {
        let Frame { body: text, version, .. } =
            server.call(Frame::request(request::GET_BROKER_CONFIG)).await?;
        let setting =
            |line: &str| line.split_once('=').map(|(key, value)| (key.to_owned(), value.trim().to_owned()));
        let settings: BTreeMap<_, _> = String::from_utf8_lossy(&text).lines().filter_map(setting).collect();
        if settings.keys().any(|key| key.starts_with("raftmq.")) {
            return Err(CliError::usage(
                server.unavailable("it belongs to RaftMQ; name RocketMQ with --from, and RaftMQ with -n"),
            ));
        }
        let table = async |code| {
            expand_references(&server.query(Frame::request(code)).await?)
                .map_err(|error| server.unavailable(error))
        };
        let has_timers =
            settings.get("timerWheelEnable").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let timer_checkpoint = if has_timers { Some(Checkpoint::read(&server).await?) } else { None };
        let mut offsets = table(request::GET_ALL_CONSUMER_OFFSET).await?;
        let mut topics = table(request::GET_ALL_TOPIC_CONFIG).await?;
        let mut groups = table(request::GET_ALL_SUBSCRIPTIONGROUP_CONFIG).await?;

        let take = |table: &mut Value, key| table.get_mut(key).map(Value::take).unwrap_or_default();
        let invalid = |error| CliError::failed(server.unavailable(format!("unexpected metadata: {error}")));
        let mappings = take(&mut topics, "topicQueueMappingDetailMap");
        Ok(Self {
            name: name.to_owned(),
            cluster: cluster.to_owned(),
            version,
            settings,
            timer_checkpoint,
            topics: serde_json::from_value(take(&mut topics, "topicConfigTable")).map_err(invalid)?,
            static_topics: mappings.as_object().into_iter().flat_map(Map::keys).cloned().collect(),
            groups: serde_json::from_value(take(&mut groups, "subscriptionGroupTable")).map_err(invalid)?,
            forbidden: take(&mut groups, "forbiddenTable"),
            offsets: serde_json::from_value(take(&mut offsets, "offsetTable")).map_err(invalid)?,
            server,
        })
    }

    pub(super) fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    pub(super) fn is_enabled(&self, key: &str) -> bool {
        self.setting(key).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    pub(super) fn delay_levels(&self) -> &str {
        self.setting("messageDelayLevel").unwrap_or(delay_levels::DEFAULT)
    }

    /// Returns the delay of a level. Levels count from 1.
    pub(super) fn delay_ms(&self, level: u32) -> u64 {
        delay_levels::delay_ms(self.delay_levels(), level.into())
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.setting(key)?.parse().ok()
    }

    pub(super) fn has_timers(&self) -> bool {
        self.timer_checkpoint.is_some()
    }

    /// Returns a lookup of the broker's current statistics.
    pub(super) async fn runtime_info(&self) -> CliResult<impl Fn(&str) -> Option<u64> + use<>> {
        let info: Value = self.server.query(Frame::request(request::GET_BROKER_RUNTIME_INFO)).await?;
        Ok(move |key: &str| info["table"][key].as_str()?.parse().ok())
    }

    /// Returns all queues with their topics.
    pub(super) fn queues(&self) -> impl Iterator<Item = (&str, u32)> {
        self.topics
            .iter()
            .flat_map(|(topic, config)| config.queues().map(move |queue| (topic.as_str(), queue)))
    }

    /// Returns the broker's own permission, which limits those of its topics in routes.
    pub(super) fn permission(&self) -> u32 {
        self.setting("brokerPermission").and_then(|value| value.parse().ok()).unwrap_or(READ | WRITE)
    }

    pub(super) fn committed(&self, group: &str, topic: &str, queue: u32) -> Option<u64> {
        (*self.offsets.get(&format!("{topic}@{group}"))?.get(&queue.cast_signed())?).try_into().ok()
    }

    /// Returns the lowest offset of `groups` in a queue.
    pub(super) fn slowest(&self, groups: &[&str], topic: &str, queue: u32) -> u64 {
        groups.iter().map(|group| self.committed(group, topic, queue).unwrap_or(0)).min().unwrap_or(u64::MAX)
    }

    /// Returns the offsets that a queue stores from `from` on. The end is the queue's, even if the range is empty.
    pub(super) async fn stored(&self, topic: &str, queue: u32, from: u64) -> CliResult<Range<u64>> {
        let offset = async |code| {
            let frame =
                self.server.call(Frame::request(code).with("topic", topic).with("queueId", queue)).await?;
            let offset: i64 = frame.number("offset").map_err(|error| self.server.unavailable(error))?;
            CliResult::Ok(offset.max(0).cast_unsigned())
        };
        let end = offset(request::GET_MAX_OFFSET).await?;
        let start = if from < end { offset(request::GET_MIN_OFFSET).await?.clamp(from, end) } else { end };
        Ok(start..end)
    }

    /// Converts a batch of the messages from a stored offset on. Returns them and the next offset.
    pub(super) async fn pull<T>(
        &self,
        queue: (&str, u32),
        offset: u64,
        convert: impl Fn(&Record<'_>) -> T,
    ) -> CliResult<(Vec<T>, u64)> {
        self.pull_tags(queue, offset, "*", convert).await
    }

    /// Like [`Self::pull`], but may leave out the messages that have none of `tags`.
    pub(super) async fn pull_tags<T>(
        &self,
        (topic, queue): (&str, u32),
        offset: u64,
        tags: &str,
        convert: impl Fn(&Record<'_>) -> T,
    ) -> CliResult<(Vec<T>, u64)> {
        let failed = |reason: String| {
            self.server.unavailable(format!("failed to read {topic} at offset {offset}: {reason}"))
        };
        let request = Frame::request(request::PULL_MESSAGE)
            .with("consumerGroup", READER_GROUP)
            .with("topic", topic)
            .with("queueId", queue)
            .with("queueOffset", offset)
            .with("maxMsgNums", PULL_BATCH)
            .with("sysFlag", PULL_WITH_SUBSCRIPTION)
            .with("commitOffset", 0)
            .with("suspendTimeoutMillis", 0)
            .with("subscription", tags)
            .with("subVersion", 0)
            .with("expressionType", "TAG");
        let is_readable = self
            .topics
            .get(topic)
            .is_some_and(|config| config.perm & READ != 0 && queue < config.read_queue_nums);
        let expected = [response::PULL_RETRY_IMMEDIATELY, response::NO_PERMISSION];
        let pulled = if is_readable { Some(self.server.exchange(request, &expected).await?) } else { None };
        let (frames, next) = match pulled.filter(|frame| frame.code != response::NO_PERMISSION) {
            Some(frame) => {
                let next = frame.number("nextBeginOffset").unwrap_or(0);
                (vec![frame], next)
            }
            None => self.view((topic, queue), offset).await?,
        };
        if next <= offset {
            return Err(failed(
                frames.first().map_or_else(|| "no message".to_owned(), |frame| frame.remark.clone()),
            ));
        }
        let mut messages = Vec::new();
        for mut rest in frames.iter().map(|frame| &frame.body[..]) {
            while !rest.is_empty() {
                let (bytes, after) =
                    rest.split_at(total_size(rest).map_err(|error| failed(error.to_string()))?);
                messages.push(convert(&Record::parse(bytes).map_err(|error| failed(error.to_string()))?));
                rest = after;
            }
        }
        Ok((messages, next))
    }

    /// Reads a batch one message at a time, by log offset. Unlike a pull, this needs no read permission and no read queue.
    async fn view(&self, (topic, queue): (&str, u32), offset: u64) -> CliResult<(Vec<Frame>, u64)> {
        let request = Frame::request(request::QUERY_CONSUME_QUEUE)
            .with("topic", topic)
            .with("queueId", queue)
            .with("index", offset)
            .with("count", PULL_BATCH);
        let frame = self.server.call(request).await?;
        // The body is empty if retention has deleted the offset.
        let listing: Value = if frame.body.is_empty() { Value::Null } else { self.server.parse(&frame)? };
        let views = listing["queueData"].as_array().into_iter().flatten().map(|entry| {
            let request = Frame::request(request::VIEW_MESSAGE_BY_ID).with("topic", topic);
            self.server.call(request.with("offset", &entry["physicOffset"]))
        });
        let frames = concurrently(views).await?;
        let next = offset + frames.len() as u64;
        Ok((frames, next))
    }

    /// Changes a topic's permission. The request must repeat all other settings except the attributes.
    pub(super) async fn permit(&self, topic: &str, config: &TopicConfig, permission: u32) -> CliResult {
        let request = Frame::request(request::UPDATE_AND_CREATE_TOPIC)
            .with("topic", topic)
            .with("defaultTopic", mq_remoting::routes::AUTO_CREATE_TOPIC)
            .with("readQueueNums", config.read_queue_nums)
            .with("writeQueueNums", config.write_queue_nums)
            .with("perm", permission)
            .with("topicFilterType", &config.topic_filter_type)
            .with("topicSysFlag", config.topic_sys_flag)
            .with("order", config.order);
        self.server.call(request).await.map(drop)
    }
}
