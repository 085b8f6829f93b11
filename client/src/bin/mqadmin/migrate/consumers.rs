//! Compares the consumers that are connected to the two clusters.

use std::collections::{BTreeMap, BTreeSet};

use mq_protocol::names::RETRY_PREFIX;
use mq_remoting::migration::{Direction, Kind, Move, Remainder, Stage};
use mq_remoting::{Frame, request, response};
use serde::Deserialize;

use super::context::{Context, View};
use super::rocketmq::{Master, RocketMq};
use crate::error::CliResult;
use crate::output;

/// The members of a consumer group on RocketMQ.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Members {
    #[serde(default)]
    pub connection_set: BTreeSet<Connection>,
    consume_type: Option<String>,
    pub message_model: Option<String>,
    #[serde(default)]
    pub subscription_table: BTreeMap<String, Subscription>,
}

impl Members {
    /// Returns whether they are pull consumers.
    pub(super) fn pull(&self) -> bool {
        self.consume_type.as_deref() == Some("CONSUME_ACTIVELY")
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Connection {
    pub client_id: String,
    language: String,
    version: i32,
}

impl Connection {
    pub(super) fn uses_vip_port(&self) -> bool {
        const V4_5_1: i32 = 315;
        self.language == "JAVA" && self.version < V4_5_1
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Subscription {
    #[serde(default)]
    pub class_filter_mode: bool,
}

async fn members(master: &Master, group: &str) -> CliResult<Option<Members>> {
    let request = Frame::request(request::GET_CONSUMER_CONNECTION_LIST).with("consumerGroup", group);
    master.server.find(request, response::CONSUMER_NOT_ONLINE).await
}

/// Returns the groups that have members on any master.
pub(super) async fn connected(old: &RocketMq) -> CliResult<BTreeMap<&str, Members>> {
    let mut found = BTreeMap::<_, Members>::new();
    for group in old.groups() {
        for master in old.masters.iter().filter(|master| master.groups.contains_key(group)) {
            let Some(mut members) = members(master, group).await? else { continue };
            if let Some(others) = found.remove(group) {
                members.connection_set.extend(others.connection_set);
                members.subscription_table.extend(others.subscription_table);
            }
            found.insert(group, members);
        }
    }
    Ok(found)
}

/// Returns those of `topics` that a group consumes in order, each with such a group. Only a running client can tell.
pub(super) async fn orderly(old: &RocketMq, topics: &[&str]) -> CliResult<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    for (group, members) in connected(old).await? {
        let read: Vec<_> =
            topics.iter().filter(|topic| members.subscription_table.contains_key(**topic)).collect();
        let master = read.first().and_then(|topic| old.copies(topic).next());
        let (Some((master, _)), Some(member)) = (master, members.connection_set.first()) else { continue };
        let request = Frame::request(request::GET_CONSUMER_RUNNING_INFO)
            .with("consumerGroup", group)
            .with("clientId", &member.client_id)
            .with("jstackEnable", false);
        let warn =
            |error: &_| output::warning(format!("cannot tell whether {group} consumes in order: {error}"));
        // The body is not JSON: it has objects as keys.
        let info =
            master.server.call(request).await.inspect_err(warn).map(|frame| frame.body).unwrap_or_default();
        if String::from_utf8_lossy(&info).contains(r#""PROP_CONSUMEORDERLY":"true""#) {
            found.extend(read.into_iter().map(|topic| ((*topic).to_owned(), group.to_owned())));
        }
    }
    Ok(found)
}

/// Returns, by topic, the consumers of its origin that its destination has not heard from.
pub(super) async fn missing(
    cx: &Context<'_>,
    view: &View,
    topics: &[(&str, &Move)],
) -> CliResult<BTreeMap<String, Vec<Remainder>>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    if topics.is_empty() {
        return Ok(found);
    }
    let old = connected(&view.old).await?;
    let reads = |group: &str, topic: &str| {
        old.get(group).is_some_and(|members| members.subscription_table.contains_key(topic))
    };
    let known = view.new.inventory.consumer_group_names().into_iter().map(|(_, group)| group.as_str());
    for group in BTreeSet::from_iter(known.chain(old.keys().copied())) {
        // Before a topic's route has RaftMQ, only the route of the retry topic can lead a consumer there.
        let matters = |(topic, state): &&(&str, &Move)| match state.direction {
            Direction::Forward => {
                reads(group, topic)
                    && (state.stage > Stage::Announced || reads(group, &format!("{RETRY_PREFIX}{group}")))
            }
            Direction::Back => true,
        };
        let affected: Vec<_> =
            topics.iter().filter(matters).filter(|(_, state)| !state.abandoned.contains(group)).collect();
        if affected.is_empty() {
            continue;
        }
        let here = Vec::from_iter(
            cx.admin.consumers("", group).await?.clients.into_iter().map(|client| client.client),
        );
        let there: BTreeSet<_> = old
            .get(group)
            .iter()
            .flat_map(|members| &members.connection_set)
            .map(|member| &member.client_id)
            .collect();
        for (topic, state) in affected {
            let (absent, side): (Vec<_>, _) = match state.direction {
                Direction::Forward => (
                    there
                        .iter()
                        .copied()
                        .filter(|id| here.iter().all(|client| client.client_id != **id))
                        .collect(),
                    "RaftMQ",
                ),
                Direction::Back => {
                    let readers = here
                        .iter()
                        .filter(|client| client.subscriptions.iter().any(|read| read.topic == *topic));
                    (
                        readers.map(|client| &client.client_id).filter(|id| !there.contains(id)).collect(),
                        "RocketMQ",
                    )
                }
            };
            if let Some(first) = absent.first() {
                let text = format!("{} not connected to {side} yet, such as {first}", absent.len());
                found
                    .entry((*topic).to_owned())
                    .or_default()
                    .push(Remainder::new(Kind::Consumers, text).of(group));
            }
        }
    }
    Ok(found)
}
