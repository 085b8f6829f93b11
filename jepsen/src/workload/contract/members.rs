//! Cases for the members and queue locks of a consumer group.

use std::time::{Duration, Instant};

use mq_protocol::cluster::{GetConsumerProgressRequest, GetConsumerProgressResponse, QueueMember};
use mq_protocol::v2::MessageType;
use mq_remoting::{Frame, request, response};
use serde_json::{Value, json};

use super::model::Conditions;
use crate::history::consumers::LOCK_LEASE;
use crate::rpc::wire::Draft;
use crate::workload::actor::{Actor, Member, Pull, Retry, Step, Stop, require, same};

const QUEUES: u64 = 5;

/// Returns the sorted queue ids in a JSON array.
fn queue_ids(list: &Value, pointer: &str) -> Vec<u64> {
    let mut ids = Vec::from_iter(
        list.as_array().into_iter().flatten().filter_map(|item| item.pointer(pointer)?.as_u64()),
    );
    ids.sort_unstable();
    ids
}

/// Sends heartbeats until the group has exactly these members, and assigns each queue to one of them.
async fn settle(c: &mut Actor, members: &mut [Actor]) -> Step {
    let strategy = c.pick(&["AVG", "AVG_BY_CIRCLE"]);
    members.sort_by(|a, b| a.id.cmp(&b.id));
    loop {
        let mut assigned = Vec::new();
        for member in &mut *members {
            member.join(Member::default()).await?;
            let query = json!({
                "topic": c.topic, "consumerGroup": c.group, "clientId": member.id, "strategyName": strategy, "messageModel": "CLUSTERING",
            });
            let request = Frame::request(request::QUERY_ASSIGNMENT).with_json(&query);
            let body: Value = member
                .remoting(Retry::Safe, request, &[response::TOPIC_NOT_EXIST])
                .await?
                .json()
                .unwrap_or_default();
            assigned.extend(queue_ids(&body["messageQueueAssignments"], "/messageQueue/queueId"));
        }
        let body: Value = members[0]
            .remoting(Retry::Safe, c.request(request::GET_CONSUMER_LIST_BY_GROUP, 0), &[])
            .await?
            .json()?;
        let mut listed =
            Vec::from_iter(body["consumerIdList"].as_array().into_iter().flatten().filter_map(Value::as_str));
        listed.sort_unstable();
        assigned.sort_unstable();
        if listed.iter().eq(members.iter().map(|member| &member.id)) && assigned.iter().copied().eq(0..QUEUES)
        {
            return Ok(());
        }
        c.wait(format!("{} members to share the queues; {listed:?} have {assigned:?}", members.len()))
            .await?;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Consumers that join, shut down or disappear change the member list and the assignments.
pub(super) async fn rebalancing(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, QUEUES as u32).await?;
    let mut members = vec![c.fork(), c.fork(), c.fork()];
    members.iter_mut().for_each(Actor::reconnect);
    settle(c, &mut members).await?;
    let (mut leaving, before) = (members.remove(1), c.conditions().await);
    if c.coin() {
        let request = c.request(request::UNREGISTER_CLIENT, 0).with("clientID", &leaving.id);
        leaving.remoting(Retry::Unsafe, request, &[]).await?;
    } else {
        // Only a broker that sees the connection close removes its consumer before the heartbeat timeout.
        leaving.join(Member::default()).await?;
        leaving.reconnect();
        tokio::time::sleep(Duration::from_millis(500)).await;
        if !c.is_undisturbed(before).await {
            return Err(Stop::Abandoned("the broker may have missed a disconnect".into()));
        }
    }
    let settled = settle(c, &mut members).await;
    // A fault can restore a member until its heartbeat timeout, which is longer than the wait.
    match settled {
        Err(Stop::Violation("stuck", reason)) if !c.is_undisturbed(before).await => {
            Err(Stop::Abandoned(reason))
        }
        settled => settled,
    }
}

/// Sends heartbeats until the lag in the actor's topic and the kinds of its problems are as expected.
async fn expect_report(c: &mut Actor, members: &mut [&mut Actor], expected: (u64, &[&str])) -> Step {
    loop {
        for member in &mut *members {
            member.join(Member::default()).await?;
        }
        let request = GetConsumerProgressRequest {
            group: c.broker_group(),
            consumer_group: c.group.clone(),
            topic: c.topic.clone(),
            ..Default::default()
        };
        let response: GetConsumerProgressResponse =
            c.rpc("MessageAdmin/GetConsumerProgress", Retry::Safe, request).await?;
        let group = response.consumer_groups.into_iter().next().unwrap_or_default();
        let lag: u64 = group.topics.iter().flat_map(|topic| &topic.queues).map(|queue| queue.lag).sum();
        let problems = group.problems.iter().filter(|problem| problem.topic == c.topic);
        let kinds = Vec::from_iter(problems.map(|problem| problem.kind.as_str()));
        if (lag, &kinds[..]) == expected {
            return Ok(());
        }
        c.wait(format!("the lag and problems {expected:?}; they are {lag} and {kinds:?}")).await?;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Members with different topics are reported, and a topic has a lag only while one of them subscribes to it.
pub(super) async fn changed_topics(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 2).await?;
    let (mut reader, mut other) = (c.fork(), c.fork_topic(format!("{}-other", c.topic)));
    other.create(MessageType::Normal, 2).await?;
    reader.reconnect();
    other.reconnect();
    reader.join(Member::default()).await?;
    c.append(0, 5).await?;
    expect_report(c, &mut [&mut reader, &mut other], (5, &["different_topics"])).await?;
    reader.topic.clone_from(&other.topic);
    c.interlude().await;
    expect_report(c, &mut [&mut reader, &mut other], (0, &["dropped_topic"])).await?;
    reader.topic.clone_from(&c.topic);
    other.topic.clone_from(&c.topic);
    expect_report(c, &mut [&mut reader, &mut other], (5, &[])).await
}

/// Returns the queues that a lock request got.
async fn change_locks(c: &mut Actor, code: i32, queues: &[u64], began: Instant) -> Step<Vec<u64>> {
    let queues =
        queues.iter().map(|id| json!({ "topic": c.topic, "brokerName": c.broker_group(), "queueId": id }));
    let body = json!({ "consumerGroup": c.group, "clientId": c.id, "mqSet": Vec::from_iter(queues) });
    let response = c.remoting(Retry::Unsafe, Frame::request(code).with_json(&body), &[]).await?;
    if began.elapsed() > LOCK_LEASE * 9 / 10 {
        return Err(Stop::Abandoned("the locks may have expired".into()));
    }
    Ok(queue_ids(&response.json::<Value>().unwrap_or_default()["lockOKMQSet"], "/queueId"))
}

/// Only its holder renews or releases a lock, which outlasts its connection and binds only its group.
pub(super) async fn locks(c: &mut Actor) -> Step {
    use request::{LOCK_BATCH_MQ as LOCK, UNLOCK_BATCH_MQ as UNLOCK};
    c.create(MessageType::Normal, 4).await?;
    let (mut rival, mut stranger, began) = (c.fork(), c.fork_group("other"), Instant::now());
    c.join(Member::default()).await?;
    same("first locks", change_locks(c, LOCK, &[2, 0], began).await?, vec![0, 2])?;
    same("locks of a rival", change_locks(&mut rival, LOCK, &[9, 3, 2, 1, 0], began).await?, vec![1, 3])?;
    same("locks of another group", change_locks(&mut stranger, LOCK, &[0, 1], began).await?, vec![0, 1])?;
    change_locks(&mut rival, UNLOCK, &[0, 1], began).await?;
    c.interlude().await;
    rival.reconnect();
    same("renewed locks of a rival", change_locks(&mut rival, LOCK, &[0, 2, 3], began).await?, vec![3])?;
    same("renewed and released locks", change_locks(c, LOCK, &[0, 1, 2, 3], began).await?, vec![0, 1, 2])
}

/// Waits for a request of the broker, which only a fault may lose.
async fn expect_pushed(c: &mut Actor, code: i32, before: Option<Conditions>) -> Step<Frame> {
    while c.is_undisturbed(before).await {
        match c.link().pushed(code, Duration::from_millis(300)).await {
            Ok(Some(request)) => return Ok(request),
            Ok(None) => c.wait(format!("the broker's request {code}")).await?,
            Err(_) => break,
        }
    }
    Err(Stop::Abandoned("a fault may have lost a request of the broker".into()))
}

/// A client gets rebalance notices and replies through any broker, and stays a member while it has a connection.
pub(super) async fn notices(c: &mut Actor) -> Step {
    c.pauses_after = None;
    c.create(MessageType::Normal, 1).await?;
    let (before, mut other) = (c.conditions().await, c.fork());
    c.join(Member::default()).await?;
    while let Ok(Some(_)) =
        c.link().pushed(request::NOTIFY_CONSUMER_IDS_CHANGED, Duration::from_millis(500)).await
    {}
    other.reconnect();
    other.join(Member::default()).await?;
    let notice = expect_pushed(c, request::NOTIFY_CONSUMER_IDS_CHANGED, before).await?;
    same("group of a notice", notice.text("consumerGroup")?, &c.group)?;

    let mut draft = c.draft();
    draft.properties.insert("REPLY_TO_CLIENT".into(), c.id.clone());
    let code = other.pick(&[request::SEND_REPLY_MESSAGE, request::SEND_REPLY_MESSAGE_V2]);
    let reply =
        Draft::to_remoting(std::slice::from_ref(&draft), &c.topic, 0, code == request::SEND_REPLY_MESSAGE_V2);
    other.remoting(Retry::Unsafe, Frame { code, one_way: true, ..reply.clone() }, &[]).await?;
    let pushed = expect_pushed(c, request::PUSH_REPLY_MESSAGE_TO_CLIENT, before).await?;
    same("body and flag of a reply", (&pushed.body, pushed.number("flag")?), (&reply.body, draft.flag))?;

    let mut twin = c.fork();
    twin.id.clone_from(&c.id);
    twin.reconnect();
    twin.join(Member::default()).await?;
    drop(twin);
    tokio::time::sleep(Duration::from_secs(8)).await;
    let body: Value =
        other.remoting(Retry::Safe, c.request(request::GET_CONSUMER_LIST_BY_GROUP, 0), &[]).await?.json()?;
    let count = body["consumerIdList"].as_array().map_or(0, Vec::len);
    require!(
        count == 2 || !c.is_undisturbed(before).await,
        "wrong-result",
        "two members are connected, but {count} listed"
    );
    Ok(())
}

/// The next holder of a lock starts after the one-way commits that preceded its release.
pub(super) async fn handover(c: &mut Actor) -> Step {
    c.create(MessageType::Normal, 1).await?;
    c.append(0, 6).await?;
    let (before, began, mut next) = (c.conditions().await, Instant::now(), c.fork());
    c.join(Member::default()).await?;
    change_locks(c, request::LOCK_BATCH_MQ, &[0], began).await?;
    c.expect_pulled(Pull { remoting: true, batch: 32, ..Pull::default() }).await?;
    next.reconnect();
    next.join(Member::default()).await?;
    for offset in 1..=6 {
        let commit = c.request(request::UPDATE_CONSUMER_OFFSET, 0).with("commitOffset", offset);
        c.remoting(Retry::Unsafe, Frame { one_way: true, ..commit }, &[]).await?;
    }
    let released = Instant::now();
    change_locks(c, request::UNLOCK_BATCH_MQ, &[0], began).await?;
    let start = next.start_offset(0).await?;
    // A commit that times out is dropped.
    let is_exact = released.elapsed() < Duration::from_secs(1) && c.is_undisturbed(before).await;
    require!(start == 6 || !is_exact, "position-lost", "the next holder starts at {start} instead of 6");
    Ok(())
}

/// Rust pull consumers divide the queues, and a lock lasts for a session from its last renewal.
pub(super) async fn sessions(c: &mut Actor) -> Step {
    const SESSION: Duration = Duration::from_secs(4);
    c.create(MessageType::Normal, 3).await?;
    let (mut rival, mut sequence) = (c.fork(), 0);
    let mut member = |c: &Actor, holds_queues| {
        sequence += 1;
        let session_ms = SESSION.as_millis() as u64;
        Some(QueueMember {
            id: c.id.clone(),
            session_ms,
            sequence,
            lock: vec![1],
            unlock: Vec::new(),
            holds_queues,
        })
    };
    let (began, mut renewed, mut is_divided) = (Instant::now(), Instant::now(), false);
    loop {
        let mut assigned = Vec::new();
        if began.elapsed() < SESSION * 3 / 2 || !is_divided {
            renewed = Instant::now();
            let response = c.sync_queues(None, member(c, true)).await?;
            same("locks of their holder", response.locked, vec![1])?;
            assigned.extend(response.assignment.unwrap_or_default().queues);
        }
        let response = rival.sync_queues(None, member(&rival, false)).await?;
        if !response.locked.is_empty() {
            let held = renewed.elapsed();
            require!(
                held > SESSION * 19 / 20,
                "two-holders",
                "a lock for {SESSION:?} was taken after {held:?}"
            );
            return Ok(());
        }
        let own = response.assignment.unwrap_or_default().queues;
        let is_shared = !own.is_empty() && !assigned.is_empty();
        assigned.extend(own);
        assigned.sort_unstable();
        is_divided |= is_shared && assigned == [0, 1, 2];
        c.wait(if is_divided { "a lock to expire" } else { "two members to divide the queues" }).await?;
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
}
