//! Deliver, ack, invisible-duration changes and client termination.

use mq_protocol::cluster::{ClientGoneCommand, DeliverCommand, QueueRef, Redelivery, item_result::Code};
use mq_protocol::command;

use super::*;
use crate::state::MAX_IN_FLIGHT_PER_QUEUE;
use crate::state::delivery::InFlight;
use crate::state::keys::{GroupRef, ProgressKey};

fn key() -> ProgressKey {
    ProgressKey { group: GroupRef { id: 1, incarnation: 1 }, queue: queue_id(0) }
}

fn cursor(fixture: &Fixture) -> u64 {
    fixture.machine.deliveries.lock().progress(&key()).map_or(0, |progress| progress.cursor)
}

fn in_flight(fixture: &Fixture, position: u64) -> Option<InFlight> {
    let deliveries = fixture.machine.deliveries.lock();
    deliveries.progress(&key()).and_then(|progress| progress.in_flight.get(&position).cloned())
}

fn delivered(fixture: &mut Fixture, command: DeliverCommand) -> ItemResult {
    fixture.apply_one(item(command::DELIVER, &command))
}

fn codes(result: &ItemResult) -> Vec<Code> {
    let codes = &result.ack.as_ref().expect("an ack").codes;
    codes.iter().map(|code| Code::try_from(*code as i32).expect("a known code")).collect()
}

fn again(position: u64, attempt: u32, previous_deliver_index: u64) -> Redelivery {
    Redelivery { position, attempt, previous_deliver_index, repeat: false }
}

#[test]
fn deliver_takes_listed_offsets_and_skips_others() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(5, 0);
    let result = delivered(&mut fixture, deliver(0, 4, &[1, 3], &[]));
    let accepted = result.deliver.expect("accepted");
    assert_eq!((accepted.taken, accepted.moved, cursor(&fixture)), (vec![1, 3], true, 4));
    let entry = in_flight(&fixture, 3).expect("in flight");
    assert_eq!((entry.deliver_index, entry.attempt), (result.index, 1));
    assert_eq!(entry.invisible_end, result.lease_time + 1_000);
    assert!(in_flight(&fixture, 0).is_none() && in_flight(&fixture, 2).is_none(), "skipped permanently");
    fixture.restart();
    assert_eq!((cursor(&fixture), in_flight(&fixture, 3)), (4, Some(entry)), "survives a restart");
}

#[test]
fn stale_deliver_is_rejected_without_changes() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(5, 0);
    assert_eq!(delivered(&mut fixture, deliver(0, 2, &[0, 1], &[])).code(), Code::Ok);
    let before = dump(&*fixture.state);
    // The same again, one that starts too far, and one from a stale cursor.
    for (from, to, taken) in [(0, 2, vec![0, 1]), (3, 4, vec![3]), (1, 3, vec![2])] {
        let result = delivered(&mut fixture, deliver(from, to, &taken, &[]));
        assert_eq!(result.code(), Code::Rejected, "{from} {to}");
    }
    assert_eq!(dump(&*fixture.state), before);
}

#[test]
fn malformed_deliveries_are_invalid() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(3, 0);
    let before = dump(&*fixture.state);
    let bad = [
        deliver(0, 4, &[0], &[]),
        deliver(0, 2, &[1, 0], &[]),
        deliver(0, 2, &[0, 0], &[]),
        deliver(0, 2, &[2], &[]),
        deliver(1, 2, &[0], &[]),
        deliver(2, 1, &[], &[]),
        DeliverCommand { queue: None, ..deliver(0, 1, &[0], &[]) },
    ];
    for command in bad {
        assert_eq!(delivered(&mut fixture, command.clone()).code(), Code::Invalid, "{command:?}");
    }
    let elsewhere = |topic_id, incarnation, queue| DeliverCommand {
        queue: Some(QueueRef { topic_id, incarnation, queue }),
        ..deliver(0, 1, &[0], &[])
    };
    for command in [elsewhere(9, 1, 0), elsewhere(1, 2, 0), elsewhere(1, 1, 2)] {
        assert_eq!(delivered(&mut fixture, command).code(), Code::UnknownTopic);
    }
    for (group_id, group_incarnation) in [(0, 1), (2, 1), (1, 2)] {
        let command = DeliverCommand { group_id, group_incarnation, ..deliver(0, 1, &[0], &[]) };
        assert_eq!(delivered(&mut fixture, command).code(), Code::UnknownGroup);
    }
    assert_eq!(dump(&*fixture.state), before);
}

