//! Serves RocketMQ's admin tools: `mqadmin`, the dashboard and the exporter.
//!
//! A setting that the broker cannot honour is rejected, unless it has RocketMQ's default value or does not change
//! which messages are delivered. Topics and consumer groups with a namespace have no name in this protocol and are not
//! listed.

pub(super) mod acl;
pub(super) mod clients;
pub(super) mod groups;
pub(super) mod messages;
pub(super) mod progress;
mod queue_map;
pub(super) mod settings;
pub(super) mod statistics;
pub(super) mod topics;

use std::fmt::Display;

use mq_protocol::cluster::DeleteExpiredCommitLogRequest;
use mq_remoting::request as code;
use mq_remoting::{Frame, Rejection, response};
use serde_json::{Value, json};

use super::{Call, Leader, Result};
use crate::model::{self, ErrorCode, resource};
use crate::service::validate;

/// Maximum size of a response body. Clients close the connection on a frame of 16 MiB.
const BODY_BYTES_MAX: usize = (16 << 20) - (64 << 10);
/// Maximum number of topics or consumer groups that one request creates.
const LIST_MAX: usize = 1_000;

pub(super) async fn delete_expired_log(call: &Call, _: Leader<'_>) -> Result<Frame> {
    let request =
        DeleteExpiredCommitLogRequest { group: call.broker_group().to_owned(), past_members: false };
    call.admin().delete_expired_commit_log(&call.cx, &request).await?;
    Ok(Frame::ok())
}

/// Does nothing: ConsumeQueues are trimmed with the log and deleted with their topic.
pub(super) async fn clean(_: &Call, _: Leader<'_>) -> Result<Frame> {
    Ok(Frame::ok())
}

pub(super) fn check_size(response: Frame) -> Result<Frame> {
    let bytes = response.body.len();
    if bytes > BODY_BYTES_MAX {
        let text =
            format!("the response has {bytes} bytes, the limit is {BODY_BYTES_MAX}; use RaftMQ's mqadmin");
        mq_node::health::Limit::AdminResponse
            .reached(format_args!("withheld {bytes} bytes from a RocketMQ tool"));
        return Err(Rejection::new(response::SYSTEM_ERROR, text).into());
    }
    Ok(response)
}

pub(super) fn unsupported(request: i32) -> Rejection {
    let advice = match request {
        code::GET_ALL_CONSUMER_OFFSET | code::QUERY_CORRECTION_OFFSET => "; use consumerProgress",
        code::QUERY_CONSUME_QUEUE => "; use queryMsgByOffset or printMsgByQueue",
        code::RESUME_CHECK_HALF_MESSAGE => "; an expired transaction cannot be resumed",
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
