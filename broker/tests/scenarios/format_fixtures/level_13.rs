//! Feature level 13: kept files, the sizes of queues and a topic's own retention.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use mq_broker::{Broker, Config, Deps};
use mq_protocol::cluster::find_messages_request::By;
use mq_protocol::cluster::{
    DeleteExpiredCommitLogRequest, FindMessagesRequest, ListTopicsRequest, MarkDigestRequest, PutTopicRequest,
};
use mq_protocol::v2::MessageType;
use mq_runtime::clock::{Clock as _, SystemClock};
use mq_runtime::shutdown::Shutdown;
use mq_store::Backend;

use super::archive::{self, NODE, PHASES, SEGMENT_BYTES, leader_status};
use super::generate::Member;
use super::generator::Generator;
use super::level_11::assert_coverage;
use super::phase::{HOUR_MS, Phase, Tokens};
use super::{FixtureClock, Manifest, SERVER, config, read_digests};
use crate::child_process::status;
use crate::delay::{delayed, id, now_ms};
use crate::disk_pressure::Log;
use crate::support::{deps, message, test_permit, wait_until};

/// Fills segments with a topic that expires at once, until the floor has passed the present end of the log. Returns that end.
async fn thin(phase: &Phase) -> u64 {
    let (end, flood) = (leader_status(&phase.api_address).await.log_end, phase.name("flood"));
    phase.put_topic("flood", PutTopicRequest { retention_s: Some(1), ..Default::default() }).await;
    wait_until("the log is thinned", async || {
        for _ in 0..8 {
            phase.send(message(&flood, vec![b'.'; 8 << 10])).await;
        }
        let response =
            phase.admin().delete_expired_commit_log(DeleteExpiredCommitLogRequest::default()).await;
        response.expect("DeleteExpiredCommitLog").into_inner().offset >= end
    })
    .await;
    end
}

async fn wait_until_deleted(phase: &Phase, below: u64) {
    wait_until("the segments are deleted", async || {
        phase.send(message(&phase.name("flood"), vec![b'.'; 8])).await;
        leader_status(&phase.api_address).await.log_start >= below
    })
    .await;
}

async fn raise(config: &Config) {
    let client = mq_client::Client::builder().brokers([config.api_listen.clone()]).build().expect("a client");
    client.admin().raise_feature_level(None).await.expect("raised");
}

pub async fn raise_and_thin(config: &Config, phase: &Phase) {
    raise(config).await;
    wait_until_deleted(phase, thin(phase).await).await;
    assert!(status(config).await.kept_bytes > 0);
}

async fn write(phase: &Phase) -> u64 {
    phase.create_topic("unread", MessageType::Normal).await;
    phase.create_topic("later", MessageType::Delay).await;
    let unread = message(&phase.name("unread"), "unread");
    phase.save_token("unread", id(&unread));
    phase.send(unread).await;
    phase.send(delayed(&phase.name("later"), now_ms() + HOUR_MS.cast_signed())).await;
    thin(phase).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a new fixture; see tests/README.md"]
async fn generate_level_13() {
    let (generator, member, tokens) =
        (Generator::from_env(SERVER), Member::new(NODE), Arc::<Tokens>::default());
    let process = member.spawn(&generator, &[&member], "");
    let phase = member.connect(PHASES[0], &tokens).await;
    wait_until_deleted(&phase, write(&phase).await).await;
    process.stop().await;
    let process = member.spawn(&generator, &[&member], "");
    let tail = member.connect(PHASES[1], &tokens).await;
    write(&tail).await;
    let marked = tail.admin().mark_digest(MarkDigestRequest::default()).await.expect("MarkDigest");
    let digests = read_digests(&member.node.api, "", marked.into_inner().mark).await;
    drop((process, phase, tail));
    let tokens = Arc::into_inner(tokens).expect("the only owner");
    generator.pack(&Manifest { stopped_at_ms: SystemClock::wall_now_ms(), digests, tokens });
}

pub async fn open(config: &mut Config, stopped_at_ms: u64) -> (Broker, Arc<FixtureClock>) {
    config.broker.group[0].members.truncate(1);
    let clock =
        Arc::new(FixtureClock { origin_ms: stopped_at_ms, started: Instant::now(), skipped_ms: 0.into() });
    let deps = Deps { backend: Backend::Rocks, clock: clock.clone(), ..deps() };
    let broker = Broker::start(config.clone(), deps, Shutdown::new()).await.expect("open the fixture");
    leader_status(&config.api_listen).await;
    (broker, clock)
}

#[tokio::test(flavor = "multi_thread")]
async fn level_13_state_is_preserved() {
    let _permit = test_permit().await;
    let (dir, Manifest { stopped_at_ms, digests, tokens }) = archive::extract(13, SERVER);
    let mut config = config(dir.path());
    assert_coverage(&config.data, &["kept", "retention", "thinned", "trimmed"], &["trim_all", "thin"]);
    let (broker, clock) = open(&mut config, stopped_at_ms).await;
    assert_eq!(leader_status(&config.api_listen).await.feature_level, 13);
    digests.assert_reproduced_by(read_digests(&config.api_listen, "", digests.mark).await);
    clock.skipped_ms.store(2 * HOUR_MS, Ordering::SeqCst);
    let tokens = Arc::new(tokens);
    for phase in PHASES.map(|name| Phase::new(name, &config.api_listen, &config.client_listen, &tokens)) {
        assert_eq!(phase.bodies("unread").await, ["unread"]);
        assert_eq!(phase.wait_for_bodies("later", 1).await, ["delayed"]);
        let by = Some(By::MessageId(phase.token("unread")));
        let found = phase
            .admin()
            .find_messages(FindMessagesRequest { topic: phase.name("unread"), by, ..Default::default() })
            .await;
        assert_eq!(found.expect("FindMessages").into_inner().messages.len(), 1);
        let topics = phase
            .admin()
            .list_topics(ListTopicsRequest { name: phase.name("flood"), ..Default::default() })
            .await;
        assert_eq!(topics.expect("ListTopics").into_inner().topics[0].retention_s, 1);
    }
    broker.stop().await;
}

/// Until the level is raised, the leader relocates pinned records and writes no kept file.
#[tokio::test(flavor = "multi_thread")]
async fn a_relocated_timer_survives_the_raise_to_level_13() {
    let _permit = test_permit().await;
    let (dir, Manifest { stopped_at_ms, .. }) = archive::extract(12, SERVER);
    let mut config = config(dir.path());
    (config.disk.clean_forcibly_percent, config.disk.refuse_percent) = (1, 99);
    (config.retention.clean_interval_ms, config.retention.delete_when) = (200, Vec::new());
    let (broker, clock) = open(&mut config, stopped_at_ms).await;
    let log = Log::new(&config).await;
    let timer = log.send(delayed("delays", (clock.wall_ms() + 100 * HOUR_MS).cast_signed())).await;
    log.consume("g", "bulk", log.fill_bulk(3).await).await;
    log.wait_until_named(std::slice::from_ref(&config), &["has not consumed", "feature-level raise"]).await;
    clock.skipped_ms.store(80 * HOUR_MS, Ordering::SeqCst);
    log.wait_until_purged(3).await;
    assert!(!config.data.join("broker-a/kept").exists());

    raise(&config).await;
    log.consume("g", "bulk", log.fill_bulk(2).await).await;
    log.wait_until_purged(5).await;
    assert!((1..SEGMENT_BYTES).contains(&status(&config).await.kept_bytes));
    clock.skipped_ms.store(101 * HOUR_MS, Ordering::SeqCst);
    log.consume("g", "delays", timer).await;
    broker.stop().await;
}
