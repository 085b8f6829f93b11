//! Where a topic goes, whoever creates it, and what happens when callers disagree.

mod entrances;

use std::collections::BTreeMap;
use std::sync::Barrier;

use mq_client::admin::{AdminError, DrainOptions, RetireOptions, Scope};
use mq_protocol::MessageType;
use mq_protocol::cluster::{PlaceTopicRequest, PutSubscriptionGroupRequest, PutTopicRequest};
use mq_tests::{Cluster, CommandExt, TIMEOUT, block_on, wait_until};
use serde_json::{Value, json};

use self::entrances::{Entrance, Wanted};
use crate::array;
use crate::cluster_objects::{copies, start_with_fragile_group, wait_for_route, wait_for_three_groups};

const A: &str = "broker-a";
const B: &str = "broker-b";
const C: &str = "broker-c";

fn start() -> Cluster {
    let cluster = Cluster::builder().three_groups().set("console.enabled", "true").start();
    wait_for_three_groups(&cluster);
    cluster
}

const fn anywhere<'a>(kind: &'a str, queues: u32, broker_groups: &'a [&'a str]) -> Wanted<'a> {
    Wanted { kind, queues, is_named: false, broker_groups }
}

const fn named<'a>(kind: &'a str, broker_groups: &'a [&'a str]) -> Wanted<'a> {
    Wanted { kind, queues: 4, is_named: true, broker_groups }
}

struct Case {
    name: &'static str,
    /// The options with which `topic create` makes the topic beforehand.
    existing: Option<&'static str>,
    wanted: Wanted<'static>,
    is_accepted: bool,
    /// The broker groups that have the topic afterwards, each with 4 queues, and its placement.
    result: (&'static [&'static str], &'static [&'static str]),
}

const fn case(name: &'static str, wanted: Wanted<'static>, placement: &'static [&'static str]) -> Case {
    Case { name, existing: None, wanted, is_accepted: true, result: (wanted.broker_groups, placement) }
}

const IN_C: Option<&str> = Some("--type FIFO --queues 4 --broker-group broker-c");

/// `broker-a` has no FIFO topic, `broker-b` one and `broker-c` two.
const CASES: [Case; 8] = [
    case("normal", anywhere("NORMAL", 4, &[A, B, C]), &[]),
    case("fifo", anywhere("FIFO", 4, &[A]), &[A]),
    case("mixed", anywhere("MIXED", 4, &[A]), &[A]),
    case("named", named("DELAY", &[B]), &[]),
    case("spread", named("FIFO", &[A, C]), &[A, C]),
    Case { is_accepted: false, result: (&[], &[]), ..case("wide", anywhere("NORMAL", 1_025, &[A]), &[]) },
    Case { existing: IN_C, is_accepted: false, ..case("resized", anywhere("FIFO", 8, &[C]), &[C]) },
    Case { existing: IN_C, ..case("repeated", named("FIFO", &[C]), &[C]) },
];

const WHILE_A_DRAINS: [Case; 3] = [
    case("normal", anywhere("NORMAL", 4, &[B, C]), &[]),
    case("fifo", anywhere("FIFO", 4, &[B]), &[B]),
    case("named", named("NORMAL", &[A]), &[]),
];

fn check(cluster: &Cluster, cases: &[Case]) {
    for case in cases {
        for entrance in Entrance::ALL.into_iter().filter(|entrance| entrance.can_express(case.wanted)) {
            let (topic, (holders, placement)) = (case.name, case.result);
            if let Some(options) = case.existing {
                cluster.admin(&format!("topic create -t {topic} {options}")).run();
            }
            let result = entrance.create(cluster, topic, case.wanted);
            assert_eq!(result.is_ok(), case.is_accepted, "{topic} through {entrance:?}: {result:?}");
            let expected = holders.iter().map(|group| json!([group, case.wanted.kind, 4, 4, 6, placement]));
            let found = copies(
                cluster,
                "topic",
                topic,
                &["type", "queues", "write_queues", "permission", "placement"],
            );
            assert_eq!(found, expected.collect::<Value>(), "{topic} through {entrance:?}");
            if !holders.is_empty() {
                cluster.admin("topic delete -t").arg(topic).run();
            }
        }
    }
}

#[test]
fn five_entrances_follow_the_same_rules() {
    let cluster = start();
    for options in ["-t orders", "-t b1 --type FIFO --broker-group broker-b"] {
        cluster.admin(&format!("topic create {options}")).run();
    }
    cluster
        .admin("topic create --type FIFO --broker-group broker-c --from -")
        .write_stdin("name\nc1\nc2\n")
        .run();
    check(&cluster, &CASES);
    cluster.admin("broker-group drain broker-a").run();
    check(&cluster, &WHILE_A_DRAINS);
    cluster.admin("topic create -t orders --perm 6").exits(0, "broker-a was being drained");
}

