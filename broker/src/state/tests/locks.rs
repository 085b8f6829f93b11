//! Queue locks: one holder at a time, leases, and releases that arrive late.

use mq_protocol::cluster::QueueLockCommand;

use super::super::keys::LOCK_PREFIX;
use super::super::locks::MAX_LOCKS;
use super::members::remoting_fixture;
use super::*;

const LEASE_MS: u64 = 60_000;

fn lock_command(client_id: &str, queue: u32, sequence: u32) -> QueueLockCommand {
    let (client_id, queue) = (client_id.to_owned(), queue_ref(queue));
    QueueLockCommand { group_id: 1, group_incarnation: 1, queue, client_id, lease_ms: LEASE_MS, sequence }
}

pub(super) fn lock(client_id: &str, queue: u32, sequence: u32) -> EncodedItem {
    item(command::QUEUE_LOCK, &lock_command(client_id, queue, sequence))
}

pub(super) fn unlock(client_id: &str, queue: u32, sequence: u32) -> EncodedItem {
    item(command::QUEUE_LOCK, &QueueLockCommand { lease_ms: 0, ..lock_command(client_id, queue, sequence) })
}

fn codes(fixture: &mut Fixture, items: &[EncodedItem]) -> Vec<Code> {
    fixture.frame(items).iter().map(ItemResult::code).collect()
}

fn rows(fixture: &Fixture) -> usize {
    dump(&*fixture.state)
        .iter()
        .filter(|(family, key, _)| *family == META && key.starts_with(LOCK_PREFIX))
        .count()
}

#[test]
fn a_queue_has_one_holder_per_group() {
    let mut fixture = remoting_fixture();
    let other_group = item(command::QUEUE_LOCK, &QueueLockCommand { group_id: 2, ..lock_command("b", 0, 1) });
    let items =
        [put_group("h"), lock("a", 0, 1), lock("b", 0, 1), lock("b", 1, 1), lock("b", 2, 1), other_group];
    let expected = [Code::Ok, Code::Ok, Code::Rejected, Code::Ok, Code::UnknownTopic, Code::Ok];
    assert_eq!(codes(&mut fixture, &items), expected);
    fixture.restart();
    assert_eq!(codes(&mut fixture, &[unlock("b", 0, 2), lock("b", 0, 3)])[1], Code::Rejected);
    assert_eq!(codes(&mut fixture, &[unlock("a", 0, 2), lock("b", 0, 4)])[1], Code::Ok);
}

#[test]
fn a_lock_ends_one_lease_after_its_last_renewal() {
    let mut fixture = remoting_fixture();
    fixture.frame(&[lock("a", 0, 1), lock("a", 1, 1)]);
    fixture.lease += 20_000;
    let renewed = fixture.apply_one(lock("a", 0, 2)).lease_time;
    fixture.restart();
    fixture.lease = renewed + LEASE_MS - 2;
    assert_eq!(fixture.apply_one(lock("b", 0, 1)).code(), Code::Rejected);
    assert_eq!(rows(&fixture), 1, "the other lock has expired");
    assert_eq!(codes(&mut fixture, &[lock("b", 0, 2), lock("a", 0, 3)]), [Code::Ok, Code::Rejected]);
}

#[test]
fn delayed_requests_do_not_undo_a_later_grant() {
    for first in [1, u32::MAX - 1, i32::MAX.cast_unsigned()] {
        let mut fixture = remoting_fixture();
        let [second, third, fourth] = [1, 2, 3].map(|step| first.wrapping_add(step));
        fixture.frame(&[lock("a", 0, third), lock("a", 0, first), unlock("a", 0, second)]);
        assert_eq!(fixture.apply_one(lock("b", 0, 1)).code(), Code::Rejected);
        assert_eq!(codes(&mut fixture, &[unlock("a", 0, fourth), lock("b", 0, 2)])[1], Code::Ok);
    }
}

#[test]
fn a_restarted_client_can_release_once_the_old_grant_has_ended() {
    let mut fixture = remoting_fixture();
    fixture.apply_one(lock("a", 0, 1_000));
    for sequence in 1..=3 {
        fixture.lease += 20_000;
        assert_eq!(fixture.apply_one(lock("a", 0, sequence)).code(), Code::Ok);
    }
    fixture.apply_one(unlock("a", 0, 4));
    assert_eq!(rows(&fixture), 0);
}

#[test]
fn locks_end_with_their_group_or_topic() {
    for delete in [delete_group("g"), delete_topic("t")] {
        let mut fixture = remoting_fixture();
        fixture.frame(&[put_group("h"), put_topic("u", Some(1)), lock("a", 0, 1), lock("a", 1, 1)]);
        let queue = Some(QueueRef { topic_id: 2, incarnation: 1, queue: 0 });
        let unrelated = QueueLockCommand { group_id: 2, queue, ..lock_command("a", 0, 1) };
        fixture.apply_one(item(command::QUEUE_LOCK, &unrelated));
        assert_eq!(rows(&fixture), 3);
        fixture.apply_one(delete);
        assert_eq!(rows(&fixture), 1);
    }
}

#[test]
fn a_full_table_still_renews_locks() {
    let mut fixture = remoting_fixture();
    fixture.apply_one(put_topic("t", Some(1_024)));
    let in_group = |group_id, queue| {
        item(command::QUEUE_LOCK, &QueueLockCommand { group_id, ..lock_command("a", queue, 1) })
    };
    let groups = MAX_LOCKS as u32 / 1_024;
    for group in 1..=groups {
        fixture.apply_one(put_group(&group.to_string()));
        fixture.frame(&(0..1_024).map(|queue| in_group(group, queue)).collect::<Vec<_>>());
    }
    assert_eq!(codes(&mut fixture, &[in_group(groups + 1, 0), in_group(1, 0)]), [Code::Invalid, Code::Ok]);
}
