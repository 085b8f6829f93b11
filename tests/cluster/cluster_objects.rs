//! Topics and consumer groups in three broker groups, through `mqadmin`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use mq_protocol::MessageType;
use mq_protocol::cluster::{DeleteTopicRequest, PutTopicRequest};
use mq_protocol::placement::rank;
use mq_tests::{Cluster, CommandExt, TIMEOUT, assert_exactly_once, block_on, wait_until};
use serde_json::{Value, json};

use crate::array;

/// Returns the broker group and the `fields` of each copy of a topic or consumer group.
pub(crate) fn copies(cluster: &Cluster, kind: &str, name: &str, fields: &[&str]) -> Value {
    let list = cluster.admin(&format!("{kind} list")).json();
    let row = |copy: &Value| -> Value {
        ["broker_group"].iter().chain(fields).map(|key| copy[key].clone()).collect()
    };
    array(&list).iter().filter(|copy| copy[kind] == name).map(row).collect()
}

pub(crate) fn wait_for_three_groups(cluster: &Cluster) {
    wait_until("all broker groups are registered", || {
        cluster.admin("status").try_json().is_some_and(|status| array(&status["broker_groups"]).len() == 3)
    });
}

pub(crate) fn wait_for_route(cluster: &Cluster, topic: &str, groups: usize) {
    wait_until("the route is complete", || {
        let route = cluster.admin("topic route -t").arg(topic).try_json();
        route.is_some_and(|route| array(&route["groups"]).len() == groups)
    });
}

#[test]
fn topics_and_consumer_groups_are_cluster_wide() {
    let builder = Cluster::builder().three_groups().set("auto_create_groups", "false");
    let cluster = builder.set("limits.invisible_ms_min", "1000").start();
    wait_for_three_groups(&cluster);
    check_fifo_topics(&cluster);
    check_queues(&cluster);
    check_extension(&cluster);
    check_deletion(&cluster);
    let leader = cluster.leader("--brokerName broker-b");
    cluster.admin("transfer --to b1").exits(2, "broker-a, broker-b, broker-c with --broker-group");
    // The leaders may still be spreading.
    wait_until("the member already leads", || {
        let output = cluster.admin("transfer --broker-group broker-b --to").arg(&leader).ok();
        output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("already leads"))
    });
}

fn check_fifo_topics(cluster: &Cluster) {
    let table = "name\ttype\tqueues\nf1\tFIFO\t2\nplain\tNORMAL\t2\nf2\tFIFO\t2\n";
    cluster.admin("topic create --from -").write_stdin(table).run();
    cluster.admin("updateTopic -t f3 -a +message.type=FIFO").run();
    for (topic, group) in [("f1", "broker-a"), ("f2", "broker-b"), ("f3", "broker-c")] {
        assert_eq!(copies(cluster, "topic", topic, &["placement"]), json!([[group, [group]]]));
    }
    assert_eq!(array(&copies(cluster, "topic", "plain", &[])).len(), 3);

    let f1 = || copies(cluster, "topic", "f1", &["type", "queues", "placement"]);
    for options in ["-p 6", "-p 6 -c local"] {
        cluster.admin(&format!("updateTopic -t f1 {options}")).run();
        assert_eq!(f1(), json!([["broker-a", "FIFO", 2, ["broker-a"]]]), "{options}");
    }
    cluster.admin("updateTopic -t f1 --broker-group broker-b").exits(2, "--allow-several-broker-groups");
    cluster
        .admin("updateTopic -t f1 --broker-group broker-b -a +message.type=NORMAL")
        .exits(2, "FIFO in broker-a");

    cluster.admin("send -t f1 --message-group g --body 1").run();
    let extend = "topic create -t f1 --broker-group broker-b --allow-several-broker-groups";
    let placed =
        |placement: Value| json!([["broker-a", "FIFO", 2, placement], ["broker-b", "FIFO", 2, placement]]);
    cluster.admin(extend).exits(0, "--allow-reorder");
    assert_eq!(f1(), placed(json!(["broker-a"])));
    cluster.admin(extend).arg("--allow-reorder").run();
    assert_eq!(f1(), placed(json!(["broker-a", "broker-b"])));
    let rejection = cluster.admin("updateTopic -t f1 -w 4").exits(2, "pass --allow-reorder");
    assert_eq!(rejection.lines().count(), 1, "{rejection}");

    cluster.admin("topic create -t wide --type FIFO --allow-several-broker-groups").run();
    let all = json!(["broker-a", "broker-b", "broker-c"]);
    let expected = json!([["broker-a", all], ["broker-b", all], ["broker-c", all]]);
    assert_eq!(copies(cluster, "topic", "wide", &["placement"]), expected);
}

