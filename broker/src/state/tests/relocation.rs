//! Relocation of pinned records so that their segment can be purged.

use mq_protocol::cluster::{RetentionCommand, end_transaction_command::Resolution};
use mq_protocol::message::{MessageItem, Rescue};
use mq_store::item::{ITEM_HEADER_LEN, items};

use super::super::keys::{MOVED, NEEDED};
use super::super::pins::{moved_to, pins_between};
use super::pointers::{at, delayed, due_pointers, fill_segments, recall, send_delayed, time};
use super::transactions::{commit, end, prepare};
use super::*;

/// Returns the kind, flags and body of the log item at this offset.
fn stored(bench: &Bench, place: LogOffset) -> (u8, u8, Bytes) {
    let found = bench.log.iter().flat_map(|frame| {
        let items = items(&frame.body).map(|item| item.expect("own item"));
        let offset = frame.head.offset.0 + ITEM_HEADER_LEN as u64;
        items.map(move |item| (offset + u64::from(item.position), (item.kind, item.flags, item.body)))
    });
    found.into_iter().find(|(offset, _)| *offset == place.0).expect("an item").1
}

/// Builds the relocation item for the record first stored at `name` and now at `from`.
fn rescue_of(bench: &Bench, name: LogOffset, from: LogOffset) -> EncodedItem {
    let rescue = match stored(bench, from) {
        (command::MESSAGE, flags, body) => Rescue { name: name.0, from: from.0, store_time: 77, flags, body },
        (_, _, body) => Rescue { from: from.0, ..Rescue::parse(&body).expect("own item") },
    };
    EncodedItem::new(command::RESCUE, 0, command::VERSION, &[&rescue.head(), &rescue.body])
}

/// Builds a relocation item for the `which`th pinned record, if any.
pub(super) fn rescue_any(bench: &Bench, which: usize) -> Option<EncodedItem> {
    let all = pins_between(&*bench.state, (LogOffset(0), LogOffset(bench.end())), 100);
    let all = all.expect("memory does not fail");
    let need = all.get(which % all.len().max(1))?;
    Some(rescue_of(bench, need.original_offset, need.offset))
}

/// Relocates the only pinned record below `to` and returns its new offset.
fn rescue_only(bench: &mut Bench, to: u64) -> LogOffset {
    let range = (LogOffset(0), LogOffset(to));
    let [need] = pins_between(&*bench.state, range, 9).expect("memory does not fail")[..] else {
        panic!("one record is needed")
    };
    let item = rescue_of(bench, need.original_offset, need.offset);
    assert_eq!(bench.one(item.clone()).code(), Code::Ok);
    let place = moved_to(&*bench.state, need.original_offset).expect("memory").expect("it was moved");
    assert!(place > need.offset);
    assert_eq!(bench.one(item).code(), Code::SourceGone, "it does not lie there any more");
    let (_, _, first) = stored(bench, need.original_offset);
    let (_, _, now) = stored(bench, place);
    let now = Rescue::parse(&now).expect("own item");
    assert_eq!(now.body, first);
    MessageItem::parse(&now.body, now.flags).expect("the message as it was");
    place
}

/// Purges the log below the `count`th remaining segment.
fn give_up(bench: &mut Bench, count: usize) -> Code {
    let segments = bench.machine.retained.read().segments();
    let last = segments[count - 1];
    let command = RetentionCommand { offset: last.end.0, index: last.last.0 };
    let code = bench.one(item(command::RETENTION, &command)).code();
    if code == Code::Ok {
        let mut batch = WriteBatch::new();
        bench.machine.drop_below(last.end, &mut batch).expect("memory does not fail");
        bench.state.write(&batch).expect("memory does not fail");
    }
    code
}

fn rows(bench: &Bench, wanted: usize) -> usize {
    dump(&*bench.state).into_iter().filter(|(family, ..)| *family == wanted).count()
}

const SEGMENT: u64 = WINDOWS.segment_size;

/// A pointer built with the old offset stays valid, and a second relocation moves the copy.
#[test]
fn relocated_message_frees_its_segment_and_is_delivered_once() {
    let mut bench = Bench::with_topic_and_group();
    let sent = send_delayed(&mut bench, 50);
    let name = LogOffset(sent.item_offset);
    fill_segments(&mut bench, 2);
    assert_eq!(give_up(&mut bench, 1), Code::StillNeeded);
    rescue_only(&mut bench, SEGMENT);
    bench.restart();
    assert_eq!(give_up(&mut bench, 1), Code::Ok);
    fill_segments(&mut bench, 4);
    assert_eq!(give_up(&mut bench, 3), Code::StillNeeded, "now the copy");
    let second = rescue_only(&mut bench, 4 * SEGMENT);
    assert_eq!(give_up(&mut bench, 3), Code::Ok);
    let pointers = due_pointers(&bench, 50);
    let shown = bench.frame(&[time(50), pointers[0].clone()]);
    assert_eq!(shown[1].message.expect("placed").queue_offset, 0);
    assert_eq!(bench.one(pointers[0].clone()).code(), Code::SourceGone, "once");
    bench.restart();
    assert_eq!(moved_to(&*bench.state, name).expect("memory"), Some(second), "its pointer reads it");
    // The copy is purged with its pointer and leaves no state.
    let left = bench.machine.retained.read().segments().len();
    fill_segments(&mut bench, left + 3);
    assert_eq!(give_up(&mut bench, left + 3), Code::Ok);
    assert_eq!((rows(&bench, NEEDED), rows(&bench, MOVED)), (0, 0));
}

