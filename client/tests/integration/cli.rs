//! Tests `mqadmin`'s exit codes, text output and JSON output.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use mq_timing::speed_bounds;

use crate::mock::messaging::ReceiveStep;
use crate::mock::{MockCluster, Step, TOPIC};

/// Runs `mqadmin` against the mock cluster.
fn run_with(mock: &MockCluster, arguments: &[&str], input: &str) -> Output {
    let addresses: Vec<_> = (0..mock.count()).map(|node| mock.address(node)).collect();
    let mut child = Command::new(env!("CARGO_BIN_EXE_mqadmin"))
        .args(["--broker", &addresses.join(",")])
        .args(arguments)
        .env_remove("NAMESRV_ADDR")
        .env("TZ", "UTC0")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("mqadmin is built");
    child.stdin.take().expect("piped").write_all(input.as_bytes()).expect("write stdin");
    child.wait_with_output().expect("wait for mqadmin")
}

fn run(mock: &MockCluster, arguments: &[&str]) -> Output {
    run_with(mock, arguments, "")
}

/// Runs a command that retries until its timeout.
fn run_to_timeout(mock: &MockCluster, arguments: &[&str]) -> Output {
    run(mock, &[&["--timeout", "500ms"][..], arguments].concat())
}

#[track_caller]
fn assert_exit(output: &Output, code: i32) -> String {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{text}\n{errors}");
    text
}

#[track_caller]
fn json(output: &Output) -> Vec<serde_json::Value> {
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| serde_json::from_str(line).expect("a JSON value per line")).collect()
}

#[test]
fn status_exits_with_10_when_unhealthy() {
    let mut mock = MockCluster::start();
    let text = assert_exit(&run(&mock, &["status"]), 0);
    assert!(text.contains("leader *") && text.lines().count() == 4, "{text}");
    mock.state.lock().warnings.push("expires soon".to_owned());
    let values = json(&run(&mock, &["cluster", "--json"]));
    assert!(
        values[0]["warnings"]
            .as_array()
            .is_some_and(|all| all.len() == 3 && all.contains(&"b2: expires soon".into()))
    );
    mock.state.lock().warnings.clear();
    assert_eq!(values[0]["healthy"], true);
    assert_eq!(values[0]["broker_groups"][0]["leader"], "b1");
    assert_eq!(values[0]["broker_groups"][0]["members"].as_array().map(Vec::len), Some(3));
    mock.kill(1);
    let output = run(&mock, &["status"]);
    assert!(assert_exit(&output, 10).contains("unreachable"));
    assert!(String::from_utf8_lossy(&output.stderr).starts_with("unhealthy: broker-a: b2 is unreachable"));
}

#[test]
fn queues_are_inspected_by_offset() {
    let mock = MockCluster::start();
    let rows = json(&run(&mock, &["topicStatus", "-t", TOPIC, "--json"]));
    assert_eq!(
        rows,
        [serde_json::json!([
            { "broker_group": "broker-a", "queue": 0, "min": 2, "max": 8, "last_stored_ms": 77 }
        ])]
    );
    let text = assert_exit(&run(&mock, &["queryMsgByOffset", "-t", TOPIC, "-i", "0", "-o", "7"]), 0);
    assert!(text.ends_with("body         5 bytes\nseven\n"), "{text}");
    let output = run(&mock, &["queryMsgByOffset", "-t", TOPIC, "-i", "0", "-o", "8"]);
    assert_exit(&output, 3);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("offset 8 is outside the range of queue 0: 2 to 8"), "{errors}");
    assert_exit(&run(&mock, &["verify", "--no-name-servers"]), 0);
    assert_exit(&run(&mock, &["digest", "--no-name-servers"]), 0);
}