#[test]
fn concurrent_creations_agree_on_one_placement() {
    const TRIALS: usize = 100;
    let cluster = &start();
    for trial in 0..TRIALS {
        let (topics, barrier) = (&["x", "y", "z"].map(|name| format!("{name}{trial}")), &Barrier::new(4));
        std::thread::scope(|scope| {
            for order in [[0, 1, 2], [2, 1, 0]] {
                let table = format!("name\n{}\n", order.map(|index| &*topics[index]).join("\n"));
                let mut create = cluster.admin("topic create --type FIFO --queues 4 --from -");
                scope.spawn(move || {
                    barrier.wait();
                    create.write_stdin(table).run()
                });
            }
            // Two more callers want the first topic, each in a broker group of its choice if it can name one.
            for caller in [trial, trial / 5 + 1] {
                let entrance = Entrance::ALL[caller % 5];
                scope.spawn(move || {
                    let groups = [[A, B, C][caller % 3]];
                    let is_named = matches!(entrance, Entrance::Mqadmin | Entrance::Admin);
                    barrier.wait();
                    let result =
                        entrance.create(cluster, &topics[0], Wanted { is_named, ..named("FIFO", &groups) });
                    // The console only creates.
                    let exists =
                        |page: &String| entrance == Entrance::Console && page.contains("already exists");
                    assert!(result.as_ref().err().is_none_or(exists), "{entrance:?}: {result:?}");
                });
            }
        });
    }
    let mut topics: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let list = cluster.admin("topic list").json();
    for copy in array(&list) {
        topics
            .entry(copy["topic"].to_string())
            .or_default()
            .push((&copy["broker_group"], &copy["placement"]));
    }
    assert_eq!(topics.len(), 3 * TRIALS);
    topics.retain(|_, copies| {
        let holders: Value = copies.iter().map(|(group, _)| (*group).clone()).collect();
        copies.iter().any(|(_, placement)| **placement != holders)
    });
    assert!(topics.is_empty(), "{} topics have several placements: {topics:?}", topics.len());
    assert_eq!(cluster.admin("status").json()["complaints"], json!([]));
}

/// The leaders of the later broker groups always have a request waiting, and must still let the first one proceed.
#[test]
fn many_concurrent_placements_do_not_starve_each_other() {
    const CALLERS_PER_GROUP: usize = 8;
    let cluster = start();
    for trial in 0..5 {
        let results = block_on(async {
            let admin = cluster.client().build().expect("a client").admin().timeout(TIMEOUT);
            let requests = [A, B, C].repeat(CALLERS_PER_GROUP).into_iter().map(|group| {
                let topic = PutTopicRequest {
                    group: group.into(),
                    name: format!("contended{trial}"),
                    message_type: Some(MessageType::Fifo as u32),
                    ..Default::default()
                };
                let placement = vec![group.to_owned()];
                admin.place_topic(PlaceTopicRequest { topic: Some(topic), placement, ..Default::default() })
            });
            futures::future::join_all(requests).await
        });
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), CALLERS_PER_GROUP, "{results:?}");
        let is_decided =
            |result: &_| !matches!(result, Err(AdminError::Unavailable(_) | AdminError::Failed(_)));
        assert!(results.iter().all(is_decided), "{results:?}");
    }
}

/// Sets the placement of one copy, whatever the others have.
fn force_placement(cluster: &Cluster, topic: &str, group: &str, placement: &[&str]) {
    let topic = PutTopicRequest {
        group: group.into(),
        name: topic.into(),
        allow_reorder: true,
        ..Default::default()
    };
    let placement = placement.iter().map(|name| (*name).to_owned()).collect();
    let request = PlaceTopicRequest { topic: Some(topic), placement, ..Default::default() };
    let connect = || cluster.client().build().expect("a client").admin().timeout(TIMEOUT);
    block_on(async { connect().place_topic(request).await }).expect("failed to place the topic");
}

