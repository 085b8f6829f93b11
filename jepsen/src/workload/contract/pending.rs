//! Cases for `docs/guides/delay.md` and `docs/guides/transactions.md`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mq_protocol::cluster::explanation::State;
use mq_protocol::v2::{self, MessageType, TransactionResolution};
use mq_remoting::{Frame, request};
use mq_runtime::clock::SystemClock;
use rand::Rng;
use rand::seq::SliceRandom as _;

use crate::rpc::pending::CheckStream;
use crate::rpc::wire::producer::{end_request, heartbeat};
use crate::rpc::wire::{Draft, Seen, Timing};
use crate::rpc::{Session, Target};
use crate::workload::actor::{
    Actor, FILTERS, Pull, Receipt, Retry, Sender, Step, Stop, rejected, require, same,
};

/// A transaction that is not checked during a run.
pub(super) const UNCHECKED: Timing = Timing::Half(Some(3_600));
/// A relative delay starts at the due time that the broker last sampled.
const SLACK_MS: u64 = 300;
/// A leader does not count a check that another broker takes this long to pass on.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);
const ENDED: i32 = 40_008;

/// Sends a delayed message. Returns it with its receipt, and the earliest time at which it may be visible.
pub(super) async fn delay(c: &mut Actor, queue: u32, ms: u64) -> Step<(Draft, Receipt, u64)> {
    let (sender, due) = (c.sender(1, false), SystemClock::wall_now_ms() + ms);
    let mut timings = vec![Timing::AtMs(due)];
    if sender == Sender::Remoting {
        timings.extend([Timing::AfterMs(ms), Timing::AfterSeconds(ms.div_ceil(1_000))]);
        timings.extend(
            (1..)
                .zip([1_000, 5_000])
                .filter(|(_, level)| *level == ms)
                .map(|(level, _)| Timing::Level(level)),
        );
    }
    let mut draft = Draft { timing: c.pick(&timings), ..c.draft() };
    let earliest = if draft.timing == timings[0] { due } else { due - SLACK_MS };
    let receipt = c.hold(sender, queue, &mut draft).await?;
    if sender != Sender::Remoting && ms > 0 {
        c.hold(sender, queue, &mut draft).await?;
    }
    Ok((draft, receipt, earliest))
}

async fn recall(c: &mut Actor, receipt: &Receipt) -> Step<String> {
    if receipt.physical_offset.is_some() {
        let request = c.request(request::RECALL_MESSAGE, 0).with("recallHandle", &receipt.handle);
        return Ok(c.remoting(Retry::Unsafe, request, &[]).await?.text("msgId")?.to_owned());
    }
    let request =
        v2::RecallMessageRequest { topic: c.resource(&c.topic), recall_handle: receipt.handle.clone() };
    Ok(c.rpc::<v2::RecallMessageResponse>("RecallMessage", Retry::Unsafe, request).await?.message_id)
}

