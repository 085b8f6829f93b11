//! A stopped node's folder, shown: everything in it is readable, and nothing in it is changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::support::{Client, dev, message, put_topic, receive};
use mq_broker::dump::Messages;
use mq_broker::{Broker, Deps};
use mq_protocol::v2;
use mq_runtime::shutdown::Shutdown;
use mq_store::dump::folder::{DumpError, Folder};
use mq_store::dump::{Line, Value, Wanted};
use mq_store::{Backend, FileSystem, LogOffset, OsFileSystem};

fn all(dump: &Folder) -> Result<Vec<Line>, DumpError> {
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

/// Every file below a folder with its content.
fn content(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut folders = vec![folder.to_path_buf()];
    while let Some(next) = folders.pop() {
        for entry in std::fs::read_dir(next).expect("a folder") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                folders.push(path);
            } else {
                let bytes = std::fs::read(&path).expect("read");
                found.insert(path, bytes);
            }
        }
    }
    found
}

async fn shown_with(backend: Backend) {
    let folder = tempfile::tempdir().expect("a folder");
    let config = dev(folder.path());
    let deps = Deps { backend, ..crate::support::deps() };
    let broker = Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts");
    crate::support::until("it leads", async || broker.groups().iter().all(|group| group.leads())).await;
    put_topic(&config, "t", v2::MessageType::Normal).await;
    let client = Client::of(&config);
    for number in 0..20 {
        client.store(message("t", format!("body {number}"))).await;
    }
    let (_, got) = client.receive(receive("g", "t", 300)).await;
    client.ack("g", &got[0]).await;
    let mut dump = Folder {
        data: config.data.clone(),
        groups: Vec::new(),
        wanted: Wanted { frames: true, state: true, from: LogOffset(0), max: u64::MAX },
    };
    let running = all(&dump).expect_err("it runs");
    assert!(matches!(running, DumpError::Running(_)), "{running}");
    broker.stop().await;

    let before = content(&config.data);
    let lines = all(&dump).expect("readable");
    assert_eq!(content(&config.data), before, "nothing was changed, made or removed");
    let of = |what: &str| lines.iter().filter(|line| line.what == what).collect::<Vec<_>>();
    assert!(of("damage").is_empty(), "{:?}", of("damage"));
    assert_eq!(
        (of("group").len(), of("identity").len(), of("vote").len(), of("checkpoint").len()),
        (1, 1, 1, 1)
    );
    assert_eq!(field(of("identity")[0], "cluster"), "test");
    let bodies: Vec<String> = of("item")
        .into_iter()
        .filter(|line| field(line, "kind") == "message")
        .map(|line| field(line, "body"))
        .collect();
    assert_eq!(bodies, (0..20).map(|number| format!("body {number}")).collect::<Vec<_>>());
    for kind in ["topic", "deliver", "ack"] {
        let found = of("item").into_iter().find(|line| field(line, "kind") == kind);
        assert!(!field(found.expect(kind), "command").is_empty(), "{kind} is decoded");
    }
    let rows = of("row");
    let topic = rows.iter().find(|line| field(line, "family") == "topics").expect("the topic");
    assert!(field(topic, "record").contains("name: \"t\""), "{topic:?}");
    let stored: u64 = rows
        .iter()
        .filter(|line| field(line, "family") == "queues")
        .map(|line| field(line, "next").parse::<u64>().expect("a number"))
        .sum();
    assert_eq!(stored, 20);
    assert_eq!(
        field(of("checkpoint")[0], "applied"),
        field(of("frame").last().expect("frames"), "term")
            + "-"
            + &field(of("frame").last().expect("frames"), "index")
    );

    let offsets: Vec<_> =
        of("frame").iter().map(|line| field(line, "offset").parse::<u64>().expect("a number")).collect();
    a_range_of_it(&mut dump, &offsets);
    with_damage(&mut dump, &offsets);
}

fn a_range_of_it(dump: &mut Folder, some: &[u64]) {
    dump.wanted = Wanted { frames: true, state: false, from: LogOffset(some[2] + 1), max: 2 };
    let few = all(dump).expect("readable");
    let frames: Vec<_> =
        few.iter().filter(|line| line.what == "frame").map(|line| field(line, "offset")).collect();
    assert_eq!(frames, [some[3].to_string(), some[4].to_string()]);
    assert!(few.iter().all(|line| line.what != "row"));
}

/// Damage is shown with its place, and does not hide the other frames.
fn with_damage(dump: &mut Folder, some: &[u64]) {
    let segment = dump.data.join("broker-a/commitlog/00000000000000000000");
    let mut bytes = std::fs::read(&segment).expect("read");
    let at = usize::try_from(some[5]).expect("small") + 80;
    bytes[at] ^= 1;
    let [header, zeroed, next] = [8, 11, 12].map(|frame| usize::try_from(some[frame]).expect("small"));
    bytes[header + 45] ^= 1;
    bytes[zeroed..next].fill(0);
    #[expect(clippy::disallowed_methods, reason = "the damage is done behind the file layer's back")]
    std::fs::write(&segment, bytes).expect("written");
    dump.wanted = Wanted { frames: true, state: true, from: LogOffset(0), max: u64::MAX };
    let damaged = all(dump).expect("readable");
    let problem = damaged.iter().find(|line| line.what == "damage").expect("it is seen");
    assert_eq!(field(problem, "offset"), some[5].to_string());
    assert!(field(problem, "problem").contains("body_crc"), "{problem:?}");
    let count = |what| damaged.iter().filter(|line| line.what == what).count();
    assert_eq!((count("damage"), count("frame")), (3, some.len() - 3));
    dump.groups = vec!["nope".into()];
    assert!(matches!(all(dump), Err(DumpError::Nothing { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_folder_is_shown_and_not_changed() {
    let _turn = crate::support::turn().await;
    shown_with(Backend::Memory).await;
    shown_with(Backend::Rocks).await;
}