#[test]
fn expired_delivery_is_redelivered_with_the_next_attempt() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(3, 0);
    let first = delivered(&mut fixture, deliver(0, 2, &[0, 1], &[]));
    let retry = deliver(0, 0, &[], &[again(0, 2, first.index)]);
    assert_eq!(delivered(&mut fixture, retry.clone()).code(), Code::Rejected, "still invisible");
    fixture.lease = first.lease_time + 998;
    assert_eq!(delivered(&mut fixture, retry.clone()).code(), Code::Rejected, "one ms too early");
    let second = delivered(&mut fixture, retry.clone());
    assert_eq!(second.code(), Code::Ok, "at expiry");
    assert_eq!(second.deliver.as_ref().expect("accepted").again, retry.again);
    assert!(!second.deliver.expect("accepted").moved);
    let entry = in_flight(&fixture, 0).expect("in flight");
    assert_eq!((entry.attempt, entry.deliver_index), (2, second.index));
    assert_eq!(delivered(&mut fixture, retry).code(), Code::Rejected, "redelivered only once");
    assert_eq!(cursor(&fixture), 2);
}

#[test]
fn redeliveries_are_accepted_individually() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(4, 0);
    let first = delivered(&mut fixture, deliver(0, 3, &[0, 1, 2], &[]));
    fixture.lease += 2_000;
    let mixed = [
        again(0, 2, first.index),
        again(1, 3, first.index),
        again(2, 2, first.index + 1),
        again(9, 2, first.index),
    ];
    // The cursor is wrong, too: only the right retry is accepted.
    let result = delivered(&mut fixture, deliver(0, 4, &[3], &mixed)).deliver.expect("accepted");
    assert_eq!((result.again, result.taken, result.moved), (vec![mixed[0]], vec![], false));
    let result = delivered(&mut fixture, deliver(3, 4, &[3], &[again(1, 2, first.index)]));
    let result = result.deliver.expect("accepted");
    assert_eq!((result.again.len(), result.taken, result.moved), (1, vec![3], true));
}

#[test]
fn ack_requires_the_matching_delivery() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(4, 0);
    let first = delivered(&mut fixture, deliver(0, 3, &[0, 1], &[]));
    let positions = [(0, first.index), (1, first.index + 1), (2, first.index), (3, first.index)];
    let result = fixture.apply_one(ack(&positions));
    let expected = [Code::Ok, Code::HandleExpired, Code::Ok, Code::HandleExpired];
    assert_eq!(codes(&result), expected, "acked, other delivery, skipped, never delivered");
    assert!(in_flight(&fixture, 0).is_none() && in_flight(&fixture, 1).is_some());
    assert_eq!(codes(&fixture.apply_one(ack(&[(0, first.index)]))), [Code::Ok], "again: still OK");
    fixture.restart();
    assert_eq!(codes(&fixture.apply_one(ack(&[(0, first.index)]))), [Code::Ok], "after a restart, too");
}

#[test]
fn late_ack_is_rejected() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(1, 0);
    let first = delivered(&mut fixture, deliver(0, 1, &[0], &[]));
    fixture.lease = first.lease_time + 999;
    assert_eq!(codes(&fixture.apply_one(ack(&[(0, first.index)]))), [Code::HandleExpired], "at expiry");
    let second = delivered(&mut fixture, deliver(1, 1, &[], &[again(0, 2, first.index)]));
    assert_eq!(second.code(), Code::Ok);
    assert_eq!(
        codes(&fixture.apply_one(ack(&[(0, first.index)]))),
        [Code::HandleExpired],
        "a later delivery"
    );
    assert!(in_flight(&fixture, 0).is_some());
    fixture.lease = second.lease_time + 998;
    assert_eq!(codes(&fixture.apply_one(ack(&[(0, second.index)]))), [Code::Ok], "1 ms before expiry");
}

#[test]
fn change_issues_a_new_handle_without_counting_an_attempt() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(1, 0);
    let first = delivered(&mut fixture, deliver(0, 1, &[0], &[]));
    let changed = fixture.apply_one(item(command::CHANGE_INVISIBLE, &change(0, first.index, 5_000)));
    assert_eq!(changed.code(), Code::Ok);
    let entry = in_flight(&fixture, 0).expect("in flight");
    assert_eq!((entry.deliver_index, entry.attempt), (changed.index, 1));
    assert_eq!(entry.invisible_end, changed.lease_time + 5_000);
    assert_eq!(codes(&fixture.apply_one(ack(&[(0, first.index)]))), [Code::HandleExpired], "the old handle");
    let stale = fixture.apply_one(item(command::CHANGE_INVISIBLE, &change(0, first.index, 0)));
    assert_eq!(stale.code(), Code::HandleExpired);
    let due = fixture.machine.deliveries.lock().progress(&key()).map(|progress| progress.due.len());
    assert_eq!(due, Some(1), "one pending redelivery");
    // To 0: visible at once, and no longer acknowledgeable.
    let zero = fixture.apply_one(item(command::CHANGE_INVISIBLE, &change(0, changed.index, 0)));
    assert_eq!(codes(&fixture.apply_one(ack(&[(0, zero.index)]))), [Code::HandleExpired]);
    let retry = delivered(&mut fixture, deliver(1, 1, &[], &[again(0, 2, zero.index)]));
    assert_eq!(retry.code(), Code::Ok);
    assert_eq!(in_flight(&fixture, 0).expect("in flight").attempt, 2);
}

