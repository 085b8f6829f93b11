//! Serves RocketMQ's admin tools: `mqadmin`, the dashboard and the exporter.
//!
//! A setting that the broker cannot honour is rejected, unless it has RocketMQ's default value or has no effect in
//! RocketMQ either. Topics and consumer groups with a namespace have no name in this protocol and are not listed.

mod acl;
mod clients;
mod groups;
mod messages;
mod progress;
mod queue_map;
mod settings;
mod statistics;
mod topics;

use std::fmt::Display;
use std::sync::Arc;

use mq_protocol::cluster::DeleteExpiredCommitLogRequest;
use mq_remoting::request as code;
use mq_remoting::{Frame, Rejection, response};
use serde_json::{Value, json};

use super::{Call, Leader, Result};
use crate::model::{self, BrokerError, ErrorCode, resource};
use crate::service::validate;
use crate::state::{StateView, Topic};

/// Maximum size of a response body. Clients close the connection on a frame of 16 MiB.
const BODY_BYTES_MAX: usize = (16 << 20) - (64 << 10);
/// Maximum number of topics or consumer groups that one request creates.
const LIST_MAX: usize = 1_000;
/// How many of them are created at a time.
const LIST_CONCURRENCY: usize = 64;

/// Handles a request that no other module serves, on the node that has the connection.
pub(super) async fn receive(call: &Call) -> Result<Frame> {
    match call.request.code {
        // These describe a node, so a member responds itself, even without a quorum.
        code::GET_BROKER_CONFIG | code::GET_BROKER_RUNTIME_INFO => {
            match call.service().cluster.groups.serving_named(call.broker_group()) {
                Some(group) if call.request.code == code::GET_BROKER_CONFIG => {
                    settings::describe(call, group)
                }
                Some(group) => statistics::runtime(call, group).await,
                None => call.on_leader().await,
            }
        }
        code::UPDATE_BROKER_CONFIG
            if call.service().cluster.groups.serving_named(call.broker_group()).is_some() =>
        {
            settings::update(call).await
        }
        code::AUTH_CREATE_USER..=code::AUTH_LIST_ACL => check_size(acl::receive(call).await?),
        _ => call.on_leader().await,
    }
}

/// Executes such a request on the leader.
pub(super) async fn execute(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let response = match call.request.code {
        code::UPDATE_AND_CREATE_TOPIC => topics::put(call, leader).await,
        code::UPDATE_AND_CREATE_TOPIC_LIST => topics::put_list(call, leader).await,
        code::DELETE_TOPIC_IN_BROKER => topics::delete(call, leader).await,
        code::GET_TOPIC_CONFIG => topics::get(call, leader).await,
        code::GET_ALL_TOPIC_CONFIG => topics::list(call, leader).await,
        code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER => topics::list_system(call, leader).await,
        code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP => groups::put(call, leader).await,
        code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST => groups::put_list(call, leader).await,
        code::DELETE_SUBSCRIPTIONGROUP => groups::delete(call, leader).await,
        code::GET_SUBSCRIPTIONGROUP_CONFIG => groups::get(call, leader).await,
        code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG => groups::list(call, leader).await,
        code::GET_TOPIC_STATS_INFO => progress::of_topic(call, leader).await,
        code::GET_CONSUME_STATS => progress::of_group(call, leader).await,
        code::GET_BROKER_CONSUME_STATS => progress::of_all_groups(call, leader).await,
        code::QUERY_CONSUME_TIME_SPAN => progress::time_spans(call, leader).await,
        code::QUERY_TOPIC_CONSUME_BY_WHO => progress::groups_of_topic(call, leader).await,
        code::QUERY_TOPICS_BY_CONSUMER => progress::topics_of_group(call, leader).await,
        code::CLONE_GROUP_OFFSET => progress::clone_offsets(call, leader).await,
        code::GET_CONSUMER_CONNECTION_LIST => clients::consumers(call, leader).await,
        code::QUERY_SUBSCRIPTION_BY_CONSUMER => clients::subscription(call, leader).await,
        code::GET_PRODUCER_CONNECTION_LIST => clients::producers(call).await,
        code::GET_ALL_PRODUCER_INFO => clients::all_producers(call).await,
        code::GET_CONSUMER_RUNNING_INFO => clients::running_info(call).await,
        code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS => clients::offsets(call, leader).await,
        code::CONSUME_MESSAGE_DIRECTLY => clients::consume_directly(call, leader).await,
        code::QUERY_MESSAGE => messages::query(call, leader).await,
        code::VIEW_MESSAGE_BY_ID => messages::view(call, leader).await,
        code::GET_BROKER_CONFIG => settings::describe(call, leader.group),
        code::UPDATE_BROKER_CONFIG => settings::update(call).await,
        code::GET_BROKER_RUNTIME_INFO => statistics::runtime(call, leader.group).await,
        code::VIEW_BROKER_STATS_DATA => statistics::rates(call),
        code::DELETE_EXPIRED_COMMITLOG => {
            let request =
                DeleteExpiredCommitLogRequest { group: leader.group.name.clone(), past_members: false };
            call.admin().delete_expired_commit_log(&call.cx, &request).await?;
            Ok(Frame::ok())
        }
        // Nothing is left to clean: ConsumeQueues are trimmed with the log and deleted with their topic.
        code::CLEAN_EXPIRED_CONSUMEQUEUE | code::CLEAN_UNUSED_TOPIC => Ok(Frame::ok()),
        other => Err(unsupported(other).into()),
    }?;
    check_size(response)
}