/// The command takes RocketMQ's options and prints each queue's old and new offset.
#[test]
fn a_group_is_reset_by_time() {
    let mock = MockCluster::start();
    let named = ["resetOffsetByTime", "-g", "readers", "-t", TOPIC];
    let to = |rest: &[&'static str]| run(&mock, &[&named[..], rest, &["--json"]].concat());
    let row = |after: u64| serde_json::json!([{ "broker_group": "broker-a", "queue": 0, "before": 9, "after": after }]);
    assert_eq!(json(&to(&["-s", "1764450191146"])), [row(1_764_450_191_146)]);
    assert_eq!(json(&to(&["-s", "2025-11-29#21:03:11:146"])), [row(1_764_450_191_146)]);
    assert_eq!(json(&to(&["-q", "0", "-o", "5"])), [row(5)]);
    for invalid in [&[][..], &["-s", "soon"], &["-o", "5"], &["-s", "1", "-o", "5", "-q", "0"]] {
        assert_exit(&to(invalid), 2);
    }
    assert!(assert_exit(&run(&mock, &[&named[..], &["-s", "now"]].concat()), 0).contains("BEFORE"));
}

#[test]
fn a_consumers_id_and_filter_cannot_control_the_terminal() {
    let mock = MockCluster::start();
    let consumers = ["consumerConnection", "-g", "escapes"];
    let text = assert_exit(&run(&mock, &consumers), 0);
    assert!(text.contains(r"\u{1b}[2Jreader") && text.contains(r"a\n\u{1b}]0;title\u{7}\u{9b}"), "{text:?}");
    let output = run(&mock, &[&consumers[..], &["--json"]].concat());
    assert!(!assert_exit(&output, 0).trim_end().contains(char::is_control));
    assert_eq!(json(&output)[0]["subscriptions"][0]["expression"], "a\n\u{1b}]0;title\u{7}\u{9b}");
}

#[test]
fn connected_clients_are_shown_once_with_their_nodes() {
    let mut mock = MockCluster::start();
    let consumers = ["consumerConnection", "-g", "readers"];
    let listing = json(&run(&mock, &[&consumers[..], &["--json"]].concat())).remove(0);
    assert_eq!(listing["clients"].as_array().map(Vec::len), Some(1), "{listing}");
    let client = &listing["clients"][0];
    assert_eq!((&client["client_id"], &client["type"]), (&"reader".into(), &"PUSH_CONSUMER".into()));
    assert_eq!(client["connections"].as_array().map(Vec::len), Some(3), "{client}");
    assert_eq!(
        listing["subscriptions"],
        serde_json::json!([{ "topic": "orders", "type": "TAG", "expression": "a || b" }])
    );
    let text = assert_exit(&run(&mock, &consumers), 0);
    for part in ["CLIENT ID", "10.0.0.9:4711", "JAVA", "5.2.0", "b1 b2 b3", "a || b"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert!(assert_exit(&run(&mock, &["producerConnection", "-t", TOPIC]), 0).contains("writer"));
    assert_exit(&run(&mock, &["consumerConnection", "-g", "missing"]), 3);
    for (group, is_listed) in [(TOPIC, true), ("other", false)] {
        let output = assert_exit(&run(&mock, &["producerConnection", "-g", group, "-t", TOPIC]), 0);
        assert_eq!(output.contains("writer"), is_listed, "{group}");
    }
    assert_exit(&run(&mock, &["producerConnection", "-t", "nothing"]), 3);
    mock.kill(2);
    let output = run(&mock, &[&consumers[..], &["--json"]].concat());
    assert_exit(&output, 4);
    assert_eq!(json(&output)[0]["not_answering"], serde_json::json!(["b3"]));
}

#[test]
fn topics_are_created_listed_routed_and_deleted() {
    let mock = MockCluster::start();
    assert_exit(&run(&mock, &["topic", "create", "-t", "t1", "--queues", "4", "--type", "DELAY"]), 0);
    assert!(assert_exit(&run(&mock, &["topic", "create", "-t", "t1"]), 0).contains("unchanged"));
    let listed = assert_exit(&run(&mock, &["topic", "list"]), 0);
    assert!(listed.starts_with("TOPIC") && listed.contains("t1") && listed.contains("DELAY"), "{listed}");
    let route = json(&run(&mock, &["topic", "route", "-t", "t1", "--json"]));
    assert_eq!(route[0]["groups"][0]["leader"], mock.address(0));
    assert_exit(&run(&mock, &["topic", "delete", "-t", "t1"]), 0);
    assert_exit(&run(&mock, &["topic", "delete", "-t", "t1"]), 3);
    assert_exit(&run(&mock, &["topic", "route", "-t", "t1"]), 3);
}

#[test]
fn retention_that_a_broker_ignores_fails_the_command() {
    let mock = MockCluster::start();
    for (arguments, reason) in [
        (["topic", "create", "-t", "t1", "--retention", "500ms"], "1s to 3650d"),
        (["topic", "create", "-t", "%DLQ%g", "--type", "FIFO"], "are NORMAL"),
        (["topic", "create", "-t", "t1", "--retention", "12h"], "feature level 13"),
    ] {
        let output = run(&mock, &arguments);
        assert_exit(&output, 2);
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
    }
    assert_exit(&run(&mock, &["topic", "create", "-t", "t1", "--retention", "default"]), 0);
    let shown = json(&run(&mock, &["topic", "show", "-t", "t1", "--json"]));
    assert_eq!(shown[0][0]["topic"], "t1");
    assert!(shown[0][0]["retention_s"].is_null() && shown[0][0]["bytes"].is_null());
    assert_exit(&run(&mock, &["topic", "show", "-t", "nothing"]), 3);
}

#[test]
fn exit_codes_identify_the_error() {
    let mut mock = MockCluster::start();
    assert_exit(&run(&mock, &["topic", "create", "-t", "a b"]), 2);
    assert_exit(&run(&mock, &["topic", "create", "-t", "a", "--type", "NO"]), 2);
    assert_exit(&run(&mock, &["topic"]), 2);
    assert_exit(&run(&mock, &["no-such-command"]), 2);
    for (code, exit) in [(40_300, 5), (40_402, 3), (42_800, 1), (40_000, 2)] {
        mock.state.lock().admin.push_back(code);
        assert_exit(&run(&mock, &["topic", "create", "-t", "a"]), exit);
    }
    mock.state.lock().admin.extend(vec![50_002; 1_000]);
    assert_exit(&run_to_timeout(&mock, &["topic", "create", "-t", "a"]), 4);
    mock.state.lock().admin.clear();
    (0..3).for_each(|node| mock.kill(node));
    assert_exit(&run_to_timeout(&mock, &["topic", "list"]), 4);
}

#[test]
fn admin_request_is_retried_until_a_leader_responds() {
    let mock = MockCluster::start();
    mock.state.lock().admin.extend([50_002, 50_002, 50_400]);
    assert_exit(&run(&mock, &["topic", "create", "-t", "a"]), 0);
}

#[test]
fn tables_of_topics_and_groups_are_imported() {
    let mock = MockCluster::start();
    let dir = tempfile::tempdir().expect("create temp dir");
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::io::Write::write_all(&mut create_file(&path), text.as_bytes()).expect("written");
        path.display().to_string()
    };
    let topics = file("topics.tsv", "name\ttype\tqueues\tused_by\nt1\tFIFO\t4\tx y\nt2\tNORMAL\t2\tz\n");
    assert_exit(&run(&mock, &["topic", "create", "--from", &topics]), 0);
    let mut known: Vec<_> =
        mock.state.lock().topics.iter().map(|t| (t.name.clone(), t.message_type, t.queues)).collect();
    // Rows are created concurrently, in any order.
    known.sort();
    assert_eq!(known, [("t1".to_owned(), 2, 4), ("t2".to_owned(), 1, 2)]);
    let groups = file("groups.tsv", "name\tordered\tmax_attempts\ng1\tfalse\t17\ng2\ttrue\t2\n");
    assert_exit(&run(&mock, &["group", "create", "--from", &groups]), 0);
    let mut known: Vec<_> =
        mock.state.lock().groups.iter().map(|g| (g.name.clone(), g.ordered, g.max_attempts)).collect();
    known.sort();
    assert_eq!(known, [("g1".to_owned(), false, 17), ("g2".to_owned(), true, 2)]);
    let invalid = file("wrong.tsv", "name\ttype\nt1\tFIF\n");
    let output = run(&mock, &["topic", "create", "--from", &invalid]);
    assert_exit(&output, 2);
    assert!(String::from_utf8_lossy(&output.stderr).contains("wrong.tsv:2: type"));
}

#[expect(clippy::disallowed_methods, reason = "a test's input, not a file of the store")]
fn create_file(path: &std::path::Path) -> std::fs::File {
    std::fs::File::create(path).expect("a new file")
}

#[test]
fn commands_have_their_rocketmq_names() {
    let mock = MockCluster::start();
    let update = ["updateTopic", "-t", "t1", "-r", "4", "-w", "4", "-a", "+message.type=FIFO"];
    assert_exit(&run(&mock, &update), 0);
    assert_eq!(mock.state.lock().topics[0].message_type, 2);
    assert_exit(&run(&mock, &["updateTopic", "-t", "t1", "-r", "4", "-w", "8"]), 2);
    assert!(assert_exit(&run(&mock, &["topicList"]), 0).contains("t1"));
    assert!(assert_exit(&run(&mock, &["topicRoute", "-t", "t1"]), 0).contains(&mock.address(0)));
    assert_exit(&run(&mock, &["updateSubGroup", "-g", "g1", "-r", "1", "-o", "true"]), 0);
    assert_eq!(mock.state.lock().groups[0].max_attempts, 2);
    assert_exit(&run(&mock, &["deleteSubGroup", "-g", "g1"]), 0);
    assert_exit(&run(&mock, &["deleteTopic", "-t", "t1"]), 0);
}

#[test]
fn lines_are_sent_and_counted() {
    let mock = MockCluster::start();
    let output = run_with(&mock, &["send", "-t", TOPIC], "one\n\ntwo\nthree");
    assert!(assert_exit(&output, 0).starts_with("3 acknowledged, 1 empty lines skipped"));
    let mut log = mock.log();
    log.sort();
    assert_eq!(log, ["one", "three", "two"]);
    let output = run_with(&mock, &["send", "-t", TOPIC, "--json", "--rate", "1000"], "four\n");
    let values = json(&output);
    assert_eq!((&values[0]["outcome"], &values[0]["offset"]), (&"confirmed".into(), &3.into()));
    assert_eq!(values[1]["confirmed"], 1);
    assert_exit(&run(&mock, &["send", "-t", "unknown", "--body", "x"]), 3);
    assert_exit(&run(&mock, &["send", "-t", TOPIC, "/no/such/file"]), 2);
    mock.script([Step::Reject(40_300, None)]);
    assert_exit(&run(&mock, &["send", "-t", TOPIC, "--body", "x"]), 5);
    mock.script([Step::Reject(50_400, Some("below-floor"))]);
    assert_exit(&run(&mock, &["send", "-t", TOPIC, "--body", "x"]), 1);
    mock.script(vec![Step::Hang; 20]);
    let output = run(&mock, &["send", "-t", TOPIC, "--body", "x", "--send-timeout", "300ms"]);
    // The timeout can expire before the request leaves.
    let unsent = output.status.code() == Some(4) && mock.state.lock().script.len() == 20;
    assert_exit(&output, if unsent && !speed_bounds() { 4 } else { 1 });
}

#[test]
fn messages_are_printed_and_acknowledged() {
    let mock = MockCluster::start();
    mock.state.lock().receive.extend([ReceiveStep::Messages(vec!["one", "two"])]);
    let output = run(&mock, &["receive", "-t", TOPIC, "-g", "readers", "--wait", "50ms"]);
    assert_eq!(assert_exit(&output, 0), "one\ntwo\n");
    assert_eq!(mock.state.lock().acked.len(), 2);
    mock.state.lock().receive.extend([ReceiveStep::Messages(vec!["three"])]);
    let arguments = ["receive", "-t", TOPIC, "-g", "readers", "--max", "1", "--no-ack", "--json"];
    let values = json(&run(&mock, &arguments));
    assert_eq!((&values[0]["body"], &values[0]["attempt"]), (&"three".into(), &1.into()));
    assert_eq!(mock.state.lock().acked.len(), 2);
    mock.state.lock().receive.extend([ReceiveStep::Status(40_403)]);
    assert_exit(&run(&mock, &["receive", "-t", TOPIC, "-g", "missing"]), 3);
}

#[test]
fn replicas_are_compared() {
    let mut mock = MockCluster::start();
    assert!(
        assert_exit(&run(&mock, &["digest"]), 0).starts_with("broker-a: equal up to index 5, 3 of 3 members")
    );
    mock.state.lock().divergent_node = Some(2);
    let text = assert_exit(&run(&mock, &["digest"]), 1);
    assert!(text.contains("first difference: queue 1-0/0"), "{text}");
    let values = json(&run(&mock, &["digest", "--json"]));
    assert_eq!(values[0][0]["equal"], false);
    mock.state.lock().divergent_node = None;
    mock.state.lock().outdated_marks = 2;
    assert_exit(&run(&mock, &["digest"]), 0);
    mock.state.lock().outdated_marks = 3;
    let outdated = run(&mock, &["digest", "--json"]);
    assert_exit(&outdated, 4);
    assert!(String::from_utf8_lossy(&outdated.stderr).contains("42800"), "{outdated:?}");
    mock.kill(2);
    assert_exit(&run_to_timeout(&mock, &["digest"]), 4);
}

#[test]
fn leadership_is_transferred() {
    let mock = MockCluster::start();
    assert_exit(&run(&mock, &["transfer", "--to", "b3"]), 0);
    assert_eq!(mock.state.lock().leader, 2);
    assert_exit(&run(&mock, &["transfer", "--to", "b9"]), 3);
    assert_exit(&run(&mock, &["transfer", "--broker-group", "broker-x"]), 3);
}

#[test]
fn bench_measures_acknowledged_sends() {
    let mock = MockCluster::start();
    let arguments = ["bench", "-t", TOPIC, "--in-flight", "1,8", "--warm-up", "50ms", "--duration"];
    let text = assert_exit(&run(&mock, &[&arguments[..], &["200ms"]].concat()), 0);
    assert!(text.lines().count() == 3 && text.starts_with("IN FLIGHT"), "{text}");
    // Only acknowledgements within the duration count, so it must be longer than one send takes.
    let counts_a_send = |duration: &'static str| {
        let values = json(&run(&mock, &[&arguments[..], &[duration, "--json"]].concat()));
        assert_eq!(values[1]["unknown"], 0);
        values[1]["confirmed"].as_u64() > Some(0)
    };
    assert!(["200ms", "2s", "20s"].into_iter().any(counts_a_send));
}

#[test]
fn expired_transactions_are_listed() {
    let mock = MockCluster::start();
    let text = assert_exit(&run(&mock, &["listGivenUpTransactions", "--max", "9"]), 0);
    let line = text.lines().nth(1).expect("a row");
    let cells: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(cells, ["broker-a", TOPIC, "m1", "order", "max-9", "15", "4096"]);
    let values = json(&run(&mock, &["--json", "listGivenUpTransactions"]));
    let first = &values[0][0];
    assert_eq!((&first["topic"], &first["checks"]), (&TOPIC.into(), &15.into()), "{values:?}");
    assert_eq!((&first["message_id"], &first["store_time"]), (&"m1".into(), &7.into()));
}
