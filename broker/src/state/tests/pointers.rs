//! Delayed messages and the pointers that make them visible.

use mq_protocol::cluster::{ItemRef, MessageResult, RecallCommand, RetentionCommand, TimeCommand};
use mq_protocol::message::pointer::Source;
use mq_store::item::items;

use super::super::message;
use super::super::pointers::{NO_OFFSET, PointerTarget};
use super::super::schedule::{ScheduleView, time_key};
use super::*;
use crate::state::pointers::TIMER_FAMILIES;
use crate::state::types::{FrameHead, ItemId};

/// Builds a delayed message for (topic, incarnation, queue).
pub(super) fn delayed(
    (topic_id, incarnation, queue): (u32, u32, u32),
    due: u64,
    origin: Origin,
) -> EncodedItem {
    message_with_trailer(Trailer { topic_id, incarnation, origin, release: Release::Due(due) }, queue, "tag")
}

pub(super) fn time(due_time: u64) -> EncodedItem {
    item(command::TIME, &TimeCommand { due_time })
}

pub(super) fn recall(at: (u64, u32)) -> EncodedItem {
    recall_item(at, false)
}

fn recall_item((index, number): (u64, u32), abandoned: bool) -> EncodedItem {
    let message = Some(ItemRef { index, item: number });
    item(command::RECALL, &RecallCommand { message, topic_id: 1, incarnation: 1, abandoned })
}

pub(super) fn pointer(target: PointerTarget, due: u64, at: ItemId) -> EncodedItem {
    let key = time_key(due, at);
    let body = target.pointer(Source::Delay, &key).encode().expect("a short key");
    EncodedItem::new(command::POINTER, 0, command::VERSION, &[&body])
}

/// Builds a pointer to a message that may or may not exist, with a guessed target.
pub(super) fn guessed_pointer(
    (topic, incarnation, queue): (u32, u32, u32),
    due: u64,
    (index, number): (u64, u32),
) -> EncodedItem {
    // Frames of random logs are small, so use a low offset.
    let unit = Unit { offset: LogOffset(index * 8), size: 0, tag_hash: 0 };
    let target = PointerTarget { queue: QueueId::new(topic, incarnation, queue), unit };
    pointer(target, due, ItemId { index, item: number })
}

fn view(fixture: &Fixture) -> ScheduleView {
    ScheduleView::new(&fixture.state, TIMER_FAMILIES, Arc::default())
}

/// Builds pointers for all due messages, as the leader does.
pub(super) fn due_pointers(fixture: &Fixture, up_to: u64) -> Vec<EncodedItem> {
    let due = view(fixture).due(up_to, 1_000).expect("in-memory state");
    let pointers = due.entries.iter().map(|entry| {
        pointer(PointerTarget::decode(&entry.value).expect("valid value"), entry.time, entry.id)
    });
    pointers.collect()
}

pub(super) fn send_delayed(fixture: &mut Fixture, due: u64) -> MessageResult {
    let result = fixture.apply_one(delayed((1, 1, 0), due, Origin::Anonymous));
    assert_eq!(result.code(), Code::Ok);
    result.message.expect("a message's result")
}

pub(super) fn at(result: &MessageResult) -> (u64, u32) {
    let ItemRef { index, item } = result.item.expect("an item reference");
    (index, item)
}

#[test]
fn delayed_message_gets_its_offset_from_its_pointer() {
    let mut fixture = Fixture::with_topic_and_group();
    let delayed = send_delayed(&mut fixture, 50);
    assert!(delayed.held && delayed.queue_offset == NO_OFFSET && fixture.effects.units.is_empty());
    fixture.send(1, 0);
    let pointers = due_pointers(&fixture, 50);
    assert_eq!((pointers.len(), due_pointers(&fixture, 49).len()), (1, 0));
    // The replicated due time decides, not the leader's clock.
    assert_eq!(fixture.apply_one(pointers[0].clone()).code(), Code::NotDue);
    let results = fixture.frame(&[time(50), pointers[0].clone()]);
    let released = results[1].message.expect("appended");
    assert!(!released.held && (released.queue, released.queue_offset) == (0, 1), "{released:?}");
    let (queue, offset, unit) = *fixture.effects.units.last().expect("a unit");
    assert_eq!((queue, offset, unit.offset.0), (queue_id(0), QueueOffset(1), released.item_offset));
    assert_ne!(released.item_offset, delayed.item_offset, "the pointer's own offset");
    assert_eq!(fixture.machine.timers.len(), 0);
    // A second pointer to the same message does nothing.
    assert_eq!(fixture.apply_one(pointers[0].clone()).code(), Code::SourceGone);
    assert_eq!(fixture.machine.topics().range(queue_id(0)), Some((0, 2)));
}

