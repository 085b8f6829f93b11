//! Every file of a data folder that was really used, replaced by something bad: the node refuses with the file's name, or
//! it serves exactly what it served before. Never a panic, never silent loss.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::{Client, deps, dev, digests, message, put_topic, receive, until};
use mq_broker::{Broker, Config, Deps};
use mq_protocol::cluster::DigestPart;
use mq_protocol::v2;
use mq_runtime::shutdown::Shutdown;
use mq_store::Backend;
use mq_store::fs::replaced::{Bad, UsedFolder, copy_folder, names};

/// Everything that the node serves, but the log, which gets a blank entry from each new term.
async fn served(config: &Config) -> BTreeMap<String, DigestPart> {
    let mut parts = digests(std::slice::from_ref(config)).await.remove(0);
    parts.retain(|name, _| !name.starts_with("log/"));
    parts
}

/// Three messages fill the smallest segment.
fn body(round: u8, number: u8) -> Vec<u8> {
    [round, number].repeat(8 << 10)
}

/// Starts the node; sends, receives, acks; stops it.
async fn use_it(config: &Config, backend: Backend, round: u8) {
    let broker =
        Broker::start(config.clone(), Deps { backend, ..deps() }, Shutdown::new()).await.expect("starts");
    until("it leads", async || broker.groups().iter().any(|group| group.leads())).await;
    put_topic(config, "t", v2::MessageType::Normal).await;
    let client = Client::of(config);
    for number in 0..6_u8 {
        client.store(message("t", body(round, number))).await;
    }
    let (_, got) = client.receive(receive("g", "t", 300)).await;
    assert!(!got.is_empty(), "something is in flight");
    client.ack("g", &got[0]).await;
    broker.stop().await;
}

/// One receive of a group that knows nothing yet.
async fn bodies(config: &Config) -> Vec<Vec<u8>> {
    let (_, got) = Client::of(config).receive(receive("new", "t", 200)).await;
    got.into_iter().map(|message| message.body.to_vec()).collect()
}

/// What a node serves: digests of everything, and the bodies that a new subscription group gets.
struct Served {
    parts: BTreeMap<String, DigestPart>,
    bodies: Vec<Vec<u8>>,
}

/// Starts the node: what it serves, or why it refused.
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
        () = tokio::time::sleep(Duration::from_secs(15)) => panic!("neither refused nor ready within 15 s"),
    };
    broker.kill().await;
    outcome
}

#[tokio::test(flavor = "multi_thread")]
async fn each_file_of_the_data_folder_replaced_is_refused_by_name_or_costs_nothing() {
    replace_each_file(Backend::Memory, 64 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; part of `make long`"]
async fn so_is_each_file_of_a_folder_with_rocksdb_sealed_segments_and_their_indexes() {
    replace_each_file(Backend::Rocks, 64 << 10).await;
}

async fn replace_each_file(backend: Backend, segment_size: u64) {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = dev(folder.path());
    let mut foreign = dev(&folder.path().join("foreign"));
    for config in [&mut config, &mut foreign] {
        (config.log.segment_size, config.log.frame_limit) = (segment_size, 32 << 10);
        config.limits.body_bytes_max = 16 << 10;
    }
    let [used, older] = ["used", "older"].map(|name| folder.path().join(name));
    let copies = UsedFolder { used, older, foreign: foreign.data.clone() };
    for round in 0..2 {
        use_it(&config, backend, round).await;
        copy_folder(&config.data, if round == 0 { &copies.older } else { &copies.used }).expect("copied");
    }
    use_it(&foreign, backend, 9).await;

    let expected = outcome(&config, backend).await.expect("nothing is wrong yet");
    let all = copies.files().expect("listed");
    assert!(all.len() > 8, "{all:?}");
    let sent: Vec<Vec<u8>> = (0..2_u8).flat_map(|round| (0..6).map(move |n| body(round, n))).collect();
    assert!(!expected.bodies.is_empty() && expected.bodies.iter().all(|body| sent.contains(body)));
    let (mut wrong, mut refused, mut unharmed) = (Vec::new(), 0, 0);
    for file in &all {
        for bad in Bad::ALL {
            // Of its own: a start that is refused ends no threads here, as the end of a process does.
            let own = tempfile::tempdir_in(folder.path()).expect("a folder");
            config.data = own.path().join("case");
            let case = format!("{} {bad:?}", file.display());
            if copies.copy_with(&config.data, file, bad).expect("replaced") {
                match outcome(&config, backend).await {
                    Ok(now)
                        if now.parts == expected.parts
                            && now.bodies.iter().all(|body| sent.contains(body)) =>
                    {
                        unharmed += 1;
                    }
                    Err(_) if file.starts_with("broker-a/consumequeue") => {
                        wrong.push(format!("{case}: refused, although the log has it all"));
                    }
                    Ok(_) => wrong.push(format!("{case}: serves something else")),
                    Err(why) if names(&why, file) => refused += 1,
                    Err(why) => wrong.push(format!("{case}: does not name it: {why}")),
                }
            }
        }
    }
    let cases = wrong.len() + refused + unharmed;
    assert!(wrong.is_empty(), "{} of {cases}:\n{}", wrong.len(), wrong.join("\n"));
    assert!(refused > 10 && unharmed > 5, "{refused} refused, {unharmed} unharmed: one-sided");
}
