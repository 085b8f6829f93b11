//! Reports queue offsets and the progress of consumer groups, whichever protocol they consume with.

use std::collections::{BTreeMap, BTreeSet};

use mq_protocol::topic_type::takes_fifo;
use mq_remoting::Frame;
use mq_store::QueueId;
use serde_json::json;

use super::queue_map::{MessageQueue, QueueMap};
use super::statistics::minute_rate;
use super::{Call, Leader, Result, current, group_name, named_topic};
use crate::model::{BrokerError, resource};
use crate::service::metrics::Flow;
use crate::service::{QueueProgress, Selection, TopicProgress};
use crate::state::{StateView, Topic};

fn message_queue(call: &Call, topic: &Topic, queue_id: u32) -> MessageQueue {
    MessageQueue { broker_name: call.broker_group().to_owned(), queue_id, topic: topic.name.clone() }
}

fn queues(progress: &TopicProgress) -> impl Iterator<Item = (u32, &QueueProgress)> {
    (0..).zip(&progress.queues)
}

/// Returns the store time of the message that `offset` selects in each queue, in order.
async fn store_times(
    call: &Call,
    view: &StateView,
    topics: &[TopicProgress],
    offset: fn(&QueueProgress) -> Option<u64>,
) -> Result<std::vec::IntoIter<Option<u64>>> {
    let mut messages = Vec::new();
    for progress in topics {
        let Topic { id, incarnation, .. } = *progress.selection.topic;
        messages
            .extend(queues(progress).map(|(queue, at)| (QueueId::new(id, incarnation, queue), offset(at))));
    }
    Ok(call.admin().store_times(view, messages, call.cx.respond_by()).await?.into_iter())
}

fn last_stored(queue: &QueueProgress) -> Option<u64> {
    queue.end.checked_sub(1)
}

fn last_consumed(queue: &QueueProgress) -> Option<u64> {
    queue.settled.checked_sub(1)
}