fn check_queues(cluster: &Cluster) {
    cluster.admin("topic create -t sized --type DELAY --broker-group broker-b").run();
    for (options, queues, write_queues) in
        [("-w 2", 8, 2), ("-p 6", 8, 2), ("-r 10", 10, 2), ("-r 4 -w 4", 10, 4)]
    {
        cluster.admin(&format!("updateTopic -t sized {options}")).run();
        let sized = copies(cluster, "topic", "sized", &["queues", "write_queues"]);
        assert_eq!(sized, json!([["broker-b", queues, write_queues]]), "{options}");
    }
    cluster.admin("topic create -t sized --broker-group broker-c").run();
    let sized = copies(cluster, "topic", "sized", &["type", "queues", "write_queues"]);
    assert_eq!(sized, json!([["broker-b", "DELAY", 10, 4], ["broker-c", "DELAY", 10, 4]]));
    cluster.admin("updateTopic -c local -t sized -p 4").run();
    let sized = copies(cluster, "topic", "sized", &["type", "queues", "write_queues", "permission"]);
    assert_eq!(sized, json!(["broker-a", "broker-b", "broker-c"].map(|at| json!([at, "DELAY", 10, 4, 4]))));

    cluster.admin("group create -g late --broker-group broker-b --ordered").run();
    cluster.admin("group create -g late -c local --max-attempts 5 --from-latest").run();
    let late = copies(cluster, "group", "late", &["ordered", "max_attempts", "from_latest"]);
    assert_eq!(late, json!(["broker-a", "broker-b", "broker-c"].map(|at| json!([at, true, 5, false]))));
}

fn check_extension(cluster: &Cluster) {
    cluster.admin("topic create -t orders --queues 1 --broker-group broker-a").run();
    for group in ["readers --from-latest", "skippers"] {
        cluster.admin(&format!("group create --broker-group broker-a --max-attempts 4 -g {group}")).run();
    }
    cluster.admin("updateSubGroup -g readers -d false").run();
    let readers = || copies(cluster, "group", "readers", &["max_attempts", "broadcast_enabled"]);
    assert_eq!(readers(), json!([["broker-a", 4, false]]));
    cluster.admin("topic create -t orders --broker-group broker-b,broker-c").run();
    wait_for_route(cluster, "orders", 3);
    cluster.send("orders", 1..=30);
    let stored = copies(cluster, "topic", "orders", &["messages"]);
    assert!(array(&stored).iter().all(|copy| copy[1] != 0), "{stored}");
    assert_exactly_once(&cluster.receive("-t orders -g readers --max 30 --wait 60s"), 30);
    assert_eq!(readers(), json!([["broker-a", 4, false], ["broker-b", 4, false], ["broker-c", 4, false]]));

    assert_eq!(array(&cluster.admin("resetOffsetByTime -g skippers -t orders -s now").json()).len(), 3);
    cluster.admin("resetOffsetByTime -g skippers -t orders -q 0 -o 0").exits(2, "broker-c with --brokerName");
    cluster.admin("receive -t orders -g unknown").exits(3, "unknown");
}

