//! Delayed messages and the pointers that make them visible.

use mq_protocol::cluster::{ItemRef, MessageResult, RecallCommand, RetentionCommand, TimeCommand};
use mq_protocol::message::place::Source;
use mq_store::item::items;

use super::super::message;
use super::super::pointers::{NO_OFFSET, PointerTarget};
use super::super::schedule::{ScheduleView, time_key};
use super::*;
use crate::state::pointers::TIMER_FAMILIES;
use crate::state::types::{FrameHead, ItemId};

/// A message for (topic, incarnation, queue) that is due then.
pub(super) fn delayed(
    (topic_id, incarnation, queue): (u32, u32, u32),
    due: u64,
    origin: Origin,
) -> EncodedItem {
    held(Trailer { topic_id, incarnation, origin, release: Release::Due(due) }, queue, "tag")
}

pub(super) fn time(due_time: u64) -> EncodedItem {
    item(command::TIME, &TimeCommand { due_time })
}

pub(super) fn recall(at: (u64, u32)) -> EncodedItem {
    taken_back(at, false)
}

fn taken_back((index, number): (u64, u32), abandoned: bool) -> EncodedItem {
    let message = Some(ItemRef { index, item: number });
    item(command::RECALL, &RecallCommand { message, topic_id: 1, incarnation: 1, abandoned })
}

fn pointer(target: PointerTarget, due: u64, at: ItemId) -> EncodedItem {
    let key = time_key(due, at);
    let body = target.pointer(Source::Delay, &key).encode().expect("a short key");
    EncodedItem::new(command::PLACE, 0, command::VERSION, &[&body])
}

/// A pointer for a message that may be there: everything but queue, key and place is what [`delayed`] has.
pub(super) fn place_of(
    (topic, life, queue): (u32, u32, u32),
    due: u64,
    (index, number): (u64, u32),
) -> EncodedItem {
    // Frames of random logs are small: one of the first places that an item can have.
    let unit = Unit { offset: LogOffset(index * 8), size: 0, tag_hash: 0 };
    let target = PointerTarget { queue: QueueId::new(topic, life, queue), unit };
    pointer(target, due, ItemId { index, item: number })
}

fn view(bench: &Bench) -> ScheduleView {
    ScheduleView::new(&bench.state, TIMER_FAMILIES, Arc::default())
}

/// Builds pointers for all due messages, as the leader does.
pub(super) fn due_pointers(bench: &Bench, up_to: u64) -> Vec<EncodedItem> {
    let due = view(bench).due(up_to, 1_000).expect("memory does not fail");
    let pointers = due
        .entries
        .iter()
        .map(|entry| pointer(PointerTarget::decode(&entry.value).expect("own value"), entry.time, entry.id));
    pointers.collect()
}

pub(super) fn send_delayed(bench: &mut Bench, due: u64) -> MessageResult {
    let result = bench.one(delayed((1, 1, 0), due, Origin::Anonymous));
    assert_eq!(result.code(), Code::Ok);
    result.message.expect("a message's result")
}

pub(super) fn at(result: &MessageResult) -> (u64, u32) {
    let ItemRef { index, item } = result.item.expect("its place");
    (index, item)
}

#[test]
fn delayed_message_has_no_offset_until_its_pointer_comes_and_then_the_next_one() {
    let mut bench = Bench::with_topic_and_group();
    let delayed = send_delayed(&mut bench, 50);
    assert!(delayed.held && delayed.queue_offset == NO_OFFSET && bench.effects.units.is_empty());
    bench.send(1, 0);
    let pointers = due_pointers(&bench, 50);
    assert_eq!((pointers.len(), due_pointers(&bench, 49).len()), (1, 0));
    // The replicated due time decides, not the leader's clock.
    assert_eq!(bench.one(pointers[0].clone()).code(), Code::NotDue);
    let results = bench.frame(&[time(50), pointers[0].clone()]);
    let placed = results[1].message.expect("placed");
    assert!(!placed.held && (placed.queue, placed.queue_offset) == (0, 1), "{placed:?}");
    let (queue, offset, unit) = *bench.effects.units.last().expect("a unit");
    assert_eq!((queue, offset, unit.offset.0), (queue_id(0), QueueOffset(1), placed.item_offset));
    assert_ne!(placed.item_offset, delayed.item_offset, "the pointer's own place");
    assert_eq!(bench.machine.timers.len(), 0);
    // A second pointer to the same message does nothing.
    assert_eq!(bench.one(pointers[0].clone()).code(), Code::SourceGone);
    assert_eq!(bench.machine.topics().range(queue_id(0)), Some((0, 2)));
}

