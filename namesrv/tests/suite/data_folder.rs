//! Every file of a name server's data folder replaced by something bad: the node refuses with the file's name, or it serves
//! exactly what it served before. RocksDB's files are among them. Never a panic, never silent loss.

use std::path::Path;
use std::time::Duration;

use crate::cluster::{deps, free_ports, full, keep_alive};
use bytes::Bytes;
use mq_namesrv::{Config, MemberSection, NameSection, NameServer, TimerProfile, TimersSection};
use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{GetTopicRouteRequest, ListKvRequest, PutKvRequest};
use mq_runtime::shutdown::Shutdown;
use mq_store::fs::replaced::{Bad, UsedFolder, copy_folder, names};
use tonic::transport::{Channel, Endpoint};

/// A node that is a group of its own.
fn alone(data: &Path) -> Config {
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
        ..Config::default()
    }
}

fn channel(config: &Config) -> Channel {
    Endpoint::from_shared(format!("http://{}", config.api_listen)).expect("an address").connect_lazy()
}

/// Starts the node until it leads, or says why it does not.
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
        () = tokio::time::sleep(Duration::from_secs(15)) => panic!("neither refused nor ready within 15 s"),
    }
}

/// Settings and routes are changed; the leader of a moment ago may not be ready yet.
async fn use_it(config: &Config, round: u64) {
    for number in 0..5 {
        let value = Bytes::from(format!("{round}"));
        let key = format!("{round}-{number}");
        let request = PutKvRequest { namespace: "ns".into(), key, value, expected: None };
        let mut code = 0;
        while code != 20_000 {
            let answer = KvClient::new(channel(config)).put_kv(request.clone()).await.expect("an answer");
            code = answer.into_inner().result.expect("a result").code;
        }
    }
    let mut registry = RegistryClient::new(channel(config));
    let report = if round == 0 { full(1, 10, &["t", "u"]) } else { keep_alive(1, 11) };
    let answer = registry.report(report).await.expect("an answer").into_inner();
    assert_eq!(answer.result.expect("a result").code, 20_000);
}

/// All settings with their revisions, and two routes.
async fn served(config: &Config) -> Vec<String> {
    let list = ListKvRequest { namespace: "ns".into(), ..ListKvRequest::default() };
    let listed = KvClient::new(channel(config)).list_kv(list).await.expect("an answer").into_inner();
    let mut found: Vec<String> = listed.entries.iter().map(|entry| format!("{entry:?}")).collect();
    for name in ["t", "u", "unknown"] {
        let request = GetTopicRouteRequest { name: name.into(), linearizable: true, ..Default::default() };
        let answer = RegistryClient::new(channel(config)).get_topic_route(request).await.expect("an answer");
        let answer = answer.into_inner();
        found.push(format!("{name}: {:?} {:?}", answer.result.map(|r| r.code), answer.route));
    }
    found
}

async fn outcome(config: &Config) -> Result<Vec<String>, String> {
    let node = start(config).await?;
    let found = served(config).await;
    node.kill().await;
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_file_of_the_data_folder_replaced_is_refused_by_name_or_costs_nothing() {
    let folder = tempfile::tempdir().expect("a folder");
    let [used, older, foreign] = ["used", "older", "foreign"].map(|name| folder.path().join(name));
    let copies = UsedFolder { used, older, foreign };
    let mut config = alone(&folder.path().join("data"));
    for (round, copy) in [&copies.older, &copies.used].into_iter().enumerate() {
        let node = start(&config).await.expect("starts");
        use_it(&config, round as u64).await;
        node.stop().await;
        copy_folder(&config.data, copy).expect("copied");
    }
    let other = alone(&copies.foreign);
    let node = start(&other).await.expect("starts");
    use_it(&other, 0).await;
    node.stop().await;

    let expected = outcome(&config).await.expect("nothing is wrong yet");
    assert!(expected.len() == 13, "{expected:?}");
    let all = copies.files().expect("listed");
    assert!(all.len() > 12, "{all:?}");
    let (mut wrong, mut refused, mut unharmed) = (Vec::new(), 0, 0);
    for file in &all {
        for bad in Bad::ALL {
            // Of its own: a start that is refused ends no threads here, as the end of a process does.
            let own = tempfile::tempdir_in(folder.path()).expect("a folder");
            config.data = own.path().join("case");
            let case = format!("{} {bad:?}", file.display());
            if !copies.copy_with(&config.data, file, bad).expect("replaced") {
                continue;
            }
            match outcome(&config).await {
                Ok(now) if now == expected => unharmed += 1,
                Ok(now) => wrong.push(format!("{case}: serves something else: {now:?}")),
                Err(why) if names(&why, file) => refused += 1,
                Err(why) => wrong.push(format!("{case}: does not name it: {why}")),
            }
        }
    }
    let cases = wrong.len() + refused + unharmed;
    assert!(wrong.is_empty(), "{} of {cases}:\n{}", wrong.len(), wrong.join("\n"));
    assert!(refused > 10 && unharmed > 5, "{refused} refused, {unharmed} unharmed: one-sided");
}
