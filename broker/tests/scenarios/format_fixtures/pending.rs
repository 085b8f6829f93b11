//! Delayed messages and transactions, including records that retention relocated.

use futures::{StreamExt as _, stream};
use mq_protocol::cluster::ListGivenUpRequest;
use mq_protocol::v2::TransactionResolution::{Commit, Rollback};
use mq_protocol::v2::{self, MessageType};
use mq_runtime::clock::SystemClock;

use super::archive::wait_for;
use super::phase::{HOUR_MS, Phase, duration};
use crate::support::{OK, code, resource};

/// Writes records that are still needed when retention deletes their segment.
pub async fn write_before_purge(phase: &Phase) {
    phase.create_topic("delay", MessageType::Delay).await;
    phase.create_topic("transaction", MessageType::Transaction).await;
    delay(phase, "relocated-delay", HOUR_MS).await;
    prepare(phase, "relocated-transaction", HOUR_MS).await;
}

pub async fn write(phase: &Phase) {
    delay(phase, "due", 500).await;
    for body in ["pending", "recalled", "recalled-later"] {
        delay(phase, body, HOUR_MS).await;
    }
    assert_eq!(recall(phase, "recalled").await, OK);

    for body in ["open", "committed", "rolled-back"] {
        prepare(phase, body, HOUR_MS).await;
    }
    assert_eq!(end(phase, "committed", Commit).await, OK);
    assert_eq!(end(phase, "rolled-back", Rollback).await, OK);

    // The producer ignores the only check that the generator's settings allow.
    let _producer = connect_producer(phase).await;
    prepare(phase, "expired", 100).await;
    wait_for("the transaction to expire", async || expired(phase).await.pop()).await;
    phase.wait_for_bodies("delay", 1).await;
}

pub async fn check(phase: &Phase) {
    assert_eq!(phase.bodies("delay").await, ["due"]);
    assert_eq!(recall(phase, "recalled").await, OK);
    assert_eq!(recall(phase, "recalled-later").await, OK);
    assert_ne!(recall(phase, "due").await, OK);

    assert_eq!(phase.bodies("transaction").await, ["committed"]);
    assert_eq!(expired(phase).await, [("expired".to_owned(), 1)]);
    let rejected = v2::Code::InvalidTransactionId as i32;
    for (name, resolution, expected) in [
        ("committed", Rollback, rejected),
        ("committed", Commit, OK),
        ("rolled-back", Commit, rejected),
        ("rolled-back", Rollback, OK),
        ("expired", Commit, rejected),
        ("relocated-transaction", Commit, OK),
    ] {
        assert_eq!(end(phase, name, resolution).await, expected, "{resolution:?} of {name}");
    }
}

pub async fn check_after_expiry(phase: &Phase) {
    assert_eq!(phase.wait_for_bodies("delay", 3).await, ["due", "relocated-delay", "pending"]);
    assert_eq!(end(phase, "open", Commit).await, OK);
    assert_eq!(phase.bodies("transaction").await, ["committed", "relocated-transaction", "open"]);
}

async fn delay(phase: &Phase, body: &str, delay_ms: u64) {
    let due = std::time::UNIX_EPOCH + std::time::Duration::from_millis(SystemClock::wall_now_ms() + delay_ms);
    let message = phase.message("delay", body, |system| {
        system.message_type = MessageType::Delay as i32;
        system.delivery_timestamp = Some(due.into());
    });
    phase.save_token(body, phase.send(message).await.recall_handle);
}

async fn recall(phase: &Phase, body: &str) -> i32 {
    code(&crate::delay::recall(&phase.client, &phase.name("delay"), &phase.token(body)).await.status)
}

async fn prepare(phase: &Phase, body: &str, check_after_ms: u64) {
    let message = phase.message("transaction", body, |system| {
        system.message_type = MessageType::Transaction as i32;
        system.orphaned_transaction_recovery_duration = duration(check_after_ms);
    });
    phase.save_token(body, phase.send(message).await.transaction_id);
}

async fn end(phase: &Phase, body: &str, resolution: v2::TransactionResolution) -> i32 {
    crate::transactions::end_in(&phase.name("transaction"), &phase.client, &phase.token(body), resolution)
        .await
}

/// Returns the message id and check count of each expired transaction.
async fn expired(phase: &Phase) -> Vec<(String, u32)> {
    let response = phase.admin().list_given_up(ListGivenUpRequest::default()).await.expect("ListGivenUp");
    let all = response.into_inner().transactions.into_iter();
    all.filter(|entry| entry.topic == phase.name("transaction"))
        .map(|entry| (entry.message_id, entry.checks))
        .collect()
}

/// Opens the telemetry stream on which the broker sends transaction checks.
async fn connect_producer(phase: &Phase) -> tonic::Streaming<v2::TelemetryCommand> {
    let topics = resource(&phase.name("transaction")).into_iter().collect();
    let settings = v2::Settings {
        client_type: Some(v2::ClientType::Producer as i32),
        pub_sub: Some(v2::settings::PubSub::Publishing(v2::Publishing { topics, ..Default::default() })),
        ..Default::default()
    };
    let command = Some(v2::telemetry_command::Command::Settings(settings));
    let commands = stream::iter([v2::TelemetryCommand { status: None, command }]).chain(stream::pending());
    let client = crate::support::Client { id: phase.name("producer"), ..phase.client.clone() };
    let mut responses =
        client.stub.clone().telemetry(client.request(commands)).await.expect("Telemetry").into_inner();
    assert_eq!(responses.message().await.expect("settings").map(|first| code(&first.status)), Some(OK));
    responses
}