#[test]
fn recalled_message_never_gets_an_offset() {
    let mut bench = Bench::with_topic_and_group();
    let (kept, taken) = (send_delayed(&mut bench, 50), send_delayed(&mut bench, 50));
    let pointers = due_pointers(&bench, 50);
    let recalled = bench.one(recall(at(&taken)));
    assert_eq!(recalled.recall.map(|recall| recall.item_offset), Some(taken.item_offset));
    bench.restart();
    let again = bench.one(recall(at(&taken)));
    assert_eq!(again.recall.map(|recall| recall.item_offset), Some(taken.item_offset), "repeated");
    let results = bench.frame(&[vec![time(60)], pointers].concat());
    assert_eq!((results[1].code(), results[2].code()), (Code::Ok, Code::SourceGone));
    assert_eq!(bench.one(recall(at(&kept))).code(), Code::SourceGone, "it is delivered");
    assert_eq!(bench.machine.topics().range(queue_id(0)), Some((0, 1)));
}

#[test]
fn outcomes_are_bounded_in_number_and_age() {
    let mut bench = Bench::with_topic_and_group();
    let sent: Vec<_> = (0..6).map(|_| send_delayed(&mut bench, 50)).collect();
    sent.iter().for_each(|sent| assert_eq!(bench.one(recall(at(sent))).code(), Code::Ok));
    let codes =
        |bench: &mut Bench| sent.iter().map(|sent| bench.one(recall(at(sent))).code()).collect::<Vec<_>>();
    let (known, gone) = (Code::Ok, Code::SourceGone);
    assert_eq!(codes(&mut bench), [gone, gone, known, known, known, known]);
    bench.lease += 25 * 3_600_000;
    let one_more = send_delayed(&mut bench, 50);
    assert_eq!(bench.one(recall(at(&one_more))).code(), Code::Ok);
    assert_eq!(codes(&mut bench), [gone; 6]);
    assert_eq!(bench.machine.outcomes.len(), 1);
}

#[test]
fn recreated_topic_gets_no_old_delayed_messages() {
    let mut bench = Bench::with_topic_and_group();
    send_delayed(&mut bench, 5);
    let pointers = due_pointers(&bench, 5);
    bench.frame(&[delete_topic("t"), put_topic("t", Some(2)), time(9)]);
    assert_eq!(bench.one(pointers[0].clone()).code(), Code::UnknownTopic);
    assert_eq!(bench.machine.timers.len(), 0, "nothing is left to wait for");
    assert_eq!(bench.machine.topics().range(QueueId::new(1, 2, 0)), Some((0, 0)));
}

#[test]
fn recall_for_a_deleted_topic_leaves_no_state() {
    let mut bench = Bench::with_topic_and_group();
    let stored = send_delayed(&mut bench, 5);
    assert_eq!(bench.one(taken_back(at(&stored), true)).code(), Code::Invalid, "its topic is there");
    assert_eq!(bench.machine.timers.len(), 1);
    bench.frame(&[delete_topic("t"), put_topic("t", Some(2))]);
    assert_eq!(bench.one(taken_back(at(&stored), true)).code(), Code::Ok);
    assert_eq!((bench.machine.timers.len(), bench.machine.outcomes.len()), (0, 0));
    let left: Vec<_> = dump(&*bench.state).into_iter().map(|(family, ..)| FAMILIES[family]).collect();
    assert!(
        !["needed", "timers", "delayed", "outcomes"].iter().any(|family| left.contains(family)),
        "{left:?}"
    );
    assert_eq!(bench.one(recall(at(&stored))).code(), Code::SourceGone);
}

