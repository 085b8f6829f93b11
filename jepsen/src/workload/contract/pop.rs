//! Cases for POP over remoting.

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::v2::MessageType;
use mq_remoting::{Frame, request, response};
use serde_json::{Value, json};

use super::model::mids;
use crate::rpc::wire::pop::{field, pop_request, settle_request};
use crate::rpc::wire::{Dialect, Seen};
use crate::workload::actor::{Actor, FILTERS, HOLD, Member, Retry, Step, Stop, rejected, require, same};

/// A poll that ends this much early or late may have met an election.
const SLACK: Duration = Duration::from_millis(250);

fn unreadable(error: impl ToString) -> Stop {
    Stop::Violation("unexpected-response", error.to_string())
}

/// Creates the topic and the group. A binary header has no room for the request codes of POP.
async fn prepare(c: &mut Actor, queues: u32, ordered: bool) -> Step {
    c.dialect = Dialect::JAVA;
    c.create(MessageType::Normal, queues).await?;
    c.put_group(PutSubscriptionGroupRequest { ordered: Some(ordered), ..Default::default() }).await
}

fn any_pop(c: &mut Actor, batch: usize) -> Frame {
    let (invisible, poll) = (c.pick(&[HOLD / 2, HOLD]), Duration::from_millis(c.pick(&[400, 600])));
    pop_request(&c.group, &c.topic, batch, invisible, poll)
}

/// Sends one pop. An empty response that was disturbed may hide deliveries, and abandons the case.
async fn pop(c: &mut Actor, request: &Frame) -> Step<Vec<Seen>> {
    Ok(pop_with_rest(c, request).await?.0)
}

/// Pops until a response has messages or leaves the cursor in place. A slow commit of skipped messages can use up a
/// whole poll. `rest` is the number of messages after the cursor.
async fn pop_past_skipped(c: &mut Actor, request: &Frame, rest: &mut u64) -> Step<Vec<Seen>> {
    loop {
        let (messages, left) = pop_with_rest(c, request).await?;
        let has_advanced = left < std::mem::replace(rest, left);
        if !messages.is_empty() || !has_advanced {
            return Ok(messages);
        }
    }
}

/// Like [`pop`], and also returns the number of messages after the cursor.
async fn pop_with_rest(c: &mut Actor, request: &Frame) -> Step<(Vec<Seen>, u64)> {
    c.pauses_after = None;
    let (before, began) = (c.conditions().await, Instant::now());
    let empty = [response::POLLING_TIMEOUT, response::POLLING_FULL];
    let response = c.remoting(Retry::Unsafe, request.clone(), &empty).await?;
    let is_punctual = began.elapsed().abs_diff(Duration::from_millis(request.number("pollTime")?)) < SLACK;
    let is_empty = response.code != response::SUCCESS;
    if is_empty && !(response.remark.is_empty() && is_punctual && c.is_undisturbed(before).await) {
        return Err(Stop::Abandoned("a pop may have lost its deliveries".into()));
    }
    let messages = Seen::from_remoting(&response.body, c.dialect).map_err(unreadable)?;
    c.verify(&messages)?;
    Ok((messages, response.number("restNum")?))
}

async fn ack(c: &mut Actor, handle: &str) -> Step<Frame> {
    c.remoting(Retry::Safe, settle_request(&c.group, &c.topic, handle, None), &[]).await
}

/// Acknowledges a delivery in either form.
async fn any_ack(c: &mut Actor, seen: &Seen) -> Step<Frame> {
    if c.coin() {
        return ack(c, &seen.handle).await;
    }
    let (stamp, bit) = (field(&seen.handle, 3).parse::<u32>().map_err(unreadable)?, seen.offset.min(7));
    let bits = STANDARD.encode([1 << bit]);
    let acks = [
        json!({ "c": c.group, "t": c.topic, "q": seen.queue, "rq": stamp, "so": seen.offset - bit, "b": bits }),
    ];
    let body = json!({ "brokerName": c.broker_group(), "acks": acks });
    c.remoting(Retry::Safe, Frame::request(request::BATCH_ACK_MESSAGE).with_json(&body), &[]).await
}

/// Returns the new handle, as the Java client builds it.
async fn change(c: &mut Actor, seen: &Seen, invisible: Duration) -> Step<String> {
    let request = settle_request(&c.group, &c.topic, &seen.handle, Some(invisible));
    let changed = c.remoting(Retry::Unsafe, request, &[]).await?;
    let [time, invisible, stamp] = ["popTime", "invisibleTime", "reviveQid"].map(|name| changed.text(name));
    let (offset, broker_group) = (seen.offset, c.broker_group());
    Ok(format!("{offset} {} {} {} 0 {broker_group} {} {offset}", time?, invisible?, stamp?, seen.queue))
}

