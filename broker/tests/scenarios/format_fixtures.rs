//! Data directories written by earlier versions open, replay to the same state and keep serving it.
//! See `tests/README.md` at the repository root.

#[path = "../../../tests/fixtures/archive.rs"]
mod archive;
mod consumers;
mod generate;
#[path = "../../../tests/fixtures/generator.rs"]
mod generator;
mod level_10;
mod level_11;
mod level_12;
mod level_13;
mod level_14;
mod level_3;
mod level_4;
mod level_7;
mod level_8;
mod level_9;
mod pending;
mod phase;
mod topics;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use mq_broker::{Broker, Config, Deps};
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::message_admin_client::MessageAdminClient;
use mq_protocol::cluster::{ReadDigestRequest, RedriveDeadLettersRequest};
use mq_runtime::clock::Clock;
use mq_runtime::shutdown::Shutdown;
use mq_store::Backend;
use serde::{Deserialize, Serialize};

use crate::remoting::popping::set_mode;
use crate::remoting::support as remoting;
use crate::support::{cluster, deps, test_permit};
use archive::{CLUSTER, Digests, NODE, PHASES, REMOVED_NODE, SEGMENT_BYTES, connect, wait_for};
use phase::{HOUR_MS, Phase, Tokens};

const SERVER: &str = "broker";

/// Every command kind that a broker proposes at feature levels 1 to 3.
const KINDS: &[&str] = &[
    "message",
    "place",
    "deliver",
    "ack",
    "change_invisible",
    "client_gone",
    "commit_offset",
    "end_transaction",
    "check_transaction",
    "recall",
    "topic",
    "subscription_group",
    "retention",
    "rescue",
    "digest_mark",
    "time",
];
/// The kinds that level 4 adds.
const REMOTING_KINDS: &[&str] =
    &["consumer_member", "queue_lock", "pull_commit", "reset_offset", "send_back"];

#[derive(Deserialize, Serialize)]
struct Manifest {
    /// Unix time at which the broker was killed.
    stopped_at_ms: u64,
    digests: Digests,
    tokens: Tokens,
}

/// Resumes at the time the fixture was written, so that results do not depend on today's date.
#[derive(Debug)]
struct FixtureClock {
    origin_ms: u64,
    started: Instant,
    skipped_ms: AtomicU64,
}

impl Clock for FixtureClock {
    fn wall_ms(&self) -> u64 {
        self.origin_ms + self.monotonic_ms()
    }

    fn monotonic_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64 + self.skipped_ms.load(Ordering::SeqCst)
    }
}

fn config(dir: &Path) -> Config {
    let base = cluster(dir, 2).remove(0);
    let mut config = Config { cluster: CLUSTER.into(), node: NODE.into(), data: dir.join(NODE), ..base };
    for (member, name) in config.broker.group[0].members.iter_mut().zip([NODE, REMOVED_NODE]) {
        member.node = name.into();
    }
    config.log.segment_size = SEGMENT_BYTES;
    config.log.frame_limit = 32 << 10;
    config
}

async fn start(config: &Config, level: u32, clock: &Arc<FixtureClock>) -> Broker {
    let deps = Deps { backend: Backend::Rocks, clock: clock.clone(), ..deps() };
    let broker = Broker::start(config.clone(), deps, Shutdown::new()).await.expect("open the fixture");
    archive::assert_raft_state(&config.api_listen, level).await;
    broker
}

async fn read_digests(api: &str, group: &str, mark: u64) -> Digests {
    wait_for("the digests", async || {
        let request = ReadDigestRequest { group: group.into(), mark };
        let response = BrokerAdminClient::new(connect(api)).read_digest(request).await;
        Digests::from_response(mark, response.expect("ReadDigest").into_inner())
    })
    .await
}

/// Opens a copy of the fixture, without the listed subdirectories of the broker group, and checks all its state.
async fn check(level: u32, deleted: &[&str]) {
    check_archive(level, SERVER, deleted).await;
}

async fn check_archive(level: u32, name: &str, deleted: &[&str]) {
    check_upgraded(level, name, deleted, false).await;
}

