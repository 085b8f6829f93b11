//! Cases for retention in `docs/operations/disks.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use mq_protocol::cluster::{PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::v2::{MessageType, QueryOffsetPolicy};
use mq_runtime::clock::SystemClock;

use super::pending::{UNCHECKED, delay, end};
use crate::rpc::wire::Draft;
use crate::workload::actor::{Actor, Member, Pull, Receive, Sender, Step, Stop, require, same};

/// Stores a message that nobody consumes, with or without a subscription.
pub(super) async fn drop_anchor(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    if c.coin() {
        c.consume(&[]).await?;
    }
    c.append(0, 1).await.map(drop)
}

/// Fills a part of a segment, as one step of a wait for retention.
pub(super) async fn fill(c: &mut Actor) -> Step {
    let size = c.context.setting("log.segment_size").map_or(50_000, |size| (size / 16).min(50_000)) as usize;
    let draft = Draft { body: vec![1; size].into(), codec: None, ..c.draft() };
    let sent = c.send(Sender::Official, 0, &mut [draft]).await;
    c.wait("retention").await?;
    tokio::time::sleep(c.context.retention().unwrap_or_default() / 10).await;
    sent.map(drop)
}

/// Writes to another topic until retention has deleted everything that was stored before.
async fn outlive_retention(c: &mut Actor) -> Step {
    let mut filler = c.fork_topic(format!("{}-filler", c.topic));
    filler.create(MessageType::Normal, 1).await?;
    while filler.search(0, QueryOffsetPolicy::Beginning, 0).await? == 0 {
        fill(&mut filler).await?;
    }
    Ok(())
}

/// Abandons the case if retention has deleted `offset`, on which `result` depends.
async fn unless_purged(c: &mut Actor, offset: u64, result: Step) -> Step {
    let is_purged = c.search(0, QueryOffsetPolicy::Beginning, 0).await? > offset;
    if is_purged { Err(Stop::Abandoned("retention overtook a consumer".into())) } else { result }
}

/// Reads the messages of `due`, each of which must be retained from the given time on.
async fn expect_retained(c: &mut Actor, mut due: BTreeMap<String, u64>) -> Step {
    let mut pull = Pull { remoting: true, poll: Duration::from_secs(1), ..c.any_pull(0) };
    while let Some(first) = due.values().min().copied() {
        let pulled = c.pull(pull).await?;
        if pulled.moved || pulled.next != pull.offset + pulled.messages.len() as u64 {
            let age = Duration::from_millis(SystemClock::wall_now_ms().saturating_sub(first));
            let is_purged = c.search(0, QueryOffsetPolicy::Beginning, 0).await? > pull.offset;
            require!(
                is_purged && Some(age) > c.context.retention(),
                "lost",
                "one of {due:?} was gone after {age:?}"
            );
            return Ok(());
        }
        c.verify(&pulled.messages)?;
        for seen in &pulled.messages {
            require!(due.remove(seen.mid()).is_some(), "unexpected-delivery", "{} was read", seen.mid());
        }
        pull.offset = pulled.next;
        c.wait(format!("the messages {due:?}")).await?;
    }
    Ok(())
}

/// Reads a message again and again, because its body must stay for as long as its queue entry does.
async fn expect_lasting(c: &mut Actor, due: BTreeMap<String, u64>) -> Step {
    let end = SystemClock::wall_now_ms() + 12_000;
    while c.search(0, QueryOffsetPolicy::Beginning, 0).await? == 0 && SystemClock::wall_now_ms() < end {
        expect_retained(c, due.clone()).await?;
    }
    Ok(())
}

