//! Commands with the names and options of RocketMQ's `mqadmin`.

mod command_line;
mod differences;
mod listings;
mod permission;
mod print;
mod send;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use mq_client::admin::Admin;
use mq_protocol::topic_type;

pub(crate) use self::command_line::translate;
use self::permission::{NamedBrokerGroup, UpdateTopicPerm};
use crate::clients::{self, ConsumerConnection, ProducerConnection};
use crate::error::{CliError, CliResult};
use crate::groups::{self, CreateGroup, DeleteGroup};
use crate::kv::{self, DeleteKv, PutKv};
use crate::metadata::backoff::Backoff;
use crate::metadata::export::{self, Export};
use crate::metadata::import::{self, Import};
use crate::options::{GlobalOptions, address_list};
use crate::output;
use crate::query::{self, QueryById, QueryByKey, QueryByUniqueKey};
use crate::queues::{self, QueryByOffset, TopicStatus};
use crate::reset::{self, ResetOffset, SkipBacklog};
use crate::retention::{self, DeleteExpired};
use crate::topic_retention;
use crate::topics::{self, CreateTopic, NamedTopic};
use crate::transactions::{self, ListGivenUp};

#[derive(Debug, Subcommand)]
pub(crate) enum RocketMqCommand {
    /// RocketMQ-style equivalent of `topic create`
    #[command(name = "updateTopic")]
    UpdateTopic(UpdateTopic),
    /// Create and update the topics in a JSON list, as importMetadata does
    #[command(name = "updateTopicList")]
    UpdateTopicList(UpdateList),
    /// RocketMQ-style equivalent of `topic list`
    #[command(name = "topicList")]
    TopicList(TopicList),
    /// Change the permission of an existing topic
    #[command(name = "updateTopicPerm")]
    UpdateTopicPerm(UpdateTopicPerm),
    /// Print the name of the cluster if it has a topic
    #[command(name = "topicClusterList")]
    TopicClusterList(NamedTopic),
    /// RocketMQ-style equivalent of `topic route`
    #[command(name = "topicRoute")]
    TopicRoute(TopicTarget),
    /// Show the first and next offset of each queue of a topic
    #[command(name = "topicStatus")]
    TopicStatus(TopicStatus),
    /// Show the message at a queue offset
    #[command(name = "queryMsgByOffset")]
    QueryMsgByOffset(QueryByOffset),
    /// Find messages by key and store time, newest first
    #[command(name = "queryMsgByKey")]
    QueryMsgByKey(QueryByKey),
    /// Find a message by its message id (requires --topic) or its offset id
    #[command(name = "queryMsgById")]
    QueryMsgById(QueryById),
    /// Like queryMsgById, within a range of store times
    #[command(name = "queryMsgByUniqueKey")]
    QueryMsgByUniqueKey(QueryByUniqueKey),
    /// Print the stored messages of a topic, queue by queue, without consuming them
    #[command(name = "printMsg")]
    PrintMsg(print::PrintTopic),
    /// Count or print the stored messages of one queue
    #[command(name = "printMsgByQueue")]
    PrintMsgByQueue(print::PrintQueue),
    /// Print some stored messages of a topic; no consumer group's offsets change
    #[command(name = "consumeMessage")]
    ConsumeMessage(print::Consume),
    /// Send one message
    #[command(name = "sendMessage")]
    SendMessage(send::SendMessage),
    /// RocketMQ-style equivalent of `topic delete`
    #[command(name = "deleteTopic")]
    DeleteTopic(TopicTarget),
    /// RocketMQ-style equivalent of `group create`
    #[command(name = "updateSubGroup")]
    UpdateSubGroup(UpdateSubGroup),
    /// Create and update the consumer groups in a JSON list, as importMetadata does
    #[command(name = "updateSubGroupList")]
    UpdateSubGroupList(UpdateList),
    /// RocketMQ-style equivalent of `group delete`
    #[command(name = "deleteSubGroup")]
    DeleteSubGroup(GroupTarget),
    /// List the connected consumers of a consumer group and their subscriptions
    #[command(name = "consumerConnection")]
    ConsumerConnection(ConsumerConnection),
    /// List the connected producers of a topic
    #[command(name = "producerConnection")]
    ProducerConnection(ProducerConnection),
    /// Reset a consumer group to a store time or an offset; its consumers may keep running
    #[command(name = "resetOffsetByTime")]
    ResetOffsetByTime(ResetOffset),
    /// Move a consumer group past all stored messages of a topic
    #[command(name = "skipAccumulatedMessage")]
    SkipAccumulatedMessage(SkipBacklog),
    /// Show the settings of a consumer group in each broker group
    #[command(name = "getConsumerConfig")]
    GetConsumerConfig(listings::NamedGroup),
    /// Write the settings of all topics and consumer groups to a file
    #[command(name = "exportMetadata")]
    ExportMetadata(Export),
    /// Create and update topics and consumer groups from an export of RaftMQ or RocketMQ; deletes nothing
    #[command(name = "importMetadata")]
    ImportMetadata(Import),
    /// Stop remoting clients from sending to a broker group
    #[command(name = "wipeWritePerm")]
    WipeWritePerm(NamedBrokerGroup),
    /// Undo wipeWritePerm
    #[command(name = "addWritePerm")]
    AddWritePerm(NamedBrokerGroup),
    /// Show the effective configuration of every broker
    #[command(name = "getBrokerConfig")]
    GetBrokerConfig(Target),
    /// Purge expired CommitLog segments now, instead of at the scheduled hour
    #[command(name = "deleteExpiredCommitLog")]
    DeleteExpiredCommitLog(DeleteExpired),
    /// List transactions that expired without a commit or rollback
    #[command(name = "listGivenUpTransactions")]
    ListGivenUpTransactions(ListGivenUp),
    /// RocketMQ-style equivalent of `kv put`
    #[command(name = "updateKvConfig")]
    UpdateKvConfig(PutKv),
    /// RocketMQ-style equivalent of `kv delete`
    #[command(name = "deleteKvConfig")]
    DeleteKvConfig(DeleteKv),
}

