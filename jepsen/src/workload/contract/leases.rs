//! Cases for the end of an invisible duration.

use std::time::{Duration, Instant};

use mq_protocol::cluster::explanation::State;
use mq_protocol::cluster::{ExponentialPolicy, PutSubscriptionGroupRequest};
use mq_protocol::v2::{self, ClientType, MessageType};

use super::model::mids;
use crate::rpc::wire::Seen;
use crate::workload::actor::{Actor, HOLD, Receive, Retry, Step, Stop, require, same};

/// Clocks of different machines run at slightly different speeds.
const SLACK: Duration = Duration::from_millis(100);
/// The last value of a list repeats, and an exponential backoff stops at its maximum.
const BACKOFF_MS: [u64; 3] = [1_000, 2_500, 2_500];

/// Waits for the next delivery of a message, which must not come before `earliest` nor take much longer than `wait`.
async fn redelivery(
    c: &mut Actor,
    receive: &Receive,
    previous: &Seen,
    earliest: Instant,
    wait: Duration,
) -> Step<Seen> {
    let receive = Receive { poll: Duration::from_millis(700), ..receive.clone() };
    c.expect_within(wait);
    let mut messages = match c.receive_some(&receive, previous.mid()).await {
        Err(Stop::Violation("late", text)) if c.may_have_lost_deliveries => {
            c.progressed();
            let found = c.explain(previous.mid()).await?;
            let was_delivered =
                found.attempt > Some(previous.attempt) || found.state() == State::DeadLettered;
            return Err(if was_delivered { Stop::Abandoned(text) } else { Stop::Violation("late", text) });
        }
        messages => messages?,
    };
    let early = earliest.saturating_duration_since(Instant::now());
    same("redelivered messages", mids(&messages), vec![previous.mid().to_owned()])?;
    require!(early < SLACK, "lease-overlap", "{} was redelivered {early:?} early", previous.mid());
    if !c.may_have_lost_deliveries {
        same("attempt of a redelivery", messages[0].attempt, previous.attempt + 1)?;
    }
    Ok(messages.remove(0))
}

/// Abandons a case that was too slow to use a handle which is valid until `expiry`.
fn in_time<T>(result: Step<T>, expiry: Instant) -> Step<T> {
    if Instant::now() + SLACK > expiry { Err(Stop::Abandoned("a delivery expired".into())) } else { result }
}

/// A changed invisible duration replaces the old one, and the expiry of the last attempt makes a dead letter.
pub(super) async fn expiry(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    c.put_group(PutSubscriptionGroupRequest { max_attempts: Some(2), ..Default::default() }).await?;
    let (sent, invisible) = (c.append(0, 2).await?, c.context.settings.invisible);
    let (short, expiry) =
        (Receive { invisible: Some(invisible), ..Receive::default() }, Instant::now() + invisible);
    let first = in_time(c.expect_received(&short, &sent).await, expiry)?;
    let handle = in_time(c.change_invisible(first[0].mid(), &first[0].handle, HOLD).await, expiry)?;
    let (changed, began) = (Duration::from_millis(c.pick(&[900, 2_800, 5_900])), Instant::now());
    in_time(c.change_invisible(first[1].mid(), &first[1].handle, changed).await, expiry)?;
    redelivery(c, &short, &first[1], began + changed, changed).await?;
    if !c.dead_letters().await?.is_empty() {
        require!(
            began.elapsed() + SLACK > changed + invisible,
            "dlq-early",
            "{} died during its last attempt",
            first[1].mid()
        );
    }
    c.interlude().await;
    c.expect_dead_letters(&mids(&first[1..])).await?;
    c.consume(&[]).await?;
    c.ack_all(&[Seen { handle, ..first[0].clone() }]).await
}

/// An invisible duration ends on time although faults pass.
pub(super) async fn lasting_leases(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let (sent, invisible) =
        (c.append(0, 1).await?, c.context.settings.invisible + Duration::from_millis(600));
    let receive =
        Receive { invisible: Some(invisible), poll: Duration::from_millis(300), ..Receive::default() };
    let (mut began, mut attempt) = (Instant::now(), 0);
    // One delivery follows another, so that a lease is running at every fault.
    loop {
        let polled = Instant::now();
        let messages = match c.receive(&receive).await {
            Err(Stop::Abandoned(_)) => Vec::new(),
            messages => messages?,
        };
        if let Some(seen) = messages.first() {
            require!(
                attempt == 0 || began.elapsed() + SLACK > invisible,
                "lease-overlap",
                "{} was redelivered early",
                sent[0]
            );
            require!(seen.attempt > attempt, "attempt", "attempt {} followed {attempt}", seen.attempt);
            (began, attempt) = (polled, seen.attempt);
        } else {
            let Err(late) = c.wait(format!("the redelivery of {}", sent[0])).await else { continue };
            c.progressed();
            // A response may have been lost.
            let current = c.explain(&sent[0]).await?.attempt.unwrap_or(attempt);
            if current == std::mem::replace(&mut attempt, current) {
                return Err(late);
            }
        }
        if attempt >= if c.context.cluster.timeline.expects_faults() { 12 } else { 2 } {
            return Ok(());
        }
        c.progressed();
        c.expect_within(invisible);
    }
}

