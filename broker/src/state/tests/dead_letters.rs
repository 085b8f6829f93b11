//! Dead-lettering is atomic, happens once, and applies only to eligible deliveries.

use mq_protocol::cluster::item_result::Code;
use mq_protocol::command;
use mq_protocol::message::MessagePointer;
use mq_protocol::message::pointer::Source;

use super::*;
use crate::state::dead_letters::{DeadLetter, DeadLetterReason};
use crate::state::keys::{GroupRef, ProgressKey};

const DLQ: QueueId = QueueId { topic_id: 2, incarnation: 1, queue: 0 };

fn fixture() -> Fixture {
    let mut fixture = Fixture::with_topic_and_group();
    let one_attempt = SubscriptionGroupCommand {
        max_attempts: Some(1),
        ..group_command("g", subscription_group_command::Action::Upsert)
    };
    assert_eq!(fixture.apply_one(item(command::SUBSCRIPTION_GROUP, &one_attempt)).code(), Code::Ok);
    fixture.send(3, 0);
    fixture
}

fn dead_letter(queue_offset: u64, deliver_index: u64, by_client: bool) -> EncodedItem {
    let reason =
        if by_client { DeadLetterReason::ClientRequest } else { DeadLetterReason::AttemptsExhausted };
    dead_letter_to(DLQ, DeadLetter { key: key(), queue_offset, deliver_index, reason })
}

fn dead_letter_to(to: QueueId, letter: DeadLetter) -> EncodedItem {
    let source_key = letter.encode();
    let pointer = MessagePointer {
        topic_id: to.topic_id,
        incarnation: to.incarnation,
        queue: to.queue,
        target_size: 100,
        target_offset: 200,
        tag_hash: 0,
        source: Source::DeadLetter,
        source_key: &source_key,
        attempt: 1,
        overlay: &[],
    };
    EncodedItem::new(command::POINTER, 0, command::VERSION, &[&pointer.encode().expect("short enough")])
}

fn key() -> ProgressKey {
    ProgressKey { group: GroupRef { id: 1, incarnation: 1 }, queue: queue_id(0) }
}

fn in_flight(fixture: &Fixture) -> u64 {
    fixture.machine.deliveries.lock().total()
}

fn dlq_len(fixture: &Fixture) -> u64 {
    fixture.machine.topics.range(DLQ).map_or(0, |(_, dlq_len)| dlq_len)
}

/// Retrying a dead-letter pointer must not create a second copy.
#[test]
fn dead_lettering_is_atomic_and_idempotent() {
    let mut fixture = fixture();
    let index = fixture.apply_one(item(command::DELIVER, &deliver(0, 2, &[0, 1], &[]))).index;
    assert_eq!(
        fixture.apply_one(dead_letter(0, index, true)).code(),
        Code::UnknownTopic,
        "no such topic yet"
    );
    assert_eq!(in_flight(&fixture), 2, "both remain in flight");
    assert_eq!(fixture.apply_one(put_topic("%DLQ%g", Some(1))).code(), Code::Ok);
    fixture.restart();
    let result = fixture.apply_one(dead_letter(0, index, true));
    assert_eq!((result.code(), result.message.map(|message| message.queue_offset)), (Code::Ok, Some(0)));
    assert_eq!((in_flight(&fixture), dlq_len(&fixture)), (1, 1));
    let before = dump(&*fixture.state);
    assert_eq!(fixture.apply_one(dead_letter(0, index, true)).code(), Code::SourceGone, "duplicate");
    assert_eq!(
        (dlq_len(&fixture), dump(&*fixture.state).len()),
        (1, before.len() + 1),
        "the only new row records that the duplicate pointer was rejected"
    );
    fixture.restart();
    assert_eq!((in_flight(&fixture), dlq_len(&fixture)), (1, 1));
    assert_eq!(fixture.effects.units.iter().filter(|(queue, ..)| *queue == DLQ).count(), 1);
}

#[test]
fn only_a_matching_eligible_delivery_is_dead_lettered() {
    let mut fixture = fixture();
    assert_eq!(fixture.apply_one(put_topic("%DLQ%g", Some(1))).code(), Code::Ok);
    assert_eq!(fixture.apply_one(put_topic("elsewhere", Some(1))).code(), Code::Ok);
    let index = fixture.apply_one(item(command::DELIVER, &deliver(0, 1, &[0], &[]))).index;
    assert_eq!(fixture.apply_one(dead_letter(0, index, false)).code(), Code::Rejected, "still invisible");
    assert_eq!(
        fixture.apply_one(dead_letter(0, index - 1, true)).code(),
        Code::HandleExpired,
        "another delivery"
    );
    assert_eq!(fixture.apply_one(dead_letter(1, index, true)).code(), Code::HandleExpired, "never delivered");
    let letter = DeadLetter {
        key: key(),
        queue_offset: 0,
        deliver_index: index,
        reason: DeadLetterReason::ClientRequest,
    };
    assert_eq!(
        fixture.apply_one(dead_letter_to(QueueId { topic_id: 3, ..DLQ }, letter)).code(),
        Code::Invalid
    );
    let group = GroupRef { id: 1, incarnation: 2 };
    let other_incarnation = DeadLetter { key: ProgressKey { group, ..key() }, ..letter };
    assert_eq!(fixture.apply_one(dead_letter_to(DLQ, other_incarnation)).code(), Code::SourceGone);
    fixture.lease += 5_000;
    assert_eq!(
        fixture.apply_one(dead_letter(0, index, true)).code(),
        Code::HandleExpired,
        "too late for the client"
    );
    assert_eq!((in_flight(&fixture), dlq_len(&fixture)), (1, 0));
    assert_eq!(fixture.apply_one(dead_letter(0, index, false)).code(), Code::Ok, "no attempt left");
    assert_eq!((in_flight(&fixture), dlq_len(&fixture)), (0, 1));
}

/// A filtered-out delivery may be dead-lettered before its last attempt, but not while it is invisible.
#[test]
fn filtered_delivery_is_dead_lettered_once_visible() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(1, 0);
    assert_eq!(fixture.apply_one(put_topic("%DLQ%g", Some(1))).code(), Code::Ok);
    let index = fixture.apply_one(item(command::DELIVER, &deliver(0, 1, &[0], &[]))).index;
    let filtered = |deliver_index| {
        dead_letter_to(
            DLQ,
            DeadLetter { key: key(), queue_offset: 0, deliver_index, reason: DeadLetterReason::Filtered },
        )
    };
    assert_eq!(fixture.apply_one(filtered(index)).code(), Code::Rejected, "still invisible");
    fixture.lease += 5_000;
    assert_eq!(
        fixture.apply_one(dead_letter(0, index, false)).code(),
        Code::Rejected,
        "it has attempts left"
    );
    assert_eq!(fixture.apply_one(filtered(index - 1)).code(), Code::HandleExpired, "another delivery");
    assert_eq!(fixture.apply_one(filtered(index)).code(), Code::Ok);
    assert_eq!((in_flight(&fixture), dlq_len(&fixture)), (0, 1));
    assert_eq!(fixture.apply_one(filtered(index)).code(), Code::SourceGone, "once");
}
