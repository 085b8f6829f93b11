//! Consumer lists: joining, leaving, limits, and replay together with queue locks.

use mq_protocol::cluster::{ConsumerMemberCommand, ConsumerRegistration, ConsumerSubscription};
use mq_protocol::feature_level;
use mq_store::dump::Line;
use proptest::prelude::*;

use super::super::describe::describe_row;
use super::super::keys::GroupRef;
use super::super::members::{MAX_MEMBERS_PER_GROUP, MAX_REGISTRATION_BYTES, MAX_TOTAL_BYTES};
use super::locks::lock;
use super::*;

const GROUP: GroupRef = GroupRef { id: 1, incarnation: 1 };

pub(super) fn remoting_fixture() -> Fixture {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.feature_level = feature_level::REMOTING;
    fixture
}

fn member(client_id: &str, registration: Option<ConsumerRegistration>) -> EncodedItem {
    let command = ConsumerMemberCommand {
        group_id: 1,
        group_incarnation: 1,
        client_id: client_id.to_owned(),
        registration,
    };
    item(command::CONSUMER_MEMBER, &command)
}

fn join(client_id: &str, expression: &str, version: i64) -> EncodedItem {
    let subscription = ConsumerSubscription {
        topic: "t".to_owned(),
        expression: expression.to_owned(),
        sql: false,
        version,
    };
    member(client_id, Some(ConsumerRegistration { subscriptions: vec![subscription], ..Default::default() }))
}

fn ids(fixture: &Fixture) -> Vec<String> {
    fixture.machine.members.read().of(GROUP).map(|member| member.client_id.clone()).collect()
}

#[test]
fn members_are_sorted_survive_a_restart_and_leave_no_rows() {
    let mut fixture = remoting_fixture();
    let empty = dump(&*fixture.state);
    fixture.frame(&[join("b", "*", 1), join("c", "*", 1), join("a", "x", 1), member("c", None)]);
    let before = fixture.machine.members.read().get(GROUP, "a").cloned();
    fixture.restart();
    assert_eq!(ids(&fixture), ["a", "b"]);
    assert_eq!(fixture.machine.members.read().get(GROUP, "a").cloned(), before);
    let results = fixture.frame(&[member("a", None), member("b", None), member("b", None)]);
    assert!(results.iter().all(|result| result.code() == Code::Ok), "{results:?}");
    assert_eq!(dump(&*fixture.state), empty);
}

#[test]
fn a_new_version_is_stored_but_is_not_a_change() {
    let mut fixture = remoting_fixture();
    let index = fixture.apply_one(join("a", "x", 1)).index;
    let (revision, changed) = fixture.machine.members.read().changed_since(0);
    assert_eq!(changed, [GROUP]);
    fixture.apply_one(join("a", "x", 2));
    let member = fixture.machine.members.read().get(GROUP, "a").cloned().expect("a member");
    assert_eq!((member.index, member.registration.subscriptions[0].version), (index, 2));
    assert_eq!(fixture.machine.members.read().changed_since(revision).1, []);
    fixture.apply_one(join("a", "y", 2));
    assert_eq!(fixture.machine.members.read().changed_since(revision).1, [GROUP]);
}

#[test]
fn a_recreated_group_has_no_members() {
    let mut fixture = remoting_fixture();
    fixture.frame(&[join("a", "*", 1), delete_group("g"), put_group("g")]);
    assert_eq!(fixture.apply_one(join("a", "*", 1)).code(), Code::UnknownGroup);
    fixture.restart();
    assert_eq!(fixture.machine.members.read().changed_since(0).1, []);
}

#[test]
fn a_full_group_rejects_only_new_members() {
    let mut fixture = remoting_fixture();
    fixture.frame(&(0..MAX_MEMBERS_PER_GROUP).map(|id| join(&id.to_string(), "*", 1)).collect::<Vec<_>>());
    let result = fixture.apply_one(join("late", "*", 1));
    assert!(result.code() == Code::Invalid && result.detail.contains("4096 members"), "{result:?}");
    assert_eq!(fixture.apply_one(join("0", "changed", 1)).code(), Code::Ok);
    assert_eq!(fixture.frame(&[member("0", None), join("late", "*", 1)])[1].code(), Code::Ok);
}