/// A push consumer reads its assigned queue, waits for the group's backoff, and keeps a delivery while it is alive.
pub(super) async fn renewal(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 2).await?;
    let exponential =
        c.coin().then_some(ExponentialPolicy { initial_ms: 1_000, max_ms: 2_500, multiplier_percent: 250 });
    let retry_pauses_ms = BACKOFF_MS[..if exponential.is_some() { 0 } else { 2 }].into();
    c.put_group(PutSubscriptionGroupRequest { retry_pauses_ms, exponential, ..Default::default() }).await?;
    let (sent, others) = (c.append(1, 1).await?, c.append(0, 1).await?);
    let (push, mut began) =
        (Receive { invisible: None, queue: Some(1), ..Receive::default() }, Instant::now());
    let renewed = Duration::from_millis(c.context.setting("consume.renewed_invisible_ms").unwrap_or(30_000));
    let before = c.conditions().await;
    let mut held = in_time(c.expect_received(&push, &sent).await, began + renewed)?.remove(0);
    for backoff in BACKOFF_MS.map(Duration::from_millis).into_iter().take(c.pick(&[0, 3])) {
        let nacked = Instant::now();
        in_time(c.change_invisible(held.mid(), &held.handle, Duration::ZERO).await, began + renewed)?;
        began = nacked + backoff;
        held = redelivery(c, &push, &held, began, backoff).await?;
    }
    // Another client's end must not release the delivery.
    let mut other = c.fork();
    in_time(other.consume(&others).await, began + renewed)?;
    terminate(&mut other).await?;
    let (mut heard, mut was_silent) = (began, false);
    while began.elapsed() < renewed + Duration::from_secs(2) {
        heartbeat(c).await?;
        let taken =
            other.receive(&Receive { poll: Duration::from_millis(500), ..Receive::default() }).await?;
        was_silent |= std::mem::replace(&mut heard, Instant::now()).elapsed() > renewed / 4;
        if !taken.is_empty() {
            let may_expire =
                began.elapsed() + SLACK > renewed && (was_silent || !c.is_undisturbed(before).await);
            require!(may_expire, "lease-overlap", "{} was taken from a live push consumer", held.mid());
            return Err(Stop::Abandoned("a fault kept a delivery from being renewed".into()));
        }
    }
    if c.coin() {
        terminate(c).await?;
    }
    c.reconnect();
    redelivery(&mut other, &Receive::default(), &held, began, 3 * renewed).await.map(drop)
}

/// Renewal ends at the configured limit, although the push consumer is alive.
pub(super) async fn renewal_limit(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    let (sent, mut other) = (c.append(0, 1).await?, c.fork());
    let held = c.receive_some(&Receive { invisible: None, ..Receive::default() }, &sent[0]).await?.remove(0);
    other.may_have_lost_deliveries = c.may_have_lost_deliveries;
    let setting = |key| Duration::from_millis(c.context.setting(key).unwrap_or_default());
    let (wait, receive) =
        (setting("consume.renew_ms_max") + setting("consume.renew_step_ms"), Receive::default());
    let heartbeats = async {
        loop {
            heartbeat(c).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        failed = heartbeats => failed,
        again = redelivery(&mut other, &receive, &held, Instant::now(), wait) => again.map(drop),
    }
}

async fn heartbeat(c: &mut Actor) -> Step {
    let request =
        v2::HeartbeatRequest { group: c.resource(&c.group), client_type: ClientType::PushConsumer.into() };
    c.rpc("Heartbeat", Retry::Safe, request).await
}

async fn terminate(c: &mut Actor) -> Step {
    let request = v2::NotifyClientTerminationRequest { group: c.resource(&c.group) };
    c.rpc("NotifyClientTermination", Retry::Safe, request).await
}