#[test]
fn status_reports_a_conflict_and_repair_keeps_every_message() {
    let cluster = start();
    cluster.admin("topic create -t pay --type FIFO --allow-several-broker-groups").run();
    cluster.admin("group create -g readers --ordered").run();
    wait_for_route(&cluster, "pay", 3);
    let send = |numbers: std::ops::RangeInclusive<u64>| {
        for number in numbers {
            cluster.admin(&format!("send -t pay --message-group g{number} --body {number}")).run();
        }
    };
    send(1..=12);
    force_placement(&cluster, "pay", C, &[A, B]);
    cluster.admin("status").exits(0, "topic pay: its placements differ");
    for group in [A, B] {
        force_placement(&cluster, "pay", group, &[group]);
    }
    cluster.admin("status").exits(10, "mqadmin topic repair -t pay");
    cluster.admin("topic create -t pay --allow-several-broker-groups").exits(2, "topic repair");

    let before = copies(&cluster, "topic", "pay", &["messages"]);
    assert!(array(&before).iter().all(|copy| copy[1] != 0), "{before}");
    cluster.admin("topic repair -t pay").exits(0, "broker-b takes no more message groups");
    assert_eq!(copies(&cluster, "topic", "pay", &["messages"]), before);
    assert_eq!(copies(&cluster, "topic", "pay", &["placement"]), json!([[A, [A]], [B, [A]], [C, [A]]]));
    assert!(!cluster.admin("status").exits(0, "broker-a").contains("placement"));
    cluster.admin("topic repair -t pay").exits(0, "already agree");
    cluster.admin("topic repair -t absent").exits(3, "does not exist");
    send(13..=18);
    assert_eq!(array(&copies(&cluster, "topic", "pay", &["messages"]))[1..], array(&before)[1..]);
    mq_tests::assert_exactly_once(&cluster.receive_all("-t pay -g readers", 18), 18);
}

#[test]
fn only_a_broker_group_with_a_claim_must_respond() {
    let cluster = start_with_fragile_group();
    let claims = || cluster.admin("kv list --namespace FIFO_PLACEMENT").run();
    cluster
        .admin("topic create --type FIFO --broker-group broker-c --from -")
        .write_stdin("name\nkept\ngone\n")
        .run();
    cluster.admin("topic delete -t gone").run();
    assert!(claims().contains("/kept/broker-c") && !claims().contains("gone"), "{}", claims());
    // What a leader leaves behind if it stops in the middle of a creation.
    cluster.admin("kv put --namespace FIFO_PLACEMENT --key /pending/broker-c --value true").run();
    wait_until("the routes have lost the topic", || {
        cluster.admin("topic route -t gone").try_json().is_none()
    });
    cluster.kill(&["b3"]);

    let create = |topic: &str| format!("topic create -t {topic} --type FIFO --broker-group broker-a");
    cluster.impatient_admin(&create("gone")).exits(0, "created");
    cluster.impatient_admin(&create("pending")).exits(4, "no response from broker-c");
    cluster.start_all();
    cluster.admin(&create("pending")).run();
    assert_eq!(copies(&cluster, "topic", "pending", &["placement"]), json!([[A, [A]]]));

    cluster.admin("kv put --namespace FIFO_PLACEMENT --key /orphan/broker-z --value true").run();
    cluster.impatient_admin(&create("orphan")).exits(4, "no response from broker-z");
    cluster.admin("forgetBrokerGroup -b broker-z").output().expect("failed to run");
    cluster.admin(&create("orphan")).run();
    cluster.admin(&create("orphan")).args(["--create-only", "--queues", "2"]).exits(1, "already exists");

    cluster.kill(&["n1", "n2", "n3"]);
    let direct =
        |options| format!("--broker {} topic create -t late {options}", cluster.address("b1", "api"));
    cluster.impatient_admin(&direct("--type FIFO")).exits(4, "name servers");
    cluster.admin(&direct("--type NORMAL")).run();
}

#[test]
fn a_rust_program_creates_drains_and_retires() {
    let cluster = start();
    block_on(async {
        let admin = cluster.client().build().expect("a client").admin().timeout(TIMEOUT);
        let operations = async move {
            let group = PutSubscriptionGroupRequest {
                name: "readers".into(),
                ordered: Some(true),
                ..Default::default()
            };
            let applied = admin.create_consumer_group(group, &Scope::Default).await?;
            assert_eq!(applied.broker_groups, [A, B, C].map(|group| (group.to_owned(), true)));
            let message_type = Some(MessageType::Fifo as u32);
            let topic = PutTopicRequest { name: "pay".into(), message_type, ..Default::default() };
            assert!(admin.create_topic(topic.clone(), &Scope::Named(Vec::new())).await.is_err());
            assert_eq!(
                admin.create_topic(topic, &Scope::Default).await?.broker_groups,
                [(A.to_owned(), true)]
            );
            assert!(admin.retire(A, &RetireOptions::default(), |_| {}).await.is_err(), "it is not drained");
            let mut options = DrainOptions::default();
            options.to = Some(C.to_owned());
            admin.drain(A, &options, |_| {}).await?;
            admin.retire(A, &RetireOptions::default(), |_| {}).await
        };
        // A program must be able to spawn these futures.
        let operations: std::pin::Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(operations);
        operations.await.expect("an operation failed");
    });
    assert_eq!(copies(&cluster, "topic", "pay", &["placement"]), json!([[C, [C]]]));
}
