//! Cases for the offsets of pull and remoting consumers.

use std::time::Duration;

use mq_protocol::cluster::{PutSubscriptionGroupRequest, QueuePosition};
use mq_protocol::v2::{MessageType, QueryOffsetPolicy};
use mq_remoting::{Frame, request, response};
use rand::Rng;
use serde_json::json;

use crate::rpc::wire::Dialect;
use crate::workload::actor::{Actor, Member, Pull, Retry, Step, Stop, rejected, require, same};

const MESSAGES: u64 = 12;

/// Fills queue 1 and reads it as a consumer of any kind. Returns its next pull, and whether it is a push consumer.
async fn start(c: &mut Actor, remoting: bool) -> Step<(Pull, bool)> {
    c.create(MessageType::Normal, 2).await?;
    c.append(1, MESSAGES as usize).await?;
    c.append(0, 3).await?;
    c.never_retries = true;
    let (is_member, pulls) = (remoting && c.pick(&[true, true, false]), c.pick(&[true, false, false]));
    if is_member {
        c.join(Member { pulls, version: 1, ..Member::default() }).await?;
        same("start of a new group", c.start_offset(1).await?, 0)?;
    }
    let is_push = is_member && !pulls;
    let pull = Pull { remoting, lite: is_member && pulls, version: is_push.then_some(1), ..c.any_pull(1) };
    c.expect_pulled(pull).await?;
    Ok((Pull { offset: MESSAGES, ..pull }, is_push))
}

/// Returns the offset in queue 1. A remoting query also stores the commits of recent pulls.
async fn offset(c: &mut Actor, remoting: bool) -> Step<u64> {
    let offset = c.committed(remoting, 1).await?.unwrap_or(0);
    c.unless_rewound().map(|()| offset)
}

/// Sends a commit whose response, if there is one, says nothing.
async fn offer(c: &mut Actor, offset: i64, one_way: bool) -> Step {
    let request =
        Frame { one_way, ..c.request(request::UPDATE_CONSUMER_OFFSET, 1).with("commitOffset", offset) };
    let before = c.conditions().await;
    let response = c.remoting(Retry::Unsafe, request, &[response::SYSTEM_ERROR]).await?;
    match response.code == response::SUCCESS || c.is_undisturbed(before).await {
        true => Ok(()),
        false => Err(Stop::Abandoned("a commit may still arrive".into())),
    }
}

/// Raises the offset in any way that the consumer's protocol has. Those without an acknowledgment may need repeating.
async fn raise(c: &mut Actor, pull: Pull, from: u64, to: u64) -> Step {
    let way = if pull.remoting { c.pick(&[0, 1, 2, 2]) } else { 0 };
    loop {
        match way {
            0 => c.commit(pull.remoting, 1, to).await?,
            1 => offer(c, to.cast_signed(), true).await?,
            _ => drop(c.pull(Pull { commit: Some(to), ..pull }).await?),
        }
        let remoting = way == 1 || c.coin();
        match offset(c, remoting).await? {
            found if found == from && (way > 0 || (pull.remoting && c.dialect.language == "GO")) => {
                c.wait(format!("the commit of offset {to}")).await?;
                // A new leader accepts a one-way commit after a reset only once it has seen a pull.
                c.pull(pull).await?;
            }
            found => return same("offset after a commit", found, to),
        }
    }
}

/// Every kind of commit is stored exactly, and nothing else moves an offset.
pub(super) async fn commits(c: &mut Actor) -> Step {
    let remoting = c.pick(&[true, true, false]);
    let (pull, is_push) = start(c, remoting).await?;
    c.pull(pull).await?;
    same("offset after pulls without a commit", offset(c, true).await?, 0)?;
    let last = c.pick(&[MESSAGES - 1, MESSAGES]);
    for (from, to) in [(0, 3), (3, 4), (4, last)] {
        raise(c, pull, from, to).await?;
    }
    if remoting {
        let one_way = c.coin();
        for ignored in [-1, MESSAGES.cast_signed() + 1].into_iter().chain(is_push.then_some(2)) {
            offer(c, ignored, one_way).await?;
        }
        c.pull(Pull { commit: Some(1), ..pull }).await?;
    } else {
        rejected("a commit beyond the end", c.commit(false, 1, MESSAGES + 1).await, &[40_019])?;
    }
    same("offset after invalid commits", offset(c, true).await?, last)?;
    c.interlude().await;
    same("offset after a restart", offset(c, remoting).await?, last)?;
    same("offset of another queue", c.committed(remoting, 0).await?.unwrap_or(0), 0)?;
    same("skipped messages", c.progress().await?.skipped.unwrap_or_default(), Default::default())?;
    let mut copy = c.fork_group("copy");
    copy.put_group(PutSubscriptionGroupRequest::default()).await?;
    let clone =
        c.request(request::CLONE_GROUP_OFFSET, 1).with("srcGroup", &c.group).with("destGroup", &copy.group);
    c.remoting(Retry::Unsafe, clone.with("offline", true), &[]).await?;
    same("cloned offset", offset(&mut copy, remoting).await?, last)?;
    // A seek past unread messages is counted by the leader that stored them.
    let before = c.conditions().await;
    c.dialect = Dialect::JAVA;
    c.pull(pull).await?;
    c.append(1, 4).await?;
    c.commit(remoting, 1, MESSAGES + 3).await?;
    let skipped = c.progress().await?.skipped.unwrap_or_default().reset;
    require!(
        skipped == 3 || (skipped < 3 && !c.is_undisturbed(before).await),
        "skipped-count",
        "a seek past 3 messages counts {skipped}"
    );
    if !is_push {
        c.commit(remoting, 1, 2).await?;
        same("offset after a seek back", offset(c, remoting).await?, 2)?;
    }
    Ok(())
}

