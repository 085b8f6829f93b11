//! Dumping a stopped name server's data directory prints its routes, key-value entries and users, but no secret.

use std::sync::Arc;

use crate::cluster::{Cluster, full, keep_alive, with_deadline};
use mq_namesrv::Limits;
use mq_namesrv::dump::Names;
use mq_protocol::cluster::PutKvRequest;
use mq_protocol::cluster::kv_client::KvClient;
use mq_store::dump::data_dir::{DataDirDump, DumpError};
use mq_store::dump::{Line, Value, Wanted};
use mq_store::{FileSystem, LogOffset, OsFileSystem};

fn dump_lines(directory: &DataDirDump) -> Result<Vec<Line>, DumpError> {
    let fs: Arc<dyn FileSystem> = Arc::new(OsFileSystem);
    let mut lines = Vec::new();
    directory.run(&fs, &Names, &mut |line| {
        lines.push(line);
        Ok(())
    })?;
    Ok(lines)
}

fn text(line: &Line) -> String {
    let fields = line.fields.iter().map(|(name, value)| match value {
        Value::Number(number) => format!(" {name}={number}"),
        Value::Text(text) => format!(" {name}={text}"),
    });
    std::iter::once(line.what.to_owned()).chain(fields).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_name_server_can_be_dumped() {
    let mut cluster = Cluster::start(Limits::default()).await;
    cluster.report(0, &full(1, 10, &["orders", "bills"])).await;
    cluster.report(0, &keep_alive(1, 11)).await;
    let put = PutKvRequest { namespace: "ns".into(), key: "k".into(), value: "seven".into(), expected: None };
    let mut client = KvClient::new(cluster.channel(0));
    let code = |response: mq_protocol::cluster::ChangeKvResponse| response.result.map(|result| result.code);
    while code(client.put_kv(with_deadline(put.clone())).await.expect("a response").into_inner())
        != Some(20_000)
    {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    crate::acl::change(&cluster.channel(0), "id", &[crate::acl::create("app", "hunter2")]).await;
    let directory = DataDirDump {
        data: cluster.data(0),
        groups: Vec::new(),
        wanted: Wanted { frames: true, state: true, from: LogOffset(0), max: u64::MAX },
    };
    assert!(matches!(dump_lines(&directory), Err(DumpError::Running(_))), "the node is still running");
    // A linearizable read ensures that node 0 has applied the writes it forwarded.
    assert_eq!(crate::cluster::code_and_leaders(&cluster.route(0, "orders").await).0, 20_000);
    cluster.stop(0).await;

    let lines: Vec<String> = dump_lines(&directory).expect("readable").iter().map(text).collect();
    let has_line = |parts: &[&str]| lines.iter().any(|line| parts.iter().all(|part| line.contains(part)));
    for parts in [
        &["identity ", "group=name"][..],
        &["item ", "kind=report", "command=NameReport", "broker_group: \"broker-a\""],
        &["item ", "kind=kv", "key: \"k\""],
        &["row ", "family=groups", "broker_group=broker-a", "record=NameGroupRecord", "view_index: 10"],
        &["row ", "family=topics", "broker_group=broker-a", "topic=orders", "record=NameTopic", "queues: 4"],
        &["row ", "family=topics", "topic=bills"],
        &["row ", "family=kv", "namespace=ns", "key=k", "seven"],
        &["row ", "family=counters", "counter=kv", "revision: 1"],
        &["item ", "kind=acl", "user: \"app\""],
        &["row ", "counter=user", "user=app", "<redacted>"],
        &["row ", "counter=acl", "revision: 1"],
    ] {
        assert!(has_line(parts), "{parts:?} in\n{}", lines.join("\n"));
    }
    assert!(!has_line(&["hunter2"]) && !has_line(&[&mq_store::dump::hex(b"hunter2")]));
    assert!(
        !has_line(&["damage "]) && !has_line(&["problem="]) && !has_line(&["kind=unknown"]),
        "{}",
        lines.join("\n")
    );
}