pub(super) async fn of_topic(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let view = current(call, leader).await?;
    let topic = named_topic(call, view)?;
    let progress =
        call.admin().progress(view, vec![Selection { consumer: None, topic: topic.clone() }]).await?;
    let times = store_times(call, view, &progress, last_stored).await?;
    let rows = progress.iter().flat_map(queues).zip(times).map(|((queue, at), time)| {
        let row =
            json!({ "minOffset": at.min, "maxOffset": at.end, "lastUpdateTimestamp": time.unwrap_or(0) });
        (message_queue(call, &topic, queue), row)
    });
    let (table, rate) =
        (QueueMap(rows.collect()), minute_rate(call, &Flow::StoredIn { topic: topic.name.clone() }));
    Ok(Frame::ok().with_body(format!(r#"{{"offsetTable":{table},"topicPutTps":{}}}"#, json!(rate))))
}

/// Selects the topics that a consumer group consumes. With `current`, omits those that it no longer subscribes to.
fn consumed_by(call: &Call, view: &StateView, group: &str, current: bool) -> Vec<Selection> {
    let Some(consumer) = view.group("", group) else { return Vec::new() };
    let topics = call.admin().consumed_topics(view).remove(&consumer.id).unwrap_or_default();
    call.admin().select(view, [(consumer.id, topics)], current)
}

pub(super) async fn of_group(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (group, view) = (group_name(call, "consumerGroup")?, current(call, leader).await?);
    let selections = match call.request.optional_text("topicList").or(call.request.optional_text("topic")) {
        Some(names) => {
            let topics =
                BTreeSet::from_iter(names.split(';')).into_iter().filter_map(|name| view.topic("", name));
            topics.map(|topic| Selection { consumer: view.group("", group), topic }).collect()
        }
        None => consumed_by(call, view, group, true),
    };
    let progress = call.admin().progress(view, selections).await?;
    let mut times = store_times(call, view, &progress, last_consumed).await?;
    Ok(Frame::ok().with_body(consume_stats(call, group, &progress, &mut times)))
}

/// Encodes RocketMQ's `ConsumeStats`, taking the time of each queue's last consumed message from `times`.
fn consume_stats(
    call: &Call,
    group: &str,
    topics: &[TopicProgress],
    times: &mut impl Iterator<Item = Option<u64>>,
) -> String {
    let (mut table, mut rate) = (QueueMap::default(), 0.0);
    for progress in topics {
        let topic = &progress.selection.topic;
        rate += minute_rate(
            call,
            &Flow::DeliveredTo { topic: topic.name.clone(), consumer_group: group.to_owned() },
        );
        table.0.extend(queues(progress).map(|(queue, at)| {
            let row = json!({
                "brokerOffset": at.end,
                "consumerOffset": at.settled,
                "pullOffset": at.delivered,
                "lastTimestamp": times.next().flatten().unwrap_or(0),
            });
            (message_queue(call, topic, queue), row)
        }));
    }
    format!(r#"{{"consumeTps":{},"offsetTable":{table}}}"#, json!(rate))
}

pub(super) async fn of_all_groups(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let view = current(call, leader).await?;
    let mut selections = call.admin().select(view, call.admin().consumed_topics(view), true);
    if call.request.flag("isOrder") {
        selections.retain(|selection| takes_fifo(selection.topic.message_type));
    }
    let progress = call.admin().progress(view, selections).await?;
    let mut times = store_times(call, view, &progress, last_consumed).await?;
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for topic in &progress {
        let name = topic.selection.consumer.as_ref().map_or("", |consumer| &consumer.name);
        groups.entry(name).or_default().push(consume_stats(
            call,
            name,
            std::slice::from_ref(topic),
            &mut times,
        ));
    }
    let list = groups.iter().map(|(name, stats)| format!("{{{}:[{}]}}", json!(name), stats.join(",")));
    let all = || progress.iter().flat_map(|topic| &topic.queues);
    Ok(Frame::ok().with_body(format!(
        r#"{{"brokerAddr":{},"consumeStatsList":[{}],"totalDiff":{},"totalInflightDiff":{}}}"#,
        json!(call.store_host()),
        list.collect::<Vec<_>>().join(","),
        all().map(|queue| queue.end - queue.settled).sum::<u64>(),
        all().map(|queue| queue.delivered - queue.settled).sum::<u64>(),
    )))
}

pub(super) async fn time_spans(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (group, view) = (group_name(call, "group")?, current(call, leader).await?);
    let topic = named_topic(call, view)?;
    let selection = Selection { consumer: view.group("", group), topic: topic.clone() };
    let progress = call.admin().progress(view, vec![selection]).await?;
    let first = store_times(call, view, &progress, |queue| Some(queue.min)).await?;
    let last = store_times(call, view, &progress, last_stored).await?;
    let consumed = store_times(call, view, &progress, last_consumed).await?;
    let next = store_times(call, view, &progress, |queue| Some(queue.settled)).await?;
    let (now, or_none) =
        (call.service().clock.wall_ms(), |time: Option<u64>| time.map_or(-1, u64::cast_signed));
    let spans = (0..).zip(first.zip(last).zip(consumed.zip(next))).map(
        |(queue, ((first, last), (consumed, next)))| {
            json!({
                "messageQueue": message_queue(call, &topic, queue),
                "minTimeStamp": or_none(first),
                "maxTimeStamp": or_none(last),
                "consumeTimeStamp": or_none(consumed.or(first)),
                "delayTime": next.map_or(0, |stored| now.saturating_sub(stored)),
            })
        },
    );
    Ok(Frame::ok().with_json(&json!({ "consumeTimeSpanSet": spans.collect::<Vec<_>>() })))
}

pub(super) async fn groups_of_topic(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (topic, view) = (call.request.text("topic")?, current(call, leader).await?);
    Ok(Frame::ok().with_json(&json!({ "groupList": call.admin().consumer_groups_of(view, topic) })))
}

pub(super) async fn topics_of_group(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (group, view) = (group_name(call, "group")?, current(call, leader).await?);
    let selections = consumed_by(call, view, group, false);
    let topics: Vec<_> = selections.iter().map(|selection| &selection.topic.name).collect();
    Ok(Frame::ok().with_json(&json!({ "topicList": topics, "brokerAddr": call.store_host() })))
}

pub(super) async fn clone_offsets(call: &Call, leader: Leader<'_>) -> Result<Frame> {
    let (from, to) = (group_name(call, "srcGroup")?, group_name(call, "destGroup")?);
    let view = current(call, leader).await?;
    // Other broker groups may have the source although this one does not.
    if call.service().consumer_group(&resource("", from)).await?.is_none() {
        return Err(BrokerError::UnknownGroup { group: from.to_owned() }.into());
    }
    let mut selections = consumed_by(call, view, from, !call.request.flag("offline"));
    if let Some(topic) = call.request.optional_text("topic") {
        selections.retain(|selection| selection.topic.name == topic);
    }
    call.admin().copy_offsets(leader.group, selections, to, leader.term, call.cx.respond_by()).await?;
    Ok(Frame::ok())
}
