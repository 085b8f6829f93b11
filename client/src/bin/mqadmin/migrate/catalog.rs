//! Copies RocketMQ's topics, consumer groups, subscriptions and consume modes to RaftMQ.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mq_client::admin::AdminError;
use mq_protocol::MessageType;
use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::cluster::{
    DeleteTopicRequest, EndSubscriptionRequest, PutTopicRequest, QueueOffsetsRequest, ResetOffsetRequest,
};
use mq_protocol::names::TRACE_TOPIC;
use mq_protocol::plan::{Inventory, READ, Scope, WRITE, display};
use mq_protocol::topic_type::MIXED;
use mq_remoting::migration::{Move, Stage};
use mq_remoting::{Frame, request, response, version};
use serde_json::{Map, Value, json};

use super::backlog;
use super::context::{Context, View, name};
use super::remote::concurrently;
use super::rocketmq::{RocketMq, TopicConfig};
use super::store::repeatable;
use crate::error::{CliError, CliResult};
use crate::metadata::{Outcome, import};
use crate::topics::QUEUES_MAX;

const GET_ALL_MESSAGE_REQUEST_MODE: i32 = 402;

/// Returns a topic's settings with the queues of all masters.
fn total(old: &RocketMq, topic: &str) -> Option<TopicConfig> {
    let total = old.copies(topic).map(|(_, copy)| copy.clone()).reduce(|sum, copy| TopicConfig {
        read_queue_nums: sum.read_queue_nums.saturating_add(copy.read_queue_nums),
        write_queue_nums: sum.write_queue_nums.saturating_add(copy.write_queue_nums),
        perm: sum.perm | copy.perm,
        ..sum
    })?;
    Some(TopicConfig { perm: total.perm & (READ | WRITE), ..total })
}

/// Describes all consumer groups, and the topics that `new` lacks, as RocketMQ's `exportMetadata` does.
pub(super) fn export(old: &RocketMq, new: &Inventory) -> Value {
    let missing =
        old.topics().into_iter().chain([TRACE_TOPIC]).filter(|topic| new.topic(&name(topic)).is_empty());
    let topics: BTreeMap<_, _> = missing.filter_map(|topic| Some((topic, total(old, topic)?))).collect();
    let group = |group: &str| {
        // A master that created the group on first use has the defaults, so the copy that differs from them wins.
        let copies = old.masters.iter().filter_map(|master| master.groups.get(group));
        let edits = |copy: &&Value| (copy["consumeMessageOrderly"] == true, copy["retryMaxTimes"] != 16);
        let mut settings = copies.max_by_key(edits)?.as_object()?.clone();
        // RaftMQ makes a group ordered if it first appears on a FIFO topic.
        settings.retain(|key, value| key != "consumeMessageOrderly" || *value == true);
        Some((group.to_owned(), settings.into()))
    };
    let groups: Map<_, _> = old.groups().into_iter().filter_map(group).collect();
    json!({ "exportTime": 0, "topicConfigTable": topics, "subscriptionGroupTable": groups })
}

/// Imports the metadata, and records the masters, and the permissions of unmoved topics. Invalid topics stay out of the
/// migration.
pub(super) async fn adopt(cx: &Context<'_>, view: &mut View) -> CliResult {
    let export = export(&view.old, &view.new.inventory);
    let entries = match cx.dry_run {
        true => {
            import::read_levels(&mut view.new).await;
            import::preview(view.new.inventory.clone(), &export)?
        }
        false => import::valid_items(cx.cluster().await?, &export).await?,
    };
    for entry in
        entries.iter().filter(|entry| ![Outcome::Unchanged, Outcome::Skipped].contains(&entry.outcome))
    {
        let text = format!("{} ({})", entry.outcome.describe(!cx.dry_run), entry.details.join("; "));
        cx.step(&format!("{} {}", entry.kind, display(&entry.name)), text);
    }
    if cx.dry_run {
        return Ok(());
    }
    view.new = cx.cluster().await?;
    let mut source = view.store.source.clone();
    source.masters.extend(view.old.masters.iter().map(|master| master.name.clone()));
    source.clusters.extend(view.old.masters.iter().map(|master| master.cluster.clone()));
    source.finished &= view.old.topics().iter().all(|topic| view.store.topics.contains_key(*topic));
    view.store.put_source(&cx.admin, source).await?;
    let announce = |topic: &str| {
        let state = view.store.topics.get(topic).cloned().unwrap_or_default();
        (state.stage == Stage::Announced && !view.copies(topic).is_empty())
            .then(|| (topic.to_owned(), Move { permissions: view.old.permissions(topic), ..state }))
    };
    let announced = Vec::from_iter(view.old.topics().into_iter().filter_map(announce));
    view.store.put_topics(&cx.admin, announced).await
}