#[test]
fn delayed_message_reaches_a_read_only_topic() {
    let mut bench = Bench::with_topic_and_group();
    send_delayed(&mut bench, 5);
    let pointers = due_pointers(&bench, 5);
    let read_only = topic_command("t", topic_command::Action::Upsert);
    bench.one(item(command::TOPIC, &TopicCommand { permission: Some(4), ..read_only }));
    assert_eq!(bench.one(delayed((1, 1, 0), 5, Origin::Anonymous)).code(), Code::NotWritable);
    assert_eq!(bench.frame(&[time(5), pointers[0].clone()])[1].code(), Code::Ok);
}

#[test]
fn mismatched_pointer_is_rejected() {
    let mut bench = Bench::with_topic_and_group();
    let sent = send_delayed(&mut bench, 5);
    bench.one(time(5));
    let entry = view(&bench).due(5, 1).expect("memory").entries.remove(0);
    let mut target = PointerTarget::decode(&entry.value).expect("own value");
    target.queue.queue = 1;
    assert_eq!(bench.one(pointer(target, 5, entry.id)).code(), Code::Invalid);
    let wrong_time = pointer(PointerTarget::decode(&entry.value).expect("own value"), 4, entry.id);
    assert_eq!(bench.one(wrong_time).code(), Code::SourceGone);
    assert_eq!((entry.id.index, entry.id.item), at(&sent));
}

#[test]
fn duplicate_delayed_send_returns_the_original_location() {
    let mut bench = Bench::with_topic_and_group();
    for origin in [native(7, 1, 1, 1), Origin::SendKey([9; 16])] {
        let send = || delayed((1, 1, 0), 50, origin);
        let first = bench.frame(&[message(1, 1, 0, "", Origin::Anonymous), send()]).remove(1);
        let first = first.message.expect("stored");
        for restarted in [false, true] {
            if restarted {
                bench.restart();
            }
            let again = bench.one(send()).message.expect("a repeat");
            assert_eq!(again, MessageResult { repeat: true, ..first }, "restarted: {restarted}");
        }
    }
    assert_eq!(bench.machine.timers.len(), 2, "each is there once");
}

#[test]
fn units_that_a_scan_of_the_log_finds_are_those_that_apply_made() {
    let mut bench = Bench::with_topic_and_group();
    for due in [5, 7, 6] {
        send_delayed(&mut bench, due);
        bench.send(1, 0);
    }
    let pointers = due_pointers(&bench, 9);
    bench.frame(&[vec![time(6)], pointers].concat());
    let unplaced: Vec<u64> = dump(&*bench.state)
        .into_iter()
        .filter(|(family, ..)| *family == super::super::keys::UNPLACED)
        .map(|(_, key, _)| u64::from_be_bytes(key.try_into().expect("an offset")))
        .collect();
    let mut scanned = Vec::new();
    for LoggedFrame { head: FrameHead { offset, .. }, body } in &bench.log {
        for item in items(body) {
            scanned.extend(message::unit(*offset, &item.expect("own item")));
        }
    }
    scanned.retain(|(_, unit)| !unplaced.contains(&unit.offset.0));
    let made: Vec<_> = bench.effects.units.iter().map(|(queue, _, unit)| (*queue, *unit)).collect();
    assert_eq!((scanned, unplaced.len()), (made, 1), "the one that was not due yet");
}

#[test]
fn resumed_scan_sees_entries_added_meanwhile() {
    let mut bench = Bench::with_topic_and_group();
    let schedule = view(&bench);
    let looked = |up_to, max| {
        let due = schedule.due(up_to, max).expect("memory does not fail");
        (due.entries.iter().map(|entry| entry.time).collect::<Vec<_>>(), due.next)
    };
    let mut send = |due| {
        send_delayed(&mut bench, due);
        schedule.added(due);
    };
    assert_eq!(looked(9, 9), (vec![], None));
    send(30);
    assert_eq!(looked(9, 9), (vec![], Some(30)));
    send(5);
    send(8);
    send(40);
    assert_eq!(looked(9, 1), (vec![5], None));
    assert_eq!(looked(9, 9), (vec![5, 8], Some(30)));
    assert_eq!(looked(99, 9), (vec![5, 8, 30, 40], None));
}

