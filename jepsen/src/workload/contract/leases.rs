//! Cases for the end of an invisible duration.

use std::time::{Duration, Instant};

use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::v2::{self, ClientType, MessageType};

use super::model::mids;
use crate::rpc::wire::Seen;
use crate::workload::actor::{Actor, HOLD, Receive, Retry, Step, Stop, require, same};

/// Clocks of different machines run at slightly different speeds.
const SLACK: Duration = Duration::from_millis(100);
const BACKOFF_MS: [u64; 2] = [1_000, 2_500];

/// Waits for the next delivery of a message, which must not come before `earliest`.
async fn redelivery(c: &mut Actor, receive: &Receive, previous: &Seen, earliest: Instant) -> Step<Seen> {
    let receive = Receive { poll: Duration::from_millis(700), ..receive.clone() };
    let mut messages = c.receive_some(&receive, previous.mid()).await?;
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
    redelivery(c, &short, &first[1], began + changed).await?;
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

/// A push consumer reads its assigned queue, waits for the group's backoff, and keeps a delivery while it is alive.
pub(super) async fn renewal(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 2).await?;
    c.put_group(PutSubscriptionGroupRequest { retry_pauses_ms: BACKOFF_MS.into(), ..Default::default() })
        .await?;
    let (sent, others) = (c.append(1, 1).await?, c.append(0, 1).await?);
    let (push, mut began) =
        (Receive { invisible: None, queue: Some(1), ..Receive::default() }, Instant::now());
    let renewed = Duration::from_millis(c.context.setting("consume.renewed_invisible_ms").unwrap_or(30_000));
    let before = c.conditions().await;
    let mut held = in_time(c.expect_received(&push, &sent).await, began + renewed)?.remove(0);
    for backoff in BACKOFF_MS.map(Duration::from_millis).into_iter().take(c.pick(&[0, 2])) {
        let nacked = Instant::now();
        in_time(c.change_invisible(held.mid(), &held.handle, Duration::ZERO).await, began + renewed)?;
        began = nacked + backoff;
        held = redelivery(c, &push, &held, began).await?;
    }
    // Another client's end must not release the delivery.
    let mut other = c.fork();
    in_time(other.consume(&others).await, began + renewed)?;
    terminate(&mut other).await?;
    let (mut heard, mut was_silent) = (began, false);
    while began.elapsed() < renewed + Duration::from_secs(2) {
        let heartbeat = v2::HeartbeatRequest {
            group: c.resource(&c.group),
            client_type: ClientType::PushConsumer.into(),
        };
        c.rpc::<()>("Heartbeat", Retry::Safe, heartbeat).await?;
        let taken =
            other.receive(&Receive { poll: Duration::from_millis(500), ..Receive::default() }).await?;
        was_silent |= std::mem::replace(&mut heard, Instant::now()).elapsed() > renewed / 4;
        if !taken.is_empty() {
            let may_expire =
                began.elapsed() + SLACK > renewed && (was_silent || !c.is_undisturbed(before).await);
            require!(may_expire, "lease-overlap", "{} was taken from a live push consumer", held.mid());
            return Ok(());
        }
    }
    if c.coin() {
        terminate(c).await?;
    }
    c.reconnect();
    redelivery(&mut other, &Receive::default(), &held, began).await.map(drop)
}

async fn terminate(c: &mut Actor) -> Step {
    let request = v2::NotifyClientTerminationRequest { group: c.resource(&c.group) };
    c.rpc("NotifyClientTermination", Retry::Safe, request).await
}
