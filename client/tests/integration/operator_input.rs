//! `mqadmin` honours or rejects every flag, environment variable and input file.

use std::io::{Seek, Write};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mq_timing::DEADLINE;

use crate::mock::{MockCluster, Step};

// POSIX rules, so that the tests need no time zone database.
const SHANGHAI: &str = "CST-8";
const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

fn mqadmin(mock: &MockCluster, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mqadmin"));
    command.args(["--broker", &mock.address(0)]).args(arguments.split(' ')).env_remove("NAMESRV_ADDR");
    command
}

fn input(bytes: impl AsRef<[u8]>) -> std::fs::File {
    let mut file = tempfile::tempfile().expect("a temporary file");
    file.write_all(bytes.as_ref()).and_then(|()| file.rewind()).expect("writable");
    file
}

fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(to_bytes).collect()
}

/// Asserts the exit code and that `text` is in the output, which it returns.
#[track_caller]
fn expect(command: &mut Command, code: i32, text: &str) -> String {
    let output = command.output().expect("mqadmin runs");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        output.status.code() == Some(code) && printed.contains(text),
        "{command:?}: {}\n{printed}",
        output.status
    );
    printed
}

#[test]
fn commands_for_another_cluster_change_nothing() {
    let mock = MockCluster::with_nodes(1);
    expect(&mut mqadmin(&mock, "updateTopic -t t"), 0, "created");
    expect(&mut mqadmin(&mock, "updateSubGroup -g g"), 0, "created");
    for command in [
        "deleteTopic -t t",
        "topic delete -t t",
        "updateTopic -t new",
        "deleteSubGroup -g g",
        "updateSubGroup -g new",
        "resetOffsetByTime -g g -t t -s now",
        "send -t demo --body x",
        "topicList",
        "clusterList",
    ] {
        expect(mqadmin(&mock, command).args(["-c", "staging"]), 2, "-c specifies cluster \"staging\"");
    }
    let state = mock.state.lock();
    assert_eq!((state.topics.len(), state.groups.len(), state.log.len()), (1, 1, 0));
}

#[test]
fn every_time_format_resolves_to_the_same_instant() {
    let mock = MockCluster::with_nodes(1);
    let reset = || mqadmin(&mock, "resetOffsetByTime --json -g g -t demo -s");
    for time in [
        "2025-11-30#05:03:11:000",
        "2025-11-30#05:03:11",
        "2025-11-30T05:03:11+08:00",
        "2025-11-29T21:03:11Z",
        "2025-11-29 16:03:11-05:00",
        "1764450191000",
        "1764450191",
    ] {
        // The mock returns the requested time as the new offset.
        let printed = expect(reset().arg(time).env("TZ", SHANGHAI), 0, "\"after\":1764450191000,");
        assert!(printed.contains("2025-11-30T05:03:11.000+08:00 (2025-11-29T21:03:11.000Z"), "{printed}");
    }
    for (time, millis) in [
        ("2025-11-29#21:03:11:5", 1_764_450_191_005),
        ("2025-11-29 21:03:11", 1_764_450_191_000),
        ("0", 0),
        ("86400000", 86_400_000),
        ("946684800000", 946_684_800_000),
        ("now", u64::MAX),
    ] {
        expect(reset().arg(time).env("TZ", "UTC0"), 0, &format!("\"after\":{millis},"));
    }
    let query = "queryMsgByKey -t demo -k k -b 1764450191 -e 9223372036854775807";
    expect(&mut mqadmin(&mock, query), 0, "1764450191000 ms");
    expect(&mut mqadmin(&mock, "queryMsgByKey -t demo -k k -b 9999999999999"), 0, "9999999999999 ms");
}

#[test]
fn reset_to_a_future_time_warns() {
    let mock = MockCluster::with_nodes(1);
    for time in ["2999-01-01#00:00:00:000", "1764450191000000"] {
        expect(mqadmin(&mock, "resetOffsetByTime -g g -t demo -s").arg(time), 0, "in the future");
    }
}

#[test]
fn ambiguous_times_are_rejected() {
    let mock = MockCluster::with_nodes(1);
    for (zone, time, reason) in [
        (SHANGHAI, "20251129", "expected `now`"),
        (SHANGHAI, "20251129210311", "expected `now`"),
        (SHANGHAI, "2025-13-01#00:00:00:000", "expected `now`"),
        (SHANGHAI, "2025-11-29#21:03:11:1000", "expected `now`"),
        (SHANGHAI, "1969-01-01T00:00:00Z", "before 1970"),
        (SHANGHAI, "2025-11-29 21:03:11", "write 2025-11-29T21:03:11+08:00"),
        (BERLIN, "2025-10-26#02:30:00:000", "skips or repeats"),
        (BERLIN, "2025-03-30#02:30:00:000", "skips or repeats"),
        ("Asia/Shangai", "2025-11-29#21:03:11:000", "not a time zone"),
    ] {
        expect(mqadmin(&mock, "resetOffsetByTime -g g -t demo -s").arg(time).env("TZ", zone), 2, reason);
    }
}