#[test]
fn recalled_message_never_gets_an_offset() {
    let mut fixture = Fixture::with_topic_and_group();
    let (kept, cancelled) = (send_delayed(&mut fixture, 50), send_delayed(&mut fixture, 50));
    let pointers = due_pointers(&fixture, 50);
    let recalled = fixture.apply_one(recall(at(&cancelled)));
    assert_eq!(recalled.recall.map(|recall| recall.item_offset), Some(cancelled.item_offset));
    fixture.restart();
    let again = fixture.apply_one(recall(at(&cancelled)));
    assert_eq!(again.recall.map(|recall| recall.item_offset), Some(cancelled.item_offset), "idempotent");
    let results = fixture.frame(&[vec![time(60)], pointers].concat());
    assert_eq!((results[1].code(), results[2].code()), (Code::Ok, Code::SourceGone));
    assert_eq!(fixture.apply_one(recall(at(&kept))).code(), Code::SourceGone, "it is delivered");
    assert_eq!(fixture.machine.topics().range(queue_id(0)), Some((0, 1)));
}

#[test]
fn outcomes_are_bounded_in_number_and_age() {
    let mut fixture = Fixture::with_topic_and_group();
    let sent: Vec<_> = (0..6).map(|_| send_delayed(&mut fixture, 50)).collect();
    sent.iter().for_each(|sent| assert_eq!(fixture.apply_one(recall(at(sent))).code(), Code::Ok));
    let codes = |fixture: &mut Fixture| {
        sent.iter().map(|sent| fixture.apply_one(recall(at(sent))).code()).collect::<Vec<_>>()
    };
    let (known, gone) = (Code::Ok, Code::SourceGone);
    assert_eq!(codes(&mut fixture), [gone, gone, known, known, known, known]);
    fixture.lease += 25 * 3_600_000;
    let one_more = send_delayed(&mut fixture, 50);
    assert_eq!(fixture.apply_one(recall(at(&one_more))).code(), Code::Ok);
    assert_eq!(codes(&mut fixture), [gone; 6]);
    assert_eq!(fixture.machine.outcomes.len(), 1);
}

#[test]
fn recreated_topic_gets_no_old_delayed_messages() {
    let mut fixture = Fixture::with_topic_and_group();
    send_delayed(&mut fixture, 5);
    let pointers = due_pointers(&fixture, 5);
    fixture.frame(&[delete_topic("t"), put_topic("t", Some(2)), time(9)]);
    assert_eq!(fixture.apply_one(pointers[0].clone()).code(), Code::UnknownTopic);
    assert_eq!(fixture.machine.timers.len(), 0, "the timer is removed");
    assert_eq!(fixture.machine.topics().range(QueueId::new(1, 2, 0)), Some((0, 0)));
}

#[test]
fn recall_for_a_deleted_topic_leaves_no_state() {
    let mut fixture = Fixture::with_topic_and_group();
    let stored = send_delayed(&mut fixture, 5);
    assert_eq!(
        fixture.apply_one(recall_item(at(&stored), true)).code(),
        Code::Invalid,
        "the topic still exists"
    );
    assert_eq!(fixture.machine.timers.len(), 1);
    fixture.frame(&[delete_topic("t"), put_topic("t", Some(2))]);
    assert_eq!(fixture.apply_one(recall_item(at(&stored), true)).code(), Code::Ok);
    assert_eq!((fixture.machine.timers.len(), fixture.machine.outcomes.len()), (0, 0));
    let left: Vec<_> = dump(&*fixture.state).into_iter().map(|(family, ..)| FAMILIES[family]).collect();
    assert!(
        !["needed", "timers", "delayed", "outcomes"].iter().any(|family| left.contains(family)),
        "{left:?}"
    );
    assert_eq!(fixture.apply_one(recall(at(&stored))).code(), Code::SourceGone);
}

