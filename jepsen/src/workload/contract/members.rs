//! Cases for the members and queue locks of a remoting consumer group.

use std::time::Instant;

use mq_protocol::v2::MessageType;
use mq_remoting::{Frame, request, response};
use serde_json::{Value, json};

use crate::history::consumers::LOCK_LEASE;
use crate::workload::actor::{Actor, Member, Retry, Step, Stop, same};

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
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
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
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        if !c.is_undisturbed(before).await {
            return Ok(());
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
    same("locks of a rival", change_locks(&mut rival, LOCK, &[3, 2, 1, 0], began).await?, vec![1, 3])?;
    same("locks of another group", change_locks(&mut stranger, LOCK, &[0, 1], began).await?, vec![0, 1])?;
    change_locks(&mut rival, UNLOCK, &[0, 1], began).await?;
    c.interlude().await;
    rival.reconnect();
    same("renewed locks of a rival", change_locks(&mut rival, LOCK, &[0, 2, 3], began).await?, vec![3])?;
    same("renewed and released locks", change_locks(c, LOCK, &[0, 1, 2, 3], began).await?, vec![0, 1, 2])
}
