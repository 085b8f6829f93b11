//! Corrupts each file of a used data directory in turn. The node must either fail with an error that names
//! the file, or serve exactly the same data as before. It must never panic or lose data silently.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::{Client, deps, dev_config, digests, message, put_topic, receive, wait_until};
use mq_broker::{Broker, Config, Deps};
use mq_protocol::cluster::DigestPart;
use mq_protocol::v2;
use mq_runtime::shutdown::Shutdown;
use mq_store::Backend;
use mq_store::fs::replaced::{Bad, UsedDir, copy_dir, names};
use mq_timing::DEADLINE;

/// Returns the node's digests, except for the log, which gains a blank entry in each new term.
async fn served(config: &Config) -> BTreeMap<String, DigestPart> {
    let mut parts = digests(std::slice::from_ref(config)).await.remove(0);
    parts.retain(|name, _| !name.starts_with("log/"));
    parts
}

/// Three messages fill the smallest segment.
fn body(round: u8, number: u8) -> Vec<u8> {
    [round, number].repeat(8 << 10)
}

/// Starts the node, sends, receives and acks messages, then stops it.
async fn populate(config: &Config, backend: Backend, round: u8) {
    let broker =
        Broker::start(config.clone(), Deps { backend, ..deps() }, Shutdown::new()).await.expect("starts");
    wait_until("the node is the leader", async || broker.groups().iter().any(|group| group.leads())).await;
    put_topic(config, "t", v2::MessageType::Normal).await;
    let client = Client::for_node(config);
    for number in 0..6_u8 {
        client.store(message("t", body(round, number))).await;
    }
    let (_, got) = client.receive(receive("g", "t", 300)).await;
    assert!(!got.is_empty(), "something is in flight");
    client.ack("g", &got[0]).await;
    broker.stop().await;
}

/// Returns the bodies from one receive by a new consumer group.
async fn bodies(config: &Config) -> Vec<Vec<u8>> {
    let (_, got) = Client::for_node(config).receive(receive("new", "t", 200)).await;
    got.into_iter().map(|message| message.body.to_vec()).collect()
}

/// The node's digests and the bodies that a new consumer group receives.
struct Served {
    parts: BTreeMap<String, DigestPart>,
    bodies: Vec<Vec<u8>>,
}

/// Starts the node and returns the data it serves, or the startup error.
async fn outcome(config: &Config, backend: Backend) -> Result<Served, String> {
    let shutdown = Shutdown::new();
    let broker = Broker::start(config.clone(), Deps { backend, ..deps() }, shutdown.clone())
        .await
        .map_err(|e| e.to_string())?;
    let ready = async {
        while !broker.readiness()().ready || !broker.groups().iter().all(|group| group.leads()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let token = shutdown.token();
    let outcome = tokio::select! {
        () = token.cancelled() => Err(shutdown.failure().map(|f| f.reason).unwrap_or_default()),
        () = ready => Ok(Served { parts: served(config).await, bodies: bodies(config).await }),
        () = tokio::time::sleep(DEADLINE) => panic!("neither failed nor ready"),
    };
    broker.kill().await;
    outcome
}

#[tokio::test(flavor = "multi_thread")]
async fn each_corrupt_file_is_reported_or_harmless() {
    replace_each_file(Backend::Memory, 64 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; see `.ci/job long:list`"]
async fn each_corrupt_file_is_reported_or_harmless_with_rocksdb_and_sealed_segments() {
    replace_each_file(Backend::Rocks, 64 << 10).await;
}

async fn replace_each_file(backend: Backend, segment_size: u64) {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut config = dev_config(dir.path());
    let mut foreign = dev_config(&dir.path().join("foreign"));
    for config in [&mut config, &mut foreign] {
        (config.log.segment_size, config.log.frame_limit) = (segment_size, 32 << 10);
        config.limits.body_bytes_max = 16 << 10;
    }
    let [used, older] = ["used", "older"].map(|name| dir.path().join(name));
    let copies = UsedDir { used, older, foreign: foreign.data.clone() };
    for round in 0..2 {
        populate(&config, backend, round).await;
        copy_dir(&config.data, if round == 0 { &copies.older } else { &copies.used }).expect("copied");
    }
    populate(&foreign, backend, 9).await;

    let expected = outcome(&config, backend).await.expect("the intact directory opens");
    let all = copies.files().expect("listed");
    assert!(all.len() > 8, "{all:?}");
    let sent: Vec<Vec<u8>> = (0..2_u8).flat_map(|round| (0..6).map(move |n| body(round, n))).collect();
    assert!(!expected.bodies.is_empty() && expected.bodies.iter().all(|body| sent.contains(body)));
    let (mut failures, mut rejected, mut harmless) = (Vec::new(), 0, 0);
    for file in &all {
        for bad in Bad::ALL {
            // Each case needs its own directory: unlike a process exit, a failed in-process start leaves
            // threads running.
            let case_dir = tempfile::tempdir_in(dir.path()).expect("a directory");
            config.data = case_dir.path().join("case");
            let case = format!("{} {bad:?}", file.display());
            if copies.copy_with(&config.data, file, bad).expect("replaced") {
                match outcome(&config, backend).await {
                    Ok(actual)
                        if actual.parts == expected.parts
                            && actual.bodies.iter().all(|body| sent.contains(body)) =>
                    {
                        harmless += 1;
                    }
                    Err(_) if file.starts_with("broker-a/consumequeue") => {
                        failures.push(format!("{case}: failed to start, although the log has all the data"));
                    }
                    Ok(_) => failures.push(format!("{case}: serves different data")),
                    Err(why) if names(&why, file) => rejected += 1,
                    Err(why) => failures.push(format!("{case}: the error does not name the file: {why}")),
                }
            }
        }
    }
    let cases = failures.len() + rejected + harmless;
    assert!(failures.is_empty(), "{} of {cases}:\n{}", failures.len(), failures.join("\n"));
    assert!(
        rejected > 10 && harmless > 5,
        "too few cases of one kind: {rejected} rejected, {harmless} harmless"
    );
}

#[tokio::test]
async fn a_new_data_directory_survives_a_power_cut_with_all_its_parents() {
    let (fs, mut config) = (mq_store::fs::CrashingFs::new(), dev_config("/nonexistent/mq/data".as_ref()));
    // A generated certificate is read from the real file system.
    config.tls.mode = mq_broker::tls::TlsMode::Off;
    let deps = Deps { fs: std::sync::Arc::new(fs.clone()), backend: Backend::Memory, ..deps() };
    let broker = Broker::start(config.clone(), deps, Shutdown::new()).await.expect("starts");
    for seed in 0..16 {
        assert!(
            mq_store::FileSystem::exists(&fs.fork().power_cut(seed), &config.data).expect("stat"),
            "seed {seed}"
        );
    }
    broker.stop().await;
}