/// With `thins`, first raises the feature level and moves all of the fixture's messages into kept files.
async fn check_upgraded(level: u32, name: &str, deleted: &[&str], thins: bool) {
    let _permit = test_permit().await;
    let (dir, Manifest { stopped_at_ms, digests, tokens }) = archive::extract(level, name);
    let added = [
        (4, REMOTING_KINDS),
        (7, &["settings"]),
        (8, &["subscription", "skipping_commit"]),
        (9, &["request_mode"]),
    ]
    .into_iter()
    .filter(|(since, _)| level >= *since);
    let kinds: Vec<_> = KINDS.iter().chain(added.flat_map(|(_, kinds)| kinds)).copied().collect();
    archive::assert_coverage(env!("CARGO_BIN_EXE_mqbroker"), dir.path(), &digests, &kinds);
    let mut config = config(dir.path());
    config.retention.clean_interval_ms = if thins { 200 } else { config.retention.clean_interval_ms };
    for name in deleted {
        std::fs::remove_dir_all(config.data.join("broker-a").join(name)).expect("delete derived files");
    }
    let clock =
        Arc::new(FixtureClock { origin_ms: stopped_at_ms, started: Instant::now(), skipped_ms: 0.into() });
    let tokens = Arc::new(tokens);
    let phases = || PHASES.map(|name| Phase::new(name, &config.api_listen, &config.client_listen, &tokens));

    let broker = start(&config, level, &clock).await;
    digests.assert_reproduced_by(read_digests(&config.api_listen, "", digests.mark).await);
    // First, because a queue lock lasts only 60 s.
    for phase in phases().iter().filter(|_| level >= 4) {
        level_4::check(phase).await;
    }
    if thins {
        level_13::raise_and_thin(&config, &phases()[0]).await;
    }
    for phase in phases() {
        topics::check(&phase).await;
        consumers::check(&phase).await;
        pending::check(&phase).await;
        if level >= 3 {
            level_3::check(&phase).await;
        }
        if level >= 7 {
            level_7::check(&phase).await;
        }
        if level >= 8 {
            level_8::check(&phase).await;
        }
        if level >= 9 {
            level_9::check(&phase).await;
        }
    }
    broker.stop().await;

    // Restart from the checkpoint that the current version wrote, then let every stored timer expire.
    let broker = start(&config, if thins { mq_protocol::feature_level::LATEST } else { level }, &clock).await;
    clock.skipped_ms.store(2 * HOUR_MS, Ordering::SeqCst);
    for phase in phases() {
        consumers::check_after_expiry(&phase).await;
        pending::check_after_expiry(&phase).await;
        if level >= 4 {
            level_4::check_after_expiry(&phase).await;
        }
    }
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_1_state_is_preserved() {
    check(1, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_1_queues_and_index_are_rebuilt_from_the_log() {
    check(1, &["consumequeue", "index"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_2_state_is_preserved() {
    check(2, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_2_queues_and_index_are_rebuilt_from_the_log() {
    check(2, &["consumequeue", "index"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_3_state_is_preserved() {
    check(3, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_3_queues_and_index_are_rebuilt_from_the_log() {
    check(3, &["consumequeue", "index"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_4_state_is_preserved() {
    check(4, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_4_queues_and_index_are_rebuilt_from_the_log() {
    check(4, &["consumequeue", "index"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_7_state_is_preserved() {
    check(7, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_7_queues_and_index_are_rebuilt_from_the_log() {
    check(7, &["consumequeue", "index"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_8_state_is_preserved() {
    check(8, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn level_9_state_is_preserved() {
    check(9, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_release_0_1_2_is_preserved() {
    check_archive(10, "broker-0.1.2", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_and_index_of_release_0_1_2_are_rebuilt_from_the_log() {
    check_archive(10, "broker-0.1.2", &["consumequeue", "index"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pop_mode_is_rejected_below_level_9() {
    let _permit = test_permit().await;
    let (dir, Manifest { stopped_at_ms, .. }) = archive::extract(8, SERVER);
    let config = config(dir.path());
    let clock = FixtureClock { origin_ms: stopped_at_ms, started: Instant::now(), skipped_ms: 0.into() };
    let broker = start(&config, 8, &Arc::new(clock)).await;
    let mut client = remoting::connect(&config).await;
    remoting::ok(&mut client, set_mode("tail-stopped", "t", "PULL", 0)).await;
    let response = client.call(set_mode("tail-stopped", "t", "POP", 0)).await.expect("a response");
    assert!(response.code != 0 && response.remark.contains("feature-level raise"), "{response:?}");
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn remoting_requests_are_rejected_below_level_4() {
    let _permit = test_permit().await;
    let (dir, Manifest { stopped_at_ms, .. }) = archive::extract(3, SERVER);
    let config = config(dir.path());
    let clock = FixtureClock { origin_ms: stopped_at_ms, started: Instant::now(), skipped_ms: 0.into() };
    let broker = start(&config, 3, &Arc::new(clock)).await;
    let mut client = remoting::connect(&config).await;
    for request in [remoting::send("t", 0, "x", &[]), remoting::pull("g", "t", 0, 0, 0)] {
        let response = client.call(request).await.expect("a response");
        assert!(response.code != 0 && response.remark.contains("feature-level raise"), "{response:?}");
    }
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_is_rejected_below_level_7() {
    let _permit = test_permit().await;
    let (dir, Manifest { stopped_at_ms, .. }) = archive::extract(4, SERVER);
    let config = config(dir.path());
    let clock = FixtureClock { origin_ms: stopped_at_ms, started: Instant::now(), skipped_ms: 0.into() };
    let broker = start(&config, 4, &Arc::new(clock)).await;
    let request =
        RedriveDeadLettersRequest { consumer_group: "tail-failing".into(), all: true, ..Default::default() };
    let response = MessageAdminClient::new(connect(&config.api_listen)).redrive_dead_letters(request).await;
    let result = response.expect("RedriveDeadLetters").into_inner().result.expect("a result");
    assert!(!archive::is_ok(&result) && result.message.contains("feature-level raise"), "{result:?}");
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_the_first_release_survives_in_kept_files() {
    check_upgraded(1, SERVER, &[], true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_the_second_release_survives_in_kept_files() {
    check_upgraded(7, SERVER, &[], true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_the_third_release_survives_in_kept_files() {
    check_upgraded(10, "broker-0.1.2", &[], true).await;
}