/// A reset holds against a running remoting consumer until that follows it, and counts what it skips.
pub(super) async fn resets(c: &mut Actor) -> Step {
    let ((pull, _), from) = (start(c, true).await?, 6);
    c.commit(true, 1, from).await?;
    same("offset after a commit", offset(c, true).await?, from)?;
    let to = c.pick(&[0, 2, 9]);
    // This commit is still in the leader's memory when the reset arrives.
    if to < from && c.coin() {
        c.pull(Pull { commit: Some(from + 1), ..pull }).await?;
    }
    c.reset(1, to).await?;
    c.interlude().await;
    same("offset after a reset", offset(c, true).await?, to)?;
    let one_way = c.coin();
    offer(c, MESSAGES.cast_signed(), one_way).await?;
    let pulled = c.pull(Pull { commit: Some(MESSAGES), ..pull }).await?;
    same("pull at the old offset", (pulled.moved, pulled.next), (true, to))?;
    same("offset after stale commits", offset(c, true).await?, to)?;
    // A consumer that has followed the reset can still report its old offset.
    c.read(Pull { offset: to, batch: 1, commit: Some(MESSAGES), ..pull }, to + 1).await?;
    offer(c, MESSAGES.cast_signed(), true).await?;
    same("offset after the fence", offset(c, true).await?, to)?;
    c.expect_pulled(Pull { offset: to, ..pull }).await?;
    raise(c, pull, to, MESSAGES).await?;
    same(
        "messages skipped by a reset",
        c.progress().await?.skipped.unwrap_or_default().reset,
        to.saturating_sub(from),
    )?;
    let pulled = c.pull(Pull { offset: MESSAGES + 2, ..pull }).await?;
    // After a recovery, the consumer may return to the first reused offset instead.
    let next = if c.context.cluster.timeline.rewinds() > 0 { pulled.next.min(MESSAGES) } else { MESSAGES };
    same("pull beyond the end", (pulled.moved, pulled.next), (true, next))
}

/// Searches and resets by time agree with the store times that consumers see.
pub(super) async fn time_search(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 2).await?;
    for queue in [0, 1, 0, 0, 1, 0] {
        let count = c.pick(&[1, 3]);
        c.append(queue, count).await?;
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    let (mut reader, mut times) = (c.fork_group("reader"), Vec::new());
    for queue in [0, 1] {
        times.push(Vec::from_iter(reader.expect_queue(queue).await?.iter().map(|seen| seen.store_ms)));
    }
    require!(times.iter().all(|times| times.is_sorted()), "order", "the store times are {times:?}");
    c.interlude().await;
    for (queue, times) in (0..).zip(&times) {
        let earliest =
            c.remoting(Retry::Safe, c.request(request::GET_EARLIEST_MSG_STORETIME, queue), &[]).await?;
        same("earliest store time", earliest.number("timestamp")?, times[0])?;
    }
    let first_from = |queue: usize, time| times[queue].partition_point(|stored| *stored < time) as u64;
    let mut offsets = [0, 0];
    for round in 0..4 {
        let searched = round % 2;
        let time = c.pick(&times[searched]) + c.random.random_range(0..3) - 1;
        same(
            "offset at a time",
            c.search(searched as u32, QueryOffsetPolicy::Timestamp, time).await?,
            first_from(searched, time),
        )?;
        let upper = c
            .request(request::SEARCH_OFFSET_BY_TIMESTAMP, searched as u32)
            .with("timestamp", time)
            .with("boundaryType", "UPPER");
        let found = c.remoting(Retry::Safe, upper, &[]).await?.number("offset")?;
        same("last offset until a time", found, first_from(searched, time + 1).saturating_sub(1))?;
        let force = round == 0 || c.coin();
        let reset =
            c.request(request::INVOKE_BROKER_TO_RESET_OFFSET, 0).with("queueId", -1).with("group", &c.group);
        c.remoting(Retry::Unsafe, reset.with("timestamp", time).with("isForce", force), &[]).await?;
        for (queue, offset) in offsets.iter_mut().enumerate() {
            *offset = first_from(queue, time).min(if force { u64::MAX } else { *offset });
            same("offset after a reset by time", c.committed(force, queue as u32).await?, Some(*offset))?;
        }
    }
    c.consume(&[0, 1].map(|queue| c.stored(queue).split_off(offsets[queue as usize] as usize)).concat()).await
}

