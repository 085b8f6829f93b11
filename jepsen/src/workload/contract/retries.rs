//! Cases for the retries and dead letters of remoting consumers.

use std::time::{Duration, Instant};

use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::v2::MessageType;
use mq_remoting::version;
use mq_runtime::clock::SystemClock;
use rand::Rng;

use super::model::mids;
use crate::rpc::wire::{Draft, Seen, Timing};
use crate::workload::actor::{Actor, Member, Pull, Retry, Sender, Step, Stop, require, same};

/// The broker measures a delay from the due time that it last sampled.
const SLACK: Duration = Duration::from_millis(500);

/// Reads a range of the group's retry queue, whose first message is due within `seconds`.
pub(super) async fn retries(c: &mut Actor, offsets: std::ops::Range<u64>, seconds: u64) -> Step<Vec<Seen>> {
    let pull = Pull {
        remoting: true,
        offset: offsets.start,
        batch: 32,
        poll: Duration::from_secs(1),
        ..Pull::default()
    };
    let mut reader = c.fork_topic(c.retry_topic());
    reader.expect_within(Duration::from_secs(seconds));
    let messages = reader.read(pull, offsets.end).await?;
    messages.iter().try_for_each(|seen| same("origin of a retry", seen.origin.as_ref(), Some(&c.topic)))?;
    Ok(messages)
}

/// A broker that repeats a send-back at a new leader schedules a second retry if the first is already due.
pub(super) async fn send_back_once(c: &mut Actor, seen: &Seen, level: i32, retries_max: i32) -> Step {
    c.pauses_after = None;
    let began = Instant::now();
    c.send_back(seen, level, retries_max).await?;
    if began.elapsed() > SLACK {
        Err(Stop::Abandoned("a send-back may have been repeated".into()))
    } else {
        Ok(())
    }
}

/// A message that is sent back returns to its group alone, after its delay, until its retries are used up.
pub(super) async fn send_backs(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    // The request's limit overrides that of the group.
    let (retries_max, in_request) = (c.pick(&[1, 2]), c.coin());
    let (max_attempts, limit) = if in_request { (17, retries_max as i32) } else { (retries_max + 1, -1) };
    c.put_group(PutSubscriptionGroupRequest { max_attempts: Some(max_attempts), ..Default::default() })
        .await?;
    let (mut first, is_pointer) = (c.draft(), c.coin());
    if is_pointer {
        c.store_committed(0, &mut first).await?;
    }
    c.append(0, 3 - usize::from(is_pointer)).await?;
    let (sent, mut other) = (c.stored(0), c.fork_group("other"));
    c.join(Member::default()).await?;
    other.join(Member::default()).await?;
    let pull = Pull { remoting: true, batch: 32, ..Pull::default() };
    let messages = c.expect_pulled(pull).await?;
    for seen in &messages[..2] {
        send_back_once(&mut other, seen, 1, 16).await?;
    }
    send_back_once(c, &messages[2], -1, limit).await?;
    let mut failing = messages[0].clone();
    for retry in 0..retries_max {
        let (level, seconds) = if retry == 0 { c.pick(&[(0, 10), (1, 1), (2, 5)]) } else { (1, 1) };
        let due = Instant::now() + Duration::from_secs(seconds);
        send_back_once(c, &failing, level, limit).await?;
        // A repetition changes nothing while the retry is scheduled.
        if seconds > 1 {
            send_back_once(c, &failing, level, limit).await?;
        }
        let mut returned = retries(c, retry.into()..u64::from(retry) + 1, seconds).await?;
        require!(
            Instant::now() + SLACK > due,
            "early",
            "the retry of {} came before {seconds} s",
            failing.mid()
        );
        same("retries", &mids(&returned)[..], &sent[..1])?;
        failing = returned.remove(0);
        same("reconsume times", failing.attempt - 1, retry + 1)?;
        c.reconnect();
    }
    send_back_once(c, &failing, 0, limit).await?;
    c.interlude().await;
    c.expect_dead_letters(&[sent[2].clone(), sent[0].clone()]).await?;
    same("retries of another group", &mids(&retries(&mut other, 0..2, 1).await?)[..], &sent[..2])?;
    same("end of the retry queue", c.fork_topic(c.retry_topic()).end(0).await?, retries_max.into())?;
    c.redrive(Some(sent[0].clone()), false).await?;
    let redriven = c.read(Pull { offset: 3, ..pull }, 4).await?;
    same(
        "redriven messages",
        Vec::from_iter(redriven.iter().map(|seen| (seen.mid(), seen.attempt))),
        vec![(&sent[0], 1)],
    )?;
    same("messages of another group", mids(&other.read(pull, 4).await?), sent)
}

