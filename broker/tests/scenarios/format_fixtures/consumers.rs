//! Groups, offsets, acks, in-flight deliveries, retries, FIFO locks and dead letters.

use mq_protocol::cluster::reset_offset_request::To;
use mq_protocol::cluster::{
    DeleteSubscriptionGroupRequest, ExponentialPolicy, ListSubscriptionGroupsRequest,
    PutSubscriptionGroupRequest as Group, ResetOffsetRequest,
};
use mq_protocol::v2::{self, MessageType};

use super::archive::{assert_ok, wait_for};
use super::phase::{HOUR_MS, Phase, duration, text};
use crate::support::{self, OK, attempt, code, handle, resource};

/// The messages of the topic `work`, named after their state in the group `workers`.
const WORK: [&str; 6] = ["acked", "in-flight", "acked-out-of-order", "retried", "extended", "undelivered"];
const BACKOFF: ExponentialPolicy =
    ExponentialPolicy { initial_ms: 1_000, max_ms: 60_000, multiplier_percent: 300 };

/// Commits an offset in the topic `purged`, whose messages retention deletes later.
pub async fn write_before_purge(phase: &Phase) {
    phase.create_topic("purged", MessageType::Normal).await;
    phase.put_group("lagging", Group::default()).await;
    for body in ["a", "b", "c"] {
        phase.send_text("purged", body).await;
    }
    commit_offset(phase, "lagging", "purged", 1).await;
}

pub async fn write(phase: &Phase) {
    phase.create_topic("work", MessageType::Normal).await;
    for body in WORK {
        phase.send_text("work", body).await;
    }
    // A push consumer holds a message, which the broker renews, and shuts down at the end.
    phase.put_group("push", Group::default()).await;
    let push = request(phase, "push", "work");
    receive_one(phase, v2::ReceiveMessageRequest { auto_renew: true, invisible_duration: None, ..push })
        .await;
    tokio::join!(
        write_groups(phase),
        write_deliveries(phase),
        write_fifo(phase),
        write_dead_letters(phase),
        write_filtered_retry(phase)
    );
    let request =
        phase.client.request(v2::NotifyClientTerminationRequest { group: resource(&phase.name("push")) });
    phase.client.stub.clone().notify_client_termination(request).await.expect("NotifyClientTermination");
}

async fn write_groups(phase: &Phase) {
    for group in ["pull", "reset", "deleted", "recreated"] {
        phase.put_group(group, Group::default()).await;
        commit_offset(phase, group, "work", 4).await;
    }
    // The commits above skip messages that were never pulled. This one skips none, which is another command.
    commit_offset(phase, "pull", "work", 4).await;
    let request = ResetOffsetRequest {
        topic: phase.name("work"),
        subscription_group: phase.name("reset"),
        queue: Some(0),
        to: Some(To::Offset(2)),
        ..Default::default()
    };
    assert_ok(phase.admin().reset_offset(request).await.expect("ResetOffset").into_inner().result);
    for group in ["deleted", "recreated"] {
        let request = DeleteSubscriptionGroupRequest { name: phase.name(group), ..Default::default() };
        assert_ok(phase.admin().delete_subscription_group(request).await.expect("delete").into_inner());
    }
    phase.put_group("recreated", Group { retry_pauses_ms: vec![1_000, 7_000], ..Group::default() }).await;
    phase
        .put_group(
            "latest",
            Group { from_latest: Some(true), exponential: Some(BACKOFF), ..Group::default() },
        )
        .await;
    let disabled = Group { consume_enabled: Some(false), broadcast_enabled: Some(false), ..Group::default() };
    phase.put_group("disabled", disabled).await;
}

async fn write_deliveries(phase: &Phase) {
    phase.put_group("workers", Group::default()).await;
    for body in &WORK[..5] {
        let message = receive_one(phase, request(phase, "workers", "work")).await;
        assert_eq!(text(&message.body), *body);
        phase.save_token(body, handle(&message));
    }
    for token in ["acked", "acked-out-of-order"] {
        assert_eq!(ack(phase, "workers", "work", token).await, OK);
    }
    change_invisible(phase, "workers", &phase.token("extended"), HOUR_MS + 60_000).await;
    change_invisible(phase, "workers", &phase.token("retried"), 0).await;
    let retry = receive_one(phase, request(phase, "workers", "work")).await;
    assert_eq!(describe(&retry), "retried#2");
}

