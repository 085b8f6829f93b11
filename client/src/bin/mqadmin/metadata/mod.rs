//! `exportMetadata` and `importMetadata`: copy topics and consumer groups between clusters, or from RocketMQ.

pub(crate) mod backoff;
mod document;
pub(crate) mod export;
mod fastjson;
mod files;
pub(crate) mod import;
mod merge;
mod plan;
mod report;
mod rocketmq;

use std::collections::BTreeMap;

use mq_client::admin::cluster::{BrokerGroups, Cluster, Listing};
use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::plan::{GroupState, Name, Queues, display};

pub(crate) use self::fastjson::expand_references;
pub(crate) use self::report::{Note, Outcome};
pub(crate) use self::rocketmq::{is_system_group, is_system_topic};
use crate::error::CliResult;

/// The copies of a topic or consumer group, by broker group.
type Copies<T> = BTreeMap<String, T>;

/// A topic or consumer group in a file.
#[derive(Debug, PartialEq)]
struct Item<T> {
    name: Name,
    definition: Result<T, Exclusion>,
    notes: Vec<Note>,
}

/// Why an item is not imported.
#[derive(Debug, Clone, PartialEq)]
enum Exclusion {
    /// It does not belong in another cluster.
    Skipped(String),
    Invalid(String),
}

impl Exclusion {
    fn derived() -> Self {
        Self::Skipped("brokers create retry and dead-letter topics on demand".to_owned())
    }
}

impl From<String> for Exclusion {
    fn from(reason: String) -> Self {
        Self::Invalid(reason)
    }
}

#[derive(Debug, PartialEq)]
struct Topic {
    /// `None` if the file has no type.
    message_type: Option<u32>,
    /// `None` if the file has no retention, and 0 for the broker's settings.
    retention_s: Option<u64>,
    layout: Layout,
}

#[derive(Debug, PartialEq)]
enum Layout {
    /// The copies in a RaftMQ cluster.
    Exact { copies: Copies<Queues>, placement: Vec<String> },
    /// The queues of one RocketMQ broker.
    PerBroker(rocketmq::QueueSettings),
    /// The queues of all brokers of a RocketMQ cluster together.
    Total(rocketmq::QueueSettings),
}

/// A consumer group's settings, without names. An unset one is not in the file.
type Settings = PutSubscriptionGroupRequest;

#[derive(Debug, PartialEq)]
enum ConsumerGroup {
    Exact(Copies<Settings>),
    Everywhere(Settings),
}

/// The contents of the files to import.
#[derive(Debug, Default)]
struct Definitions {
    topics: Vec<Item<Topic>>,
    consumer_groups: Vec<Item<ConsumerGroup>>,
    warnings: Vec<String>,
}

/// Reads the broker groups that are not retired. Fails unless all respond, with a message that `failure` starts.
pub(crate) async fn read_cluster(groups: &BrokerGroups, failure: &str) -> CliResult<Cluster> {
    let mut cluster = groups.read(Listing::Settings).await?;
    cluster.gaps.check(&format!("{failure}, because there is no result from"))?;
    if let Some(error) = cluster.not_found {
        return Err(error.into());
    }
    cluster.inventory.groups.retain(|_, contents| contents.state != GroupState::Retired);
    Ok(cluster)
}
