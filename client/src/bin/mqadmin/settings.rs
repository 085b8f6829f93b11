//! `updateBrokerConfig` and `updateNamesrvConfig`.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use futures::future::join_all;
use mq_client::admin::{Admin, AdminError};
use mq_protocol::cluster::{Setting, UpdateSettingsRequest, UpdateSettingsResponse};
use mq_runtime::host_port::{self, NAME_SERVER_VARIABLE};
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::options::{GlobalOptions, address_list};
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum SettingsCommand {
    /// Change retention, limits, the permission, automatic creation or the log level of running brokers
    ///
    /// Takes RaftMQ's keys and RocketMQ's, such as fileReservedTime, deleteWhen (in UTC), maxMessageSize and
    /// brokerPermission. A change is stored in each broker group and overrides the settings files until --reset. The log
    /// level (`logging.level`) lasts until a node restarts.
    #[command(name = "updateBrokerConfig")]
    UpdateBrokerConfig(UpdateBrokers),
    /// Change the log level (`logging.level`) of the name servers given with -n, until they restart
    #[command(name = "updateNamesrvConfig")]
    UpdateNamesrvConfig(Change),
}

#[derive(Debug, Args)]
pub(crate) struct UpdateBrokers {
    /// Change only this broker and its broker groups, by API address (port 10911); -c changes all
    #[arg(short = 'b', long = "brokerAddr", value_parser = address_list)]
    broker_addr: Option<String>,
    /// Change only the members of this broker group, and only the settings that it stores
    #[arg(long = "broker-group", alias = "brokerName")]
    broker_group: Option<String>,
    /// Include followers, as is always the case
    #[arg(short = 'a', long = "updateAllBroker", value_name = "true", value_parser = ["true"], hide = true)]
    all: Option<String>,
    #[command(flatten)]
    change: Change,
}

#[derive(Debug, Args)]
pub(crate) struct Change {
    /// Key of the setting
    #[arg(short = 'k', long)]
    key: String,
    /// New value, such as 72h, 1GiB or debug
    #[arg(short = 'v', long, required_unless_present = "reset", allow_hyphen_values = true)]
    value: Option<String>,
    /// Undo earlier changes of the key, so that each node's own settings apply again
    #[arg(long, conflicts_with = "value")]
    reset: bool,
}

impl SettingsCommand {
    /// Checks that the command names its servers, and that they belong to the intended cluster.
    pub(crate) async fn select_servers(&self, mut options: GlobalOptions) -> CliResult<GlobalOptions> {
        match self {
            Self::UpdateNamesrvConfig(_) if options.broker.is_some() && options.namesrv.is_none() => {
                let text = format!("this command is for name servers; use -n or set {NAME_SERVER_VARIABLE}");
                return Err(CliError::usage(text));
            }
            Self::UpdateNamesrvConfig(_) => return options.select_name_servers(None).await,
            Self::UpdateBrokerConfig(UpdateBrokers { broker_addr: Some(addresses), .. }) => {
                options.broker = Some(addresses.clone());
            }
            Self::UpdateBrokerConfig(UpdateBrokers { broker_group: None, .. })
                if options.cluster_name.is_none() =>
            {
                return Err(CliError::usage(
                    "select the brokers with -c CLUSTER, -b ADDRESS or --broker-group NAME",
                ));
            }
            Self::UpdateBrokerConfig(_) => {}
        }
        options.select_default_server().await?;
        options.check_cluster().await?;
        Ok(options)
    }
}

/// A server to change. Without a member list, it goes by its address until it responds.
struct Node {
    name: String,
    address: String,
}

fn unnamed(addresses: Vec<String>) -> Vec<Node> {
    addresses.into_iter().map(|address| Node { name: address.clone(), address }).collect()
}

async fn brokers(admin: &Admin, only_group: Option<&str>) -> CliResult<Vec<Node>> {
    let mut groups = admin.broker_groups().await?;
    groups.retain(|group| only_group.is_none_or(|name| group.name == name));
    let members = groups.iter().flat_map(|group| group.data_members());
    let by_name: BTreeMap<_, _> =
        members.map(|member| (member.node.clone(), member.api_address.clone())).collect();
    match only_group {
        Some(name) if by_name.is_empty() => {
            Err(CliError::not_found(format!("broker group {name:?} does not exist")))
        }
        None if by_name.is_empty() => Err(CliError::unavailable("no broker group is registered")),
        _ => Ok(by_name.into_iter().map(|(name, address)| Node { name, address }).collect()),
    }
}

pub(crate) async fn run(options: &GlobalOptions, command: SettingsCommand) -> CliResult {
    let admin = options.admin()?;
    let (nodes, group, Change { key, value, reset: _ }) = match command {
        SettingsCommand::UpdateNamesrvConfig(change) => {
            (unnamed(admin.name_server_addresses()), None, change)
        }
        SettingsCommand::UpdateBrokerConfig(UpdateBrokers { broker_addr, broker_group, all: _, change }) => {
            let nodes = match broker_addr {
                Some(list) => unnamed(host_port::split_list(&list)),
                None => brokers(&admin, broker_group.as_deref()).await?,
            };
            (nodes, broker_group, change)
        }
    };
    let request =
        UpdateSettingsRequest { settings: vec![Setting { key, value }], group: group.unwrap_or_default() };
    let results =
        join_all(nodes.iter().map(|node| admin.update_settings(&node.address, request.clone()))).await;
    let mut failures =
        nodes.iter().zip(&results).filter_map(|(node, result)| Some((node, result.as_ref().err()?)));
    if options.json {
        output::json(&nodes.iter().zip(&results).map(|(node, result)| to_json(node, result)).collect())?;
    } else if !results
        .iter()
        .all(|result| matches!(result, Err(AdminError::Invalid(_) | AdminError::Refused(_))))
    {
        nodes.iter().zip(&results).try_for_each(|(node, result)| output::line(to_line(node, result)))?;
    }
    let Some((first, error)) = failures.next() else { return Ok(()) };
    let failed: Vec<_> =
        [first].into_iter().chain(failures.map(|(node, _)| node)).map(|node| &*node.name).collect();
    let mut note = format!("failed on {}", failed.join(", "));
    if results.iter().flatten().any(|response| !response.groups.is_empty()) {
        note += "; the broker groups listed have stored the change for all their members";
    }
    Err(CliError::from(error.clone()).with_note(&note))
}

fn to_line(node: &Node, result: &Result<UpdateSettingsResponse, AdminError>) -> String {
    let response = match result {
        Ok(response) => response,
        Err(error) => return format!("{}: {error}", node.name),
    };
    let describe = |setting: &Setting| match setting.key.as_str() {
        key if response.groups.is_empty() => format!("{key} = {}", setting.value()),
        key => format!("{key} = {} in {}", setting.value(), response.groups.join(", ")),
    };
    format!("{}: {}", response.node, response.settings.iter().map(describe).collect::<Vec<_>>().join("; "))
}

fn to_json(node: &Node, result: &Result<UpdateSettingsResponse, AdminError>) -> Value {
    match result {
        Ok(UpdateSettingsResponse { node: name, settings, groups, result: _ }) => {
            let setting = settings.first().cloned().unwrap_or_default();
            // The TOML of numbers, strings and their lists is also JSON.
            let value = serde_json::from_str(setting.value()).unwrap_or_else(|_| json!(setting.value()));
            json!({ "node": name, "address": node.address, "key": setting.key, "value": value, "broker_groups": groups })
        }
        Err(error) => json!({ "node": node.name, "address": node.address, "error": error.to_string() }),
    }
}
