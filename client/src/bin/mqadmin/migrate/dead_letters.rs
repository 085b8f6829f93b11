//! Copies RocketMQ's dead letters to RaftMQ.

use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::message::Record;
use mq_protocol::message::properties::{find, name as property};
use mq_protocol::names::DEAD_LETTER_PREFIX;
use mq_protocol::plan::Scope;
use mq_remoting::migration::{Kind, Remainder};

use super::context::{Context, View, name};
use super::copies::{Progress, Queue, Role, Target};
use super::pending::origin_of;
use super::remote::concurrently;
use crate::error::CliResult;
use crate::metadata::is_system_group;

fn owner<'a>(queue: &Queue<'a>) -> &'a str {
    &queue.topic[DEAD_LETTER_PREFIX.len()..]
}

async fn queues<'a>(view: &'a View, progress: &Progress) -> CliResult<Vec<Queue<'a>>> {
    let is_own =
        |topic: &str| topic.strip_prefix(DEAD_LETTER_PREFIX).is_some_and(|group| !is_system_group(group));
    let all = view.old.masters.iter().flat_map(|master| {
        master
            .queues()
            .filter(move |(topic, _)| is_own(topic))
            .map(move |queue| progress.queue(master, queue, 0))
    });
    Ok(concurrently(all).await?.into_iter().filter(|queue| !queue.offsets.is_empty()).collect())
}

pub(super) async fn remaining(cx: &Context<'_>, view: &View) -> CliResult<Vec<Remainder>> {
    let remainder = |queue: &Queue<'_>| {
        let count = queue.offsets.end - queue.offsets.start;
        Remainder::new(Kind::DeadLetters, "not copied yet")
            .on(&queue.master.name)
            .of(owner(queue))
            .count(count)
    };
    Ok(queues(view, &Progress::read(cx).await?).await?.iter().map(remainder).collect())
}

/// Copies dead letters for one round.
pub(super) async fn copy(cx: &Context<'_>, view: &View) -> CliResult {
    let mut progress = Progress::read(cx).await?;
    let mut queues = queues(view, &progress).await?;
    // Dead letters outlive a group that was deleted on RocketMQ.
    for group in
        queues.iter().map(owner).filter(|group| view.new.inventory.consumer_group(&name(group)).is_empty())
    {
        let group = PutSubscriptionGroupRequest { name: group.to_owned(), ..Default::default() };
        cx.admin.create_consumer_group(group, &Scope::Default).await?;
    }
    progress.copy(cx, view, (&mut queues, 1), |queue, record| Some(target(owner(queue), record))).await
}

pub(super) fn target<'a>(group: &'a str, record: &Record<'_>) -> Target<'a> {
    let topic = origin_of(find(record.properties, property::RETRY_TOPIC).unwrap_or(""), group).to_owned();
    Target { role: Role::DeadLetter { group }, topic, due: None }
}
