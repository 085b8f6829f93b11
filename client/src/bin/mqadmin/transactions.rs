//! `listGivenUpTransactions`: transactions whose outcome nobody told, after all checks.

use clap::Args;
use mq_protocol::cluster::ListGivenUpRequest;
use serde_json::json;

use crate::arguments::Connection;
use crate::outcome::Outcome;
use crate::output;
use crate::topics::broker_groups;

#[derive(Debug, Args)]
pub(crate) struct ListGivenUp {
    /// Broker group; all of them by default
    #[arg(long = "broker-group", alias = "brokerName")]
    broker_group: Option<String>,
    /// Most transactions of a broker group; the oldest are shown
    #[arg(long = "max", default_value_t = 32)]
    max: u32,
}

pub(crate) async fn list_given_up(connection: &Connection, arguments: ListGivenUp) -> Outcome {
    let admin = connection.admin()?;
    let named: Vec<String> = arguments.broker_group.into_iter().collect();
    let mut rows = Vec::new();
    let mut values = Vec::new();
    for group in broker_groups(&admin, &named).await? {
        let request = ListGivenUpRequest { group: group.clone(), max: arguments.max };
        for given_up in admin.list_given_up(request).await?.transactions {
            values.push(json!({
                "broker_group": group, "namespace": given_up.namespace, "topic": given_up.topic,
                "message_id": given_up.message_id, "keys": given_up.keys, "checks": given_up.checks,
                "store_time": given_up.store_time, "log_offset": given_up.log_offset,
            }));
            rows.push(vec![
                group.clone(),
                mq_protocol::names::resource_key(&given_up.namespace, &given_up.topic),
                given_up.message_id,
                given_up.keys.join(" "),
                given_up.checks.to_string(),
                given_up.log_offset.to_string(),
            ]);
        }
    }
    if connection.json {
        return output::json(&json!(values));
    }
    output::table(&["BROKER GROUP", "TOPIC", "MESSAGE ID", "KEYS", "CHECKS", "LOG OFFSET"], rows)
}
