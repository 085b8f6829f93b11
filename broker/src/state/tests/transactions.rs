//! Half messages: the first resolution in the log wins, and only sent checks count.

use mq_protocol::cluster::{
    CheckTransactionCommand, EndTransactionCommand, ItemRef, MessageResult,
    end_transaction_command::Resolution,
};
use mq_protocol::message::place::Source;

use super::super::pointers::Outcome;
use super::super::schedule::ScheduleView;
use super::super::transactions::{HALF_FAMILIES, HalfMessage};
use super::*;
use crate::state::types::ItemId;

pub(super) fn half(queue: (u32, u32, u32), check_after_ms: u64, origin: Origin) -> EncodedItem {
    let (topic_id, incarnation, queue) = queue;
    held(Trailer { topic_id, incarnation, origin, release: Release::Commit { check_after_ms } }, queue, "")
}

pub(super) fn end((index, number): (u64, u32), resolution: Resolution) -> EncodedItem {
    let message = Some(ItemRef { index, item: number });
    let resolution = resolution as i32;
    item(
        command::END_TRANSACTION,
        &EndTransactionCommand { message, topic_id: 1, incarnation: 1, resolution },
    )
}

pub(super) fn check((index, number): (u64, u32), checks: u32, asked: bool) -> EncodedItem {
    let message = Some(ItemRef { index, item: number });
    item(command::CHECK_TRANSACTION, &CheckTransactionCommand { message, checks, pause_ms: 30, asked })
}

pub(super) fn due(bench: &Bench, up_to: u64) -> Vec<(HalfMessage, ItemId)> {
    let view = ScheduleView::new(&bench.state, HALF_FAMILIES, Arc::default());
    let due = view.due(up_to, 100).expect("memory does not fail").entries;
    due.iter().map(|entry| (HalfMessage::decode(&entry.value).expect("own value"), entry.id)).collect()
}

pub(super) fn commit(bench: &Bench, (index, number): (u64, u32)) -> EncodedItem {
    let at = ItemId { index, item: number };
    let view = ScheduleView::new(&bench.state, HALF_FAMILIES, Arc::default());
    let entry = view.get(at).expect("memory does not fail").expect("it waits");
    let half = HalfMessage::decode(&entry.value).expect("own value");
    let body = half.target.pointer(Source::Transaction, &at.encode()).encode().expect("a short key");
    EncodedItem::new(command::PLACE, 0, command::VERSION, &[&body])
}

pub(super) fn prepare(bench: &mut Bench) -> (u64, u32) {
    let result = bench.one(half((1, 1, 0), 6, Origin::Anonymous));
    assert_eq!(result.code(), Code::Ok);
    let MessageResult { held: true, item: Some(ItemRef { index, item }), .. } =
        result.message.expect("a message's result")
    else {
        panic!("it is not held")
    };
    (index, item)
}

fn outcome(bench: &mut Bench, at: (u64, u32), resolution: Resolution) -> (Code, u32) {
    let result = bench.one(end(at, resolution));
    (result.code(), result.outcome)
}

const COMMITTED: (Code, u32) = (Code::Ok, Outcome::Committed as u32);
const ROLLED_BACK: (Code, u32) = (Code::Ok, Outcome::RolledBack as u32);
const GIVEN_UP: (Code, u32) = (Code::Ok, Outcome::Expired as u32);