#[test]
fn delayed_message_reaches_a_read_only_topic() {
    let mut fixture = Fixture::with_topic_and_group();
    send_delayed(&mut fixture, 5);
    let pointers = due_pointers(&fixture, 5);
    let read_only = topic_command("t", topic_command::Action::Upsert);
    fixture.apply_one(item(command::TOPIC, &TopicCommand { permission: Some(4), ..read_only }));
    assert_eq!(fixture.apply_one(delayed((1, 1, 0), 5, Origin::Anonymous)).code(), Code::NotWritable);
    assert_eq!(fixture.frame(&[time(5), pointers[0].clone()])[1].code(), Code::Ok);
}

#[test]
fn mismatched_pointer_is_rejected() {
    let mut fixture = Fixture::with_topic_and_group();
    let sent = send_delayed(&mut fixture, 5);
    fixture.apply_one(time(5));
    let entry = view(&fixture).due(5, 1).expect("in-memory state").entries.remove(0);
    let mut target = PointerTarget::decode(&entry.value).expect("valid value");
    target.queue.queue = 1;
    assert_eq!(fixture.apply_one(pointer(target, 5, entry.id)).code(), Code::Invalid);
    let wrong_time = pointer(PointerTarget::decode(&entry.value).expect("valid value"), 4, entry.id);
    assert_eq!(fixture.apply_one(wrong_time).code(), Code::SourceGone);
    assert_eq!((entry.id.index, entry.id.item), at(&sent));
}

#[test]
fn duplicate_delayed_send_returns_the_original_location() {
    let mut fixture = Fixture::with_topic_and_group();
    for origin in [native(7, 1, 1, 1), Origin::SendKey([9; 16])] {
        let send = || delayed((1, 1, 0), 50, origin);
        let first = fixture.frame(&[message(1, 1, 0, "", Origin::Anonymous), send()]).remove(1);
        let first = first.message.expect("stored");
        for restarted in [false, true] {
            if restarted {
                fixture.restart();
            }
            let again = fixture.apply_one(send()).message.expect("a duplicate");
            assert_eq!(again, MessageResult { repeat: true, ..first }, "restarted: {restarted}");
        }
    }
    assert_eq!(fixture.machine.timers.len(), 2, "each is stored once");
}

#[test]
fn log_scan_yields_the_same_units_as_apply() {
    let mut fixture = Fixture::with_topic_and_group();
    for due in [5, 7, 6] {
        send_delayed(&mut fixture, due);
        fixture.send(1, 0);
    }
    let pointers = due_pointers(&fixture, 9);
    fixture.frame(&[vec![time(6)], pointers].concat());
    // A rejected pointer stays in the log but gets no queue offset, so the state records its physical offset.
    let rejected_offsets: Vec<u64> = dump(&*fixture.state)
        .into_iter()
        .filter(|(family, ..)| *family == super::super::keys::UNPLACED)
        .map(|(_, key, _)| u64::from_be_bytes(key.try_into().expect("an offset")))
        .collect();
    let mut scanned = Vec::new();
    for LoggedFrame { head: FrameHead { offset, .. }, body } in &fixture.log {
        for item in items(body) {
            scanned.extend(message::unit(*offset, &item.expect("valid item")));
        }
    }
    scanned.retain(|(_, unit)| !rejected_offsets.contains(&unit.offset.0));
    let applied: Vec<_> = fixture.effects.units.iter().map(|(queue, _, unit)| (*queue, *unit)).collect();
    assert_eq!(
        (scanned, rejected_offsets.len()),
        (applied, 1),
        "only the pointer that was not due yet is rejected"
    );
}

#[test]
fn resumed_scan_sees_entries_added_meanwhile() {
    let mut fixture = Fixture::with_topic_and_group();
    let schedule = view(&fixture);
    let scan = |up_to, max| {
        let due = schedule.due(up_to, max).expect("in-memory state");
        (due.entries.iter().map(|entry| entry.time).collect::<Vec<_>>(), due.next)
    };
    let mut send = |due| {
        send_delayed(&mut fixture, due);
        schedule.added(due);
    };
    assert_eq!(scan(9, 9), (vec![], None));
    send(30);
    assert_eq!(scan(9, 9), (vec![], Some(30)));
    send(5);
    send(8);
    send(40);
    assert_eq!(scan(9, 1), (vec![5], None));
    assert_eq!(scan(9, 9), (vec![5, 8], Some(30)));
    assert_eq!(scan(99, 9), (vec![5, 8, 30, 40], None));
}

