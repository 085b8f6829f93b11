//! RocketMQ's own command names, with its options.

use clap::{Args, Subcommand};
use mq_client::admin::Admin;
use mq_protocol::topic_type;

use crate::options::{GlobalOptions, address_list};
use crate::clients::{self, ConsumerConnection, ProducerConnection};
use crate::query::{self, QueryById, QueryByKey};
use crate::groups::{self, CreateGroup, NamedGroup};
use crate::kv::{self, DeleteKv, PutKv};
use crate::queues::{self, QueryByOffset, TopicStatus};
use crate::error::{CliError, CliResult};
use crate::output;
use crate::reset::{self, ResetOffset};
use crate::retention::{self, DeleteExpired};
use crate::topics::{self, CreateTopic, NamedTopic};
use crate::transactions::{self, ListGivenUp};

#[derive(Debug, Subcommand)]
pub(crate) enum RocketMqCommand {
    /// RocketMQ's name for `topic create`
    #[command(name = "updateTopic")]
    UpdateTopic(UpdateTopic),
    /// RocketMQ's name for `topic list`
    #[command(name = "topicList")]
    TopicList(Target),
    /// RocketMQ's name for `topic route`
    #[command(name = "topicRoute")]
    TopicRoute(TopicTarget),
    /// First and next position of every queue of a topic
    #[command(name = "topicStatus")]
    TopicStatus(TopicStatus),
    /// The message at a position of a queue
    #[command(name = "queryMsgByOffset")]
    QueryMsgByOffset(QueryByOffset),
    /// Messages by an index key and the time they were stored, newest first
    #[command(name = "queryMsgByKey")]
    QueryMsgByKey(QueryByKey),
    /// A message by its id: with a topic the client's id, without one an offset id
    #[command(name = "queryMsgById", visible_alias = "queryMsgByUniqueKey")]
    QueryMsgById(QueryById),
    /// RocketMQ's name for `topic delete`
    #[command(name = "deleteTopic")]
    DeleteTopic(TopicTarget),
    /// RocketMQ's name for `group create`
    #[command(name = "updateSubGroup")]
    UpdateSubGroup(UpdateSubGroup),
    /// RocketMQ's name for `group delete`
    #[command(name = "deleteSubGroup")]
    DeleteSubGroup(GroupTarget),
    /// The clients of a subscription group, at whichever broker they are connected, and what they subscribe to
    #[command(name = "consumerConnection")]
    ConsumerConnection(ConsumerConnection),
    /// The producers of a topic, at whichever broker they are connected
    #[command(name = "producerConnection")]
    ProducerConnection(ProducerConnection),
    /// Moves a subscription group to what was stored at a time, or to an offset, whether its consumers run or not
    #[command(name = "resetOffsetByTime")]
    ResetOffsetByTime(ResetOffset),
    /// The settings of every broker, as it uses them
    #[command(name = "getBrokerConfig")]
    GetBrokerConfig(Target),
    /// Gives up the files of the CommitLog that are old enough, whatever the hour
    #[command(name = "deleteExpiredCommitLog")]
    DeleteExpiredCommitLog(DeleteExpired),
    /// Transactions that were given up because nobody told their outcome
    #[command(name = "listGivenUpTransactions")]
    ListGivenUpTransactions(ListGivenUp),
    /// RocketMQ's name for `kv put`
    #[command(name = "updateKvConfig")]
    UpdateKvConfig(PutKv),
    /// RocketMQ's name for `kv delete`
    #[command(name = "deleteKvConfig")]
    DeleteKvConfig(DeleteKv),
}

/// RocketMQ's way to name brokers.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// Only this broker and the broker groups that it hosts: its API address (10911); overrides --broker
    #[arg(short = 'b', long = "brokerAddr", value_parser = address_list)]
    broker_addr: Option<String>,
}

impl Target {
    /// Node names of the brokers given with `-b`; `None` selects all brokers.
    pub(crate) async fn nodes(&self, admin: &Admin) -> CliResult<Option<Vec<String>>> {
        let Some(list) = &self.broker_addr else { return Ok(None) };
        let mut nodes = Vec::new();
        for address in mq_runtime::host_port::split_list(list) {
            nodes.push(admin.broker_status(&address, "").await?.node);
        }
        Ok(Some(nodes))
    }
}

