//! Dead-lettering is atomic, happens once, and applies only to eligible deliveries.

use mq_protocol::cluster::item_result::Code;
use mq_protocol::command;
use mq_protocol::message::Place as Pointer;
use mq_protocol::message::place::Source;

use super::*;
use crate::state::dead_letters::{DeadLetter, DeadLetterReason};
use crate::state::keys::{GroupRef, ProgressKey};

const LETTERS: QueueId = QueueId { topic_id: 2, incarnation: 1, queue: 0 };

fn bench() -> Bench {
    let mut bench = Bench::with_topic_and_group();
    let one_attempt = SubscriptionGroupCommand {
        max_attempts: Some(1),
        ..group_command("g", subscription_group_command::Action::Upsert)
    };
    assert_eq!(bench.one(item(command::SUBSCRIPTION_GROUP, &one_attempt)).code(), Code::Ok);
    bench.send(3, 0);
    bench
}

fn place(position: u64, deliver_index: u64, expired: bool) -> EncodedItem {
    let reason = if expired { DeadLetterReason::ClientRequest } else { DeadLetterReason::AttemptsExhausted };
    place_in(LETTERS, DeadLetter { key: key(), queue_offset: position, deliver_index, reason })
}

fn place_in(to: QueueId, letter: DeadLetter) -> EncodedItem {
    let source_key = letter.encode();
    let pointer = Pointer {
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
    EncodedItem::new(command::PLACE, 0, command::VERSION, &[&pointer.encode().expect("short enough")])
}

fn key() -> ProgressKey {
    ProgressKey { group: GroupRef { id: 1, incarnation: 1 }, queue: queue_id(0) }
}

fn in_flight(bench: &Bench) -> u64 {
    bench.machine.deliveries.lock().total()
}

fn next(bench: &Bench) -> u64 {
    bench.machine.topics.range(LETTERS).map_or(0, |(_, next)| next)
}

/// Retrying a dead-letter pointer must not create a second copy.
#[test]
fn dead_lettering_is_atomic_and_idempotent() {
    let mut bench = bench();
    let index = bench.one(item(command::DELIVER, &deliver(0, 2, &[0, 1], &[]))).index;
    assert_eq!(bench.one(place(0, index, true)).code(), Code::UnknownTopic, "no such topic yet");
    assert_eq!(in_flight(&bench), 2, "nothing ended");
    assert_eq!(bench.one(put_topic("%DLQ%g", Some(1))).code(), Code::Ok);
    bench.restart();
    let placed = bench.one(place(0, index, true));
    assert_eq!((placed.code(), placed.message.map(|message| message.queue_offset)), (Code::Ok, Some(0)));
    assert_eq!((in_flight(&bench), next(&bench)), (1, 1));
    let before = dump(&*bench.state);
    assert_eq!(bench.one(place(0, index, true)).code(), Code::SourceGone, "asked for again");
    assert_eq!(
        (next(&bench), dump(&*bench.state).len()),
        (1, before.len() + 1),
        "one more without an offset"
    );
    bench.restart();
    assert_eq!((in_flight(&bench), next(&bench)), (1, 1));
    assert_eq!(bench.effects.units.iter().filter(|(queue, ..)| *queue == LETTERS).count(), 1);
}

#[test]
fn only_a_matching_eligible_delivery_is_dead_lettered() {
    let mut bench = bench();
    assert_eq!(bench.one(put_topic("%DLQ%g", Some(1))).code(), Code::Ok);
    assert_eq!(bench.one(put_topic("elsewhere", Some(1))).code(), Code::Ok);
    let index = bench.one(item(command::DELIVER, &deliver(0, 1, &[0], &[]))).index;
    assert_eq!(bench.one(place(0, index, false)).code(), Code::Rejected, "its invisible time runs");
    assert_eq!(bench.one(place(0, index - 1, true)).code(), Code::HandleExpired, "another delivery");
    assert_eq!(bench.one(place(1, index, true)).code(), Code::HandleExpired, "never handed out");
    let letter = DeadLetter {
        key: key(),
        queue_offset: 0,
        deliver_index: index,
        reason: DeadLetterReason::ClientRequest,
    };
    assert_eq!(bench.one(place_in(QueueId { topic_id: 3, ..LETTERS }, letter)).code(), Code::Invalid);
    let group = GroupRef { id: 1, incarnation: 2 };
    let other_life = DeadLetter { key: ProgressKey { group, ..key() }, ..letter };
    assert_eq!(bench.one(place_in(LETTERS, other_life)).code(), Code::SourceGone);
    bench.lease += 5_000;
    assert_eq!(bench.one(place(0, index, true)).code(), Code::HandleExpired, "too late for the client");
    assert_eq!((in_flight(&bench), next(&bench)), (1, 0));
    assert_eq!(bench.one(place(0, index, false)).code(), Code::Ok, "no attempt left");
    assert_eq!((in_flight(&bench), next(&bench)), (0, 1));
}

/// A filtered-out delivery may be dead-lettered before its last attempt, but not while it is invisible.
#[test]
fn filtered_delivery_is_dead_lettered_once_visible() {
    let mut bench = Bench::with_topic_and_group();
    bench.send(1, 0);
    assert_eq!(bench.one(put_topic("%DLQ%g", Some(1))).code(), Code::Ok);
    let index = bench.one(item(command::DELIVER, &deliver(0, 1, &[0], &[]))).index;
    let unwanted = |deliver_index| {
        place_in(
            LETTERS,
            DeadLetter { key: key(), queue_offset: 0, deliver_index, reason: DeadLetterReason::Filtered },
        )
    };
    assert_eq!(bench.one(unwanted(index)).code(), Code::Rejected, "its invisible time runs");
    bench.lease += 5_000;
    assert_eq!(bench.one(place(0, index, false)).code(), Code::Rejected, "it has attempts left");
    assert_eq!(bench.one(unwanted(index - 1)).code(), Code::HandleExpired, "another delivery");
    assert_eq!(bench.one(unwanted(index)).code(), Code::Ok);
    assert_eq!((in_flight(&bench), next(&bench)), (0, 1));
    assert_eq!(bench.one(unwanted(index)).code(), Code::SourceGone, "once");
}
