//! Reports and changes this node's settings as Java properties: under RocketMQ's names where the tools read them, and all of them
//! under the prefix `raftmq`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use mq_protocol::cluster::UpdateSettingsRequest;
use mq_protocol::names::TRACE_TOPIC;
use mq_remoting::{Frame, Rejection, response};
use serde_json::{Value, json};

use super::{Call, Result, data_version};
use crate::config::changes::FIXED;
use crate::service::Replica;

pub(crate) async fn describe(call: &Call, replica: Replica<'_>) -> Result<Frame> {
    let (config, leads) = (&call.admin().replica_config(replica), replica.leads());
    let hours: Vec<_> = config.retention.delete_when.iter().map(|hour| format!("{hour:02}")).collect();
    let settings = json!({
        "brokerClusterName": config.cluster,
        "brokerName": call.broker_group(),
        "brokerId": if leads { 0 } else { replica.node_id() },
        "brokerRole": if leads { "SYNC_MASTER" } else { "SLAVE" },
        "storePathRootDir": config.data.to_string_lossy(),
        "fileReservedTime": config.retention.file_reserved_s.div_ceil(3_600),
        "deleteWhen": hours.join(";"),
        "maxMessageSize": config.limits.body_bytes_max,
        "messageDelayLevel": config.delay_levels,
        "brokerPermission": config.permission,
        "defaultTopicQueueNums": config.default_topic_queues,
        "maxTransferCountOnMessageInMemory": config.limits.pull_batch_max,
        "maxTransferBytesOnMessageInMemory": config.limits.pull_bytes_max,
        "timerMaxDelaySec": config.limits.delay_ms_max / 1_000,
        "transactionTimeOut": config.limits.transaction_check_after_ms,
        "transactionCheckInterval": config.limits.transaction_check_interval_ms,
        "transactionCheckMax": config.limits.transaction_checks_max,
        "autoCreateTopicEnable": config.auto_create_topics,
        "autoCreateSubscriptionGroup": config.auto_create_groups,
        "traceTopicEnable": replica.has_topic(TRACE_TOPIC),
        "raftmq": serde_json::to_value(config).unwrap_or_default(),
    });
    let mut properties = BTreeMap::from(FIXED.map(|(key, value)| (key.to_owned(), value.to_owned())));
    flatten("", &settings, &mut properties);
    let lines = properties.iter().map(|(key, value)| format!("{key}={}\n", escape(value)));
    Ok(Frame::ok().with("version", data_version(0)).with_body(lines.collect::<String>()))
}

pub(crate) async fn update(call: &Call, _: Replica<'_>) -> Result<Frame> {
    let settings = mq_node::settings::from_properties(&call.request.body).map_err(Rejection::invalid)?;
    if settings.iter().any(|setting| setting.key == "brokerConfigPath") {
        return Err(
            Rejection::new(response::NO_PERMISSION, "brokerConfigPath cannot change at run time").into()
        );
    }
    let request = UpdateSettingsRequest { settings, group: call.broker_group().to_owned() };
    call.admin().update_settings(&call.cx, &request).await?;
    Ok(Frame::ok())
}

fn flatten(key: &str, value: &Value, properties: &mut BTreeMap<String, String>) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            for (name, value) in fields {
                flatten(format!("{key}.{name}").trim_start_matches('.'), value, properties);
            }
        }
        Value::String(text) => drop(properties.insert(key.to_owned(), text.clone())),
        other => drop(properties.insert(key.to_owned(), other.to_string())),
    }
}

/// Escapes a value for `java.util.Properties`, which reads Latin-1.
fn escape(value: &str) -> String {
    value.encode_utf16().fold(String::new(), |mut text, unit| {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') if byte != b'\\' => text.push(char::from(byte)),
            _ => drop(write!(text, "\\u{unit:04x}")),
        }
        text
    })
}