/// Pops select what their filter does, handles survive faults, and only the latest handle of a message is valid.
pub(super) async fn pops(c: &mut Actor) -> Step {
    prepare(c, 2, false).await?;
    let (filter, queue, batch) = (c.pick(&FILTERS), c.pick(&[0, 1]), c.pick(&[2, 32]));
    let request = any_pop(c, batch).with("exp", filter.expression).with("expType", filter.kind());
    let request = request.with("initMode", c.pick(&[0, 1])).with("queueId", c.pick(&[-1, i64::from(queue)]));
    let mut watch = Frame { code: request::NOTIFICATION, ..request.clone() };
    watch.fields.retain(|name, _| !["maxMsgNums", "invisibleTime", "initMode"].contains(&name.as_str()));
    same(
        "notification before a send",
        c.remoting(Retry::Safe, watch.clone(), &[]).await?.flag("hasMsg"),
        false,
    )?;
    let mut expected = c.append(queue, 8).await?;
    let mut rest = expected.len() as u64;
    expected.retain(|mid| (filter.selects)(&c.sent(mid)));
    while !expected.is_empty() && !c.remoting(Retry::Safe, watch.clone(), &[]).await?.flag("hasMsg") {
        c.wait("a notification").await?;
    }
    let mut messages = Vec::new();
    while messages.len() < expected.len() {
        let popped = pop_past_skipped(c, &request, &mut rest).await?;
        require!(
            (1..=batch).contains(&popped.len()),
            "wrong-result",
            "a pop of {batch} got {} messages",
            popped.len()
        );
        messages.extend(popped);
    }
    same("popped messages", mids(&messages), expected)?;
    c.interlude().await;
    for seen in messages {
        match c.pick(&[None, Some(HOLD), Some(Duration::ZERO)]) {
            None => drop(any_ack(c, &seen).await?),
            Some(Duration::ZERO) => {
                match change(c, &seen, Duration::ZERO).await {
                    Err(Stop::Rejected(response::NO_MESSAGE, reason)) => return Err(Stop::Abandoned(reason)),
                    result => result?,
                };
                let again = pop_past_skipped(c, &request, &mut rest).await?;
                let attempts = Vec::from_iter(again.iter().map(|seen| (seen.mid(), seen.attempt)));
                same("redelivery", attempts, vec![(seen.mid(), 2)])?;
                rejected("an ack of an earlier delivery", any_ack(c, &seen).await, &[response::NO_MESSAGE])?;
                any_ack(c, &again[0]).await?;
            }
            Some(invisible) => {
                let handle = change(c, &seen, invisible).await?;
                rejected("an ack with a replaced handle", any_ack(c, &seen).await, &[response::NO_MESSAGE])?;
                ack(c, &handle).await?;
            }
        }
    }
    c.interlude().await;
    same(
        "unacknowledged messages",
        c.progress().await?.queues.iter().map(|queue| queue.in_flight).sum(),
        0_u64,
    )?;
    same("messages after the acks", mids(&pop(c, &request).await?), Vec::new())
}

/// An ordered group gets a message after the ack of the previous one, and the same again for the same attempt id.
pub(super) async fn ordered_pops(c: &mut Actor) -> Step {
    prepare(c, 1, true).await?;
    // The heartbeat gives the client the same id on each connection.
    c.join(Member::default()).await?;
    for mid in c.append(0, 2).await? {
        let request = any_pop(c, 1).with("order", true).with("attemptId", &mid);
        let first = pop(c, &request).await?;
        same("popped message", mids(&first), vec![mid.clone()])?;
        c.interlude().await;
        same(
            "messages behind one in flight",
            mids(&pop(c, &request.clone().with("attemptId", "")).await?),
            Vec::new(),
        )?;
        let again = pop(c, &request).await?;
        same(
            "repeated pop",
            Vec::from_iter(again.iter().map(|seen| (seen.mid(), seen.attempt))),
            vec![(&mid, 1)],
        )?;
        any_ack(c, &again[0]).await?;
    }
    Ok(())
}

/// Assignments have the mode that was set last.
pub(super) async fn consume_modes(c: &mut Actor) -> Step {
    prepare(c, 2, false).await?;
    c.join(Member::default()).await?;
    for mode in ["POP", "PULL", "POP"] {
        let shared = c.pick(&[0, 8]);
        let body =
            json!({ "topic": c.topic, "consumerGroup": c.group, "mode": mode, "popShareQueueNum": shared });
        c.remoting(Retry::Unsafe, Frame::request(request::SET_MESSAGE_REQUEST_MODE).with_json(&body), &[])
            .await?;
        c.interlude().await;
        let query = json!({ "topic": c.topic, "consumerGroup": c.group, "clientId": c.id });
        let query = Frame::request(request::QUERY_ASSIGNMENT).with_json(&query);
        let assigned = loop {
            let response: Value = c.remoting(Retry::Safe, query.clone(), &[]).await?.json()?;
            match response["messageQueueAssignments"].as_array().filter(|all| !all.is_empty()) {
                Some(all) => break all.clone(),
                // The member was removed during the fault.
                None => c.join(Member::default()).await?,
            }
            c.wait("an assignment").await?;
        };
        let found =
            assigned.iter().map(|one| (one["mode"].as_str(), one["messageQueue"]["queueId"].as_i64()));
        let queues = if mode == "POP" { -1..0 } else { 0..2 };
        same("assignment", Vec::from_iter(found), queues.map(|queue| (Some(mode), Some(queue))).collect())?;
    }
    Ok(())
}
