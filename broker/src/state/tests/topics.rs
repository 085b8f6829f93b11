//! Topics, subscription groups and queue offset assignment.

use mq_protocol::cluster::{
    DigestMarkCommand, FeatureLevelCommand, SubscriptionGroupCommand, TopicCommand, item_result::Code,
    subscription_group_command, topic_command::Action,
};
use mq_protocol::command;
use mq_protocol::message::Origin;
use mq_protocol::message::tag::tag_hash;
use mq_store::item::EncodedItem;
use mq_store::{LogOffset, QueueOffset, Unit};

use super::*;

#[test]
fn topic_keeps_its_id_and_gets_a_new_incarnation() {
    let mut fixture = Fixture::new();
    let first = fixture.apply_one(put_topic("a", None)).topic.expect("created");
    assert_eq!((first.id, first.incarnation, first.changed), (1, 1, true));
    assert_eq!(fixture.apply_one(put_topic("b", None)).topic.expect("created").id, 2);
    assert_eq!(fixture.apply_one(delete_topic("a")).code(), Code::Ok);
    assert_eq!(fixture.apply_one(delete_topic("a")).code(), Code::UnknownTopic);
    fixture.restart();
    let again = fixture.apply_one(put_topic("a", None)).topic.expect("recreated");
    assert_eq!((again.id, again.incarnation), (1, 2));
    let topic = fixture.machine.catalog.read().topic("", "a").expect("exists");
    assert_eq!((topic.queues, topic.permission, topic.message_type), (8, 6, 1), "defaults of a new topic");
    assert!(fixture.effects.topics_changed);
    assert_eq!(fixture.effects.removed, [(1, 1)]);
}

#[test]
fn update_changes_only_set_fields_and_never_shrinks() {
    let mut fixture = Fixture::new();
    let command = TopicCommand {
        queues: Some(4),
        permission: Some(2),
        message_type: Some(3),
        ..topic_command("t", Action::Create)
    };
    assert_eq!(fixture.apply_one(item(command::TOPIC, &command)).code(), Code::Ok);
    assert_eq!(fixture.apply_one(item(command::TOPIC, &command)).code(), Code::Exists);
    let unchanged = fixture.apply_one(put_topic("t", Some(4))).topic.expect("exists");
    assert!(!unchanged.changed);
    let shrunk = fixture.apply_one(put_topic("t", Some(3)));
    assert_eq!(shrunk.code(), Code::Invalid);
    assert!(shrunk.detail.contains("cannot shrink"), "{}", shrunk.detail);
    assert!(fixture.apply_one(put_topic("t", Some(6))).topic.expect("exists").changed);
    let topic = fixture.machine.catalog.read().topic("", "t").expect("exists");
    assert_eq!((topic.queues, topic.permission, topic.message_type, topic.incarnation), (6, 2, 3, 1));
    assert_eq!(fixture.machine.topics().range(queue_id(5)), Some((0, 0)), "the new queues exist");
}

#[test]
fn malformed_topics_are_invalid() {
    let mut fixture = Fixture::new();
    let long = "n".repeat(256);
    let bad = [
        topic_command("", Action::Create),
        topic_command(&long, Action::Create),
        topic_command("nul\0", Action::Create),
        topic_command("t", Action::Unspecified),
        TopicCommand { queues: Some(0), ..topic_command("t", Action::Create) },
        TopicCommand { queues: Some(1_025), ..topic_command("t", Action::Create) },
        TopicCommand { permission: Some(8), ..topic_command("t", Action::Create) },
        TopicCommand { message_type: Some(0), ..topic_command("t", Action::Create) },
    ];
    for command in bad {
        assert_eq!(fixture.apply_one(item(command::TOPIC, &command)).code(), Code::Invalid, "{command:?}");
    }
    assert!(dump(&*fixture.state).is_empty(), "nothing was changed");
}