/// Each form of delay makes a message visible once, in its queue and not early, unless it is recalled.
pub(super) async fn delays(c: &mut Actor) -> Step {
    c.create(MessageType::Delay, 2).await?;
    let (distant, distant_receipt, _) = delay(c, 1, 3_000_000).await?;
    let (recalled, receipt, due) = delay(c, 1, 4_000).await?;
    let result = recall(c, &receipt).await;
    if SystemClock::wall_now_ms() >= due {
        return Err(Stop::Abandoned("a recall came too late".into()));
    }
    same("recalled message", result?, recalled.mid)?;
    let mut pending = BTreeMap::new();
    for ms in [c.pick(&[5_000, 5_000, 12_000]), c.random.random_range(1..5_000), 1_000, 0] {
        let (draft, receipt, earliest) = delay(c, 1, ms).await?;
        pending
            .insert(draft.mid, (receipt, earliest, SystemClock::wall_now_ms() + ms.next_multiple_of(1_000)));
    }
    // Messages of one log entry, in any order of their due times. One is due before those of other cases.
    let mut times = [c.random.random_range(50..400), 2_000, 3_000].map(|ms| SystemClock::wall_now_ms() + ms);
    times.shuffle(&mut c.random);
    let (sender, mut batch) = (
        Sender::Native(c.sequence(times.len())),
        times.map(|due| Draft { timing: Timing::AtMs(due), ..c.draft() }),
    );
    let receipts = c.send(sender, 1, &mut batch).await?;
    for ((draft, receipt), due) in batch.into_iter().zip(receipts).zip(times) {
        pending.insert(draft.mid.clone(), (receipt, due, due));
        c.notes.lock().sent.insert(draft.mid.clone(), draft);
    }
    let mut pull = Pull { poll: Duration::from_secs(1), ..c.any_pull(1) };
    while let Some(next) = pending.values().map(|(.., latest)| *latest).min() {
        c.expect_within(Duration::from_millis(next.saturating_sub(SystemClock::wall_now_ms())));
        for seen in c.read(pull, pull.offset + 1).await? {
            let Some((receipt, earliest, _)) = pending.remove(seen.mid()) else {
                return Err(Stop::Violation(
                    "unexpected-delivery",
                    format!("{} is recalled, not due or visible twice", seen.mid()),
                ));
            };
            let early = earliest.saturating_sub(SystemClock::wall_now_ms());
            require!(early == 0, "early", "{} was visible {early} ms early", seen.mid());
            pull.offset = c.enqueue(1, &c.sent(seen.mid())) + 1;
            if pending.is_empty() && receipt.physical_offset.is_none() && !receipt.handle.is_empty() {
                rejected("the recall of a visible message", recall(c, &receipt).await, &[40_400])?;
            }
        }
    }
    c.interlude().await;
    same("recalled message", recall(c, &distant_receipt).await?, distant.mid)?;
    expect_filtered(c, 1).await
}

/// A message that enters its queue through a pointer keeps its tag and properties for filters.
async fn expect_filtered(c: &mut Actor, queue: u32) -> Step {
    c.expect_queue(queue).await?;
    for filter in &FILTERS[2..5] {
        let pull = Pull { filter: *filter, ..c.any_pull(queue) };
        c.expect_pulled(pull).await?;
    }
    Ok(())
}

/// Ends a transaction over the protocol of its send.
pub(super) async fn end(c: &mut Actor, mid: &str, receipt: &Receipt, commit: bool) -> Step {
    if let Some(physical) = receipt.physical_offset {
        return c
            .remoting(Retry::Safe, end_request(&c.topic, (receipt.offset, physical), Some(commit)), &[])
            .await
            .map(drop);
    }
    let request = v2::EndTransactionRequest {
        topic: c.resource(&c.topic),
        message_id: mid.to_owned(),
        transaction_id: receipt.handle.clone(),
        resolution: if commit { TransactionResolution::Commit } else { TransactionResolution::Rollback }
            .into(),
        ..Default::default()
    };
    c.rpc("EndTransaction", Retry::Safe, request).await
}

/// A half message is invisible until its commit, and its first outcome is final.
pub(super) async fn transactions(c: &mut Actor) -> Step {
    c.create(MessageType::Transaction, 2).await?;
    // Concurrent sends share a log entry.
    let sends = Vec::from_iter((0..5).map(|_| c.fork())).into_iter().map(|mut c| async move {
        let (sender, mut draft) = (c.sender(1, false), Draft { timing: UNCHECKED, ..c.draft() });
        let mut receipt = c.hold(sender, 1, &mut draft).await?;
        if let Some(physical) = receipt.physical_offset {
            c.remoting(Retry::Safe, end_request(&c.topic, (receipt.offset, physical), None), &[]).await?;
            // The same message again is a new transaction.
            if c.coin() {
                end(&mut c, &draft.mid, &receipt, false).await?;
                receipt = c.hold(sender, 1, &mut draft).await?;
            }
        } else {
            same("result of a retry", &c.hold(sender, 1, &mut draft).await?, &receipt)?;
            let undecided = v2::EndTransactionRequest {
                topic: c.resource(&c.topic),
                message_id: draft.mid.clone(),
                transaction_id: receipt.handle.clone(),
                ..Default::default()
            };
            c.rpc::<()>("EndTransaction", Retry::Safe, undecided).await?;
        }
        Step::Ok((draft, receipt, c.pick(&[true, true, false])))
    });
    let halves = futures::future::try_join_all(Vec::from_iter(sends)).await?;
    c.interlude().await;
    c.expect_bounds(1).await?;
    for (draft, receipt, commit) in &halves {
        // Both requests can share a log entry.
        let [mut first, mut second] = [c.fork(), c.fork()];
        tokio::try_join!(
            end(&mut first, &draft.mid, receipt, *commit),
            end(&mut second, &draft.mid, receipt, *commit)
        )?;
        if *commit {
            c.enqueue(1, draft);
        }
    }
    c.interlude().await;
    for (draft, receipt, commit) in &halves {
        match end(c, &draft.mid, receipt, !commit).await {
            result if receipt.physical_offset.is_some() => result?,
            result => rejected("the opposite outcome", result, &[ENDED])?,
        }
        end(c, &draft.mid, receipt, *commit).await?;
    }
    expect_filtered(c, 1).await
}

