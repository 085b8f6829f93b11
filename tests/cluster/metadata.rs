//! Export and import of metadata, and the `mqadmin` commands that have RocketMQ's names.

use std::path::{Path, PathBuf};

use mq_tests::{Cluster, CommandExt, wait_until, write};
use serde_json::{Value, json};

use crate::array;

/// In the form of `exportMetadata -c` for two brokers, with a topic and a group each of RocketMQ 4 and 5.
const ROCKETMQ_EXPORT: &str = r#"{
	"exportTime":1798372008067,
	"topicConfigTable":{
		"old":{"order":false,"perm":6,"readQueueNums":16,"topicFilterType":"SINGLE_TAG","topicName":"old","topicSysFlag":0,"writeQueueNums":8},
		"pay":{"attributes":{"cleanup.policy":"COMPACTION","message.type":"FIFO"},"perm":6,"readQueueNums":4,"topicName":"pay","writeQueueNums":4}
	},
	"subscriptionGroupTable":{
		"four":{"brokerId":0,"consumeBroadcastEnable":false,"consumeEnable":true,"groupName":"four","retryMaxTimes":5,"retryQueueNums":2},
		"five":{"consumeMessageOrderly":true,"groupName":"five","groupRetryPolicy":{"exponentialRetryPolicy":{"initial":1000,"max":60000,"multiplier":3},"type":"EXPONENTIAL"}}
	}
}"#;

/// In the form of a broker's `topics.json`.
const BROKER_TOPICS: &str = r#"{
	"dataVersion":{"counter":3,"timestamp":1798372008067},
	"topicConfigTable":{
		"TBW102":{"perm":7,"readQueueNums":8,"writeQueueNums":8},
		"Prod":{"perm":7,"readQueueNums":16,"writeQueueNums":16},
		"Prod_REPLY_TOPIC":{"perm":6,"readQueueNums":1,"writeQueueNums":1},
		"broker-7":{"perm":7,"readQueueNums":1,"writeQueueNums":1},
		"%RETRY%four":{"perm":6,"readQueueNums":1,"writeQueueNums":1},
		"late-a":{"attributes":{"message.type":"DELAY"},"perm":6,"readQueueNums":3,"writeQueueNums":3},
		"late-b":{"attributes":{"$ref":"$.topicConfigTable.late\\-a.attributes"},"perm":6,"readQueueNums":3,"writeQueueNums":0}
	},
	"topicQueueMappingInfoMap":{"s":{"currIdMap":{0:0}}}
}"#;

#[test]
fn metadata_and_rocketmq_commands() {
    let cluster = Cluster::builder().broker_groups(&["a", "b"]).start();
    check_round_trip(&cluster);
    check_rocketmq_files(&cluster);
    check_validation(&cluster);
    check_message_commands(&cluster);
    check_settings_commands(&cluster);
    check_retention(&cluster);
    check_setup_script(&cluster);
    check_directories_of_two_brokers(&cluster);
}