#[test]
fn group_keeps_its_id_and_its_settings() {
    let mut fixture = Fixture::new();
    let command = SubscriptionGroupCommand {
        ordered: Some(true),
        max_attempts: Some(3),
        retry_pauses_ms: vec![1, 2],
        consume_enabled: Some(false),
        broadcast_enabled: Some(false),
        ..group_command("g", subscription_group_command::Action::Create)
    };
    let created = fixture.apply_one(item(command::SUBSCRIPTION_GROUP, &command)).topic.expect("created");
    assert_eq!((created.id, created.incarnation), (1, 1));
    assert_eq!(fixture.apply_one(item(command::SUBSCRIPTION_GROUP, &command)).code(), Code::Exists);
    assert!(!fixture.apply_one(put_group("g")).topic.expect("exists").changed, "no field is set");
    fixture.restart();
    let group = fixture.machine.catalog.read().group("", "g").expect("exists");
    assert_eq!((group.ordered, group.max_attempts, group.consume_enabled), (true, 3, false));
    assert!(!group.broadcast_enabled);
    assert_eq!(group.retry_pauses_ms, [1, 2]);
    assert_eq!(fixture.apply_one(delete_group("g")).code(), Code::Ok);
    assert_eq!(fixture.apply_one(delete_group("g")).code(), Code::UnknownGroup);
    let again = fixture.apply_one(put_group("g")).topic.expect("recreated");
    assert_eq!((again.id, again.incarnation), (1, 2));
    let group = fixture.machine.catalog.read().group("", "g").expect("exists");
    assert_eq!((group.ordered, group.max_attempts), (false, 17), "settings are reset");
    assert!(group.broadcast_enabled);
    let none = SubscriptionGroupCommand {
        max_attempts: Some(0),
        ..group_command("h", subscription_group_command::Action::Create)
    };
    assert_eq!(fixture.apply_one(item(command::SUBSCRIPTION_GROUP, &none)).code(), Code::Invalid);
}

#[test]
fn messages_get_dense_offsets_in_log_order() {
    let mut fixture = Fixture::with_topic_and_group();
    let items = [
        message(1, 1, 0, "TagA", Origin::Anonymous),
        message(1, 1, 1, "", Origin::Anonymous),
        message(1, 1, 0, "", Origin::Anonymous),
    ];
    let results = fixture.frame(&items);
    let offsets: Vec<_> =
        results.iter().map(|result| result.message.map(|m| (m.queue, m.queue_offset))).collect();
    assert_eq!(offsets, [Some((0, 0)), Some((1, 0)), Some((0, 1))]);
    let head = fixture.log.last().expect("applied").head;
    let first = results[0].message.expect("stored");
    assert_eq!(first.item_offset, head.offset.0 + 72 + 16, "body of the first item");
    assert_eq!((first.store_time, results[0].index), (head.store_time, head.index));
    let size = items[0].body().len() as u32 - 8;
    let unit = Unit { offset: LogOffset(first.item_offset), size, tag_hash: tag_hash(Some("TagA")) };
    assert_eq!(fixture.effects.units[0], (queue_id(0), QueueOffset(0), unit));
    fixture.restart();
    let next = fixture.apply_one(message(1, 1, 0, "", Origin::Anonymous)).message.expect("stored");
    assert_eq!(next.queue_offset, 2, "the next offset survives a restart");
}

#[test]
fn message_for_a_missing_queue_is_rejected_without_an_offset() {
    let mut fixture = Fixture::with_topic_and_group();
    for (topic, incarnation, queue) in [(0, 1, 0), (2, 1, 0), (1, 2, 0), (1, 0, 0), (1, 1, 2)] {
        let result = fixture.apply_one(message(topic, incarnation, queue, "", Origin::Anonymous));
        assert_eq!(result.code(), Code::UnknownTopic, "{topic} {incarnation} {queue}");
    }
    let closed = TopicCommand { permission: Some(4), ..topic_command("t", Action::Upsert) };
    fixture.apply_one(item(command::TOPIC, &closed));
    assert_eq!(fixture.apply_one(message(1, 1, 0, "", Origin::Anonymous)).code(), Code::NotWritable);
    assert!(fixture.effects.units.is_empty());
    assert_eq!(fixture.machine.topics().range(queue_id(0)), Some((0, 0)));
}