/// A new push consumer may start at a time of its choice, but not after a message that followed its first heartbeat.
pub(super) async fn start_by_time(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 2).await?;
    c.append(1, MESSAGES as usize).await?;
    c.append(0, 3).await?;
    // The subscription must begin in a later millisecond.
    tokio::time::sleep(Duration::from_millis(5)).await;
    let consumer = json!({
        "groupName": c.group, "consumeFromWhere": "CONSUME_FROM_TIMESTAMP", "subscriptionDataSet": [{ "topic": c.topic }],
    });
    let heartbeat = Frame::request(request::HEART_BEAT)
        .with_json(&json!({ "clientID": c.id, "consumerDataSet": [consumer] }));
    c.remoting(Retry::Unsafe, heartbeat.clone(), &[]).await?;
    c.link().greeting = Some(heartbeat.clone());
    c.append(0, 2).await?;
    c.interlude().await;
    c.remoting(Retry::Unsafe, heartbeat, &[]).await?;
    c.unless_rewound()?;
    let query = c.request(request::QUERY_CONSUMER_OFFSET, 1);
    if c.remoting(Retry::Safe, query, &[response::QUERY_NOT_FOUND]).await?.code != response::QUERY_NOT_FOUND {
        // A clock that is behind, or a lower feature level, makes the group start earlier.
        return Err(Stop::Abandoned("the broker has chosen the start".into()));
    }
    let pull = Pull { remoting: true, batch: 32, ..Pull::default() };
    let start = c.progress().await?.queues.get(1).map_or(0, |queue| queue.consumer_offset);
    let early = Pull { queue: 1, offset: start.saturating_sub(2), ..pull };
    if c.context.cluster.timeline.rewinds() > 0 {
        // On another connection than that of the query, the offset may date from before the recovery.
        let first = c.pull(early).await?;
        if first.moved {
            require!(
                first.next <= early.offset,
                "lost",
                "a start at {} was moved to {}",
                early.offset,
                first.next
            );
            return Err(Stop::Abandoned("a recovery has moved the start back".into()));
        }
    }
    c.expect_pulled(early).await?;
    let late = c.pull(Pull { offset: 5, ..pull }).await?;
    require!(
        late.moved && late.next <= 3,
        "lost",
        "a start after the first heartbeat continues at {}",
        late.next
    );
    same("skipped messages", c.progress().await?.skipped.unwrap_or_default(), Default::default())
}

/// A commit of the Rust pull consumer only raises an offset, and never undoes a reset.
pub(super) async fn queue_sharing(c: &mut Actor) -> Step {
    start(c, false).await?;
    let mut position = sync(c, None).await?;
    for (commit, expected) in [(7, 7), (5, 7)] {
        same(
            "offset after a commit",
            sync(c, Some(QueuePosition { offset: commit, ..position })).await?.offset,
            expected,
        )?;
    }
    c.reset(1, 2).await?;
    c.interlude().await;
    for expected in [2, 9] {
        position = sync(c, Some(QueuePosition { offset: 9, ..position })).await?;
        same("offset after a commit that follows a reset", position.offset, expected)?;
    }
    Ok(())
}

/// Raises the offset of queue 1 with a commit that is safe to repeat.
pub(super) async fn raise_shared(c: &mut Actor, offset: u64) -> Step {
    let position = sync(c, None).await?;
    same("offset after a commit", sync(c, Some(QueuePosition { offset, ..position })).await?.offset, offset)
}

async fn sync(c: &mut Actor, commit: Option<QueuePosition>) -> Step<QueuePosition> {
    Ok(c.sync_queues(commit, None).await?.positions.get(1).copied().unwrap_or_default())
}