/// Returns the message id and the receipt in a check, if one arrives shortly.
async fn next_check(
    c: &mut Actor,
    remoting: bool,
    stream: &mut Option<CheckStream>,
) -> Step<Option<(String, Receipt)>> {
    let pushed = if remoting {
        c.link().greeting = Some(heartbeat(&c.id, &c.topic));
        c.link().pushed(request::CHECK_TRANSACTION_STATE, Duration::from_millis(300)).await
    } else {
        let target = Target::new(&c.topic, &c.context.cluster);
        let open = async { Session::connect(c.address(), &c.id, &target).await?.open_check_stream().await };
        let next = match stream {
            Some(stream) => stream.next().await,
            None => open.await.map(|opened| stream.replace(opened).and(None)),
        };
        if let Ok(Some(check)) = next {
            return Ok(Some((
                check.mid,
                Receipt { offset: 0, handle: check.transaction_id, physical_offset: None },
            )));
        }
        next.map(|_| None::<Frame>)
    };
    if pushed.is_err() {
        *stream = None;
        c.reconnect();
    }
    let Ok(Some(check)) = pushed else { return Ok(None) };
    let halves = Seen::from_remoting(&check.body, c.dialect).unwrap_or_default();
    same("messages in a check", halves.len(), 1)?;
    c.verify(&halves)?;
    let (offset, physical_offset) =
        (check.number("tranStateTableOffset")?, Some(check.number("commitLogOffset")?));
    Ok(Some((halves[0].mid().to_owned(), Receipt { offset, handle: String::new(), physical_offset })))
}

/// Returns whether a transaction is open. If so, the broker must have counted at most `checks_max` checks.
async fn is_open(c: &mut Actor, mid: &str, checks_max: u64) -> Step<bool> {
    let explanation = c.explain(mid).await?;
    let (open, reason) = (explanation.state() == State::TransactionOpen, explanation.reason);
    let is_within = (0..=checks_max).any(|count| reason.contains(&format!("producer: {count};")));
    require!(!open || is_within, "over-limit", "{mid} may have {checks_max} checks: {reason}");
    Ok(open)
}