#[test]
fn deleting_a_topic_removes_all_its_state() {
    let mut fixture = Fixture::with_topic_and_group();
    fixture.send(3, 0);
    fixture.apply_one(message(1, 1, 0, "", Origin::SendKey([7; 16])));
    assert_eq!(fixture.apply_one(item(command::DELIVER, &deliver(0, 2, &[0, 1], &[]))).code(), Code::Ok);
    fixture.effects.units.clear();
    // Sent in the same frame as the deletion, so it must never become visible.
    let items = [message(1, 1, 0, "", Origin::SendKey([8; 16])), delete_topic("t"), put_topic("t", Some(1))];
    let results = fixture.frame(&items);
    assert!(results.iter().all(|result| result.code() == Code::Ok), "{results:?}");
    assert!(fixture.effects.units.is_empty(), "its units are dropped");
    assert_eq!(fixture.machine.deliveries.lock().total(), 0);
    let left: Vec<usize> = dump(&*fixture.state).into_iter().map(|(family, ..)| family).collect();
    assert_eq!(left, [0, 1, 2, 8], "one topic, one group, one queue, the newest store time");
    assert_eq!(fixture.apply_one(message(1, 1, 0, "", Origin::Anonymous)).code(), Code::UnknownTopic);
    assert_eq!(fixture.apply_one(ack(&[(0, 6)])).code(), Code::UnknownTopic, "ack for the old incarnation");
    let key = Origin::SendKey([8; 16]);
    let new = fixture.apply_one(message(1, 2, 0, "", key)).message.expect("stored");
    assert_eq!((new.queue_offset, new.repeat), (0, false), "the new incarnation starts at 0");
}

#[test]
fn unknown_kinds_and_versions_are_rejected() {
    let mut fixture = Fixture::with_topic_and_group();
    // Even rejected frames fill segments.
    let dump = |state: &dyn State| {
        let all = dump(state).into_iter();
        all.filter(|(family, ..)| *family != super::super::keys::SEGMENTS).collect::<Vec<_>>()
    };
    let before = dump(&*fixture.state);
    for kind in (0..=u8::MAX).filter(|kind| !matches!(kind, 1 | 2 | 10..=14 | 17..=24 | 30..=32)) {
        let result = fixture.apply_one(EncodedItem::new(kind, 0, 1, &[b"?"]));
        assert_eq!(result.code(), Code::UnsupportedKind, "kind {kind}");
    }
    let newer = EncodedItem::new(command::ACK, 0, 2, &[]);
    assert_eq!(fixture.apply_one(newer).code(), Code::UnsupportedKind);
    for kind in [1, 2, 10, 11, 12, 13, 14, 17, 18, 19, 20, 21, 22, 23, 24, 30, 31, 32] {
        let result = fixture.apply_one(EncodedItem::new(kind, 0, 1, &[&[0xFF; 7]]));
        assert_eq!(result.code(), Code::Invalid, "undecodable body, kind {kind}");
    }
    assert_eq!(dump(&*fixture.state), before, "nothing was changed");
}

#[test]
fn an_unknown_or_undecodable_command_is_an_error_from_level_2() {
    let mut fixture = Fixture::with_topic_and_group();
    let garbage = (0..=u8::MAX).map(|kind| EncodedItem::new(kind, 0, 1, &[&[0xFF; 7]]));
    for item in garbage.chain([EncodedItem::new(command::ACK, 0, 2, &[])]) {
        assert_ne!(fixture.apply_one(item).code(), Code::Ok, "skipped at level 1");
        let mut frame = fixture.log.last().expect("just applied").clone();
        frame.head.feature_level = 2;
        let mut batch = mq_store::WriteBatch::new();
        let applied = fixture.machine.apply_frame(frame.head, &frame.body, &mut batch, &mut fixture.effects);
        let error = applied.expect_err("stops the member").to_string();
        assert!(error.contains(&format!("item 0 of log entry {}", frame.head.index)), "{error}");
    }
}