#[test]
fn contradictory_and_empty_options_are_rejected() {
    let mock = MockCluster::with_nodes(1);
    for (arguments, reason) in [
        ("topicList --namesrv=", "at least one host:port"),
        ("topicList --namesrvAddr localhost", "the port is missing"),
        ("-c staging topic delete -c local -t t", "--clusterName is given twice"),
        ("topic --timeout 1s list --timeout 2s", "--timeout is given twice"),
        ("topicList --timeout 0s", "between 1ms and 24h"),
        ("updateTopic -t t -o true -a +message.type=DELAY", "contradicts"),
        ("updateTopic -t t -a +message.type=DELAY,+message.type=FIFO", "twice"),
        ("queryMsgByKey -t demo -k k -b 1764450192 -e 1764450191", "is after -e"),
        ("send -t demo --body x --property a=1 --property a=2", "twice"),
        ("send -t demo --body=", "--body"),
        ("send -t demo Cargo.toml missing.txt", "missing.txt"),
        ("receive -t demo -g g --filter a|b", "separate tags"),
        ("bench --duration 0s", "between 1ms and 24h"),
    ] {
        expect(&mut mqadmin(&mock, arguments), 2, reason);
    }
    expect(&mut mqadmin(&mock, "updateTopic -t t --broker-group broker-a,typo"), 3, "\"typo\"");
    assert!(mock.log().is_empty());
    assert!(mock.state.lock().topics.is_empty());
}

#[test]
fn options_without_effect_cause_a_warning() {
    let mock = MockCluster::with_nodes(1);
    expect(&mut mqadmin(&mock, "topic create -t t --type LITE"), 0, "not supported");
    expect(&mut mqadmin(&mock, "updateTopic -t t -o false"), 0, "does not change");
    expect(&mut mqadmin(&mock, "group create -g g"), 0, "created");
    expect(&mut mqadmin(&mock, "group create -g g --from-latest"), 0, "has no effect");
    expect(&mut mqadmin(&mock, "receive -t demo -g g --max 0 --filter a,b"), 0, "\"a,b\" is read as one tag");
    for (table, warning) in [
        ("name\t# queues\na\t2\n", "\"# queues\" is a comment column"),
        ("name\tteam\nd\tbilling\n", "unknown column \"team\" is ignored"),
        ("note\tname\nok\tb\n#4711\tc\n", ":3: skipped as a comment"),
    ] {
        expect(mqadmin(&mock, "topic create --from -").stdin(input(table)), 0, warning);
    }
}

#[test]
fn tables_saved_by_spreadsheets_are_read() {
    let mock = MockCluster::with_nodes(1);
    let table = "\u{FEFF}Name\tType\t\"QUEUES\"\t#team\t\r\n\t\t\r\n\r\n\"t1\"\tfifo\t 2\tbilling\t\r\n";
    for bytes in [table.as_bytes().to_vec(), utf16(table, u16::to_le_bytes)] {
        expect(mqadmin(&mock, "topic create --from -").stdin(input(bytes)), 0, "created");
        let topic = mock.state.lock().topics.pop().expect("created");
        assert_eq!((topic.name.as_str(), topic.message_type, topic.queues), ("t1", 2, 2));
    }
    let table = input("name\tOrdered\tMax Attempts\ng\tTRUE\t3\n");
    expect(mqadmin(&mock, "group create --from -").stdin(table), 0, "created");
    let group = mock.state.lock().groups.pop().expect("created");
    assert_eq!((group.ordered, group.max_attempts), (true, 3));
}

#[test]
fn last_row_of_a_table_is_skipped_if_it_holds_the_sums() {
    let mock = MockCluster::with_nodes(1);
    for (rows, expected) in [
        ("Total\t\t1,200\n\t\t\n", "a b"),
        ("\t\t1200\tTOTAL:\n", "a b"),
        ("Total\t\t8\n", "Total a b"),
        ("Total\n", "Total a b"),
        ("c\t\t1\tTotal\n", "a b c"),
    ] {
        let table = input(format!("name\ttype\tqueues\tnote\na\t\t1000\nb\tFIFO\t200\n{rows}"));
        let printed = expect(mqadmin(&mock, "topic create --from -").stdin(table), 0, "created");
        assert_eq!(printed.contains("-:4: skipped"), expected == "a b", "{printed}");
        let mut names = Vec::from_iter(mock.state.lock().topics.drain(..).map(|topic| topic.name));
        names.sort();
        assert_eq!(names.join(" "), expected, "{rows:?}");
    }
    for rows in ["a\t\t4\nTotal\t\t4\nb\t\t4\n", "c\t\t4\nTotal\tNORMAL\t4\n"] {
        let table = input(format!("name\ttype\tqueues\n{rows}"));
        expect(mqadmin(&mock, "topic create --from -").stdin(table), 0, "Total");
    }
    let table = input("name\tmax_attempts\ng\t3\nh\t4\nTotal\t7\n");
    expect(mqadmin(&mock, "group create --from -").stdin(table), 0, "-:4: skipped");
}

