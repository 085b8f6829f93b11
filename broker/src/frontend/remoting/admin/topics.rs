//! Creates, updates, deletes and lists topics.

use std::collections::BTreeMap;

use mq_protocol::cluster::DeleteTopicRequest;
use mq_protocol::internal::topic_retention::{self, HOURS_MAX, RESERVE_TIME};
use mq_protocol::names::{self, Problem, TRACE_TOPIC};
use mq_protocol::topic_type;
use mq_remoting::{Frame, Rejection};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Call, Leader, Result, check_list_length, data_version, deleted, require, require_default_attribute,
    shorten,
};
use crate::model::{self, MessageType, resource};
use crate::service::data::Topic;
use crate::service::{TopicSettings, validate};

const MESSAGE_TYPE: &str = "message.type";
const DEFAULT_ATTRIBUTES: [(&str, &str); 3] =
    [("queue.type", "SimpleCQ"), ("cleanup.policy", "DELETE"), ("lite.topic.expiration", "-1")];
/// RocketMQ's default for a topic in a JSON body.
const DEFAULT_QUEUES: u32 = 16;

/// RocketMQ's `TopicConfig`. It omits `order`, which takes effect through the name server's `ORDER_TOPIC_CONFIG`, and
/// `topicFilterType`, which has no effect on filters.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicConfig {
    topic_name: String,
    read_queue_nums: Option<u32>,
    write_queue_nums: Option<u32>,
    perm: Option<u32>,
    topic_sys_flag: Option<i32>,
    attributes: Option<BTreeMap<String, String>>,
}

impl TopicConfig {
    fn from_header(request: &Frame) -> Result<Self, Rejection> {
        let changes = request.optional_text("attributes").into_iter().flat_map(|list| list.split(','));
        let changes = changes.map(|change| change.split_once('=').unwrap_or((change, "")));
        Ok(Self {
            topic_name: request.text("topic")?.to_owned(),
            read_queue_nums: Some(request.number("readQueueNums")?),
            write_queue_nums: Some(request.number("writeQueueNums")?),
            perm: Some(request.number("perm")?),
            topic_sys_flag: request.optional("topicSysFlag")?,
            attributes: Some(changes.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()),
        })
    }

    fn into_settings(self) -> Result<TopicSettings, Rejection> {
        require("topicSysFlag", self.topic_sys_flag, 0)?;
        let (mut message_type, mut retention_hours) = (None, None);
        let is_written_back = self.attributes.iter().flatten().any(|(key, _)| key == RESERVE_TIME);
        for (key, value) in self.attributes.iter().flatten() {
            match key.trim_start_matches(['+', '-']) {
                MESSAGE_TYPE if key.starts_with('-') || value == "UNSPECIFIED" => {
                    message_type = Some(MessageType::Normal as u32)
                }
                MESSAGE_TYPE => message_type = Some(parse_type(value)?),
                RESERVE_TIME if key.starts_with('-') => retention_hours = Some(0),
                RESERVE_TIME => retention_hours = Some(parse_hours(value)?),
                _ => require_default_attribute(key, value, &DEFAULT_ATTRIBUTES)?,
            }
        }
        Ok(TopicSettings {
            name: self.topic_name,
            read_queues: self.read_queue_nums.unwrap_or(DEFAULT_QUEUES),
            write_queues: self.write_queue_nums.unwrap_or(DEFAULT_QUEUES),
            permission: self.perm.unwrap_or(6),
            message_type,
            retention_hours,
            is_written_back,
        })
    }
}

fn parse_type(name: &str) -> Result<u32, Rejection> {
    topic_type::parse(name).filter(|kind| *kind != MessageType::Lite as u32).ok_or_else(|| {
        let allowed = "NORMAL, FIFO, DELAY, TRANSACTION, PRIORITY or MIXED";
        Rejection::invalid(format!("{MESSAGE_TYPE} must be {allowed}, got {:?}", shorten(name)))
    })
}

fn parse_hours(text: &str) -> Result<u64, Rejection> {
    topic_retention::hours(text).ok_or_else(|| {
        Rejection::invalid(format!("{RESERVE_TIME} must be -1 to {HOURS_MAX} hours, got {:?}", shorten(text)))
    })
}

pub(crate) async fn put(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let settings = TopicConfig::from_header(&call.request)?.into_settings()?;
    call.admin().set_topics(leader, vec![settings]).await?;
    Ok(Frame::ok())
}

pub(crate) async fn put_list(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Body {
        topic_config_list: Vec<TopicConfig>,
    }
    let list = call.request.json::<Body>()?.topic_config_list;
    check_list_length(list.len())?;
    let list = list.into_iter().map(TopicConfig::into_settings).collect::<Result<Vec<_>, _>>()?;
    call.admin().set_topics(leader, list).await?;
    Ok(Frame::ok())
}

pub(crate) async fn delete(call: &Call, _: Leader<'_>) -> Result<Frame> {
    let name = call.request.text("topic")?;
    // No topic has an illegal name, so there is nothing to delete.
    if names::topic(name).is_err_and(|invalid| invalid.problem != Problem::Reserved) {
        return Ok(Frame::ok());
    }
    validate::topic(&resource("", name)).map_err(model::Error::from)?;
    let (group, name) = (call.broker_group().to_owned(), name.to_owned());
    let request = DeleteTopicRequest { group, namespace: String::new(), name };
    deleted(call.admin().delete_topic(&call.cx, &request).await)
}

pub(crate) async fn get(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let topic = call.admin().current_topic(leader, call.request.text("topic")?).await?;
    Ok(Frame::ok().with_json(&describe(leader, &topic)))
}

/// Returns all topics. Without `totalTopicNum` in the response, a client that asked for a page knows that it has all.
pub(crate) async fn list(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (index, topics) = call.admin().current_topics(leader).await?;
    let topics = topics.iter().filter(|topic| topic.namespace.is_empty());
    let table: BTreeMap<_, _> = topics.map(|topic| (&topic.name, describe(leader, topic))).collect();
    Ok(Frame::ok().with_json(&json!({ "topicConfigTable": table, "dataVersion": data_version(index) })))
}

pub(crate) async fn list_system(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let names = match call.admin().current_topic(leader, TRACE_TOPIC).await {
        Err(error) if error.code == model::ErrorCode::TopicNotFound => Vec::new(),
        found => found.map(|_| vec![TRACE_TOPIC])?,
    };
    Ok(Frame::ok().with_json(&json!({ "topicList": names })))
}

fn describe(leader: Leader<'_>, topic: &Topic) -> Value {
    let mut attributes = json!({ MESSAGE_TYPE: topic_type::name(topic.message_type) });
    if let Some(hours) = leader.retention_hours(topic) {
        attributes[RESERVE_TIME] = hours.to_string().into();
    }
    json!({
        "topicName": topic.name,
        "readQueueNums": topic.queues,
        "writeQueueNums": topic.write_queue_count(),
        "perm": topic.permission,
        "topicFilterType": "SINGLE_TAG",
        "topicSysFlag": 0,
        "order": false,
        "attributes": attributes,
    })
}