#[test]
fn filtered_entries_are_skipped_until_rewind() {
    let mut fixture = Fixture::with_topic_and_group();
    let schedule = view(&fixture);
    let mut send = |due| {
        send_delayed(&mut fixture, due);
        schedule.added(due);
    };
    [5, 6, 7].into_iter().for_each(&mut send);
    let scan = |from: u64| {
        let mut seen = Vec::new();
        let due = schedule.due_matching(20, 9, |entry| {
            seen.push(entry.time);
            entry.time >= from
        });
        (seen, due.expect("in-memory state").entries.len())
    };
    assert_eq!(scan(7), (vec![5, 6, 7], 1));
    assert_eq!(scan(9), (vec![7], 0), "only matches are scanned again");
    send(6);
    assert_eq!(scan(9), (vec![6, 6, 7], 0), "a new entry rewinds the scan to its due time");
    assert_eq!(scan(9), (vec![], 0));
    schedule.rewind(6);
    assert_eq!(scan(0), (vec![6, 6, 7], 3));
    schedule.rewind(0);
    assert_eq!(scan(0), (vec![5, 6, 6, 7], 4));
}

/// Builds a command that purges the first segment.
fn purge_first_segment(fixture: &Fixture) -> EncodedItem {
    let first = fixture.machine.retained.read().segments()[0];
    let command = RetentionCommand { offset: first.end.0, index: first.last.0 };
    item(command::RETENTION, &command)
}

pub(super) fn fill_segments(fixture: &mut Fixture, count: usize) {
    while fixture.machine.retained.read().segments().len() < count {
        fixture.send(1, 1);
    }
}

/// A delay may be longer than the retention period.
#[test]
fn pending_message_or_later_pointer_pins_a_segment() {
    let mut fixture = Fixture::with_topic_and_group();
    send_delayed(&mut fixture, 50);
    fill_segments(&mut fixture, 2);
    let purge = purge_first_segment(&fixture);
    assert_eq!(fixture.apply_one(purge.clone()).code(), Code::StillNeeded, "still pending");
    let pointers = due_pointers(&fixture, 50);
    // Same batch: the outcome must not depend on which changes are already written.
    let together = fixture.frame(&[time(50), pointers[0].clone(), purge.clone()]);
    assert_eq!(
        (together[1].code(), together[2].code()),
        (Code::Ok, Code::StillNeeded),
        "pinned by its pointer"
    );
    fixture.restart();
    assert_eq!(fixture.apply_one(purge).code(), Code::StillNeeded);
    fill_segments(&mut fixture, 4);
    // Everything can be purged together with the pointer's segment.
    let segments = fixture.machine.retained.read().segments();
    let last = segments[segments.len() - 1];
    let all = RetentionCommand { offset: last.end.0, index: last.last.0 };
    assert_eq!(fixture.apply_one(item(command::RETENTION, &all)).code(), Code::Ok);
    let mut batch = WriteBatch::new();
    fixture.machine.drop_below(last.end, &mut batch).expect("in-memory state");
    fixture.state.write(&batch).expect("in-memory state");
    let left = dump(&*fixture.state).into_iter().filter(|(family, ..)| *family == super::super::keys::PINS);
    assert_eq!(left.count(), 0);
}

#[test]
fn segment_can_be_purged_in_the_frame_that_unpins_it() {
    for separate in [false, true] {
        let mut fixture = Fixture::with_topic_and_group();
        let sent = send_delayed(&mut fixture, 50);
        fill_segments(&mut fixture, 2);
        let purge = purge_first_segment(&fixture);
        let cancelled = recall(at(&sent));
        let codes: Vec<_> = if separate {
            [cancelled, purge].map(|item| fixture.apply_one(item).code()).to_vec()
        } else {
            fixture.frame(&[cancelled, purge]).iter().map(ItemResult::code).collect()
        };
        assert_eq!(codes, [Code::Ok, Code::Ok], "separate: {separate}");
    }
}