/// RocketMQ's `-b` option.
#[derive(Debug, Default, Args)]
pub(crate) struct Target {
    /// Select only this broker and its broker groups, by API address (port 10911); overrides --broker
    #[arg(short = 'b', long = "brokerAddr", value_parser = address_list)]
    broker_addr: Option<String>,
}

impl Target {
    /// Returns the node names of the brokers given with `-b`, or `None` to select all brokers.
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
    /// Returns the broker selected by the command's own option, `-b` or `--local`.
    pub(crate) fn broker_address(&self) -> Option<&str> {
        match self {
            Self::UpdateTopic(UpdateTopic { target, .. })
            | Self::UpdateTopicList(UpdateList { target, .. })
            | Self::UpdateSubGroupList(UpdateList { target, .. })
            | Self::TopicList(TopicList { target, .. })
            | Self::UpdateTopicPerm(UpdateTopicPerm { target, .. })
            | Self::ExportMetadata(Export { target, .. })
            | Self::TopicRoute(TopicTarget { target, .. })
            | Self::DeleteTopic(TopicTarget { target, .. })
            | Self::UpdateSubGroup(UpdateSubGroup { target, .. })
            | Self::DeleteSubGroup(GroupTarget { target, .. })
            | Self::ConsumerConnection(ConsumerConnection { target, .. })
            | Self::ResetOffsetByTime(ResetOffset { target, .. })
            | Self::GetBrokerConfig(target)
            | Self::DeleteExpiredCommitLog(DeleteExpired { target, .. }) => target.broker_addr.as_deref(),
            Self::QueryMsgByKey(QueryByKey { scope, .. })
            | Self::QueryMsgById(QueryById { scope, .. })
            | Self::QueryMsgByUniqueKey(QueryByUniqueKey { query: QueryById { scope, .. }, .. }) => {
                scope.local.as_deref()
            }
            Self::TopicStatus(_)
            | Self::TopicClusterList(_)
            | Self::PrintMsg(_)
            | Self::PrintMsgByQueue(_)
            | Self::ConsumeMessage(_)
            | Self::SendMessage(_)
            | Self::SkipAccumulatedMessage(_)
            | Self::GetConsumerConfig(_)
            | Self::ImportMetadata(_)
            | Self::WipeWritePerm(_)
            | Self::AddWritePerm(_)
            | Self::QueryMsgByOffset(_)
            | Self::ProducerConnection(_)
            | Self::ListGivenUpTransactions(_)
            | Self::UpdateKvConfig(_)
            | Self::DeleteKvConfig(_) => None,
        }
    }