/// The first of two resolutions wins.
#[test]
fn half_message_needs_a_commit_and_the_first_resolution_wins() {
    let mut bench = Bench::with_topic_and_group();
    let [first, second] = [prepare(&mut bench), prepare(&mut bench)];
    assert!(bench.effects.units.is_empty(), "half messages are invisible");
    let [commit_first, commit_second] = [first, second].map(|at| commit(&bench, at));
    assert_eq!(outcome(&mut bench, first, Resolution::Ask).0, Code::Rejected);
    let placed = bench.one(commit_first.clone()).message.expect("placed");
    assert_eq!((placed.queue_offset, bench.effects.units.len()), (0, 1));
    assert_eq!(bench.one(commit_first).code(), Code::SourceGone, "committed twice, shown once");
    bench.restart();
    assert_eq!(outcome(&mut bench, first, Resolution::Ask), COMMITTED);
    assert_eq!(outcome(&mut bench, first, Resolution::Rollback), COMMITTED, "too late");
    assert_eq!(outcome(&mut bench, second, Resolution::Rollback), ROLLED_BACK);
    assert_eq!(outcome(&mut bench, second, Resolution::Rollback), ROLLED_BACK, "repeated");
    assert_eq!(bench.one(commit_second).code(), Code::SourceGone, "too late");
    assert_eq!(bench.machine.topics().range(queue_id(0)), Some((0, 1)));
    assert_eq!((bench.machine.halves.len(), bench.machine.expired.len()), (0, 0));
    assert_eq!(outcome(&mut bench, (999, 0), Resolution::Ask).0, Code::SourceGone);
}

/// Only sent checks are counted, and a late commit still succeeds.
#[test]
fn checks_are_counted_when_they_were_sent_and_a_late_commit_still_counts() {
    let mut bench = Bench::with_topic_and_group();
    let at = prepare(&mut bench);
    let stored = bench.lease;
    assert_eq!((due(&bench, stored + 5).len(), due(&bench, stored + 6).len()), (0, 1));
    for (before, asked, after) in [(0, true, 1), (0, true, 1), (1, false, 1), (1, true, 2)] {
        let result = bench.one(check(at, before, asked));
        let rejected = (before, asked, after) == (0, true, 1) && result.code() == Code::Rejected;
        assert!(result.code() == Code::Ok || rejected, "{before} {asked}: {result:?}");
        let waiting = due(&bench, u64::MAX);
        assert_eq!(waiting.iter().map(|(half, _)| half.checks).collect::<Vec<_>>(), [after]);
    }
    assert!(due(&bench, bench.lease + 29).is_empty(), "not again before the pause is over");
    assert_eq!(due(&bench, bench.lease + 30).len(), 1);
    let late = commit(&bench, at);
    assert_eq!(bench.one(late).code(), Code::Ok);
    assert!(due(&bench, u64::MAX).is_empty(), "nobody is asked any more");
    assert_eq!(bench.one(check(at, 2, true)).code(), Code::SourceGone);
}

/// An expired transaction is never visible but stays listed.
#[test]
fn expired_transaction_stays_invisible_and_listed() {
    let mut bench = Bench::with_topic_and_group();
    let at = prepare(&mut bench);
    let late = commit(&bench, at);
    assert_eq!(outcome(&mut bench, at, Resolution::GiveUp), GIVEN_UP);
    assert_eq!(bench.one(late).code(), Code::SourceGone);
    assert_eq!(outcome(&mut bench, at, Resolution::Rollback), GIVEN_UP);
    bench.restart();
    assert_eq!((bench.machine.halves.len(), bench.machine.expired.len()), (0, 1));
}

#[test]
fn commit_does_not_reach_a_recreated_topic() {
    let mut bench = Bench::with_topic_and_group();
    let at = prepare(&mut bench);
    let late = commit(&bench, at);
    bench.frame(&[delete_topic("t"), put_topic("t", Some(2))]);
    assert_eq!(bench.one(late).code(), Code::UnknownTopic);
    assert_eq!(bench.machine.halves.len(), 0);
    assert_eq!(bench.machine.topics().range(QueueId::new(1, 2, 0)), Some((0, 0)));
}

#[test]
fn duplicate_half_message_returns_the_original_location() {
    let mut bench = Bench::with_topic_and_group();
    for origin in [native(7, 1, 1, 1), Origin::SendKey([9; 16])] {
        let first = bench.one(half((1, 1, 0), 6, origin)).message.expect("stored");
        let again = bench.one(half((1, 1, 0), 6, origin)).message.expect("a repeat");
        assert_eq!(again, MessageResult { repeat: true, ..first });
    }
    assert_eq!(bench.machine.halves.len(), 2);
}