/// An orderly consumer sends its own copy to the retry topic. Past the limit, that becomes a dead letter at once.
pub(super) async fn orderly_retries(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    c.join(Member::default()).await?;
    let (limit, mut sent) = (c.pick(&[1, 16]), Vec::new());
    // From RocketMQ 5 on, the count includes the retry that the consumer asks for.
    let last = limit + u32::from(c.dialect.version >= version::V5_0_0);
    for (reconsume_times, level) in [(last - 1, 1), (last, 18)] {
        let (mut draft, short) = (Draft { timing: Timing::Level(level), ..c.draft() }, c.coin());
        c.notes.lock().sent.insert(draft.mid.clone(), draft.clone());
        sent.push(draft.mid.clone());
        draft.properties.insert("RETRY_TOPIC".into(), c.topic.clone());
        let [times, max] = if short { ["j", "l"] } else { ["reconsumeTimes", "maxReconsumeTimes"] };
        let request = Draft::to_remoting(&[draft], &c.retry_topic(), 0, short)
            .with(times, reconsume_times)
            .with(max, limit);
        c.remoting(Retry::Unsafe, request, &[]).await?;
    }
    c.interlude().await;
    let returned = retries(c, 0..1, 1).await?;
    same(
        "retries",
        Vec::from_iter(returned.iter().map(|seen| (seen.mid(), seen.attempt))),
        vec![(&sent[0], last)],
    )?;
    c.expect_dead_letters(&sent[1..]).await
}

/// Requires that a message which was scheduled since `began` is due after the delay of `level`.
async fn expect_level(c: &mut Actor, mid: &str, level: usize, began: u64) -> Step {
    const SECONDS: [u64; 18] =
        [1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1_200, 1_800, 3_600, 7_200];
    let (delay, due) =
        (1_000 * SECONDS[level.min(SECONDS.len()) - 1], c.explain(mid).await?.until.unwrap_or(0));
    let expected = began + delay - 2_000..SystemClock::wall_now_ms() + delay + 2_000;
    if SystemClock::wall_now_ms() > expected.start {
        return Err(Stop::Abandoned("a delay has passed".into()));
    }
    require!(
        expected.contains(&due),
        "wrong-result",
        "{mid} has level {level} and is due at {due}, not in {expected:?}"
    );
    Ok(())
}

/// The delay levels that are too long to wait for, of a send and of a second retry.
pub(super) async fn delay_levels(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    // This comes first, because a delayed message can enter the queue during a long fault.
    c.append(0, 1).await?;
    for level in [c.random.random_range(4..18), c.pick(&[18, 19])] {
        let (mut draft, began) =
            (Draft { timing: Timing::Level(level as u64), ..c.draft() }, SystemClock::wall_now_ms());
        c.hold(Sender::Remoting, 0, &mut draft).await?;
        expect_level(c, &draft.mid, level, began).await?;
    }
    c.join(Member::default()).await?;
    let pull = Pull { remoting: true, batch: 1, ..Pull::default() };
    let first = c.read(pull, 1).await?.remove(0);
    send_back_once(c, &first, 1, 16).await?;
    let (second, began) = (retries(c, 0..1, 1).await?.remove(0), SystemClock::wall_now_ms());
    send_back_once(c, &second, 0, 16).await?;
    c.interlude().await;
    expect_level(c, second.mid(), 4, began).await
}