#[test]
fn the_legacy_feature_level_command_replays_as_in_the_first_release() {
    let mut fixture = Fixture::new();
    let level = |level| item(command::FEATURE_LEVEL, &FeatureLevelCommand { level });
    assert_eq!(fixture.apply_one(level(1)).code(), Code::Ok);
    assert_eq!(fixture.apply_one(level(2)).code(), Code::UnsupportedKind);
}

#[test]
fn digest_mark_becomes_an_effect() {
    let mut fixture = Fixture::new();
    let mark = item(command::DIGEST_MARK, &DigestMarkCommand { mark: 9, ..Default::default() });
    assert_eq!(fixture.apply_one(mark).code(), Code::Ok);
    assert_eq!(fixture.effects.marks, [DigestMarkCommand { mark: 9, ..Default::default() }]);
}

#[test]
fn group_backoff_is_bounded() {
    let mut fixture = Fixture::with_topic_and_group();
    let limit = 24 * 3_600_000;
    let upsert = || group_command("g", subscription_group_command::Action::Upsert);
    let exponential =
        |max_ms| mq_protocol::cluster::ExponentialPauses { initial_ms: 1, max_ms, multiplier_percent: 200 };
    for (backoff, expected) in [(limit, Code::Ok), (limit + 1, Code::Invalid), (u64::MAX, Code::Invalid)] {
        let list = SubscriptionGroupCommand { retry_pauses_ms: vec![0, backoff], ..upsert() };
        let result = fixture.apply_one(item(command::SUBSCRIPTION_GROUP, &list));
        assert_eq!(result.code(), expected, "{backoff}: {}", result.detail);
        let with_exponential =
            SubscriptionGroupCommand { exponential: Some(exponential(backoff)), ..upsert() };
        let result = fixture.apply_one(item(command::SUBSCRIPTION_GROUP, &with_exponential));
        assert_eq!(result.code(), expected, "{backoff}: {}", result.detail);
    }
}

#[test]
fn write_queues_and_placement_are_stored_from_their_feature_level() {
    use mq_protocol::feature_level::TOPIC_PLACEMENT;

    use crate::state::topics::Topics;

    let state = memory();
    // Reloads the topics around each command, and returns the queues, write queues and placement.
    let apply = |level, queues, write_queues, placement: &[&str], allow_reorder| {
        let placement = placement.iter().map(|name| (*name).to_owned()).collect();
        let fifo = TopicCommand { message_type: Some(2), ..topic_command("t", Action::Upsert) };
        let command = TopicCommand { queues, write_queues, placement, allow_reorder, ..fifo };
        let mut batch = WriteBatch::new();
        Topics::load(&*state).expect("valid state").command(&command, level, &mut batch).ok()?;
        state.write(&batch).expect("in-memory state");
        let topic = Topics::load(&*state).expect("valid state").get(1, 1)?.clone();
        Some(format!("{} {} {}", topic.queues, topic.write_queues, topic.placement.join(",")))
    };
    assert_eq!(apply(2, Some(8), Some(2), &["a"], false).as_deref(), Some("8 0 "));
    for (queues, write_queues, placement, allow_reorder, expected) in [
        (None, None, &["b", "a"][..], false, Some("8 0 a,b")),
        (None, None, &["a"], false, None),
        (Some(4), None, &[], false, None),
        (Some(4), None, &[], true, Some("8 4 a,b")),
        (None, None, &["c"], true, Some("8 4 c")),
        (Some(10), Some(4), &[], false, Some("10 4 c")),
        (None, Some(11), &[], true, None),
        (Some(10), None, &[], false, None),
        (Some(12), None, &[], true, Some("12 0 c")),
    ] {
        let stored = apply(TOPIC_PLACEMENT, queues, write_queues, placement, allow_reorder);
        assert_eq!(stored.as_deref(), expected, "{queues:?} {write_queues:?} {placement:?}");
    }
}

