use clap::{Args, Command, FromArgMatches};
use mq_protocol::cluster::{SubscriptionGroupInfo, TopicInfo};
use mq_protocol::plan::Contents;
use mq_protocol::v2::MessageType;
use serde_json::{Value, json};

use super::*;
use crate::metadata::{Queues, rocketmq};

/// Returns broker groups `a` and `b`, each with the ordered consumer group `g` and 8 queues of the NORMAL topic `t`.
fn catalog(permissions: [u32; 2]) -> Inventory {
    Inventory::new(["a", "b"].into_iter().zip(permissions).map(|(group, permission)| {
        let message_type = MessageType::Normal as u32;
        let topic = TopicInfo { name: "t".into(), queues: 8, permission, message_type, ..Default::default() };
        let ordered = SubscriptionGroupInfo { name: "g".into(), ordered: true, ..Default::default() };
        (group.to_owned(), Contents::new(group, vec![topic], vec![ordered]))
    }))
}

fn name(name: &str) -> Name {
    (String::new(), name.to_owned())
}

/// Plans the only item of a RocketMQ file.
fn plan(catalog: &Inventory, file: &Value, options: &str) -> Entry {
    plan_item(catalog, rocketmq::read(file).expect("a valid file"), options)
}

fn plan_item(catalog: &Inventory, definitions: Definitions, options: &str) -> Entry {
    let arguments = ["import", "-"].into_iter().chain(options.split_whitespace());
    let matches = Import::augment_args(Command::new("import")).get_matches_from(arguments);
    let import = Import::from_arg_matches(&matches).expect("valid options");
    Planner::new(&import, catalog, &definitions).expect("a planner").entry(catalog, 0)
}

fn assert_requires(file: &Value, option: &str, change: &str) {
    let refused = plan(&catalog([6, 6]), file, "");
    assert_eq!(refused.outcome, Outcome::Failed);
    assert!(refused.details[0].contains(option), "{:?}", refused.details);
    assert_eq!(plan(&catalog([6, 6]), file, option).details, [change]);
}

#[test]
fn ending_the_order_of_a_consumer_group_requires_an_option() {
    let file = json!([{ "groupName": "g", "consumeMessageOrderly": false }]);
    assert_requires(&file, "--allow-reorder", "a, b: ordered from true to false");
    assert_eq!(plan(&catalog([6, 6]), &json!([{ "groupName": "g" }]), "").outcome, Outcome::Unchanged);
}

#[test]
fn becoming_fifo_in_several_broker_groups_requires_an_option() {
    let file = json!([{ "topicName": "t", "order": true }]);
    assert_requires(&file, "--allow-several-broker-groups", "a, b: type from NORMAL to FIFO, placement a,b");
}

#[test]
fn defaults_apply_only_to_new_topics() {
    let mut catalog = catalog([4, 4]);
    let list = json!([{ "topicName": "t", "attributes": { "+message.type": "NORMAL" } }]);
    for file in [&list, &json!({ "exportTime": 1, "topicConfigTable": { "t": {} } })] {
        assert_eq!(plan(&catalog, file, "").outcome, Outcome::Unchanged);
    }
    let wider = json!([{ "topicName": "t", "readQueueNums": 12 }]);
    assert_eq!(plan(&catalog, &wider, "").details, ["a, b: queues from 8 to 12"]);
    assert_eq!(plan(&catalog, &json!([{ "topicName": "new" }]), "").details, ["a, b: NORMAL, 16 queues, RW"]);
    catalog.groups.insert("c".to_owned(), Contents::default());
    assert_eq!(plan(&catalog, &list, "").details, ["c: NORMAL, 8 queues, R-"]);
}

#[test]
fn a_draining_broker_group_keeps_its_permission_unless_it_is_named() {
    let (draining, file) = (catalog([4, 6]), json!([{ "topicName": "t", "perm": 6 }]));
    let kept = plan(&draining, &file, "");
    assert_eq!(kept.outcome, Outcome::Unchanged);
    assert!(kept.notes[0].text().starts_with("a is being drained"));
    assert_eq!(plan(&draining, &file, "--broker-group a").details, ["a: permission from R- to RW"]);
    assert_eq!(plan(&catalog([4, 4]), &file, "").details, ["a, b: permission from R- to RW"]);
}

#[test]
fn a_raftmq_export_does_not_end_a_drain() {
    let outcome = |topic, options| {
        let copies = [("a".to_owned(), Queues { read: 8, write: 8, permission: 6 })].into();
        let layout = Layout::Exact { copies, placement: Vec::new() };
        let definition = Ok(Topic { message_type: None, retention_s: None, layout });
        let topics = vec![Item { name: name(topic), definition, notes: Vec::new() }];
        plan_item(&catalog([4, 6]), Definitions { topics, ..Default::default() }, options).outcome
    };
    assert_eq!(outcome("t", ""), Outcome::Unchanged);
    assert_eq!(outcome("new", ""), Outcome::Failed);
    assert_eq!(outcome("new", "--broker-group a,b"), Outcome::Created);
}

#[test]
fn reserve_time_becomes_the_retention() {
    let reserve = |topic: &str, hours: &str| {
        plan(&catalog([6, 6]), &json!([{ "topicName": topic, "attributes": { "+reserve.time": hours } }]), "")
    };
    assert_eq!(reserve("t", "48").details, ["a, b: retention from default to 2d"]);
    assert_eq!(reserve("new", "5").details, ["a, b: NORMAL, 16 queues, RW, retention 5h"]);
    assert!(
        matches!(&reserve("t", "1").notes[..], [Note::Retention(text)] if text.contains("even unconsumed"))
    );
    assert_eq!(reserve("t", "-1").outcome, Outcome::Unchanged);
    assert_eq!(reserve("t", "soon").outcome, Outcome::Failed);
    let forever = reserve("t", "9223372036854775807");
    assert_eq!(forever.details, ["a, b: retention from default to 3650d"]);
    assert!(forever.notes[0].text().contains("becomes 87600"), "{:?}", forever.notes);

    let earlier = Inventory { lacks_topic_retention: true, ..catalog([6, 6]) };
    let dropped = plan(&earlier, &json!([{ "topicName": "t", "attributes": { "+reserve.time": "48" } }]), "");
    assert_eq!(dropped.outcome, Outcome::Unchanged);
    assert_eq!(
        dropped.notes,
        [Note::Unsupported("reserve.time is not supported below feature level 13".into())]
    );
}