fn check_deletion(cluster: &Cluster) {
    cluster.admin("group create -g failing --max-attempts 1").run();
    // The client drops a delivery that expires on its way.
    let fail_all = "-t orders -g failing --max 30 --wait 60s --no-ack --invisible 4s";
    assert_exactly_once(&cluster.receive(fail_all), 30);
    wait_for_route(cluster, "%DLQ%failing", 3);
    assert_exactly_once(&cluster.receive("-t %DLQ%failing -g skippers --max 30 --wait 60s"), 30);

    cluster.admin("group delete -g failing").exits(0, "kept topic %DLQ%failing with its 30 messages");
    cluster.admin("group delete -g failing").exits(3, "failing");
    assert_eq!(array(&copies(cluster, "topic", "%DLQ%failing", &[])).len(), 3);
    cluster.admin("group create -g failing").run();
    assert_exactly_once(&cluster.receive("-t orders -g failing --max 30 --wait 60s"), 30);
    cluster.admin("deleteSubGroup -g failing").exits(0, "--delete-dead-letters");
    cluster.admin("deleteSubGroup -g failing --delete-dead-letters").exits(0, "deleted 30 dead letters");
    assert_eq!(copies(cluster, "group", "failing", &[]), json!([]));
    assert_eq!(copies(cluster, "topic", "%DLQ%failing", &[]), json!([]));

    cluster.admin("topic delete -t orders").run();
    cluster.admin("topic create -t orders --broker-group broker-b").run();
    assert_eq!(copies(cluster, "topic", "orders", &["queues", "messages"]), json!([["broker-b", 8, 0]]));
    wait_for_route(cluster, "orders", 1);
}

/// Starts a cluster in which only `broker-c` depends on `b3`.
pub(crate) fn start_with_fragile_group() -> Cluster {
    let cluster = Cluster::builder().broker_groups(&["broker-a", "broker-b", "broker-c"]).prepare();
    let members = [("broker-a", &["b1"][..]), ("broker-b", &["b2"]), ("broker-c", &["b2", "b3"])];
    for node in ["b1", "b2", "b3"] {
        let section = |(group, nodes): &(&str, &[&str])| {
            let member = |node: &&str| {
                let [raft, api, client] = ["raft", "api", "client"].map(|kind| cluster.address(node, kind));
                format!("{{ node = {node:?}, raft = {raft:?}, api = {api:?}, client = {client:?} }}")
            };
            format!(
                "[[broker.group]]\nname = {group:?}\nmembers = [{}]\n",
                Vec::from_iter(nodes.iter().map(member)).join(", ")
            )
        };
        let sections: String =
            members.iter().filter(|(_, nodes)| nodes.contains(&node)).map(section).collect();
        cluster.edit_config(node, |text| {
            let (start, end) = (text.find("[[broker.group]]"), text.find("[timers]"));
            [&text[..start.expect("no broker group")], &sections, &text[end.expect("no timers")..]].concat()
        });
    }
    cluster.start_all();
    wait_for_three_groups(&cluster);
    cluster
}

#[test]
fn an_outage_leaves_a_named_gap() {
    let cluster = start_with_fragile_group();
    for object in ["topic create -t wide", "topic create -t doomed", "group create -g readers"] {
        cluster.admin(object).run();
    }
    cluster.admin("topic create -t narrow --broker-group broker-a").run();
    cluster.admin("topic create -t hidden --type FIFO --broker-group broker-c").run();
    for (topic, groups) in [("wide", 3), ("doomed", 3), ("narrow", 1), ("hidden", 1)] {
        wait_for_route(&cluster, topic, groups);
    }
    cluster.kill(&["b3"]);

    let commands = [
        ("queryMsgByKey -t wide -k k", 4, "incomplete: no result from broker-c"),
        ("queryMsgById -t wide -i 01", 4, "no result from broker-c"),
        ("topicStatus -t hidden", 4, "no result from broker-c"),
        ("verify", 4, "cannot verify broker-c"),
        ("verify --broker-group broker-c --timeout 2s", 4, "cannot verify broker-c"),
        ("consumerConnection -g readers", 4, "b3 did not respond"),
        ("getBrokerConfig", 4, "# b1"),
        ("status", 10, "broker-c"),
        ("updateTopic -t wide -p 4", 4, "not applied in broker-c"),
        ("updateTopic -t hidden -p 6", 4, "exists in broker-c"),
        ("topic create -t later", 4, "--broker-group broker-a,broker-b"),
        ("topic delete -t doomed", 4, "may still exist in broker-c"),
        ("resetOffsetByTime -g readers -t wide -s 0", 4, "no result from broker-c"),
        ("topic route -t wide", 0, "broker-c"),
        ("topicStatus -t narrow", 0, "broker-a"),
        ("updateTopic -t narrow -w 9", 0, "changed"),
        ("topic create -t fifo --type FIFO", 0, "changed"),
        ("group create -g new --broker-group broker-a", 0, "changed"),
        ("bench --in-flight 1 --duration 100ms --warm-up 0s", 0, "MSGS/S"),
    ];
    std::thread::scope(|scope| {
        for (arguments, code, text) in commands {
            // Simultaneous starts would starve the servers of CPU time.
            std::thread::sleep(Duration::from_millis(50));
            let mut admin = cluster.impatient_admin(arguments);
            scope.spawn(move || assert!(!admin.exits(code, text).contains("within 0 ms"), "{arguments}"));
        }
        for arguments in ["topic list", "group list", "topicStatus -t wide"] {
            let mut admin = cluster.impatient_admin(arguments);
            scope.spawn(move || {
                let assert = admin.arg("--json").assert().code(4);
                let output = assert.get_output();
                let rows: Value = serde_json::from_slice(&output.stdout).expect("the output is not JSON");
                let groups: BTreeSet<_> =
                    array(&rows).iter().filter_map(|row| row["broker_group"].as_str()).collect();
                assert_eq!(Vec::from_iter(groups), ["broker-a", "broker-b"], "{arguments}");
                assert!(String::from_utf8_lossy(&output.stderr).contains("broker-c"), "{output:?}");
            });
        }
    });

    cluster.start_all();
    for arguments in ["updateTopic -t wide -p 4", "topic create -t later"] {
        cluster.admin(arguments).run();
    }
    // The first deletion had an unknown outcome in `broker-c`.
    let code = cluster.admin("topic delete -t doomed").output().expect("failed to run").status.code();
    assert!(matches!(code, Some(0 | 3)), "exit code {code:?}");
    assert_eq!(copies(&cluster, "topic", "doomed", &[]), json!([]));
    for (topic, permission) in [("wide", 4), ("later", 6)] {
        let expected = json!([["broker-a", permission], ["broker-b", permission], ["broker-c", permission]]);
        assert_eq!(copies(&cluster, "topic", topic, &["permission"]), expected);
    }
}

