//! Dumping the data directory of a stopped node decodes everything and modifies nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::support::{Client, dev_config, message, put_topic, receive};
use bytes::Bytes;
use mq_broker::dump::Messages;
use mq_broker::{Broker, Deps};
use mq_protocol::message::{Origin, RecordBuilder, Release, Relocation, Trailer};
use mq_protocol::{command, v2};
use mq_runtime::shutdown::Shutdown;
use mq_store::dump::data_dir::{DataDirDump, DumpError};
use mq_store::dump::{Describe, Line, Value, Wanted, hex};
use mq_store::item::ItemView;
use mq_store::{Backend, FileSystem, LogOffset, OsFileSystem};

fn dump_lines(dump: &DataDirDump) -> Result<Vec<Line>, DumpError> {
    let fs: Arc<dyn FileSystem> = Arc::new(OsFileSystem);
    let mut lines = Vec::new();
    dump.run(&fs, &Messages { bodies: true }, &mut |line| {
        lines.push(line);
        Ok(())
    })?;
    Ok(lines)
}

fn field(line: &Line, name: &str) -> String {
    let value = line.fields.iter().find(|(found, _)| *found == name).map(|(_, value)| value);
    match value {
        Some(Value::Number(number)) => number.to_string(),
        Some(Value::Text(text)) => text.clone(),
        None => String::new(),
    }
}

/// Returns the contents of every file under a directory.
fn content(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![dir.to_path_buf()];
    while let Some(next) = dirs.pop() {
        for entry in std::fs::read_dir(next).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                let bytes = std::fs::read(&path).expect("read");
                found.insert(path, bytes);
            }
        }
    }
    found
}

async fn check_dump(backend: Backend) {
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let deps = Deps { backend, ..crate::support::deps() };
    let broker = Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts");
    crate::support::wait_until("the node is the leader", async || {
        broker.groups().iter().all(|group| group.leads())
    })
    .await;
    put_topic(&config, "t", v2::MessageType::Normal).await;
    let client = Client::for_node(&config);
    for number in 0..20 {
        client.store(message("t", format!("body {number}"))).await;
    }
    let (_, got) = client.receive(receive("g", "t", 300)).await;
    client.ack("g", &got[0]).await;
    let mut dump = DataDirDump {
        data: config.data.clone(),
        groups: Vec::new(),
        wanted: Wanted { frames: true, state: true, from: LogOffset(0), max: u64::MAX },
    };
    let running = dump_lines(&dump).expect_err("the node is running");
    assert!(matches!(running, DumpError::Running(_)), "{running}");
    broker.stop().await;

    let before = content(&config.data);
    let lines = dump_lines(&dump).expect("readable");
    assert_eq!(content(&config.data), before, "the dump must not modify the directory");
    let select = |name: &str| lines.iter().filter(|line| line.what == name).collect::<Vec<_>>();
    assert!(select("damage").is_empty(), "{:?}", select("damage"));
    assert_eq!(
        (select("group").len(), select("identity").len(), select("vote").len(), select("checkpoint").len()),
        (1, 1, 1, 1)
    );
    assert_eq!(field(select("identity")[0], "cluster"), "test");
    let bodies: Vec<String> = select("item")
        .into_iter()
        .filter(|line| field(line, "kind") == "message")
        .map(|line| field(line, "body"))
        .collect();
    assert_eq!(bodies, (0..20).map(|number| format!("body {number}")).collect::<Vec<_>>());
    for kind in ["topic", "deliver", "ack"] {
        let found = select("item").into_iter().find(|line| field(line, "kind") == kind);
        assert!(!field(found.expect(kind), "command").is_empty(), "{kind} is decoded");
    }
    let rows = select("row");
    let topic = rows.iter().find(|line| field(line, "family") == "topics").expect("the topic");
    assert!(field(topic, "record").contains("name: \"t\""), "{topic:?}");
    let stored: u64 = rows
        .iter()
        .filter(|line| field(line, "family") == "queues")
        .map(|line| field(line, "next").parse::<u64>().expect("a number"))
        .sum();
    assert_eq!(stored, 20);
    assert_eq!(
        field(select("checkpoint")[0], "applied"),
        field(select("frame").last().expect("frames"), "term")
            + "-"
            + &field(select("frame").last().expect("frames"), "index")
    );

    let offsets: Vec<_> =
        select("frame").iter().map(|line| field(line, "offset").parse::<u64>().expect("a number")).collect();
    check_range(&mut dump, &offsets);
    check_corruption(&mut dump, &offsets);
}