#[test]
fn an_invalid_table_creates_nothing() {
    let mock = MockCluster::with_nodes(1);
    for (kind, table, reason) in [
        ("topic", "\n", "no heading"),
        ("topic", "name\ttyp\na\tFIFO\n", ":1: unknown column \"typ\""),
        ("topic", "name,type\na,FIFO\n", "separated by tabs"),
        ("topic", "name\ttype\tType\na\tFIFO\tDELAY\n", ":1: duplicate column"),
        ("topic", "name\na\nb\tFIFO\n", ":3: \"FIFO\" is in column 2"),
        ("topic", "name\na\n# comment\nb c\n", ":4: name"),
        ("topic", "name\ttype\na\n%DLQ%g\tFIFO\n", ":3: name"),
        ("topic", "name\tqueues\na\t1\nb\t1025\n", ":3: queues"),
        ("topic", "name\tqueues\na\t1\na\t2\n", "already on line 2"),
        ("group", "name\tmax_attempts\na\t1\nb\t0\n", ":3: max_attempts"),
        ("group", "name\na\nb c\n", ":3: name"),
    ] {
        expect(mqadmin(&mock, &format!("{kind} create --from -")).stdin(input(table)), 2, reason);
    }
    let state = mock.state.lock();
    assert!(state.topics.is_empty() && state.groups.is_empty());
}

#[test]
fn rows_created_before_a_server_error_are_reported() {
    let mock = MockCluster::with_nodes(1);
    mock.state.lock().admin.extend([20_000, 40_300]);
    expect(mqadmin(&mock, "topic create --from -").stdin(input("name\na\nb\n")), 5, "created or changed");
}

#[test]
fn send_decodes_input_with_a_byte_order_mark() {
    // In UTF-16, U+4E0A contains the byte of a line feed.
    let text = "\u{FEFF}café\r\n\u{4E0A}\u{1F600}";
    for bytes in [text.as_bytes().to_vec(), utf16(text, u16::to_le_bytes), utf16(text, u16::to_be_bytes)] {
        let mock = MockCluster::with_nodes(1);
        expect(mqadmin(&mock, "send -t demo").stdin(input(bytes)), 0, "2 acknowledged");
        assert_eq!(mock.log(), ["café", "\u{4E0A}\u{1F600}"]);
    }
}

#[test]
fn send_rejects_utf16_without_a_byte_order_mark() {
    let mock = MockCluster::with_nodes(1);
    for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        for text in ["a", "a\nb\n", "你好\n世界\n", "привет\r\nмир\r\n", "早上\n"] {
            expect(
                mqadmin(&mock, "send -t demo").stdin(input(utf16(text, to_bytes))),
                1,
                "UTF-16 without a BOM",
            );
        }
    }
    assert!(mock.log().is_empty());
}

#[test]
fn send_stores_every_line_before_an_invalid_one_in_order() {
    let mock = MockCluster::with_nodes(1);
    // Concurrent requests would overtake this one.
    mock.script([Step::Slow(Duration::from_millis(100))]);
    let lines: Vec<_> = (1..=200).map(|number| number.to_string()).collect();
    let bytes = [lines.join("\n").as_bytes(), b"\ncaf\xe9\nlater\n"].concat();
    let mut send = mqadmin(&mock, "send -t demo --rate 2000");
    let printed = expect(send.stdin(input(bytes)), 1, "line 201: invalid UTF-8");
    assert!(printed.contains("200 messages before it were sent"), "{printed}");
    assert_eq!(mock.log(), lines);
}

#[test]
fn send_does_not_wait_for_the_next_line_of_a_pipe() {
    let mock = MockCluster::with_nodes(1);
    let mut child =
        mqadmin(&mock, "send -t demo").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("runs");
    child.stdin.as_mut().expect("piped").write_all(b"first\n").expect("writable");
    let deadline = Instant::now() + DEADLINE;
    while mock.log().is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    let stored_while_open = mock.log();
    assert!(child.wait().expect("exits").success());
    assert_eq!(stored_while_open, ["first"]);
}

#[test]
fn send_honours_the_global_timeout() {
    let mock = MockCluster::with_nodes(1);
    mock.script(vec![Step::Hang; 100]);
    let started = Instant::now();
    let output = mqadmin(&mock, "send -t demo --body x --timeout 200ms").output().expect("runs");
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("0 acknowledged"), "{output:?}");
    assert!(started.elapsed() < Duration::from_secs(9), "the default of 10 s was used");
}

#[test]
fn a_send_that_times_out_before_its_first_response_names_the_deadline() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut send = Command::new(env!("CARGO_BIN_EXE_mqadmin"));
    send.args(["--broker", &silent.local_addr().expect("bound").to_string()]);
    expect(send.args("send -t demo --body x --timeout 1ms".split(' ')), 4, "within");
}

#[test]
fn send_stops_reading_if_the_topic_does_not_exist() {
    let mock = MockCluster::with_nodes(1);
    expect(mqadmin(&mock, "send -t unknown --in-flight 1").stdin(input("a\nb\nc\n")), 3, ", 1 not stored");
}