/// The topic is created as the first release did it, without a placement.
#[test]
fn message_groups_leave_a_deleted_copy_but_not_a_forgotten_broker_group() {
    let (cluster, groups) = (start_with_fragile_group(), ["broker-a", "broker-b", "broker-c"]);
    block_on(async {
        let admin = cluster.client().build().expect("a client").admin().timeout(TIMEOUT);
        for group in groups {
            let topic = PutTopicRequest {
                group: group.into(),
                name: "fifo".into(),
                message_type: Some(MessageType::Fifo as u32),
                allow_several_broker_groups: true,
                ..Default::default()
            };
            admin.put_topic(topic).await.expect("failed to create the topic");
        }
    });
    assert_eq!(copies(&cluster, "topic", "fifo", &["placement"]), json!(groups.map(|at| json!([at, []]))));
    wait_for_route(&cluster, "fifo", 3);
    let send = |preferred: [&str; 3], timeout: &str| {
        let fits = |key: &String| preferred.is_sorted_by_key(|group| Reverse(rank(group, key)));
        let key = (0..1_000).map(|number| number.to_string()).find(fits).expect("no such message group");
        let mut send = cluster.impatient_admin(&format!("send -t fifo --body 1 --message-group {key}"));
        send.args(["--timeout", timeout]).output().expect("failed to run").status.success()
    };
    assert!(send(groups, "60s") && send(["broker-c", "broker-a", "broker-b"], "60s"));

    cluster.kill(&["b3"]);
    wait_until("broker-c is forgotten", || {
        cluster.impatient_admin("forgetBrokerGroup -b broker-c").output().expect("failed to run");
        let route = cluster.admin("topic route -t fifo").try_json();
        route.is_some_and(|route| array(&route["groups"]).len() == 2)
    });
    assert!(!send(["broker-c", "broker-a", "broker-b"], "3s"), "the message group moved to broker-a");
    assert!(send(groups, "60s"));

    assert!(send(["broker-b", "broker-a", "broker-c"], "60s"));
    let (group, name) = ("broker-b".into(), "fifo".into());
    let delete = DeleteTopicRequest { group, name, ..Default::default() };
    block_on(async {
        cluster.client().build().expect("a client").admin().timeout(TIMEOUT).delete_topic(delete).await
    })
    .expect("failed to delete the copy");
    wait_until("broker-a takes over", || send(["broker-b", "broker-a", "broker-c"], "3s"));
    assert!(!send(["broker-c", "broker-a", "broker-b"], "3s"), "the message group moved to broker-a");
}