fn check_size(response: Frame) -> Result<Frame> {
    let bytes = response.body.len();
    if bytes > BODY_BYTES_MAX {
        let text =
            format!("the response has {bytes} bytes, the limit is {BODY_BYTES_MAX}; use RaftMQ's mqadmin");
        return Err(Rejection::new(response::SYSTEM_ERROR, text).into());
    }
    Ok(response)
}

fn unsupported(request: i32) -> Rejection {
    let advice = match request {
        code::GET_ALL_CONSUMER_OFFSET | code::QUERY_CORRECTION_OFFSET => "; use consumerProgress",
        code::QUERY_CONSUME_QUEUE => "; use queryMsgByOffset or printMsgByQueue",
        code::RESUME_CHECK_HALF_MESSAGE => "; an expired transaction cannot be resumed",
        code::POP_MESSAGE..=200_199 => "; POP is available to gRPC clients only",
        // RocketMQ 4's plain ACL.
        50..=54 => "; use RocketMQ 5's createUser and createAcl, or importAcl of RaftMQ's mqadmin",
        // Replication state, epochs and the controller.
        906..=908 | 1_001..=1_011 => "; Raft replaces it, see RaftMQ's mqadmin status",
        code::PUT_KV_CONFIG..=code::GET_BROKER_CLUSTER_INFO => "; this is a broker, not a name server",
        _ => "",
    };
    Rejection::new(
        response::REQUEST_CODE_NOT_SUPPORTED,
        format!("request code {request} is not supported{advice}"),
    )
}

/// Returns the leader's state once it includes every acknowledged change.
async fn current<'a>(call: &Call, leader: Leader<'a>) -> Result<&'a StateView> {
    leader.group.read_barrier(call.cx.respond_by()).await?;
    Ok(&leader.group.open()?.view)
}

/// Returns the topic in the field `topic`.
fn named_topic(call: &Call, view: &StateView) -> Result<Arc<Topic>> {
    let name = call.request.text("topic")?;
    let unknown = || BrokerError::UnknownTopic { topic: shorten(name).to_owned() };
    Ok(view.topic("", name).ok_or_else(unknown)?)
}

/// Returns the valid consumer group name in a field.
fn group_name<'a>(call: &'a Call, field: &str) -> Result<&'a str> {
    let name = call.request.text(field)?;
    validate::group(&resource("", name)).map_err(model::Error::from)?;
    Ok(name)
}

/// Treats the deletion of something that does not exist as a success, as RocketMQ does. The tools send it to all brokers.
fn deleted<T>(result: model::Result<T>) -> Result<Frame> {
    match result {
        Err(error) if !matches!(error.code, ErrorCode::TopicNotFound | ErrorCode::ConsumerGroupNotFound) => {
            Err(error.into())
        }
        _ => Ok(Frame::ok()),
    }
}

/// Rejects any value of a setting but the one that describes this broker.
fn require<T: PartialEq + Display>(setting: &str, value: Option<T>, only: T) -> Result<(), Rejection> {
    match value.filter(|value| *value != only) {
        Some(value) => Err(Rejection::invalid(format!(
            "{setting}={} is not supported; it must be {only}",
            shorten(&value.to_string())
        ))),
        None => Ok(()),
    }
}

/// Checks one change of an attribute, `+key=value` or `-key`, against the attributes that may have their default value.
fn require_default_attribute(key: &str, value: &str, defaults: &[(&str, &str)]) -> Result<(), Rejection> {
    let name = key.trim_start_matches(['+', '-']);
    match defaults.iter().find(|(known, _)| *known == name) {
        Some(_) if key.starts_with('-') => Ok(()),
        Some((_, default)) => require(name, Some(value), default),
        None => Err(Rejection::invalid(format!("attribute {:?} is not supported", shorten(name)))),
    }
}

fn check_list_length(length: usize) -> Result<(), Rejection> {
    match length <= LIST_MAX {
        true => Ok(()),
        false => Err(Rejection::invalid(format!("the list has {length} entries, the limit is {LIST_MAX}"))),
    }
}

/// Returns RocketMQ's `DataVersion` for the state at a log index.
fn data_version(index: u64) -> Value {
    json!({ "counter": index, "stateVersion": 0, "timestamp": 0 })
}

/// Truncates a client's text for a remark.
fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(255)]
}