/// Another producer is asked about an open transaction, not early and at most as often as configured. Checks count only
/// while there is a producer.
pub(super) async fn transaction_checks(c: &mut Actor) -> Step {
    c.create(MessageType::Transaction, 1).await?;
    let setting = |key| c.context.setting(&format!("limits.transaction_{key}")).unwrap_or_default();
    let (checks_max, after) = (setting("checks_max"), Duration::from_millis(setting("check_after_ms")));
    let lifetime = Duration::from_millis(setting("check_interval_ms") * (checks_max - 1));
    let sender = if c.sender(0, true) == Sender::Remoting { Sender::Remoting } else { Sender::Official };
    let [mut resolved, mut ignored] =
        [Some(3), None].map(|seconds| Draft { timing: Timing::Half(seconds), ..c.draft() });
    let (mut producer, began) = (c.fork(), Instant::now());
    producer.hold(sender, 0, &mut resolved).await?;
    let receipt = producer.hold(sender, 0, &mut ignored).await?;
    drop(producer);
    let absence = c.pick(&[Duration::ZERO, Duration::ZERO, 2 * lifetime]);
    tokio::time::sleep(absence).await;
    let (mut stream, mut checks, before) = (None, 0, c.conditions().await);
    let (mut polled, mut slow_polls) = (Instant::now(), 0);
    // Each loop ends with a decision or an expiry. A check that a fault loses still counts.
    for draft in [&ignored, &resolved] {
        while is_open(c, &draft.mid, checks_max).await? {
            while let Some((mid, named)) = next_check(c, sender == Sender::Remoting, &mut stream).await? {
                let least = if mid == resolved.mid { Duration::from_secs(3) } else { after };
                require!(
                    began.elapsed() + Duration::from_millis(SLACK_MS) > least,
                    "early",
                    "{mid} was checked before {least:?}"
                );
                checks += u64::from(mid == ignored.mid);
                match if mid == resolved.mid { end(c, &mid, &named, true).await } else { Ok(()) } {
                    Err(Stop::Rejected(ENDED, _)) if began.elapsed() > absence + lifetime => {}
                    result => result?,
                }
                let is_lost = mid == resolved.mid && is_open(c, &mid, checks_max).await?;
                require!(!is_lost, "lost", "{mid} is still open after the commit that a check asked for");
            }
            c.wait(format!("the end of transaction {}", draft.mid)).await?;
            slow_polls +=
                u64::from(std::mem::replace(&mut polled, Instant::now()).elapsed() >= RELAY_TIMEOUT);
        }
        require!(
            began.elapsed() > absence + lifetime / 2,
            "lost",
            "{} ended before its checks were used up",
            draft.mid
        );
    }
    c.unless_rewound()?;
    let is_exact = c.is_undisturbed(before).await;
    let limit = checks_max + slow_polls.min(checks_max / 2);
    // A leader sends a check before it replicates the count.
    require!(checks <= limit || !is_exact, "over-limit", "{checks} checks; the limit is {limit}");
    require!(checks > 0 || !is_exact, "unchecked", "{} expired without a check", ignored.mid);
    if is_exact || c.explain(&resolved.mid).await?.state() != State::TransactionExpired {
        c.enqueue(0, &resolved);
    }
    match end(c, &ignored.mid, &receipt, true).await {
        result if sender == Sender::Remoting => result?,
        result => rejected("the commit of an expired transaction", result, &[ENDED])?,
    }
    c.expect_queue(0).await.map(drop)
}

/// The producers of a transaction take turns with its checks, and those of another topic or producer group get none.
pub(super) async fn check_rotation(c: &mut Actor) -> Step {
    c.create(MessageType::Transaction, 1).await?;
    let (remoting, before) = (c.coin(), c.conditions().await);
    let mut producers =
        [c.fork(), c.fork(), c.fork_topic(c.context.settings.workload.topic())].map(|c| (c, None, 0));
    for (producer, stream, _) in &mut producers {
        producer.reconnect();
        next_check(producer, remoting, stream).await?;
    }
    let mut draft = Draft { timing: Timing::Half(None), ..c.draft() };
    producers[0].0.hold(if remoting { Sender::Remoting } else { Sender::Official }, 0, &mut draft).await?;
    while c.explain(&draft.mid).await?.state() == State::TransactionOpen {
        for (producer, stream, checks) in &mut producers {
            while next_check(producer, remoting, stream).await?.is_some() {
                *checks += 1;
            }
        }
        c.wait(format!("the expiry of transaction {}", draft.mid)).await?;
    }
    let [sender, other, stranger] = producers.map(|(.., checks)| checks);
    same("checks of a stranger", stranger, 0)?;
    require!(
        sender.min(other) > 0 || !c.is_undisturbed(before).await,
        "unchecked",
        "the sender got {sender} checks and another producer {other}"
    );
    Ok(())
}