#[test]
fn subscription_bytes_are_bounded_per_member_and_in_total() {
    let mut fixture = remoting_fixture();
    let result = fixture.apply_one(join("a", &"x".repeat(MAX_REGISTRATION_BYTES), 1));
    assert!(result.code() == Code::Invalid && result.detail.contains("limit is 65536"), "{result:?}");
    let large = "x".repeat(60_000);
    let accepted =
        (0..2_000).take_while(|id| fixture.apply_one(join(&id.to_string(), &large, 1)).code() == Code::Ok);
    let accepted = accepted.count();
    assert!((MAX_TOTAL_BYTES / 61_000..=MAX_TOTAL_BYTES / 60_000).contains(&accepted), "{accepted}");
    fixture.restart();
    assert_eq!(fixture.apply_one(join("late", &large, 1)).code(), Code::Invalid);
    assert_eq!(fixture.frame(&[join("0", "*", 1), join("late", &large, 1)])[1].code(), Code::Ok);
}

#[test]
fn earlier_levels_do_not_apply_the_commands() {
    for item in [join("a", "*", 1), lock("a", 0, 1)] {
        let mut fixture = Fixture::with_topic_and_group();
        let before = dump(&*fixture.state);
        assert_eq!(fixture.apply_one(item).code(), Code::UnsupportedKind);
        assert_eq!(dump(&*fixture.state), before);
        let LoggedFrame { head, body } = fixture.log.pop().expect("a frame");
        let head = FrameHead { feature_level: feature_level::REMOTING - 1, ..head };
        let result = fixture.machine.apply_frame(head, &body, &mut WriteBatch::new(), &mut fixture.effects);
        assert!(result.is_err(), "{result:?}");
    }
}

#[test]
fn a_dump_names_members_and_lock_holders() {
    let mut fixture = remoting_fixture();
    fixture.frame(&[join("the member", "a || b", 1), lock("the holder", 1, 7)]);
    let rows = dump(&*fixture.state);
    let lines = rows.iter().map(|(family, key, value)| describe_row(*family, key, value, Line::new("row")));
    let text = format!("{:?}", lines.collect::<Vec<_>>());
    assert!(["the member", "a || b", "the holder"].iter().all(|part| text.contains(part)), "{text}");
    assert!(!text.contains("more_"), "{text}");
}

fn random_item() -> impl Strategy<Value = EncodedItem> {
    let client = || prop::sample::select(&["a", "b", "c"][..]);
    prop_oneof![
        12 => (client(), "[xy]", 0..2i64).prop_map(|(id, tag, version)| join(id, &tag, version)),
        6 => client().prop_map(|id| member(id, None)),
        24 => (client(), 0..3u32, 0..6u32).prop_map(|(id, queue, sequence)| lock(id, queue, sequence)),
        12 => (client(), 0..3u32, 0..6u32).prop_map(|(id, queue, sequence)| locks::unlock(id, queue, sequence)),
        1 => prop::sample::select(vec![delete_group("g"), delete_topic("t")]),
    ]
}

proptest! {
    #[test]
    fn members_and_locks_are_independent_of_restarts_and_batching(
        frames in prop::collection::vec((0..40_000u64, prop::collection::vec(random_item(), 1..4)), 1..30),
    ) {
        let mut fixture = remoting_fixture();
        let mut restarted = remoting_fixture();
        for (elapsed, items) in &frames {
            fixture.lease += elapsed;
            restarted.lease += elapsed;
            restarted.restart();
            prop_assert_eq!(fixture.frame(items), restarted.frame(items));
        }
        prop_assert_eq!(dump(&*fixture.state), dump(&*restarted.state));
        prop_assert_eq!(dump(&*fixture.state), dump(&*replay::replay(&fixture.log, 7).0));
    }
}