#[test]
fn copy_stays_as_long_as_its_pointer() {
    let mut bench = Bench::with_topic_and_group();
    send_delayed(&mut bench, 50);
    let pointers = due_pointers(&bench, 50);
    fill_segments(&mut bench, 2);
    bench.frame(&[time(50), pointers[0].clone()]);
    fill_segments(&mut bench, 4);
    rescue_only(&mut bench, SEGMENT);
    assert_eq!(give_up(&mut bench, 1), Code::Ok);
    assert_eq!((rows(&bench, NEEDED), rows(&bench, MOVED)), (1, 1));
    // The pointer's segment is purged while the copy remains.
    assert_eq!(give_up(&mut bench, 3), Code::Ok);
    let left = bench.machine.retained.read().segments().len();
    fill_segments(&mut bench, left + 2);
    assert_eq!(give_up(&mut bench, left + 2), Code::Ok, "nobody needs it");
    assert_eq!((rows(&bench, NEEDED), rows(&bench, MOVED)), (0, 0));
}

#[test]
fn recall_of_a_relocated_message_returns_its_offset() {
    let mut bench = Bench::with_topic_and_group();
    let sent = send_delayed(&mut bench, 50);
    fill_segments(&mut bench, 2);
    let place = rescue_only(&mut bench, SEGMENT);
    assert_eq!(give_up(&mut bench, 1), Code::Ok);
    for _ in 0..2 {
        let recalled = bench.one(recall(at(&sent))).recall.expect("taken back");
        assert_eq!(recalled.item_offset, place.0, "where its id can be read");
        bench.restart();
    }
    assert_eq!((rows(&bench, NEEDED), rows(&bench, MOVED)), (0, 0));
}

#[test]
fn relocated_half_message_can_commit_or_expire() {
    let mut bench = Bench::with_topic_and_group();
    let half = prepare(&mut bench);
    fill_segments(&mut bench, 2);
    let late = commit(&bench, half);
    rescue_only(&mut bench, SEGMENT);
    assert_eq!(give_up(&mut bench, 1), Code::Ok);
    assert_eq!(bench.one(late).code(), Code::Ok, "a commit that was on its way");

    let forgotten = prepare(&mut bench);
    fill_segments(&mut bench, 4);
    let to = bench.machine.retained.read().segments()[3].end.0;
    let all = pins_between(&*bench.state, (LogOffset(0), LogOffset(to)), 9).expect("memory");
    for need in all {
        assert_eq!(bench.one(rescue_of(&bench, need.original_offset, need.offset)).code(), Code::Ok);
    }
    assert_eq!(bench.one(end(forgotten, Resolution::GiveUp)).code(), Code::Ok);
    assert_eq!(give_up(&mut bench, 4), Code::Ok);
    assert_eq!(bench.machine.expired.len(), 1, "its record lies further up");
    let left = bench.machine.retained.read().segments().len();
    fill_segments(&mut bench, left + 3);
    assert_eq!(give_up(&mut bench, left + 3), Code::Ok, "a transaction that was given up keeps nothing");
    assert_eq!((bench.machine.expired.len(), rows(&bench, NEEDED), rows(&bench, MOVED)), (0, 0, 0));
}

#[test]
fn unpinned_or_stale_relocation_is_rejected() {
    let mut bench = Bench::with_topic_and_group();
    let sent = send_delayed(&mut bench, 50);
    let name = LogOffset(sent.item_offset);
    bench.send(1, 0);
    let other = LogOffset(bench.effects.units[0].2.offset.0);
    assert_eq!(bench.one(rescue_of(&bench, other, other)).code(), Code::SourceGone, "nobody needs it");
    let wrong = Rescue { name: name.0 - 8, from: name.0, store_time: 0, flags: 0, body: Bytes::new() };
    let wrong = EncodedItem::new(command::RESCUE, 0, command::VERSION, &[&wrong.head()]);
    assert_eq!(bench.one(wrong).code(), Code::SourceGone, "it has another name");
    let short = EncodedItem::new(command::RESCUE, 0, command::VERSION, &[&[0; 9]]);
    assert_eq!(bench.one(short).code(), Code::Invalid);
    let mine = rescue_of(&bench, name, name);
    let frame = bench.frame(&[recall(at(&sent)), mine]);
    assert_eq!(frame[1].code(), Code::SourceGone, "taken back in the same frame");
    assert_eq!((rows(&bench, NEEDED), rows(&bench, MOVED)), (0, 0));
    // Stored, relocated and made visible in one frame: the overlay must match the final state.
    let frame = bench.frame(&[delayed((1, 1, 0), 5, Origin::Anonymous), time(9)]);
    assert_eq!((frame[0].code(), frame[1].code()), (Code::Ok, Code::Ok));
    let name = LogOffset(frame[0].message.expect("stored").item_offset);
    let mut together = vec![rescue_of(&bench, name, name)];
    together.extend(due_pointers(&bench, 9));
    let codes: Vec<_> = bench.frame(&together).iter().map(ItemResult::code).collect();
    assert_eq!(codes, [Code::Ok, Code::Ok]);
    assert_eq!((rows(&bench, NEEDED), rows(&bench, MOVED)), (1, 1));
}