/// An incremental report starts after the index of the previous one, so it would skip the rest of the frame.
#[test]
fn readers_see_the_topics_index_of_a_frame_only_after_its_last_item() {
    let mut fixture = Fixture::with_topic_and_group();
    let catalog = Arc::clone(&fixture.machine.catalog);
    fixture.frame(&[put_topic("a", None), put_topic("b", None)]);
    assert_eq!(catalog.read().topics_index(), 2);

    // The unknown command stops the frame where a concurrent reader could find it.
    let mut body = BodyBuilder::new();
    body.push(&put_topic("c", None));
    body.push(&delete_topic("a"));
    body.push(&EncodedItem::new(u8::MAX, 0, command::VERSION, &[]));
    let feature_level = mq_protocol::feature_level::STRICT_COMMANDS;
    let head = FrameHead { index: 3, feature_level, ..fixture.log[2].head };
    let (mut batch, mut effects) = (WriteBatch::new(), Effects::default());
    fixture.machine.apply_frame(head, &body.finish().body, &mut batch, &mut effects).expect_err("unknown");
    let catalog = catalog.read();
    assert!(catalog.topic("", "c").is_some());
    assert_eq!((catalog.topics_index(), catalog.topics_with_index().0), (2, 2));
    assert_eq!(catalog.topics_changed_since(0).expect("kept").index, 2);
}

#[test]
fn routes_end_with_the_last_closed_queue_that_has_a_stored_or_pending_message() {
    use mq_protocol::cluster::end_transaction_command::Resolution;

    use super::pointers::{delayed, due_pointers, recall, time};
    use super::transactions::{end, half};

    // The number of queues in the route, and whether the last frame has changed the topic for the name servers.
    let route = |fixture: &Fixture| {
        let catalog = fixture.machine.catalog.read();
        let topic = catalog.topic("", "t").expect("the topic");
        (catalog.routed_queues(&topic), catalog.topics_index() + 1 == fixture.log.len() as u64)
    };
    let mut fixture = Fixture::new();
    fixture.feature_level = mq_protocol::feature_level::LATEST;
    fixture.apply_one(put_topic("t", Some(8)));
    let recalled = fixture.apply_one(delayed((1, 1, 7), 200, Origin::Anonymous)).index;
    let open = fixture.apply_one(half((1, 1, 6), 1_000, Origin::Anonymous)).index;
    fixture.apply_one(delayed((1, 1, 5), 100, Origin::Anonymous));
    fixture.apply_one(put_topic("t", Some(4)));
    assert_eq!(route(&fixture), (8, true));
    fixture.restart();
    assert_eq!(route(&fixture).0, 8);
    fixture.apply_one(recall((recalled, 0)));
    assert_eq!(route(&fixture), (7, true));
    fixture.apply_one(end((open, 0), Resolution::Rollback));
    assert_eq!(route(&fixture), (6, true));
    let due = [vec![time(100)], due_pointers(&fixture, 100)].concat();
    assert_eq!(fixture.frame(&due)[1].code(), Code::Ok);
    assert_eq!(route(&fixture), (6, false), "the delayed message is stored now");

    let minimums = [(queue_id(5), QueueOffset(1))].into();
    fixture.machine.raise_minimums(&minimums, &mut WriteBatch::new(), &mut fixture.effects);
    let index = fixture.log.len() as u64 - 1;
    assert!(fixture.machine.update_routes(index));
    fixture.machine.catalog.write().end_frame(index);
    assert_eq!(route(&fixture), (4, true), "retention has deleted it");
    // A send that was proposed before the trim.
    fixture.send(1, 4);
    assert_eq!(route(&fixture), (5, true));
    fixture.apply_one(delayed((1, 1, 6), 300, Origin::Anonymous));
    assert_eq!(route(&fixture), (7, true));
}