async fn write_fifo(phase: &Phase) {
    phase.create_topic("fifo", MessageType::Fifo).await;
    phase.put_group("ordered", Group { ordered: Some(true), ..Group::default() }).await;
    for body in ["first", "second"] {
        let message = phase.message("fifo", body, |system| {
            system.message_type = MessageType::Fifo as i32;
            system.message_group = Some("account".into());
        });
        phase.send(message).await;
    }
    let request =
        v2::ReceiveMessageRequest { attempt_id: Some("attempt".into()), ..request(phase, "ordered", "fifo") };
    // The second request retries the first and gets the same delivery.
    for _ in 0..2 {
        phase.save_token("fifo-lock", handle(&receive_one(phase, request.clone()).await));
    }
}

/// The client dead-letters the first message; the second runs out of attempts.
async fn write_dead_letters(phase: &Phase) {
    phase.put_group("failing", Group { max_attempts: Some(1), ..Group::default() }).await;
    let first = receive_one(phase, request(phase, "failing", "work")).await;
    let forward = phase.client.request(v2::ForwardMessageToDeadLetterQueueRequest {
        group: resource(&phase.name("failing")),
        topic: first.topic.clone(),
        receipt_handle: handle(&first),
        message_id: text(&first.body),
        ..Default::default()
    });
    let response = phase.client.stub.clone().forward_message_to_dead_letter_queue(forward).await;
    assert_eq!(code(&response.expect("forward").into_inner().status), OK);
    let second = receive_one(phase, request(phase, "failing", "work")).await;
    change_invisible(phase, "failing", &handle(&second), 0).await;
    wait_for("two dead letters", async || (dead_letters(phase, "failing").await.len() == 2).then_some(()))
        .await;
}