fn check_range(dump: &mut DataDirDump, offsets: &[u64]) {
    dump.wanted = Wanted { frames: true, state: false, from: LogOffset(offsets[2] + 1), max: 2 };
    let lines = dump_lines(dump).expect("readable");
    let frames: Vec<_> =
        lines.iter().filter(|line| line.what == "frame").map(|line| field(line, "offset")).collect();
    assert_eq!(frames, [offsets[3].to_string(), offsets[4].to_string()]);
    assert!(lines.iter().all(|line| line.what != "row"));
}

/// Checks that corruption is reported with its offset and does not hide the other frames.
fn check_corruption(dump: &mut DataDirDump, offsets: &[u64]) {
    let segment = dump.data.join("broker-a/commitlog/00000000000000000000");
    let mut bytes = std::fs::read(&segment).expect("read");
    let at = usize::try_from(offsets[5]).expect("in range") + 80;
    bytes[at] ^= 1;
    let [header, zeroed, next] = [8, 11, 12].map(|frame| usize::try_from(offsets[frame]).expect("in range"));
    bytes[header + 45] ^= 1;
    bytes[zeroed..next].fill(0);
    #[expect(clippy::disallowed_methods, reason = "the test corrupts the file outside the file layer")]
    std::fs::write(&segment, bytes).expect("written");
    dump.wanted = Wanted { frames: true, state: true, from: LogOffset(0), max: u64::MAX };
    let lines = dump_lines(dump).expect("readable");
    let problem = lines.iter().find(|line| line.what == "damage").expect("corruption is reported");
    assert_eq!(field(problem, "offset"), offsets[5].to_string());
    assert!(field(problem, "problem").contains("body_crc"), "{problem:?}");
    let count = |name| lines.iter().filter(|line| line.what == name).count();
    assert_eq!((count("damage"), count("frame")), (3, offsets.len() - 3));
    dump.groups = vec!["nope".into()];
    assert!(matches!(dump_lines(dump), Err(DumpError::Nothing { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn dump_reads_a_stopped_node_without_modifying_it() {
    let _permit = crate::support::test_permit().await;
    check_dump(Backend::Memory).await;
    check_dump(Backend::Rocks).await;
}

fn describe(kind: u8, body: &[u8]) -> Line {
    let body = Bytes::copy_from_slice(body);
    let item = ItemView { kind, flags: 0, version: command::VERSION, position: 0, body };
    Messages { bodies: true }.item(&item, Line::new("item"))
}

#[test]
fn every_command_is_decoded() {
    let undecoded: Vec<_> = (0..=u8::MAX)
        .filter(|kind| command::required_level(*kind, command::VERSION).is_some())
        .filter(|kind| ![command::MESSAGE, command::POINTER, command::RELOCATE].contains(kind))
        .filter(|kind| field(&describe(*kind, &[]), "command").is_empty())
        .map(command::kind_name)
        .collect();
    assert_eq!(undecoded, [""; 0]);
}

#[test]
fn released_fields_of_commands_remain() {
    use command::{CONSUMER_MEMBER, PULL_COMMIT, QUEUE_LOCK, RESET_OFFSET, SEND_BACK};
    for kind in [RESET_OFFSET, QUEUE_LOCK, CONSUMER_MEMBER, SEND_BACK, PULL_COMMIT] {
        assert_eq!(field(&describe(kind, &[8, 1]), "bytes"), "0801", "{}", command::kind_name(kind));
    }
}

/// Once its segment is purged, the relocation is the only copy of a pending message.
#[test]
fn a_relocated_message_is_decoded() {
    let host = std::net::SocketAddr::from(([127, 0, 0, 1], 8081));
    let record = RecordBuilder {
        queue_id: 3,
        flag: 0,
        system_flag: 0,
        born_timestamp: 0,
        born_host: host,
        store_host: host,
        reconsume_times: 0,
        prepared_offset: 0,
        body: b"pending",
        topic: "t",
        properties: b"",
    };
    let trailer =
        Trailer { topic_id: 1, incarnation: 1, origin: Origin::Anonymous, release: Release::AtOnce };
    let body = Bytes::from([&record.encode().expect("within the limits")[..], &trailer.encode()].concat());
    let relocation = Relocation { name: 128, from: 256, store_time: 7, flags: trailer.flags(), body };
    let item = [&relocation.head()[..], &relocation.body].concat();

    let line = describe(command::RELOCATE, &item);
    let fields = ["original_offset", "topic", "queue", "body", "bytes"].map(|name| field(&line, name));
    assert_eq!(fields, ["128", "t", "3", "pending", &hex(&item)]);
    let truncated = describe(command::RELOCATE, &item[..9]);
    assert!(field(&truncated, "problem").contains("relocation header"), "{truncated:?}");
    assert_eq!(field(&truncated, "bytes"), hex(&item[..9]));
}