impl RocketMqCommand {
    /// The broker selected by the command's own option, `-b` or `--local`.
    pub(crate) fn broker_address(&self) -> Option<&str> {
        match self {
            Self::UpdateTopic(UpdateTopic { target, .. })
            | Self::TopicList(target)
            | Self::TopicRoute(TopicTarget { target, .. })
            | Self::DeleteTopic(TopicTarget { target, .. })
            | Self::UpdateSubGroup(UpdateSubGroup { target, .. })
            | Self::DeleteSubGroup(GroupTarget { target, .. })
            | Self::ConsumerConnection(ConsumerConnection { target, .. })
            | Self::ResetOffsetByTime(ResetOffset { target, .. })
            | Self::GetBrokerConfig(target)
            | Self::DeleteExpiredCommitLog(DeleteExpired { target, .. }) => target.broker_addr.as_deref(),
            Self::QueryMsgByKey(QueryByKey { scope, .. }) | Self::QueryMsgById(QueryById { scope, .. }) => {
                scope.local.as_deref()
            }
            Self::TopicStatus(_)
            | Self::QueryMsgByOffset(_)
            | Self::ProducerConnection(_)
            | Self::ListGivenUpTransactions(_)
            | Self::UpdateKvConfig(_)
            | Self::DeleteKvConfig(_) => None,
        }
    }

    pub(crate) fn needs_name_servers(&self) -> bool {
        matches!(self, Self::UpdateKvConfig(_) | Self::DeleteKvConfig(_))
    }
}

