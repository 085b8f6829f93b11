//! Feature level 14: frames above the frame limit, which hold the largest bodies.

use std::sync::Arc;

use mq_protocol::cluster::{MarkDigestRequest, ReadQueueRequest};
use mq_protocol::internal::BODY_BYTES_LIMIT_MAX;
use mq_protocol::v2::MessageType;
use mq_remoting::{Frame, request, response};
use mq_runtime::clock::SystemClock;

use super::archive::{self, NODE, PHASES, leader_status};
use super::generate::Member;
use super::generator::Generator;
use super::level_13::open;
use super::phase::{Phase, Tokens};
use super::{Manifest, SERVER, config, read_digests};
use crate::remoting::support::{connect, send};
use crate::support::{admin, admin_request, message, put_topic, test_permit, wait_until};

const SETTINGS: &str =
    "log.segment_size = 16777216\nlog.frame_limit = 8388608\nlimits.body_bytes_max = 8388608";

async fn write(phase: &Phase) {
    phase.create_topic("large", MessageType::Normal).await;
    phase.send(message(&phase.name("large"), vec![b'.'; BODY_BYTES_LIMIT_MAX])).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a new fixture; see tests/README.md"]
async fn generate_level_14() {
    let (generator, member, tokens) =
        (Generator::from_env(SERVER), Member::new(NODE), Arc::<Tokens>::default());
    let process = member.spawn(&generator, &[&member], SETTINGS);
    write(&member.connect(PHASES[0], &tokens).await).await;
    process.stop().await;
    let process = member.spawn(&generator, &[&member], SETTINGS);
    let tail = member.connect(PHASES[1], &tokens).await;
    write(&tail).await;
    let marked = tail.admin().mark_digest(MarkDigestRequest::default()).await.expect("MarkDigest");
    let digests = read_digests(&member.node.api, "", marked.into_inner().mark).await;
    drop((process, tail));
    let tokens = Arc::into_inner(tokens).expect("the only owner");
    generator.pack(&Manifest { stopped_at_ms: SystemClock::wall_now_ms(), digests, tokens });
}

#[tokio::test(flavor = "multi_thread")]
async fn level_14_state_is_preserved() {
    let _permit = test_permit().await;
    let (dir, Manifest { stopped_at_ms, digests, .. }) = archive::extract(14, SERVER);
    let mut config = config(dir.path());
    // This file stops an earlier release before it reads the log, so even a single member must write it.
    let peers = config.data.join("broker-a/raft/peers");
    std::fs::remove_file(&peers).expect("the fixture has it");
    let (broker, _clock) = open(&mut config, stopped_at_ms).await;
    wait_until("the peers file is written", async || peers.exists()).await;
    assert_eq!(leader_status(&config.api_listen).await.feature_level, 14);
    digests.assert_reproduced_by(read_digests(&config.api_listen, "", digests.mark).await);
    for phase in PHASES {
        let request = ReadQueueRequest { topic: format!("{phase}-large"), ..Default::default() };
        let mut client = admin(&config);
        let records =
            client.read_queue(admin_request(request)).await.expect("ReadQueue").into_inner().records;
        assert!(records.len() == 1 && records[0].body == vec![b'.'; BODY_BYTES_LIMIT_MAX], "{phase}");
    }
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn body_above_4_mib_is_rejected_below_level_14() {
    let _permit = test_permit().await;
    let (dir, Manifest { stopped_at_ms, .. }) = archive::extract(13, SERVER);
    let mut config = config(dir.path());
    config.limits.body_bytes_max = 8 << 20;
    let (broker, _clock) = open(&mut config, stopped_at_ms).await;
    put_topic(&config, "t", MessageType::Normal).await;
    let change = Frame::request(request::UPDATE_BROKER_CONFIG).with_body("maxMessageSize=5242880");
    for request in [send("t", 0, vec![0; 5 << 20], &[]), change] {
        let rejected = connect(&config).await.call(request).await.expect("a response");
        assert!(
            rejected.code != response::SUCCESS && rejected.remark.contains("feature level 14"),
            "{rejected:?}"
        );
    }
    broker.stop().await;
}
