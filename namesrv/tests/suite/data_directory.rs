//! Corrupts each file of a name server's data directory in turn, including RocksDB's. The node must either
//! fail with an error that names the file or serve exactly the same data. It must never panic or lose data
//! silently.

use std::path::Path;
use std::time::Duration;

use crate::cluster::{deps, free_ports, full, keep_alive, with_deadline};
use bytes::Bytes;
use mq_namesrv::{Config, Limits, MemberSection, NameSection, NameServer, TimerProfile, TimersSection};
use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{GetTopicRouteRequest, ListKvRequest, PutKvRequest};
use mq_runtime::shutdown::Shutdown;
use mq_store::fs::replaced::{Bad, UsedDir, copy_dir, names};
use mq_timing::DEADLINE;
use tonic::transport::{Channel, Endpoint};

/// Returns the settings of a single-node group.
fn single_node(data: &Path) -> Config {
    let [raft, api] = free_ports::<2>().map(|port| format!("127.0.0.1:{port}"));
    let member = MemberSection { node: "n1".into(), raft: raft.clone(), api: api.clone() };
    Config {
        cluster: "test".into(),
        node: "n1".into(),
        data: data.to_path_buf(),
        api_listen: api,
        raft_listen: raft,
        name: NameSection { members: vec![member] },
        timers: TimersSection { profile: TimerProfile::Test },
        // No broker sends heartbeats during the test.
        limits: Limits { lost_after_ms: 600_000, ..Limits::default() },
        ..Config::default()
    }
}

fn channel(config: &Config) -> Channel {
    Endpoint::from_shared(format!("http://{}", config.api_listen)).expect("an address").connect_lazy()
}

/// Starts the node and waits until it leads, or returns its error.
async fn start(config: &Config) -> Result<NameServer, String> {
    let shutdown = Shutdown::new();
    let node = NameServer::start(config, deps(), shutdown.clone()).await.map_err(|e| e.to_string())?;
    let token = shutdown.token();
    let ready = async {
        while !node.readiness()().ready || node.leader().is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = token.cancelled() => Err(shutdown.failure().map(|failure| failure.reason).unwrap_or_default()),
        () = ready => Ok(node),
        () = tokio::time::sleep(DEADLINE) => panic!("neither failed nor ready"),
    }
}

/// Writes keys and routes. Writes are retried because a new leader may not be ready yet.
async fn write_data(config: &Config, round: u64) {
    for number in 0..5 {
        let value = Bytes::from(format!("{round}"));
        let key = format!("{round}-{number}");
        let request = PutKvRequest { namespace: "ns".into(), key, value, expected: None };
        let mut code = 0;
        while code != 20_000 {
            let response = KvClient::new(channel(config)).put_kv(request.clone()).await.expect("a response");
            code = response.into_inner().result.expect("a result").code;
        }
    }
    let mut registry = RegistryClient::new(channel(config));
    let report = if round == 0 { full(1, 10, &["t", "u"]) } else { keep_alive(1, 11) };
    let response = registry.report(with_deadline(report)).await.expect("a response").into_inner();
    assert_eq!(response.result.expect("a result").code, 20_000);
}

/// Returns all key-value entries with their revisions, and the routes.
async fn read_data(config: &Config) -> Vec<String> {
    let list = ListKvRequest { namespace: "ns".into(), ..ListKvRequest::default() };
    let listed =
        KvClient::new(channel(config)).list_kv(with_deadline(list)).await.expect("a response").into_inner();
    let mut found: Vec<String> = listed.entries.iter().map(|entry| format!("{entry:?}")).collect();
    for name in ["t", "u", "unknown"] {
        let request = GetTopicRouteRequest { name: name.into(), linearizable: true, ..Default::default() };
        let response = RegistryClient::new(channel(config))
            .get_topic_route(with_deadline(request))
            .await
            .expect("a response");
        let response = response.into_inner();
        found.push(format!("{name}: {:?} {:?}", response.result.map(|r| r.code), response.route));
    }
    found
}

async fn outcome(config: &Config) -> Result<Vec<String>, String> {
    let node = start(config).await?;
    let found = read_data(config).await;
    node.kill().await;
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_corrupt_file_is_reported_by_name_or_harmless() {
    let directory = tempfile::tempdir().expect("temp dir");
    let [used, older, foreign] = ["used", "older", "foreign"].map(|name| directory.path().join(name));
    let copies = UsedDir { used, older, foreign };
    let mut config = single_node(&directory.path().join("data"));
    for (round, copy) in [&copies.older, &copies.used].into_iter().enumerate() {
        let node = start(&config).await.expect("starts");
        write_data(&config, round as u64).await;
        node.stop().await;
        copy_dir(&config.data, copy).expect("copied");
    }
    let other = single_node(&copies.foreign);
    let node = start(&other).await.expect("starts");
    write_data(&other, 0).await;
    node.stop().await;

    let expected = outcome(&config).await.expect("nothing is wrong yet");
    assert!(expected.len() == 13, "{expected:?}");
    let all = copies.files().expect("listed");
    assert!(all.len() > 12, "{all:?}");
    let (mut failures, mut rejected, mut unharmed) = (Vec::new(), 0, 0);
    for file in &all {
        for bad in Bad::ALL {
            // Use a new directory, because a failed start leaves its threads running in this process.
            let case_directory = tempfile::tempdir_in(directory.path()).expect("temp dir");
            config.data = case_directory.path().join("case");
            let case = format!("{} {bad:?}", file.display());
            if !copies.copy_with(&config.data, file, bad).expect("replaced") {
                continue;
            }
            match outcome(&config).await {
                Ok(actual) if actual == expected => unharmed += 1,
                Ok(actual) => failures.push(format!("{case}: serves different data: {actual:?}")),
                Err(error) if names(&error, file) => rejected += 1,
                Err(error) => failures.push(format!("{case}: the error does not name the file: {error}")),
            }
        }
    }
    let cases = failures.len() + rejected + unharmed;
    assert!(failures.is_empty(), "{} of {cases}:\n{}", failures.len(), failures.join("\n"));
    assert!(
        rejected > 10 && unharmed > 5,
        "expected both outcomes: {rejected} rejected, {unharmed} unharmed"
    );
}