/// A retry that no longer matches the group's filter becomes a dead letter.
async fn write_filtered_retry(phase: &Phase) {
    phase.put_group("filtered", Group::default()).await;
    let mut request = request(phase, "filtered", "work");
    let message = receive_one(phase, request.clone()).await;
    change_invisible(phase, "filtered", &handle(&message), 0).await;
    request.filter_expression =
        Some(v2::FilterExpression { r#type: v2::FilterType::Tag as i32, expression: "other".into() });
    wait_for("the filtered retry to become a dead letter", async || {
        phase.client.receive(request.clone()).await;
        dead_letters(phase, "filtered").await.pop()
    })
    .await;
}

pub async fn check(phase: &Phase) {
    check_settings(phase).await;
    assert_eq!(offset(phase, "pull", "work").await, Some(4));
    assert_eq!(offset(phase, "reset", "work").await, Some(2));
    assert_eq!(offset(phase, "recreated", "work").await, None);
    assert_eq!(receive_all(phase, "latest", "work").await, "");

    let purged = phase.read_queue(phase.name("purged")).await;
    assert_eq!((purged.min_offset, purged.max_offset, purged.records.len()), (3, 3, 0));
    assert_eq!(offset(phase, "lagging", "purged").await, Some(3), "retention advanced the offset");

    assert_eq!(receive_all(phase, "workers", "work").await, "undelivered#1");
    assert_eq!(ack(phase, "workers", "work", "in-flight").await, OK);
    for superseded in ["retried", "extended"] {
        assert_eq!(ack(phase, "workers", "work", superseded).await, v2::Code::InvalidReceiptHandle as i32);
    }

    assert_eq!(receive_all(phase, "ordered", "fifo").await, "", "the queue is locked");
    assert_eq!(ack(phase, "ordered", "fifo", "fifo-lock").await, OK);
    assert_eq!(receive_all(phase, "ordered", "fifo").await, "second#1");

    assert_eq!(dead_letters(phase, "failing").await, WORK[..2]);
    assert_eq!(dead_letters(phase, "filtered").await, WORK[..1]);
}

/// Unacknowledged messages return with their attempt counts; acknowledged and dead-lettered ones do not.
pub async fn check_after_expiry(phase: &Phase) {
    assert_eq!(receive_all(phase, "workers", "work").await, "retried#3 extended#2 undelivered#2");
    assert_eq!(describe(&receive_one(phase, request(phase, "push", "work")).await), format!("{}#2", WORK[0]));
    assert_eq!(
        describe(&receive_one(phase, request(phase, "failing", "work")).await),
        format!("{}#1", WORK[2])
    );
}

async fn check_settings(phase: &Phase) {
    let response = phase.admin().list_subscription_groups(ListSubscriptionGroupsRequest::default()).await;
    let groups = response.expect("ListSubscriptionGroups").into_inner().groups;
    let find = |name| groups.iter().find(|group| group.name == phase.name(name));
    let group = |name| find(name).expect(name);
    assert_eq!(find("deleted"), None);
    assert_eq!(group("recreated").retry_pauses_ms, [1_000, 7_000]);
    assert_eq!((group("latest").from_latest, group("latest").exponential), (true, Some(BACKOFF)));
    assert_eq!((group("disabled").consume_enabled, group("disabled").broadcast_enabled), (false, false));
    assert_eq!((group("failing").max_attempts, group("workers").max_attempts), (1, 17));
    assert_eq!((group("ordered").ordered, group("workers").ordered), (true, false));
}

pub fn request(phase: &Phase, group: &str, topic: &str) -> v2::ReceiveMessageRequest {
    let request = support::receive(&phase.name(group), &phase.name(topic), 100);
    v2::ReceiveMessageRequest { invisible_duration: duration(HOUR_MS), ..request }
}

/// Formats a delivery as `BODY#ATTEMPT`.
fn describe(message: &v2::Message) -> String {
    format!("{}#{}", text(&message.body), attempt(message))
}

async fn receive_one(phase: &Phase, request: v2::ReceiveMessageRequest) -> v2::Message {
    let request = v2::ReceiveMessageRequest { batch_size: 1, ..request };
    let (code, mut messages) = phase.client.receive(request.clone()).await;
    messages.pop().unwrap_or_else(|| panic!("code {code} and no message for {request:?}"))
}

/// Receives everything that is visible and describes it in queue order.
pub async fn receive_all(phase: &Phase, group: &str, topic: &str) -> String {
    let (code, mut messages) = phase.client.receive(request(phase, group, topic)).await;
    assert!([OK, v2::Code::MessageNotFound as i32].contains(&code), "receive failed with {code}");
    messages.sort_by_key(|message| message.system_properties.as_ref().map(|system| system.queue_offset));
    messages.iter().map(describe).collect::<Vec<_>>().join(" ")
}

pub async fn ack(phase: &Phase, group: &str, topic: &str, token: &str) -> i32 {
    let message = phase.message(topic, token, |system| system.receipt_handle = Some(phase.token(token)));
    code(&phase.client.ack(&phase.name(group), &message).await.status)
}

async fn change_invisible(phase: &Phase, group: &str, handle: &str, ms: u64) {
    let message = phase.message("work", "any", |_| {});
    let response =
        phase.client.change(&phase.name(group), &message, handle, (ms / 1_000).cast_signed()).await;
    assert_eq!(code(&response.status), OK, "{response:?}");
}

fn first_queue(phase: &Phase, group: &str, topic: &str) -> (Option<v2::Resource>, Option<v2::MessageQueue>) {
    let queue = v2::MessageQueue { topic: resource(&phase.name(topic)), ..Default::default() };
    (resource(&phase.name(group)), Some(queue))
}

async fn commit_offset(phase: &Phase, group: &str, topic: &str, offset: i64) {
    let (group, message_queue) = first_queue(phase, group, topic);
    let request = phase.client.request(v2::UpdateOffsetRequest { group, message_queue, offset });
    let response = phase.client.stub.clone().update_offset(request).await.expect("UpdateOffset").into_inner();
    assert_eq!(code(&response.status), OK, "{response:?}");
}

async fn offset(phase: &Phase, group: &str, topic: &str) -> Option<i64> {
    let (group, message_queue) = first_queue(phase, group, topic);
    let request = phase.client.request(v2::GetOffsetRequest { group, message_queue });
    let response = phase.client.stub.clone().get_offset(request).await.expect("GetOffset").into_inner();
    let code = code(&response.status);
    assert!([OK, v2::Code::OffsetNotFound as i32].contains(&code), "{response:?}");
    (code == OK).then_some(response.offset)
}

async fn dead_letters(phase: &Phase, group: &str) -> Vec<String> {
    let response = phase.read_queue(format!("%DLQ%{}", phase.name(group))).await;
    response.records.iter().map(|record| text(&record.body)).collect()
}
