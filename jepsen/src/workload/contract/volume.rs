//! Cases with more messages than one scan, release, cache or file of the broker holds.

use std::time::Duration;

use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::v2::MessageType;
use mq_runtime::clock::SystemClock;
use rand::Rng;

use super::model::mids;
use crate::rpc::wire::{Draft, Timing};
use crate::workload::actor::{Actor, Pull, Receive, Sender, Step, Stop, require, same};

/// A scan or release takes 1,024 messages. A batch fits the smallest frame.
const BATCHES: u64 = 6;
const BATCH: u64 = 200;
/// Entries in a ConsumeQueue file, which is more than the cache of all queues holds.
const FILE_ENTRIES: u64 = 300_000;
const IN_FLIGHT_MAX: usize = 10_000;

fn numbered(numbers: std::ops::Range<u64>, template: &Draft) -> Vec<Draft> {
    numbers
        .map(|number| Draft {
            mid: format!("n{number}"),
            body: vec![1].into(),
            born_ms: 1,
            ..template.clone()
        })
        .collect()
}

/// Messages with the same due time all become visible once.
pub(super) async fn simultaneous_delays(c: &mut Actor) -> Step {
    c.create(MessageType::Delay, 1).await?;
    let template = Draft { timing: Timing::AtMs(SystemClock::wall_now_ms() + 8_000), ..Draft::default() };
    let mut drafts = numbered(0..BATCHES * BATCH, &template);
    for batch in drafts.chunks_mut(BATCH as usize) {
        c.send(Sender::Official, 0, batch).await?;
    }
    for draft in &drafts {
        c.enqueue(0, draft);
    }
    let (pull, mut found) =
        (Pull { batch: 256, poll: Duration::from_secs(1), ..Pull::default() }, Vec::new());
    while found.len() < drafts.len() {
        let offset = found.len() as u64;
        c.expect_within(Duration::from_secs(if offset == 0 { 8 } else { 0 }));
        found.extend(mids(&c.read(Pull { offset, ..pull }, offset + 1).await?));
    }
    found.sort_unstable();
    found.dedup();
    same("distinct delayed messages", found.len(), drafts.len())?;
    c.expect_bounds(0).await
}

/// A long backlog of one message group neither holds up another nor loses its order.
pub(super) async fn blocked_message_group(c: &mut Actor) -> Step {
    c.create(MessageType::Fifo, 1).await?;
    c.put_group(PutSubscriptionGroupRequest { ordered: Some(true), ..Default::default() }).await?;
    let mut drafts =
        numbered(0..BATCHES * BATCH, &Draft { message_group: Some("a".into()), ..Draft::default() });
    let others = [1_023, 1_024, 1_025, drafts.len() - 1];
    others.iter().for_each(|at| drafts[*at].message_group = Some(at.to_string()));
    for batch in drafts.chunks_mut(BATCH as usize) {
        c.store(Sender::Official, 0, batch).await?;
    }
    let first = Vec::from_iter([0].into_iter().chain(others).map(|at| drafts[at].mid.clone()));
    let mut held = c.expect_received(&Receive::default(), &first).await?;
    for next in 1..4 {
        c.interlude().await;
        c.ack_all(&held).await?;
        held = c.expect_received(&Receive::default(), &[drafts[next].mid.clone()]).await?;
        let lag = c.progress().await?.queues.first().map(|queue| queue.lag as usize);
        same("lag of waiting messages", lag, Some(drafts.len() - others.len() - next))?;
    }
    Ok(())
}

/// A queue continues in its second file, and a group has a limited number of its messages in flight.
pub(super) async fn deep_backlog(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let step = c.random.random_range(900..=1_024);
    for first in (0..FILE_ENTRIES + step).step_by(step as usize) {
        let receipts =
            c.send(Sender::Official, 0, &mut numbered(first..first + step, &Draft::default())).await?;
        same("first offset of a batch", receipts[0].offset, first)?;
        c.progressed();
    }
    for _ in 0..4 {
        for mut offset in [0, c.random.random_range(0..FILE_ENTRIES), FILE_ENTRIES - 5] {
            let (pull, end) = (c.any_pull(0), offset + 10);
            while offset < end {
                let pulled = c.pull(Pull { offset, max_bytes: None, ..pull }).await?;
                same(
                    "messages of a backlog",
                    mids(&pulled.messages),
                    (offset..pulled.next).map(|at| format!("n{at}")).collect(),
                )?;
                if std::mem::replace(&mut offset, pulled.next) == pulled.next {
                    c.wait(format!("offset {offset}")).await?;
                }
            }
        }
        c.interlude().await;
    }
    // An unknown outcome ends only this check, because the case is too large to repeat.
    fill_in_flight(&mut c.fork_group("receives")).await.or_else(Stop::ignore_abandoned)
}

async fn fill_in_flight(c: &mut Actor) -> Step {
    let (receive, mut held) = (Receive { batch: 1_024, ..Receive::default() }, 0);
    // At the limit, a receive is rejected as busy.
    while held < IN_FLIGHT_MAX && !c.may_have_lost_deliveries {
        let count = c.receive(&receive).await?.len();
        held += count;
        require!(
            held <= IN_FLIGHT_MAX,
            "over-limit",
            "{held} deliveries are in flight; the limit is {IN_FLIGHT_MAX}"
        );
        if count == 0 {
            c.wait(format!("more than {held} deliveries in flight")).await?;
        }
    }
    Ok(())
}