#[derive(Debug, Args)]
pub(crate) struct UpdateTopic {
    #[command(flatten)]
    target: Target,
    /// Name of the topic
    #[arg(short = 't', long = "topic")]
    topic: String,
    /// Number of queues that can be read
    #[arg(short = 'r', long = "readQueueNums")]
    read_queues: Option<u32>,
    /// Number of queues that can be written; the same as can be read
    #[arg(short = 'w', long = "writeQueueNums")]
    write_queues: Option<u32>,
    /// 2 = write, 4 = read, 6 = both
    #[arg(short = 'p', long = "perm")]
    perm: Option<u32>,
    /// Attributes: +message.type=FIFO
    #[arg(short = 'a', long = "attributes", allow_hyphen_values = true)]
    attributes: Option<String>,
    /// true is short for -a +message.type=FIFO
    #[arg(short = 'o', long = "order")]
    order: Option<bool>,
    /// Broker groups to create the topic in; all by default
    #[arg(long = "broker-group", alias = "brokerName", value_delimiter = ',')]
    broker_groups: Vec<String>,
    /// Allows changing the queue count of a FIFO topic, which can reorder messages
    #[arg(long)]
    allow_reorder: bool,
    /// Allows a FIFO topic in several broker groups, which can reorder messages from clients in different languages
    #[arg(long)]
    allow_several_broker_groups: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TopicTarget {
    #[command(flatten)]
    target: Target,
    /// Name of the topic
    #[arg(short = 't', long = "topic")]
    topic: String,
}

#[derive(Debug, Args)]
pub(crate) struct GroupTarget {
    #[command(flatten)]
    target: Target,
    /// Name of the subscription group
    #[arg(short = 'g', long = "groupName")]
    group: String,
}

#[derive(Debug, Args)]
pub(crate) struct UpdateSubGroup {
    #[command(flatten)]
    target: Target,
    /// Name of the subscription group
    #[arg(short = 'g', long = "groupName")]
    group: String,
    /// Repeated deliveries of a message: one less than all deliveries
    #[arg(short = 'r', long = "retryMaxTimes")]
    retry_max_times: Option<u32>,
    /// Delivers in order
    #[arg(short = 'o', long = "consumeMessageOrderly")]
    orderly: Option<bool>,
    /// Allows or forbids consuming
    #[arg(short = 's', long = "consumeEnable")]
    consume_enable: Option<bool>,
    /// Allows or forbids consumers that keep their positions themselves
    #[arg(short = 'd', long = "consumeBroadcastEnable")]
    broadcast_enable: Option<bool>,
}

pub(crate) async fn run(options: GlobalOptions, command: RocketMqCommand) -> CliResult {
    match command {
        RocketMqCommand::UpdateTopic(update) => topics::run_create(&options, update.translate()?).await,
        RocketMqCommand::TopicList(_) => topics::list(&options).await,
        RocketMqCommand::TopicRoute(named) => {
            topics::route(&options, &NamedTopic { topic: named.topic, namespace: String::new() }).await
        }
        RocketMqCommand::TopicStatus(status) => queues::topic_status(&options, status).await,
        RocketMqCommand::QueryMsgByOffset(query) => queues::by_offset(&options, query).await,
        RocketMqCommand::QueryMsgByKey(query) => query::by_key(&options, query).await,
        RocketMqCommand::QueryMsgById(query) => query::by_id(&options, query).await,
        RocketMqCommand::DeleteTopic(named) => {
            topics::delete(&options, &NamedTopic { topic: named.topic, namespace: String::new() }).await
        }
        RocketMqCommand::UpdateSubGroup(update) => {
            groups::run_create(&options, update.translate()).await
        }
        RocketMqCommand::ConsumerConnection(arguments) => clients::consumers(&options, arguments).await,
        RocketMqCommand::ProducerConnection(arguments) => clients::producers(&options, arguments).await,
        RocketMqCommand::ResetOffsetByTime(arguments) => reset::run(&options, arguments).await,
        RocketMqCommand::GetBrokerConfig(target) => retention::broker_configs(&options, &target).await,
        RocketMqCommand::DeleteExpiredCommitLog(expired) => {
            retention::delete_expired(&options, expired).await
        }
        RocketMqCommand::ListGivenUpTransactions(list) => {
            transactions::list_given_up(&options, list).await
        }
        RocketMqCommand::UpdateKvConfig(put) => kv::put(&options, &put).await,
        RocketMqCommand::DeleteKvConfig(delete) => kv::delete(&options, &delete).await,
        RocketMqCommand::DeleteSubGroup(named) => {
            groups::delete(&options, &NamedGroup { group: named.group, namespace: String::new() }).await
        }
    }
}

impl UpdateTopic {
    fn translate(self) -> CliResult<CreateTopic> {
        if let (Some(read), Some(write)) = (self.read_queues, self.write_queues)
            && read != write
        {
            let text = "a queue that can be written can be read here: give -r and -w the same number";
            return Err(CliError::usage(format!("-r {read} -w {write}: {text}")));
        }
        let message_type = self.attributes.as_deref().map(message_type).transpose()?.flatten();
        match (self.order, message_type) {
            (Some(true), Some(kind)) if !topic_type::takes_fifo(kind) => {
                let name = topic_type::name(kind);
                return Err(CliError::usage(format!(
                    "-o true means FIFO and contradicts +message.type={name}"
                )));
            }
            (Some(false), None) => {
                output::warning(
                    "-o false does not change an existing topic's type; -a +message.type=NORMAL does",
                );
            }
            _ => {}
        }
        let ordered = (self.order == Some(true)).then_some(mq_protocol::v2::MessageType::Fifo as i32);
        Ok(CreateTopic {
            topic: Some(self.topic),
            from: None,
            queues: self.write_queues.or(self.read_queues),
            message_type: message_type.or(ordered.and_then(|ordered| u32::try_from(ordered).ok())),
            perm: self.perm,
            namespace: String::new(),
            broker_groups: self.broker_groups,
            create_only: false,
            allow_reorder: self.allow_reorder,
            allow_several_broker_groups: self.allow_several_broker_groups,
        })
    }
}

/// Reads `+message.type=FIFO`, alone or among others that are refused.
fn message_type(attributes: &str) -> CliResult<Option<u32>> {
    let mut found = None;
    for attribute in attributes.split(',').map(str::trim).filter(|attribute| !attribute.is_empty()) {
        match attribute.strip_prefix('+').and_then(|attribute| attribute.split_once('=')) {
            Some(("message.type", name)) => {
                let kind = topics::message_type(name).map_err(CliError::usage)?;
                if found.replace(kind).is_some_and(|previous| previous != kind) {
                    return Err(CliError::usage("+message.type is given twice with different values"));
                }
            }
            _ => {
                return Err(CliError::usage(format!(
                    "attribute `{attribute}`: only +message.type=... is known"
                )));
            }
        }
    }
    Ok(found)
}

impl UpdateSubGroup {
    fn translate(self) -> CreateGroup {
        CreateGroup {
            group: Some(self.group),
            from: None,
            ordered: self.orderly,
            max_attempts: self.retry_max_times.map(|times| times.saturating_add(1)),
            retry_pauses: Vec::new(),
            exponential_pauses: None,
            from_latest: false,
            consume_enabled: self.consume_enable,
            broadcast: self.broadcast_enable,
            namespace: String::new(),
            broker_groups: Vec::new(),
            create_only: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_type_is_read_from_the_attributes() {
        assert_eq!(message_type("+message.type=FIFO"), Ok(Some(2)));
        assert_eq!(message_type(""), Ok(None));
        assert!(message_type("+message.type=X").is_err());
        assert!(message_type("-message.type").is_err());
        assert!(message_type("+else=1").is_err());
    }
}