    pub(crate) fn needs_name_servers(&self) -> bool {
        matches!(
            self,
            Self::UpdateKvConfig(_)
                | Self::DeleteKvConfig(_)
                | Self::WipeWritePerm(_)
                | Self::AddWritePerm(_)
        )
    }
}

#[derive(Debug, Args)]
pub(crate) struct UpdateTopic {
    #[command(flatten)]
    target: Target,
    /// Topic name
    #[arg(short = 't', long = "topic")]
    topic: String,
    /// Number of read queues, which never decreases; without -w, the write queues grow with it if they were equal
    #[arg(short = 'r', long = "readQueueNums", value_parser = topics::queue_count)]
    read_queues: Option<u32>,
    /// Number of queues that take new messages, at most -r; the other queues stay readable
    #[arg(short = 'w', long = "writeQueueNums", value_parser = topics::queue_count)]
    write_queues: Option<u32>,
    /// Permission: 2 = write, 4 = read, 6 = both
    #[arg(short = 'p', long = "perm")]
    perm: Option<u32>,
    /// Topic attributes, such as +message.type=FIFO,+reserve.time=48 (hours); -reserve.time restores the default
    #[arg(short = 'a', long = "attributes", allow_hyphen_values = true)]
    attributes: Option<String>,
    /// `true` is shorthand for -a +message.type=FIFO
    #[arg(short = 'o', long = "order")]
    order: Option<bool>,
    /// Broker groups to create or update the topic in; by default those that have it, or all for a new topic or with
    /// -c. A FIFO topic is spread only with --allow-several-broker-groups
    #[arg(long = "broker-group", alias = "brokerName", value_delimiter = ',')]
    broker_groups: Vec<String>,
    /// Allow moving the message groups of a FIFO topic to other queues or broker groups, which can reorder messages
    #[arg(long)]
    allow_reorder: bool,
    /// Spread the message groups of a FIFO topic over several broker groups
    #[arg(long)]
    allow_several_broker_groups: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UpdateList {
    #[command(flatten)]
    target: Target,
    /// The file, or `-` for standard input
    #[arg(short = 'f', long = "filename", value_name = "FILE")]
    file: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct TopicList {
    #[command(flatten)]
    target: Target,
    /// List the cluster and the consumer groups of each topic; also -c without a value
    #[arg(long = "clusterModel")]
    with_consumers: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TopicTarget {
    #[command(flatten)]
    target: Target,
    /// Topic name
    #[arg(short = 't', long = "topic")]
    topic: String,
}

#[derive(Debug, Args)]
pub(crate) struct GroupTarget {
    #[command(flatten)]
    target: Target,
    /// Consumer group name
    #[arg(short = 'g', long = "groupName")]
    group: String,
    /// Also delete the group's dead-letter and retry topics if they hold messages
    #[arg(long)]
    delete_dead_letters: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UpdateSubGroup {
    #[command(flatten)]
    target: Target,
    /// Consumer group name
    #[arg(short = 'g', long = "groupName")]
    group: String,
    /// Maximum redeliveries of a message, excluding the first delivery
    #[arg(short = 'r', long = "retryMaxTimes")]
    retry_max_times: Option<u32>,
    /// Deliver messages in order
    #[arg(short = 'o', long = "consumeMessageOrderly")]
    orderly: Option<bool>,
    /// Enable or disable consumption
    #[arg(short = 's', long = "consumeEnable")]
    consume_enable: Option<bool>,
    /// Allow broadcast consumers, which track their own offsets
    #[arg(short = 'd', long = "consumeBroadcastEnable")]
    broadcast_enable: Option<bool>,
    /// Redelivery backoff in milliseconds: `{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[1000,5000]}}` or
    /// `{"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":5000,"max":7200000,"multiplier":2}}`
    #[arg(short = 'p', long = "groupRetryPolicy", value_name = "JSON", value_parser = Backoff::parse)]
    backoff: Option<Backoff>,
    /// Broker groups to create or update the group in; by default those that have it, or all for a new group or with -c
    #[arg(long = "broker-group", alias = "brokerName", value_delimiter = ',')]
    broker_groups: Vec<String>,
}

pub(crate) async fn run(options: GlobalOptions, command: RocketMqCommand) -> CliResult {
    use RocketMqCommand as Command;
    match command {
        Command::UpdateTopic(update) => topics::run_create(&options, update.translate()?).await,
        Command::UpdateTopicList(list) | Command::UpdateSubGroupList(list) => {
            import::run(&options, &Import::of(vec![list.file])).await
        }
        Command::TopicList(list) if list.with_consumers => listings::topic_consumers(&options).await,
        Command::TopicList(_) => topics::list(&options).await,
        Command::UpdateTopicPerm(update) => permission::update_topic(&options, update).await,
        Command::TopicClusterList(named) => listings::topic_cluster(&options, named).await,
        Command::TopicRoute(named) => {
            topics::route(&options, &NamedTopic { topic: named.topic, namespace: String::new() }).await
        }
        Command::TopicStatus(status) => queues::topic_status(&options, status).await,
        Command::QueryMsgByOffset(query) => queues::by_offset(&options, query).await,
        Command::QueryMsgByKey(query) => query::by_key(&options, query).await,
        Command::QueryMsgById(query) => query::by_id(&options, query).await,
        Command::QueryMsgByUniqueKey(query) => query::by_unique_key(&options, query).await,
        Command::PrintMsg(arguments) => print::topic(&options, arguments).await,
        Command::PrintMsgByQueue(arguments) => print::queue(&options, arguments).await,
        Command::ConsumeMessage(arguments) => print::consume(&options, arguments).await,
        Command::SendMessage(arguments) => send::run(&options, arguments).await,
        Command::DeleteTopic(named) => {
            topics::delete(&options, &NamedTopic { topic: named.topic, namespace: String::new() }).await
        }
        Command::UpdateSubGroup(update) => groups::run_create(&options, update.translate()).await,
        Command::ConsumerConnection(arguments) => clients::consumers(&options, arguments).await,
        Command::ProducerConnection(arguments) => clients::producers(&options, arguments).await,
        Command::ResetOffsetByTime(arguments) => reset::run(&options, arguments).await,
        Command::SkipAccumulatedMessage(skip) => reset::run(&options, skip.into()).await,
        Command::GetConsumerConfig(named) => listings::consumer_config(&options, named).await,
        Command::ExportMetadata(arguments) => export::run(&options, &arguments).await,
        Command::ImportMetadata(arguments) => import::run(&options, &arguments).await,
        Command::WipeWritePerm(named) => permission::set_writable(&options, named, false).await,
        Command::AddWritePerm(named) => permission::set_writable(&options, named, true).await,
        Command::GetBrokerConfig(target) => retention::broker_configs(&options, &target).await,
        Command::DeleteExpiredCommitLog(expired) => retention::delete_expired(&options, expired).await,
        Command::ListGivenUpTransactions(list) => transactions::list_given_up(&options, list).await,
        Command::UpdateKvConfig(put) => kv::put(&options, &put).await,
        Command::DeleteKvConfig(delete) => kv::delete(&options, &delete).await,
        Command::DeleteSubGroup(GroupTarget { group, delete_dead_letters, .. }) => {
            groups::delete(&options, &DeleteGroup { group, namespace: String::new(), delete_dead_letters })
                .await
        }
    }
}

impl UpdateTopic {
    fn translate(self) -> CliResult<CreateTopic> {
        let Attributes { message_type, retention_s } =
            Attributes::parse(self.attributes.as_deref().unwrap_or_default()).map_err(CliError::usage)?;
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
            queues: self.write_queues,
            read_queues: self.read_queues,
            message_type: message_type.or(ordered.and_then(|ordered| u32::try_from(ordered).ok())),
            perm: self.perm,
            retention: retention_s,
            namespace: String::new(),
            broker_groups: self.broker_groups,
            create_only: false,
            allow_reorder: self.allow_reorder,
            allow_several_broker_groups: self.allow_several_broker_groups,
        })
    }
}

/// The topic attributes that RaftMQ has. An unset one is not named.
#[derive(Debug, Default, PartialEq)]
struct Attributes {
    message_type: Option<u32>,
    retention_s: Option<u64>,
}

impl Attributes {
    /// Parses a list such as `+message.type=FIFO,+reserve.time=48`, and rejects any other attribute.
    fn parse(list: &str) -> Result<Self, String> {
        let mut found = Self::default();
        for attribute in list.split(',').map(str::trim).filter(|attribute| !attribute.is_empty()) {
            let (key, value) = attribute.split_once('=').unwrap_or((attribute, ""));
            let differs = match (key, value) {
                ("+message.type", _) => replaces(&mut found.message_type, topics::message_type(value)?),
                ("+reserve.time", _) => {
                    replaces(&mut found.retention_s, topic_retention::parse_hours(value)?)
                }
                ("-reserve.time", "") => replaces(&mut found.retention_s, 0),
                _ => {
                    return Err(format!(
                        "unsupported attribute `{attribute}`; only +message.type=..., +reserve.time=HOURS and \
                         -reserve.time are supported"
                    ));
                }
            };
            if differs {
                return Err(format!("{key} is given twice with different values"));
            }
        }
        Ok(found)
    }
}

/// Stores a value, and returns whether there was a different one.
fn replaces<T: Copy + PartialEq>(slot: &mut Option<T>, value: T) -> bool {
    slot.replace(value).is_some_and(|previous| previous != value)
}

impl UpdateSubGroup {
    fn translate(self) -> CreateGroup {
        let Backoff { delays_ms, exponential } = self.backoff.unwrap_or_default();
        CreateGroup {
            group: Some(self.group),
            from: None,
            ordered: self.orderly,
            max_attempts: self.retry_max_times.map(|times| times.saturating_add(1)),
            retry_pauses: delays_ms.into_iter().map(Duration::from_millis).collect(),
            exponential_pauses: exponential,
            from_latest: false,
            consume_enabled: self.consume_enable,
            broadcast: self.broadcast_enable,
            namespace: String::new(),
            broker_groups: self.broker_groups,
            create_only: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_type_is_parsed_from_attributes() {
        let message_type = |list| Attributes::parse(list).map(|found| found.message_type);
        assert_eq!(message_type("+message.type=FIFO"), Ok(Some(2)));
        assert_eq!(message_type(""), Ok(None));
        assert!(message_type("+message.type=X").is_err());
        assert!(message_type("-message.type").is_err());
        assert!(message_type("+else=1").is_err());
    }

    #[test]
    fn retention_is_parsed_from_attributes() {
        let retention = |list| Attributes::parse(list).map(|found| found.retention_s);
        assert_eq!(retention("+message.type=FIFO,+reserve.time=2"), Ok(Some(7_200)));
        assert_eq!(retention("+message.type=FIFO"), Ok(None));
        assert_eq!(retention("-reserve.time,+reserve.time=-1"), Ok(Some(0)));
        assert!(retention("+reserve.time=2,-reserve.time").is_err());
        assert!(retention("+reserve.time").is_err());
    }
}