/// Delayed messages, open transactions, dead letters and scheduled retries outlive the segments that they were written to.
pub(super) async fn pinned_messages(c: &mut Actor) -> Step {
    let [mut delayed, mut committed] =
        ["delay", "txn"].map(|suffix| c.fork_topic(format!("{}-{suffix}", c.topic)));
    c.pauses_after = None;
    let mut dying = c.fork_topic(format!("{}-dead", c.topic)).fork_group("dead");
    let delays = async {
        delayed.create(MessageType::Delay, 1).await?;
        let mut due = BTreeMap::new();
        for ms in [12_000, 18_000, 25_000] {
            let (draft, _, earliest) = delay(&mut delayed, 0, ms).await?;
            due.insert(draft.mid, earliest);
        }
        expect_retained(&mut delayed, due).await
    };
    let transaction = async {
        let c = &mut committed;
        c.create(MessageType::Transaction, 1).await?;
        let (sender, mut half) = (c.sender(1, true), Draft { timing: UNCHECKED, ..c.draft() });
        let receipt = c.hold(sender, 0, &mut half).await?;
        outlive_retention(c).await?;
        c.interlude().await;
        let due = BTreeMap::from([(half.mid.clone(), SystemClock::wall_now_ms())]);
        end(c, &half.mid, &receipt, true).await?;
        expect_lasting(c, due).await
    };
    let retry = async {
        c.create(MessageType::Normal, 1).await?;
        c.join(Member::default()).await?;
        c.append(0, 1).await?;
        let Some(seen) = c.pull(Pull { remoting: true, batch: 1, ..Pull::default() }).await?.messages.pop()
        else {
            return Err(Stop::Abandoned("a pull found nothing".into()));
        };
        let due = [(seen.mid().to_owned(), SystemClock::wall_now_ms() + 29_000)];
        if let Err(stop) = c.send_back(&seen, 4, 16).await {
            return unless_purged(c, 0, Err(stop)).await;
        }
        expect_retained(&mut c.fork_topic(c.retry_topic()), due.into()).await
    };
    let letter = async {
        let c = &mut dying;
        c.create(MessageType::Normal, 1).await?;
        c.put_group(PutSubscriptionGroupRequest { max_attempts: Some(1), ..Default::default() }).await?;
        c.append(0, 1).await?;
        let Some(seen) = c.receive(&Receive::default()).await?.pop() else {
            return Err(Stop::Abandoned("a receive found nothing".into()));
        };
        // The dead letter is in a later segment than its body.
        tokio::time::sleep(c.context.retention().unwrap_or_default() / 2).await;
        let due = BTreeMap::from([(seen.mid().to_owned(), SystemClock::wall_now_ms())]);
        let nacked = c.change_invisible(seen.mid(), &seen.handle, Duration::ZERO).await;
        while c.dead_letters().await?.is_empty() {
            unless_purged(c, 0, nacked.clone().map(drop)).await?;
            c.wait("a dead letter").await?;
        }
        expect_lasting(&mut c.fork_topic(format!("%DLQ%{}", c.group)), due).await
    };
    Stop::worst(<[Step; 4]>::from(tokio::join!(delays, transaction, retry, letter)))
}

/// Retention counts exactly the unacknowledged messages of each subscription, and its queues continue after them.
pub(super) async fn skipped_messages(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let mut stopped = c.fork_group("stopped");
    stopped.join(Member::default()).await?;
    stopped.reconnect();
    c.append(0, 6).await?;
    let held = c.receive(&Receive { batch: 4, ..Receive::default() }).await?;
    let acked = held.get(1..3).ok_or_else(|| Stop::Abandoned("a receive was incomplete".into()))?;
    let result = c.ack_all(acked).await;
    unless_purged(c, 0, result).await?;
    c.put_topic(PutTopicRequest { queues: Some(2), ..Default::default() }, Some(2)).await?;
    c.append(1, 3).await?;
    outlive_retention(c).await?;
    c.interlude().await;
    same("first offset of a purged queue", c.search(0, QueryOffsetPolicy::Beginning, 0).await?, 6)?;
    for (consumer, skipped) in [(&mut *c, 7), (&mut stopped, 9)] {
        let progress = consumer.progress().await?;
        let lag: u64 = progress.queues.iter().map(|queue| queue.lag).sum();
        same(
            "messages skipped by retention, and lag",
            (progress.skipped.unwrap_or_default().retention, lag),
            (skipped, 0),
        )?;
    }
    let (added, pull) = (c.append(0, 2).await?, c.any_pull(0));
    let resumed = async {
        same("start of a stopped consumer", stopped.start_offset(0).await?, 6)?;
        let pulled = stopped.pull(Pull { offset: 5, ..pull }).await?;
        if pulled.next != 5 {
            same("pull below the queue", (pulled.moved, pulled.next), (true, 6))?;
        }
        stopped.expect_pulled(Pull { offset: 6, ..pull }).await?;
        c.consume(&added).await
    };
    let result = resumed.await;
    unless_purged(c, 6, result).await
}
