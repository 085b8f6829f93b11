//! Corrections of store time, and the order of subscriptions, deletions and purges.

use mq_protocol::cluster::{RetentionCommand, SubscriptionCommand, SubscriptionState, TimeCommand};
use mq_protocol::feature_level::CLOCK_INDEPENDENCE;
use mq_store::LogIndex;

use super::super::epochs;
use super::super::keys::{GroupRef, ProgressKey};
use super::*;

const AHEAD: u64 = 9_000_000_000;
const KEY: ProgressKey = ProgressKey {
    group: GroupRef { id: 1, incarnation: 1 },
    queue: QueueId { topic_id: 1, incarnation: 1, queue: 0 },
};

fn fixture(feature_level: u32) -> Fixture {
    Fixture { feature_level, ..Fixture::with_topic_and_group() }
}

fn seal_segment(fixture: &mut Fixture) {
    while fixture.machine.retained.read().segments().is_empty() {
        fixture.send(1, 0);
    }
}

fn subscribe(fixture: &mut Fixture, generation: u32, since: u64) {
    let command = SubscriptionCommand {
        group_id: 1,
        group_incarnation: 1,
        topic_id: 1,
        topic_incarnation: 1,
        state: Some(SubscriptionState { generation, since, ..Default::default() }),
        starts: Vec::new(),
        began: Some(fixture.lease.cast_signed() + 1),
    };
    assert_eq!(fixture.apply_one(item(command::SUBSCRIPTION, &command)).code(), Code::Ok);
}

#[test]
fn a_lower_store_time_is_a_correction_from_its_level_on() {
    for (level, expected) in [(CLOCK_INDEPENDENCE - 1, false), (CLOCK_INDEPENDENCE, true)] {
        let mut fixture = Fixture { origin: AHEAD, ..fixture(level) };
        let time = || item(command::TIME, &TimeCommand { due_time: AHEAD });
        seal_segment(&mut fixture);
        fixture.apply_one(time());
        fixture.origin = 1_000_000;
        // The command was built before the correction.
        fixture.apply_one(time());
        fixture.restart();
        let (retained, now) = (fixture.machine.retained.read(), fixture.origin + fixture.lease);
        let times =
            [retained.due_time(), retained.open_segment().store_time, retained.segments()[0].store_time];
        assert_eq!(times.map(|time| time == now), [expected; 3]);
        assert_eq!(fixture.machine.corrections.reach(now), expected);
    }
}

#[test]
fn a_deletion_ends_only_the_subscriptions_that_it_saw() {
    let mut fixture = fixture(CLOCK_INDEPENDENCE);
    subscribe(&mut fixture, 0, AHEAD);
    let action = subscription_group_command::Action::Delete.into();
    let delete = SubscriptionGroupCommand { action, name: "g".into(), ..Default::default() };
    assert_eq!(fixture.apply_one(item(command::SUBSCRIPTION_GROUP, &delete)).code(), Code::Ok);
    // A successor without subscriptions is deleted too.
    let action = subscription_group_command::Action::Upsert.into();
    let create = SubscriptionGroupCommand { action, ..delete.clone() };
    for command in [create, delete] {
        assert_eq!(fixture.apply_one(item(command::SUBSCRIPTION_GROUP, &command)).code(), Code::Ok);
    }
    fixture.restart();
    let deliveries = fixture.machine.deliveries.lock();
    let name = mq_protocol::names::resource_key("", "g");
    let was_deleted =
        |since| deliveries.was_deleted(&name, SubscriptionState { since, ..Default::default() });
    assert_eq!([1, AHEAD, AHEAD + 1].map(was_deleted), [false, true, false].map(Some));
}

#[test]
fn lease_time_orders_subscriptions_and_the_purge_of_a_recovery() {
    let mut fixture = fixture(CLOCK_INDEPENDENCE);
    fixture.frame(&epochs::marker(LogIndex(fixture.log.len() as u64), 1));
    subscribe(&mut fixture, 0, AHEAD);
    seal_segment(&mut fixture);
    let segment = fixture.machine.retained.read().segments()[0];
    let purge = RetentionCommand { offset: segment.end.0, index: segment.last.0 };
    assert_eq!(fixture.apply_one(item(command::RETENTION, &purge)).code(), Code::Ok);
    fixture.restart();
    assert!(fixture.machine.deliveries.lock().predates_purge_of_reused(&KEY));
    subscribe(&mut fixture, 1, 1);
    assert!(!fixture.machine.deliveries.lock().predates_purge_of_reused(&KEY));
}
