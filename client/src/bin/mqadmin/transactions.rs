//! `listGivenUpTransactions`: lists transactions that were still unresolved after the last transaction check.

use clap::Args;
use mq_client::admin::Admin;
use mq_protocol::cluster::ListGivenUpRequest;
use serde_json::json;

use crate::error::CliResult;
use crate::options::GlobalOptions;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ListGivenUp {
    /// Broker group; all by default
    #[arg(long = "broker-group", alias = "brokerName")]
    broker_group: Option<String>,
    /// Maximum transactions per broker group, oldest first
    #[arg(long = "max", default_value_t = 32)]
    max: u32,
}

pub(crate) async fn list_given_up(options: &GlobalOptions, arguments: ListGivenUp) -> CliResult {
    let groups = options.broker_groups(arguments.broker_group.as_slice()).await?;
    let list = async |admin: &Admin, group| {
        admin.list_given_up(ListGivenUpRequest { group, max: arguments.max }).await
    };
    let survey = groups.ask(list).await.require_any()?;
    let (mut rows, mut values) = (Vec::new(), Vec::new());
    for (group, response) in survey.found {
        for transaction in response.transactions {
            values.push(json!({
                "broker_group": group, "namespace": transaction.namespace, "topic": transaction.topic,
                "message_id": transaction.message_id, "keys": transaction.keys, "checks": transaction.checks,
                "store_time": transaction.store_time, "log_offset": transaction.log_offset,
            }));
            rows.push(vec![
                group.clone(),
                mq_protocol::names::resource_key(&transaction.namespace, &transaction.topic),
                transaction.message_id,
                transaction.keys.join(" "),
                transaction.checks.to_string(),
                transaction.log_offset.to_string(),
            ]);
        }
    }
    let heading = ["BROKER GROUP", "TOPIC", "MESSAGE ID", "KEYS", "CHECKS", "LOG OFFSET"];
    output::records(options, values, &heading, rows)?;
    output::check_complete(&survey.gaps)
}
