//! `exportMetadata` and `importMetadata`: copy topics and consumer groups between clusters, or from RocketMQ.

pub(crate) mod backoff;
mod document;
pub(crate) mod export;
mod fastjson;
mod files;
pub(crate) mod import;
mod plan;
mod report;
mod rocketmq;

use std::collections::BTreeMap;

use mq_protocol::cluster::{PutSubscriptionGroupRequest, SubscriptionGroupInfo, TopicInfo};
use mq_protocol::names;

use crate::error::CliResult;
use crate::retired;
use crate::survey::BrokerGroups;
use crate::topics::attributes::is_read_only;

/// Namespace and name.
type Name = (String, String);
/// The copies of a topic or consumer group, by broker group.
type Copies<T> = BTreeMap<String, T>;

/// A topic or consumer group in a file.
#[derive(Debug, PartialEq)]
struct Item<T> {
    name: Name,
    definition: Result<T, Exclusion>,
    /// The settings that cannot be honoured.
    notes: Vec<String>,
}

/// Why an item is not imported.
#[derive(Debug, Clone, PartialEq)]
enum Exclusion {
    /// It does not belong in another cluster.
    Skipped(String),
    Invalid(String),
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

#[derive(Debug, Clone, Copy, PartialEq)]
struct Queues {
    read: u32,
    write: u32,
    permission: u32,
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

/// The topics and consumer groups of a cluster.
#[derive(Default)]
struct Catalog {
    /// The broker groups that are not retired, and whether each is being drained.
    in_service: BTreeMap<String, bool>,
    topics: BTreeMap<Name, Copies<TopicInfo>>,
    consumer_groups: BTreeMap<Name, Copies<SubscriptionGroupInfo>>,
}

impl Catalog {
    /// Fails unless every broker group responds. `failure` starts the error message.
    async fn read(groups: &BrokerGroups, failure: &str) -> CliResult<Self> {
        let survey = groups
            .ask(async |admin, group| {
                tokio::try_join!(admin.topics(&group, false), admin.subscription_groups(&group))
            })
            .await;
        survey.gaps.check(&format!("{failure}, because there is no result from"))?;
        if let Some(error) = survey.not_found {
            return Err(error.into());
        }
        let mut catalog = Self::default();
        for (group, (topics, consumer_groups)) in survey.found {
            if retired::is_marked(&group, &topics, &consumer_groups) {
                continue;
            }
            catalog.in_service.insert(group.clone(), is_read_only(&topics));
            for topic in topics {
                let name = (topic.namespace.clone(), topic.name.clone());
                catalog.topics.entry(name).or_default().insert(group.clone(), topic);
            }
            for info in
                consumer_groups.into_iter().filter(|info| !info.name.starts_with(names::RETIRED_PREFIX))
            {
                let name = (info.namespace.clone(), info.name.clone());
                catalog.consumer_groups.entry(name).or_default().insert(group.clone(), info);
            }
        }
        Ok(catalog)
    }
}

fn display((namespace, name): &Name) -> String {
    names::resource_key(namespace, name)
}