/// Leaves a topic that is about to move in order with one copy, because several cannot enter a route at the same instant.
pub(super) async fn gather(cx: &Context<'_>, view: &View, topic: &str) -> CliResult {
    let copies = view.copies(topic);
    for (group, _) in &copies {
        let pending = backlog::on_raftmq(cx, group).await?.remove(topic).unwrap_or_default();
        let stored = offsets(cx, group, topic).await?.values().map(|offsets| offsets.end).sum::<u64>();
        if let count @ 1.. = stored + pending.delayed + pending.open_transactions {
            return Err(CliError::rejected(format!(
                "topic {topic} must be empty on RaftMQ to move in order, but {group} has received {count} messages; \
                 consume those that you need, then delete the topic on RaftMQ"
            )));
        }
    }
    if copies.len() > 1 && copies.iter().any(|(_, copy)| copy.takes_fifo()) {
        return Err(CliError::rejected(format!(
            "topic {topic} must be in one broker group to move in order; delete it on RaftMQ, where it is empty"
        )));
    }
    let fifo_topics = |group: &str| {
        view.new.inventory.groups[group].topics.values().filter(|copy| copy.takes_fifo()).count()
    };
    let Some(&(home, _)) =
        copies.iter().filter(|(_, copy)| !copy.takes_fifo()).min_by_key(|(group, _)| fifo_topics(group))
    else {
        return Ok(());
    };
    for (group, _) in copies.iter().filter(|(group, _)| *group != home) {
        let request =
            DeleteTopicRequest { group: (*group).to_owned(), name: topic.to_owned(), ..Default::default() };
        cx.admin.delete_topic(request).await.map_err(repeatable)?;
    }
    let request = PutTopicRequest {
        name: topic.to_owned(),
        queues: total(&view.old, topic).map(|total| total.write_queue_nums.clamp(1, QUEUES_MAX)),
        // Either type keeps the topic in one broker group. gRPC producers need the one that it already accepts.
        message_type: Some(if view.old.message_type(topic).is_none() {
            MessageType::Fifo as u32
        } else {
            MIXED
        }),
        allow_reorder: true,
        ..PutTopicRequest::default()
    };
    cx.admin.create_topic(request, &Scope::Default).await?;
    cx.step(topic, format!("has all its queues in {home}"));
    Ok(())
}

/// Returns the stored offsets of each queue of a topic in a broker group.
pub(super) async fn offsets(
    cx: &Context<'_>,
    group: &str,
    topic: &str,
) -> CliResult<BTreeMap<u32, Range<u64>>> {
    let request =
        QueueOffsetsRequest { group: group.to_owned(), topic: topic.to_owned(), ..Default::default() };
    let queues = cx.admin.queue_offsets(request).await?.topic.unwrap_or_default().queue_info;
    Ok(queues.iter().map(|info| (info.queue, info.min_offset..info.max_offset)).collect())
}

/// Prepares topics for the consumer groups that read them on RocketMQ, before RaftMQ takes their sends.
pub(super) async fn subscribe(cx: &Context<'_>, view: &View, topics: &[&str]) -> CliResult {
    let mut modes = Vec::new();
    for master in view.old.masters.iter().filter(|master| master.version >= version::V5_0_0) {
        let request = Frame::request(GET_ALL_MESSAGE_REQUEST_MODE);
        modes.extend(master.server.find::<Value>(request, response::REQUEST_CODE_NOT_SUPPORTED).await?);
    }
    let mut resets = Vec::new();
    for broker_group in view.new.inventory.groups.keys() {
        for copy in cx.admin.backlog(broker_group).await? {
            let (topic, known) = (
                copy.name.as_str(),
                BTreeSet::from_iter(copy.consumers.iter().map(|group| group.name.as_str())),
            );
            let Some(state) =
                view.store.topics.get(topic).filter(|_| copy.namespace.is_empty() && topics.contains(&topic))
            else {
                continue;
            };
            // Without a subscription, a group that is stopped now could start after the first messages.
            for &group in view
                .old
                .subscribers(topic)
                .difference(&known)
                .filter(|group| !state.abandoned.contains(**group))
            {
                resets.push(ResetOffsetRequest {
                    group: broker_group.clone(),
                    topic: topic.to_owned(),
                    subscription_group: group.to_owned(),
                    to: Some(To::StoreTime(0)),
                    ..ResetOffsetRequest::default()
                });
            }
            let of_topic = modes.iter().filter_map(|table| table["messageRequestModeMap"][topic].as_object());
            for mode in BTreeMap::from_iter(of_topic.flatten().filter(|(group, _)| view.old.has_group(group)))
                .values()
            {
                let request = Frame::request(request::SET_MESSAGE_REQUEST_MODE).with_json(mode);
                cx.broker_group(view, broker_group)?.call(request).await?;
            }
        }
    }
    concurrently(
        resets.into_iter().map(async |request| cx.admin.reset_offset(request).await.map_err(repeatable)),
    )
    .await
    .map(drop)
}

/// Ends the subscriptions that [`subscribe`] has begun for abandoned groups. They would keep a full disk from being cleaned.
pub(super) async fn unsubscribe(cx: &Context<'_>, view: &View, topic: &str, groups: &[String]) -> CliResult {
    for (broker_group, _) in view.copies(topic) {
        for group in groups {
            let (group, consumer_group, topic) = (broker_group.to_owned(), group.clone(), topic.to_owned());
            match cx
                .admin
                .end_subscription(EndSubscriptionRequest {
                    group,
                    consumer_group,
                    topic,
                    ..Default::default()
                })
                .await
            {
                Ok(_) | Err(AdminError::NotFound(_)) => {}
                Err(error) => return Err(repeatable(error)),
            }
        }
    }
    Ok(())
}

/// Returns whether RocketMQ has a master or a consumer group that [`adopt`] has not seen.
pub(super) fn is_behind(view: &View) -> bool {
    view.old.masters.iter().any(|master| !view.store.source.masters.contains(&master.name))
        || view.old.groups().into_iter().any(|group| {
            mq_protocol::names::group(group).is_ok()
                && view.new.inventory.consumer_group(&name(group)).is_empty()
        })
}
