//! The cases of the retain workload, for messages that outlive their segments in kept files.
//!
//! A broker serves recent records from memory even after their purge. Only one that has restarted reads the files, so the
//! topics of each case's first pass stay until the run [reads its stored state back](crate::workload::stored).

use std::time::Duration;

use futures::FutureExt as _;
use mq_protocol::cluster::{PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::v2::MessageType;
use rand::Rng;

use super::model::mids;
use super::pending::delay;
use super::retention::fill;
use super::retries::{retries, send_back_once};
use crate::workload::actor::{Actor, Member, Pull, Receive, Step, Stop, same};

/// Longer than any run.
const RETENTION_S: u64 = 30 * 86_400;

/// Creates a topic with a long retention of its own.
async fn keep(c: &mut Actor, kind: MessageType) -> Step {
    let (message_type, retention_s) = (Some(kind as u32), Some(RETENTION_S));
    c.put_topic(PutTopicRequest { queues: Some(1), message_type, retention_s, ..Default::default() }, None)
        .await
}

/// Creates the topic and its consumer group. Returns another group that consumes nothing, so that a full disk deletes nothing.
async fn create(c: &mut Actor, kind: MessageType) -> Step<Actor> {
    keep(c, kind).await?;
    c.put_group(PutSubscriptionGroupRequest { max_attempts: Some(1), ..Default::default() }).await?;
    let mut idle = c.fork_group("idle");
    idle.join(Member::default()).await?;
    idle.reconnect();
    Ok(idle)
}

/// Writes to a short-lived topic until the leader has deleted the segments that it has now, and usually lets a fault pass.
async fn outlive_segments(c: &mut Actor) -> Step {
    let (mut filler, mut end) = (c.fork_topic(format!("kept-filler-{}", c.at)), None);
    while let Err(stop) = filler.create(MessageType::Normal, 1).await {
        stop.ignore_abandoned()?;
        filler.wait("the creation of a topic").await?;
    }
    loop {
        let leader = c.context.observer.leader_of_group(&c.broker_group()).boxed().await;
        if leader.is_some_and(|leader| leader.group.log_start >= *end.get_or_insert(leader.group.log_end)) {
            c.interlude().await;
            return Ok(());
        }
        fill(&mut filler).await.or_else(Stop::ignore_abandoned)?;
    }
}

/// Requires that the queue is complete, and that nothing in it counts as skipped.
async fn expect_kept(c: &mut Actor) -> Step {
    c.expect_queue(0).await?;
    same("skipped messages", c.progress().await?.skipped.unwrap_or_default(), Default::default())
}

/// A short delay leaves a pointer in the segment of its record. A long one ends after the floor has passed the record.
pub(super) async fn kept_delays(c: &mut Actor) -> Step {
    let (mut idle, mut sent) = (create(c, MessageType::Delay).await?, Vec::new());
    for ms in [9_000, 50, 100, 200, 400] {
        sent.push(delay(c, 0, ms).await?.0.mid);
    }
    let pull = Pull { poll: Duration::from_secs(1), ..c.any_pull(0) };
    for seen in c.read(pull, sent.len() as u64).await? {
        c.enqueue(0, &c.sent(seen.mid()));
    }
    let mut stored = c.stored(0);
    stored.sort();
    sent.sort();
    same("delayed messages", stored, sent)?;
    outlive_segments(c).await?;
    expect_kept(&mut idle).await
}

/// A kept message that is sent back becomes a retry or a dead letter.
pub(super) async fn kept_send_backs(c: &mut Actor) -> Step {
    let mut idle = create(c, MessageType::Normal).await?;
    for topic in [c.retry_topic(), format!("%DLQ%{}", c.group)] {
        keep(&mut c.fork_topic(topic), MessageType::Normal).await?;
    }
    c.join(Member::default()).await?;
    let sent = c.append(0, 3).await?;
    let messages = c.expect_pulled(Pull { remoting: true, batch: 32, ..Pull::default() }).await?;
    outlive_segments(c).await?;
    // This waits for a leader, without which the outcome of a send-back is unknown.
    c.expect_bounds(0).await?;
    send_back_once(c, &messages[0], 1, 16).await?;
    send_back_once(c, &messages[1], -1, 16).await?;
    c.interlude().await;
    same("retries", &mids(&retries(c, 0..1, 1).await?)[..], &sent[..1])?;
    c.expect_dead_letters(&sent[1..2]).await?;
    expect_kept(&mut idle).await
}

/// A kept delivery becomes a dead letter. It is redriven together with a dead letter that is kept itself.
pub(super) async fn kept_dead_letters(c: &mut Actor) -> Step {
    let mut idle = create(c, MessageType::Normal).await?;
    keep(&mut c.fork_topic(format!("%DLQ%{}", c.group)), MessageType::Normal).await?;
    let sent = c.append(0, 2).await?;
    let held = c.expect_received(&Receive::default(), &sent).await?;
    for (count, seen) in (1..).zip(&held) {
        c.change_invisible(seen.mid(), &seen.handle, Duration::ZERO).await?;
        c.expect_dead_letters(&mids(&held[..count])).await?;
        if count == 1 {
            outlive_segments(c).await?;
            expect_kept(&mut idle).await?;
        }
    }
    c.redrive(None, false).await?;
    c.consume(&sent).await
}

/// A reset delivers kept messages again.
pub(super) async fn kept_resets(c: &mut Actor) -> Step {
    let mut idle = create(c, MessageType::Normal).await?;
    let sent = c.append(0, 6).await?;
    c.consume(&sent).await?;
    outlive_segments(c).await?;
    expect_kept(&mut idle).await?;
    let to = c.random.random_range(0..sent.len());
    c.reset(0, to as u64).await?;
    c.consume(&sent[to..]).await?;
    same("messages skipped by a reset", c.progress().await?.skipped.unwrap_or_default(), Default::default())
}

/// A deleted topic takes its kept messages along, but not those of another. A deleted consumer group takes none.
pub(super) async fn kept_deletions(c: &mut Actor) -> Step {
    let mut idle = create(c, MessageType::Normal).await?;
    let mut doomed = c.fork_topic(format!("{}-doomed", c.topic)).fork_group("doomed");
    // A late copy of a send could reach the next topic of this name.
    doomed.never_retries = true;
    create(&mut doomed, MessageType::Normal).await?;
    // Enough that their kept file is often rewritten without them.
    doomed.append(0, 60).await?;
    doomed.never_retries = false;
    let sent = c.append(0, 3).await?;
    c.consume(&sent).await?;
    outlive_segments(c).await?;
    expect_kept(&mut doomed).await?;
    doomed.delete_topic().await?;
    c.notes.lock().queues.retain(|(topic, ..), _| *topic != doomed.topic);
    create(&mut doomed, MessageType::Normal).await?;
    doomed.append(0, 2).await?;
    c.delete_group().await?;
    c.put_group(PutSubscriptionGroupRequest::default()).await?;
    c.interlude().await;
    expect_kept(&mut doomed).await?;
    expect_kept(&mut idle).await?;
    c.consume(&sent).await
}
