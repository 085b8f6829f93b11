//! Compares the consumers that are connected to the two clusters.

use std::collections::{BTreeMap, BTreeSet};

use mq_protocol::names::RETRY_PREFIX;
use mq_protocol::placement::writable_queues;
use mq_protocol::plan::READ;
use mq_remoting::migration::{Direction, Kind, Move, Remainder, Stage};
use mq_remoting::{Frame, request, response};
use serde::Deserialize;

use super::backlog;
use super::context::{Context, View};
use super::remote::concurrently;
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
    message_model: Option<String>,
    #[serde(default)]
    pub subscription_table: BTreeMap<String, Subscription>,
}

impl Members {
    /// Returns whether they are pull consumers.
    pub(super) fn pull(&self) -> bool {
        self.consume_type.as_deref() == Some("CONSUME_ACTIVELY")
    }

    pub(super) fn broadcast(&self) -> bool {
        self.message_model.as_deref() == Some("BROADCASTING")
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
    pub sub_string: Option<String>,
    pub expression_type: Option<String>,
}

async fn members(master: &Master, group: &str) -> CliResult<Option<Members>> {
    let request = Frame::request(request::GET_CONSUMER_CONNECTION_LIST).with("consumerGroup", group);
    master.server.find(request, response::CONSUMER_NOT_ONLINE).await
}

/// Serves [`RocketMq::connected`].
pub(super) async fn connected(old: &RocketMq) -> CliResult<BTreeMap<String, Members>> {
    let ask = async |group: &str| {
        let mut found: Option<Members> = None;
        for master in old.masters.iter().filter(|master| master.groups.contains_key(group)) {
            let Some(mut members) = members(master, group).await? else { continue };
            if let Some(others) = found {
                members.connection_set.extend(others.connection_set);
                members.subscription_table.extend(others.subscription_table);
            }
            found = Some(members);
        }
        Ok(found.map(|members| (group.to_owned(), members)))
    };
    Ok(concurrently(old.groups().into_iter().map(ask)).await?.into_iter().flatten().collect())
}

/// Returns those of `topics` that a group consumes in order, each with such a group. Only a running client can tell.
pub(super) async fn orderly(old: &RocketMq, topics: &[&str]) -> CliResult<BTreeMap<String, String>> {
    let ask = async |(group, members): (&String, &Members)| {
        let read: Vec<_> =
            topics.iter().filter(|topic| members.subscription_table.contains_key(**topic)).collect();
        let master = read.first().and_then(|topic| old.copies(topic).next());
        let (Some((master, _)), Some(member)) = (master, members.connection_set.first()) else {
            return Ok(Vec::new());
        };
        let request = Frame::request(request::GET_CONSUMER_RUNNING_INFO)
            .with("consumerGroup", group)
            .with("clientId", &member.client_id)
            .with("jstackEnable", false);
        let warn =
            |error: &_| output::warning(format!("cannot tell whether {group} consumes in order: {error}"));
        // The body is not JSON: it has objects as keys.
        let response = match master.server.call(request.clone()).await {
            Err(error) if error.may_pass() => master.server.call(request).await,
            response => response,
        };
        let info = response.inspect_err(warn).map(|frame| frame.body).unwrap_or_default();
        let is_orderly = String::from_utf8_lossy(&info).contains(r#""PROP_CONSUMEORDERLY":"true""#);
        Ok(read
            .into_iter()
            .filter(|_| is_orderly)
            .map(|topic| ((*topic).to_owned(), group.clone()))
            .collect())
    };
    Ok(concurrently(old.connected().await?.iter().map(ask)).await?.into_iter().flatten().collect())
}

fn is_checked(state: &Move, group: &str) -> bool {
    !state.abandoned.contains(group) && !state.unchecked.contains(group)
}

fn by_topic(remainders: impl Iterator<Item = (String, Remainder)>) -> BTreeMap<String, Vec<Remainder>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    remainders.for_each(|(topic, remainder)| found.entry(topic).or_default().push(remainder));
    found
}

/// Returns, by topic, the running groups that leave some of its queues on RaftMQ unread. Connecting is not enough: a
/// client's allocation strategy chooses its queues.
pub(super) async fn idle(
    cx: &Context<'_>,
    view: &View,
    topics: &[(&str, &Move)],
) -> CliResult<BTreeMap<String, Vec<Remainder>>> {
    let mut found = Vec::new();
    if topics.is_empty() {
        return Ok(BTreeMap::new());
    }
    let is_enabled = |group: &str| {
        view.old
            .masters
            .iter()
            .filter_map(|master| master.groups.get(group))
            .all(|copy| copy["consumeEnable"] != false)
    };
    let running = view.old.connected().await?.iter();
    let running =
        Vec::from_iter(running.filter(|(group, members)| !members.broadcast() && is_enabled(group)));
    let mut backlogs = BTreeMap::new();
    for broker_group in view.new.inventory.groups.keys().filter(|_| !running.is_empty()) {
        backlogs.insert(broker_group.as_str(), backlog::on_raftmq(cx, broker_group).await?);
    }
    for &(topic, state) in topics {
        let (mut copies, subscribers) = (view.copies(topic), view.old.subscribers(topic));
        copies.retain(|(_, copy)| copy.is_writable() && copy.permission & READ != 0);
        let reads = |group: &str, members: &Members| match members.subscription_table.is_empty() {
            // A pull consumer that assigns its own queues announces no topics.
            true => members.pull() && subscribers.contains(group),
            false => members.subscription_table.contains_key(topic),
        };
        for (group, _) in
            running.iter().filter(|(group, members)| reads(group, members) && is_checked(state, group))
        {
            let (mut unread, mut total) = (0, 0);
            for (broker_group, copy) in &copies {
                let consumers =
                    backlogs.get(broker_group).and_then(|all| all.get(topic)).map(|copy| &copy.consumers);
                let consumer = consumers.into_iter().flatten().find(|consumer| consumer.name == **group);
                let queues = writable_queues(copy.write_queues, copy.queues);
                (unread, total) =
                    (unread + consumer.map_or(queues, |consumer| consumer.unread_queues), total + queues);
            }
            if unread > 0 {
                let text = format!(
                    "{unread} of the {total} queues on RaftMQ have no reader yet; if that lasts, check the group's \
                     allocation strategy or assigned queues"
                );
                found.push((topic.to_owned(), Remainder::new(Kind::Consumers, text).of(group)));
            }
        }
    }
    Ok(by_topic(found.into_iter()))
}

/// Returns, by topic, the consumers of its origin that its destination has not heard from.
pub(super) async fn missing(
    cx: &Context<'_>,
    view: &View,
    topics: &[(&str, &Move)],
) -> CliResult<BTreeMap<String, Vec<Remainder>>> {
    if topics.is_empty() {
        return Ok(BTreeMap::new());
    }
    let old = view.old.connected().await?;
    let of_group = async |group: &str| {
        let members = old.get(group);
        let reads =
            |topic: &str| members.is_some_and(|members| members.subscription_table.contains_key(topic));
        // Before a topic's route has RaftMQ, only the route of the retry topic can lead a consumer there.
        let has_retries = reads(&format!("{RETRY_PREFIX}{group}"));
        let matters = |(topic, state): &&(&str, &Move)| match state.direction {
            Direction::Forward => reads(topic) && (state.stage > Stage::Announced || has_retries),
            Direction::Back => true,
        };
        let affected: Vec<_> =
            topics.iter().filter(matters).filter(|(_, state)| is_checked(state, group)).collect();
        let here =
            if affected.is_empty() { Vec::new() } else { cx.admin.consumers("", group).await?.clients };
        let here = Vec::from_iter(here.into_iter().map(|client| client.client));
        let there = BTreeSet::from_iter(
            members.iter().flat_map(|members| &members.connection_set).map(|member| &member.client_id),
        );
        let remainder = |(topic, state): &(&str, &Move)| {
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
            let text = format!("{} not connected to {side} yet, such as {}", absent.len(), absent.first()?);
            Some(((*topic).to_owned(), Remainder::new(Kind::Consumers, text).of(group)))
        };
        Ok(Vec::from_iter(affected.into_iter().filter_map(remainder)))
    };
    let known = view.new.inventory.consumer_group_names().into_iter().map(|(_, group)| group.as_str());
    let groups = BTreeSet::from_iter(known.chain(old.keys().map(String::as_str)));
    Ok(by_topic(concurrently(groups.into_iter().map(of_group)).await?.into_iter().flatten()))
}