#[test]
fn filtered_entries_are_skipped_until_rewind() {
    let mut bench = Bench::with_topic_and_group();
    let schedule = view(&bench);
    let mut send = |due| {
        send_delayed(&mut bench, due);
        schedule.added(due);
    };
    [5, 6, 7].into_iter().for_each(&mut send);
    let looked = |from: u64| {
        let mut seen = Vec::new();
        let due = schedule.due_matching(20, 9, |entry| {
            seen.push(entry.time);
            entry.time >= from
        });
        (seen, due.expect("memory does not fail").entries.len())
    };
    assert_eq!(looked(7), (vec![5, 6, 7], 1));
    assert_eq!(looked(9), (vec![7], 0), "what was wanted is seen again, the others are not");
    send(6);
    assert_eq!(looked(9), (vec![6, 6, 7], 0), "something new, with all of its time");
    assert_eq!(looked(9), (vec![], 0));
    schedule.rewind(6);
    assert_eq!(looked(0), (vec![6, 6, 7], 3));
    schedule.rewind(0);
    assert_eq!(looked(0), (vec![5, 6, 6, 7], 4));
}

/// Builds a command that purges the first segment.
fn first_segment_goes(bench: &Bench) -> EncodedItem {
    let first = bench.machine.retained.read().segments()[0];
    let command = RetentionCommand { offset: first.end.0, index: first.last.0 };
    item(command::RETENTION, &command)
}

pub(super) fn fill_segments(bench: &mut Bench, count: usize) {
    while bench.machine.retained.read().segments().len() < count {
        bench.send(1, 1);
    }
}

/// A delay may be longer than the retention period.
#[test]
fn pending_message_or_later_pointer_pins_a_segment() {
    let mut bench = Bench::with_topic_and_group();
    send_delayed(&mut bench, 50);
    fill_segments(&mut bench, 2);
    let goes = first_segment_goes(&bench);
    assert_eq!(bench.one(goes.clone()).code(), Code::StillNeeded, "it waits");
    let pointers = due_pointers(&bench, 50);
    // Same batch: the outcome must not depend on which changes are already written.
    let together = bench.frame(&[time(50), pointers[0].clone(), goes.clone()]);
    assert_eq!((together[1].code(), together[2].code()), (Code::Ok, Code::StillNeeded), "it is shown");
    bench.restart();
    assert_eq!(bench.one(goes).code(), Code::StillNeeded);
    fill_segments(&mut bench, 4);
    // Everything can be purged together with the pointer's segment.
    let segments = bench.machine.retained.read().segments();
    let last = segments[segments.len() - 1];
    let all = RetentionCommand { offset: last.end.0, index: last.last.0 };
    assert_eq!(bench.one(item(command::RETENTION, &all)).code(), Code::Ok);
    let mut batch = WriteBatch::new();
    bench.machine.drop_below(last.end, &mut batch).expect("memory does not fail");
    bench.state.write(&batch).expect("memory does not fail");
    let left = dump(&*bench.state).into_iter().filter(|(family, ..)| *family == super::super::keys::NEEDED);
    assert_eq!(left.count(), 0);
}

#[test]
fn segment_can_be_purged_in_the_frame_that_unpins_it() {
    for separate in [false, true] {
        let mut bench = Bench::with_topic_and_group();
        let sent = send_delayed(&mut bench, 50);
        fill_segments(&mut bench, 2);
        let goes = first_segment_goes(&bench);
        let taken = recall(at(&sent));
        let codes: Vec<_> = if separate {
            [taken, goes].map(|item| bench.one(item).code()).to_vec()
        } else {
            bench.frame(&[taken, goes]).iter().map(ItemResult::code).collect()
        };
        assert_eq!(codes, [Code::Ok, Code::Ok], "separate: {separate}");
    }
}
