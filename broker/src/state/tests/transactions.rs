//! Half messages: the first resolution in the log wins, and only sent checks count.

use mq_protocol::cluster::{
    CheckTransactionCommand, EndTransactionCommand, ItemRef, MessageResult,
    end_transaction_command::Resolution,
};
use mq_protocol::message::pointer::Source;

use super::super::pointers::Outcome;
use super::super::schedule::ScheduleView;
use super::super::transactions::{HALF_FAMILIES, HalfMessage};
use super::*;
use crate::state::types::ItemId;

pub(super) fn half(queue: (u32, u32, u32), check_after_ms: u64, origin: Origin) -> EncodedItem {
    let (topic_id, incarnation, queue) = queue;
    message_with_trailer(
        Trailer { topic_id, incarnation, origin, release: Release::Commit { check_after_ms } },
        queue,
        "",
    )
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

pub(super) fn due(fixture: &Fixture, up_to: u64) -> Vec<(HalfMessage, ItemId)> {
    let view = ScheduleView::new(&fixture.state, HALF_FAMILIES, Arc::default());
    let due = view.due(up_to, 100).expect("in-memory state").entries;
    due.iter().map(|entry| (HalfMessage::decode(&entry.value).expect("valid value"), entry.id)).collect()
}

pub(super) fn commit(fixture: &Fixture, (index, number): (u64, u32)) -> EncodedItem {
    let at = ItemId { index, item: number };
    let view = ScheduleView::new(&fixture.state, HALF_FAMILIES, Arc::default());
    let entry = view.get(at).expect("in-memory state").expect("still pending");
    let half = HalfMessage::decode(&entry.value).expect("valid value");
    let body = half.target.pointer(Source::Transaction, &at.encode()).encode().expect("a short key");
    EncodedItem::new(command::POINTER, 0, command::VERSION, &[&body])
}

pub(super) fn prepare(fixture: &mut Fixture) -> (u64, u32) {
    let result = fixture.apply_one(half((1, 1, 0), 6, Origin::Anonymous));
    assert_eq!(result.code(), Code::Ok);
    let MessageResult { held: true, item: Some(ItemRef { index, item }), .. } =
        result.message.expect("a message's result")
    else {
        panic!("the half message is visible")
    };
    (index, item)
}

fn outcome(fixture: &mut Fixture, at: (u64, u32), resolution: Resolution) -> (Code, u32) {
    let result = fixture.apply_one(end(at, resolution));
    (result.code(), result.outcome)
}

const COMMITTED: (Code, u32) = (Code::Ok, Outcome::Committed as u32);
const ROLLED_BACK: (Code, u32) = (Code::Ok, Outcome::RolledBack as u32);
const EXPIRED: (Code, u32) = (Code::Ok, Outcome::Expired as u32);

#[test]
fn half_message_needs_a_commit_and_the_first_resolution_wins() {
    let mut fixture = Fixture::with_topic_and_group();
    let [first, second] = [prepare(&mut fixture), prepare(&mut fixture)];
    assert!(fixture.effects.units.is_empty(), "half messages are invisible");
    let [commit_first, commit_second] = [first, second].map(|at| commit(&fixture, at));
    assert_eq!(outcome(&mut fixture, first, Resolution::Ask).0, Code::Rejected);
    let committed = fixture.apply_one(commit_first.clone()).message.expect("appended");
    assert_eq!((committed.queue_offset, fixture.effects.units.len()), (0, 1));
    assert_eq!(fixture.apply_one(commit_first).code(), Code::SourceGone, "committed twice, appended once");
    fixture.restart();
    assert_eq!(outcome(&mut fixture, first, Resolution::Ask), COMMITTED);
    assert_eq!(outcome(&mut fixture, first, Resolution::Rollback), COMMITTED, "too late");
    assert_eq!(outcome(&mut fixture, second, Resolution::Rollback), ROLLED_BACK);
    assert_eq!(outcome(&mut fixture, second, Resolution::Rollback), ROLLED_BACK, "idempotent");
    assert_eq!(fixture.apply_one(commit_second).code(), Code::SourceGone, "too late");
    assert_eq!(fixture.machine.topics().range(queue_id(0)), Some((0, 1)));
    assert_eq!((fixture.machine.halves.len(), fixture.machine.expired.len()), (0, 0));
    assert_eq!(outcome(&mut fixture, (999, 0), Resolution::Ask).0, Code::SourceGone);
}

#[test]
fn only_sent_checks_count_and_a_late_commit_succeeds() {
    let mut fixture = Fixture::with_topic_and_group();
    let at = prepare(&mut fixture);
    let stored = fixture.lease;
    assert_eq!((due(&fixture, stored + 5).len(), due(&fixture, stored + 6).len()), (0, 1));
    for (before, asked, after) in [(0, true, 1), (0, true, 1), (1, false, 1), (1, true, 2)] {
        let result = fixture.apply_one(check(at, before, asked));
        let rejected = (before, asked, after) == (0, true, 1) && result.code() == Code::Rejected;
        assert!(result.code() == Code::Ok || rejected, "{before} {asked}: {result:?}");
        let waiting = due(&fixture, u64::MAX);
        assert_eq!(waiting.iter().map(|(half, _)| half.checks).collect::<Vec<_>>(), [after]);
    }
    assert!(due(&fixture, fixture.lease + 29).is_empty(), "not due during the backoff");
    assert_eq!(due(&fixture, fixture.lease + 30).len(), 1);
    let late = commit(&fixture, at);
    assert_eq!(fixture.apply_one(late).code(), Code::Ok);
    assert!(due(&fixture, u64::MAX).is_empty(), "no further checks");
    assert_eq!(fixture.apply_one(check(at, 2, true)).code(), Code::SourceGone);
}

#[test]
fn expired_transaction_stays_invisible_and_listed() {
    let mut fixture = Fixture::with_topic_and_group();
    let at = prepare(&mut fixture);
    let late = commit(&fixture, at);
    assert_eq!(outcome(&mut fixture, at, Resolution::GiveUp), EXPIRED);
    assert_eq!(fixture.apply_one(late).code(), Code::SourceGone);
    assert_eq!(outcome(&mut fixture, at, Resolution::Rollback), EXPIRED);
    fixture.restart();
    assert_eq!((fixture.machine.halves.len(), fixture.machine.expired.len()), (0, 1));
}

#[test]
fn commit_does_not_reach_a_recreated_topic() {
    let mut fixture = Fixture::with_topic_and_group();
    let at = prepare(&mut fixture);
    let late = commit(&fixture, at);
    fixture.frame(&[delete_topic("t"), put_topic("t", Some(2))]);
    assert_eq!(fixture.apply_one(late).code(), Code::UnknownTopic);
    assert_eq!(fixture.machine.halves.len(), 0);
    assert_eq!(fixture.machine.topics().range(QueueId::new(1, 2, 0)), Some((0, 0)));
}

#[test]
fn duplicate_half_message_returns_the_original_location() {
    let mut fixture = Fixture::with_topic_and_group();
    for origin in [native(7, 1, 1, 1), Origin::SendKey([9; 16])] {
        let first = fixture.apply_one(half((1, 1, 0), 6, origin)).message.expect("stored");
        let again = fixture.apply_one(half((1, 1, 0), 6, origin)).message.expect("a duplicate");
        assert_eq!(again, MessageResult { repeat: true, ..first });
    }
    assert_eq!(fixture.machine.halves.len(), 2);
}