fn check_setup_script(cluster: &Cluster) {
    for topic in ["%RETRY%five", "%DLQ%five"] {
        let settings = || copies(cluster, topic, &["queues", "permission"]);
        let run = |command: &str| cluster.admin(&format!("{command} -c local -t {topic}")).run();
        run("updateTopic");
        assert_eq!(settings(), json!([[1, 6], [1, 6]]));
        run("updateTopic -r 2 -w 2");
        run("updateTopicPerm -p 2");
        assert_eq!(settings(), json!([[2, 2], [2, 2]]));
        let list = json!([{ "topicName": topic, "readQueueNums": 3, "writeQueueNums": 3, "perm": 6 }]);
        cluster.admin("updateTopicList -c local -f -").write_stdin(list.to_string()).run();
        assert_eq!(settings(), json!([[3, 6], [3, 6]]));
        run("deleteTopic");
        assert_eq!(settings(), json!([]));
    }
    cluster
        .admin("updateSubGroupList -c local -f -")
        .write_stdin(r#"[{"groupName":"six"}]"#)
        .exits(0, "1 created");
    cluster
        .admin("updateBrokerConfig -c local -k enablePropertyFilter -v true")
        .exits(0, "enablePropertyFilter = true");
    cluster.admin("updateBrokerConfig -c local -k timerWheelEnable -v false").exits(2, "timerWheelEnable");
}

fn check_directories_of_two_brokers(cluster: &Cluster) {
    let [first, second] =
        [("store-a", 4, 16, "json"), ("store-b", 8, 3, "json.bak")].map(|(name, queues, retries, suffix)| {
            let config = cluster.scratch(name).join("config");
            std::fs::create_dir_all(&config).expect("a directory");
            let topic = json!({ "perm": 6, "readQueueNums": queues, "writeQueueNums": queues });
            let group = json!({ "retryMaxTimes": retries, "consumeMessageOrderly": retries == 3 });
            for (file, json) in [
                (format!("topics.{suffix}"), json!({ "topicConfigTable": { "both": topic } })),
                (
                    "subscriptionGroup.json".to_owned(),
                    json!({ "subscriptionGroupTable": { "seven": group } }),
                ),
                (
                    "consumerOffset.json".to_owned(),
                    json!({ "dataVersion": { "counter": 1 }, "offsetTable": {} }),
                ),
                ("messageRequestMode.json".to_owned(), json!({ "messageRequestModeMap": { "both": {} } })),
            ] {
                write(config.join(file), &json.to_string());
            }
            config
        });
    let report = cluster.admin("importMetadata").arg(&first).arg(cluster.scratch("store-b")).json();
    assert_eq!(copies(cluster, "both", &["queues", "write_queues"]), json!([[8, 8], [8, 8]]));
    assert_eq!(report["items"][0]["warnings"][1], "the files differ in writeQueueNums: 4 and 8 become 8");
    let group = cluster.admin("getConsumerConfig -g seven").json();
    assert_eq!((&group[0]["max_attempts"], &group[0]["ordered"]), (&json!(17), &json!(true)));
    let warnings = array(&report["warnings"]);
    assert!(
        warnings.len() == 2 && warnings[1].to_string().contains("messageRequestMode.json is not imported"),
        "{report}"
    );
    cluster.admin("importMetadata").arg(second.join("consumerOffset.json")).exits(2, "no file defines");
    std::fs::create_dir_all(cluster.scratch("rocks").join("rdb")).expect("a directory");
    cluster.admin("importMetadata").arg(cluster.scratch("rocks")).exits(2, "RocksDB");
}

fn check_retention(cluster: &Cluster) {
    let retention = |topic: &str| copies(cluster, topic, &["retention_s", "queues"]);
    for command in [
        "topic create -t brief --queues 2 --retention 90m --broker-group a",
        "topic create -t brief --broker-group b",
    ] {
        cluster.admin(command).run();
    }
    cluster.admin("updateTopic -t %DLQ%patient -a +reserve.time=48").exits(0, "no consumer group patient");
    let expected = [json!([[5_400, 2], [5_400, 2]]), json!([[172_800, 1], [172_800, 1]])];
    assert_eq!(["brief", "%DLQ%patient"].map(retention), expected);
    let export = file(cluster, "retention.json", &cluster.admin("exportMetadata -t -f -").run());
    cluster.admin("topic create -t brief --retention default").run();
    cluster.admin("topic delete -t %DLQ%patient").run();
    assert_eq!(retention("brief"), json!([[null, 2], [null, 2]]));
    cluster.admin("importMetadata").arg(&export).exits(0, "retention from default to 90m");
    assert_eq!(["brief", "%DLQ%patient"].map(retention), expected);

    cluster.send("brief", 1..=4);
    let shown = cluster.admin("topic show -t brief").json();
    let sum = |key: &str| array(&shown).iter().filter_map(|copy| copy[key].as_u64()).sum::<u64>();
    assert!(sum("bytes") > 0 && sum("needed_messages") == 4, "{shown}");
    cluster.admin("topic list").exits(0, "no subscriber yet");

    cluster.admin("topic create -t brief --retention default --broker-group b").run();
    cluster.admin("status").exits(0, "retentions differ (a: 90m, b: default)");
    let export = cluster.admin("exportMetadata -t -f -").run();
    assert!(
        export.contains("172800") && !export.contains("5400,"),
        "an import must shorten no copy: {export}"
    );
    cluster.admin("topic create -t %DLQ%patient --retention default --broker-group b").run();
    cluster.admin("topic create -t %DLQ%patient --retention 7d --broker-group a").run();
    let export = cluster.admin("exportMetadata -t -f -").run();
    assert!(!export.contains("retention_s"), "the default may be longer: {export}");
    let table =
        file(cluster, "many.tsv", &(0..12).fold("name\n".to_owned(), |rows, n| format!("{rows}many{n}\n")));
    for options in ["", "--retention 1h --broker-group a"] {
        cluster.admin(&format!("topic create {options} --from")).arg(&table).run();
    }
    cluster.admin("status").exits(0, "4 more topics");
}

fn file(cluster: &Cluster, name: &str, text: &str) -> PathBuf {
    let path = cluster.scratch(name);
    write(&path, text);
    path
}

/// Returns the result of each item.
fn import(cluster: &Cluster, path: &Path, options: &str) -> Value {
    let report = cluster.admin(&format!("importMetadata {options}")).arg(path).json();
    let result = |item: &Value| (item["name"].as_str().expect("a name").to_owned(), item["result"].clone());
    array(&report["items"]).iter().map(result).collect()
}

/// Returns the values of `keys` in each copy of a topic.
fn copies(cluster: &Cluster, topic: &str, keys: &[&str]) -> Value {
    let all = cluster.admin("topic list").json();
    let own = array(&all).iter().filter(|copy| copy["topic"] == topic);
    own.map(|copy| keys.iter().map(|key| copy[key].clone()).collect::<Value>()).collect()
}

/// Returns what the list commands show, without the ids that a cluster assigns.
fn listings(cluster: &Cluster) -> [Value; 2] {
    ["topic list", "group list"].map(|command| {
        let mut rows = array(&cluster.admin(command).json()).to_vec();
        for row in rows.iter_mut().filter_map(Value::as_object_mut) {
            row.retain(|key, _| !["id", "incarnation"].contains(&key.as_str()));
        }
        rows.sort_by_key(Value::to_string);
        rows.into()
    })
}

fn check_round_trip(cluster: &Cluster) {
    for command in [
        "topic create -t spread --type FIFO --queues 2 --allow-several-broker-groups",
        "topic create -t spread --namespace ns --type DELAY --broker-group b",
        "updateTopic -t uneven -r 6 -w 3",
        "topic create -t uneven --perm 4 --broker-group a",
        "group create -g slow --ordered --max-attempts 3 --exponential-pauses 1s,1m,1.5 --from-latest --broadcast false",
        "group create -g slow --namespace ns --consume-enabled false",
        "group create -g slow --namespace ns --retry-pauses 2s,3s --broker-group a",
    ] {
        cluster.admin(command).run();
    }
    let (before, directory) = (listings(cluster), cluster.scratch("export"));
    let summary = cluster.admin("exportMetadata -f").arg(&directory).json();
    assert_eq!((&summary["topics"], &summary["consumer_groups"]), (&json!(3), &json!(2)));
    for name in ["topic delete -t spread", "group delete -g slow"] {
        cluster.admin(name).run();
        cluster.admin(name).args(["--namespace", "ns"]).run();
    }
    cluster.admin("topic create -t uneven --perm 6 --queues 6").run();
    let changed = listings(cluster);
    cluster.admin("importMetadata --dry-run").arg(&directory).exits(0, "4 to create, 1 to update");
    assert_eq!(listings(cluster), changed);
    cluster.admin("importMetadata").arg(&directory).exits(0, "4 created, 1 updated");
    assert_eq!(listings(cluster), before);
    cluster.admin("importMetadata").arg(&directory).exits(0, "0 created, 0 updated, 5 unchanged");

    let text = cluster.admin("exportMetadata -t -f -").run();
    let other = file(cluster, "other.json", &text.replace("\"a\"", "\"x\"").replace("spread", "moved"));
    cluster.admin("importMetadata").arg(&other).exits(2, "--map");
    assert_eq!(import(cluster, &other, "--map x=b")["moved"], "created");
    assert_eq!(copies(cluster, "moved", &["broker_group", "placement"]), json!([["b", ["b"]], ["b", []]]));
}

fn check_rocketmq_files(cluster: &Cluster) {
    let path = file(cluster, "metadata.json", &format!("\u{feff}{}", ROCKETMQ_EXPORT.replace('\n', "\r\n")));
    cluster.admin("importMetadata").arg(&path).exits(0, "cleanup.policy = \"COMPACTION\" is not supported");
    let keys = ["type", "queues", "write_queues", "permission"];
    assert_eq!(copies(cluster, "old", &keys), json!([["NORMAL", 8, 4, 6], ["NORMAL", 8, 4, 6]]));
    assert_eq!(copies(cluster, "pay", &keys), json!([["FIFO", 4, 4, 6]]));
    let [four, five] = ["four", "five"].map(|name| cluster.admin("getConsumerConfig -g").arg(name).json());
    assert_eq!((&four[1]["max_attempts"], &four[1]["broadcast_enabled"]), (&json!(6), &json!(false)));
    assert_eq!(five[0]["ordered"], true);
    assert_eq!(five[0]["exponential_pauses"]["multiplier_percent"], 300);
    cluster.admin("importMetadata").arg(&path).exits(0, "0 created, 0 updated, 4 unchanged");

    let results = import(cluster, &file(cluster, "topics.json", BROKER_TOPICS), "");
    let created = results.as_object().into_iter().flatten().filter(|(_, result)| *result != "skipped");
    assert_eq!(created.map(|(name, _)| name).collect::<Vec<_>>(), ["late-a", "late-b"]);
    assert_eq!(copies(cluster, "late-b", &keys), json!([["DELAY", 3, 3, 4], ["DELAY", 3, 3, 4]]));
}

fn check_validation(cluster: &Cluster) {
    let before = listings(cluster);
    for (entry, reason) in [
        (json!({ "topicName": "a b" }), "character ' '"),
        (json!({ "topicName": "wide", "readQueueNums": 1025 }), "the limit is 1024"),
        (json!({ "topicName": "minus", "writeQueueNums": -1 }), "writeQueueNums must be"),
        (json!({ "topicName": "valid", "perm": 4 }), "defined twice"),
        (json!({ "topicName": "pay", "readQueueNums": 8, "writeQueueNums": 8 }), "--allow-reorder"),
        (
            json!({ "groupName": "g", "groupRetryPolicy": { "customizedRetryPolicy": { "next": [86_400_001] } } }),
            "limit",
        ),
    ] {
        let path = file(cluster, "list.json", &json!([{ "topicName": "valid" }, entry]).to_string());
        cluster.admin("importMetadata").arg(path).exits(2, reason);
    }
    assert_eq!(listings(cluster), before);
    let results = import(cluster, &cluster.scratch("list.json"), "--skip-invalid");
    assert_eq!(results, json!({ "valid": "created", "g": "skipped" }));
    cluster
        .admin("importMetadata")
        .arg(file(cluster, "cut.json", &ROCKETMQ_EXPORT[..99]))
        .exits(2, "at line");
}

fn check_message_commands(cluster: &Cluster) {
    let send = |options: &str| cluster.admin(&format!("sendMessage -t old -b b -i 1 {options}")).json();
    let receipts = ["-p one -c red", "-p two -c blue -k k", "-p three --tags red"].map(send);
    assert_eq!(receipts.each_ref().map(|receipt| receipt["offset"].as_u64()), [0, 1, 2].map(Some));
    let print = |command: &str, key: &str| -> Vec<Value> {
        let text = cluster.admin(command).arg("--json").run();
        text.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")[key].clone()).collect()
    };
    assert_eq!(print("printMsg -t old -s red -c UTF-8", "body"), ["one", "three"]);
    let second = print("printMsg -t old", "stored_ms").swap_remove(1);
    assert_eq!(print(&format!("printMsg -t old -b {second} -e {second}"), "body"), ["two"]);
    assert_eq!(print("consumeMessage -t old -b b -i 1 -o 1 -c 1", "body"), ["two"]);
    assert_eq!(print("printMsgByQueue -t old -a b -i 1 -f true", "tags"), [json!({ "blue": 1, "red": 2 })]);
    let [first, _, last] = receipts.each_ref().map(|receipt| receipt["message_id"].as_str().expect("an id"));
    assert_eq!(print(&format!("queryMsgById -t old -i {first},{last}"), "").len(), 2);
    cluster.admin(&format!("queryMsgByUniqueKey -t old -a -s {second} -i {last}")).exits(0, "three");
    cluster.admin(&format!("queryMsgByUniqueKey -t old -s {second} -i {first}")).exits(3, "not found");

    let skipped = cluster.admin("skipAccumulatedMessage -g four -t old").json();
    assert_eq!(array(&skipped).iter().filter_map(|queue| queue["after"].as_u64()).sum::<u64>(), 3);
    let topics = cluster.admin("topicList -c").json();
    assert!(
        array(&topics).iter().any(|row| row["topic"] == "old" && row["consumer_groups"] == json!(["four"]))
    );
}

fn check_settings_commands(cluster: &Cluster) {
    let name = cluster.admin("topicClusterList -t pay").run();
    cluster.admin("updateTopicPerm -t pay -p 4 -c").arg(name.trim()).run();
    assert_eq!(copies(cluster, "pay", &["type", "permission"]), json!([["FIFO", 4]]));
    cluster.admin("updateTopicPerm -t absent -p 4").exits(3, "does not exist");
    cluster.admin(r#"updatesubgroup -g five -q 1 -p {"customizedRetryPolicy":{"next":[7]}}"#).run();
    assert_eq!(cluster.admin("getConsumerConfig -g five").json()[1]["retry_pauses_ms"], json!([7]));
    cluster.admin("updateSubGroup -g five -q 2").exits(0, "-q has no effect");
    cluster.admin("electMaster -b 1").exits(2, "transferLeader");

    cluster.admin("wipeWritePerm -b a").exits(0, "now read-only");
    cluster.admin("kv get -s REMOTING_READ_ONLY -k a").exits(0, "true");
    cluster.admin("addWritePerm -b a").exits(0, "now writable");
    cluster.admin("kv get -s REMOTING_READ_ONLY -k a").exits(3, "key");

    let watcher = cluster.spawn_admin(&mq_tests::bin_dir(), "watcher", "clusterList -i 1 --json");
    wait_until("the status is printed twice", || watcher.stdout().lines().count() >= 2);
}