#[test]
fn retried_change_returns_the_same_handle() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(1, 0);
    let first = delivered(&mut fixture, deliver(0, 1, &[0], &[]));
    let request = |call_key| {
        item(command::CHANGE_INVISIBLE, &ChangeInvisibleCommand { call_key, ..change(0, first.index, 5_000) })
    };
    let changed = fixture.apply_one(request(7));
    let entry = in_flight(&fixture, 0);
    fixture.restart();
    fixture.lease += 1_000;
    let repeated = fixture.apply_one(request(7));
    assert_eq!((repeated.code(), repeated.deliver_index), (Code::Ok, changed.index));
    assert_eq!(in_flight(&fixture, 0), entry);
    for other in [0, 8] {
        assert_eq!(
            fixture.apply_one(request(other)).code(),
            Code::HandleExpired,
            "another request with the old handle"
        );
    }
    fixture.lease += 5_000;
    assert_eq!(delivered(&mut fixture, deliver(1, 1, &[], &[again(0, 2, changed.index)])).code(), Code::Ok);
    assert_eq!(fixture.apply_one(request(7)).code(), Code::HandleExpired, "superseded by the next delivery");
}

#[test]
fn renewal_keeps_the_handle() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(1, 0);
    let first = delivered(&mut fixture, deliver(0, 1, &[0], &[]));
    let renewal = ChangeInvisibleCommand { renewal: true, ..change(0, first.index, 9_000) };
    assert_eq!(fixture.apply_one(item(command::CHANGE_INVISIBLE, &renewal)).code(), Code::Ok);
    fixture.lease += 5_000;
    assert_eq!(codes(&fixture.apply_one(ack(&[(0, first.index)]))), [Code::Ok]);
    let settled = fixture.apply_one(item(command::CHANGE_INVISIBLE, &change(0, first.index, 1)));
    assert_eq!(settled.code(), Code::HandleExpired, "already acknowledged");
}

#[test]
fn client_termination_releases_auto_renewed_deliveries() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(4, 0);
    let renewed = |from, client: &str| DeliverCommand {
        auto_renew: true,
        invisible_ms: 60_000,
        client_id: client.to_owned(),
        ..deliver(from, from + 1, &[from], &[])
    };
    for command in [renewed(0, "gone"), renewed(1, "stays"), deliver(2, 3, &[2], &[]), renewed(3, "gone")] {
        assert_eq!(delivered(&mut fixture, command).code(), Code::Ok);
    }
    fixture.restart();
    let gone = ClientGoneCommand { client_id: "gone".to_owned(), invisible_ms: 1_000 };
    let result = fixture.apply_one(item(command::CLIENT_GONE, &gone));
    assert_eq!(result.code(), Code::Ok);
    let end = |position| in_flight(&fixture, position).expect("in flight").invisible_end;
    assert_eq!([end(0), end(3)], [result.lease_time + 1_000; 2]);
    assert!(end(1) > result.lease_time + 50_000, "another client's");
    let before = dump(&*fixture.state);
    fixture.lease += 100;
    fixture.apply_one(item(command::CLIENT_GONE, &gone));
    assert_eq!(dump(&*fixture.state), before, "never extended");
}

#[test]
fn in_flight_limit_is_enforced() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(MAX_IN_FLIGHT_PER_QUEUE as usize + 1, 0);
    let all: Vec<u64> = (0..=MAX_IN_FLIGHT_PER_QUEUE).collect();
    let result = delivered(&mut fixture, deliver(0, all.len() as u64, &all, &[]));
    assert_eq!((result.code(), cursor(&fixture)), (Code::InFlightLimit, 0));
    let most = &all[..MAX_IN_FLIGHT_PER_QUEUE as usize];
    let first = delivered(&mut fixture, deliver(0, MAX_IN_FLIGHT_PER_QUEUE, most, &[]));
    assert_eq!(first.code(), Code::Ok);
    let one_more =
        deliver(MAX_IN_FLIGHT_PER_QUEUE, MAX_IN_FLIGHT_PER_QUEUE + 1, &[MAX_IN_FLIGHT_PER_QUEUE], &[]);
    assert_eq!(delivered(&mut fixture, one_more.clone()).code(), Code::InFlightLimit);
    assert_eq!(codes(&fixture.apply_one(ack(&[(5, first.index)]))), [Code::Ok]);
    assert_eq!(delivered(&mut fixture, one_more).code(), Code::Ok, "an ack frees a slot");
}

#[test]
fn recreated_group_starts_over() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(2, 0);
    let first = delivered(&mut fixture, deliver(0, 2, &[0, 1], &[]));
    fixture.apply_one(delete_group("g"));
    assert_eq!(fixture.machine.deliveries.lock().total(), 0);
    assert_eq!(fixture.apply_one(ack(&[(0, first.index)])).code(), Code::UnknownGroup);
    fixture.apply_one(put_group("g"));
    let command = DeliverCommand { group_incarnation: 2, ..deliver(0, 2, &[0, 1], &[]) };
    assert_eq!(delivered(&mut fixture, command).code(), Code::Ok, "from the queue's minimum");
}
