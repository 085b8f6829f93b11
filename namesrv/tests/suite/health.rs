//! Readiness of a name server, and recovery from a registration that is ahead of its brokers.

use std::time::{Duration, Instant};

use mq_namesrv::Limits;
use mq_protocol::cluster::ForgetBrokerGroupRequest;
use mq_protocol::cluster::registry_admin_client::RegistryAdminClient;
use mq_timing::speed_bound;

use crate::cluster::{Cluster, code_and_leaders, full, with_deadline};

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_its_followers_is_not_ready_within_five_seconds() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.leader().await;
    let readiness = cluster.nodes[leader].as_ref().expect("node is running").readiness();
    let becomes = async |ready: bool, seconds| {
        let started = Instant::now();
        while readiness().ready != ready {
            assert!(started.elapsed() < speed_bound(Duration::from_secs(seconds)), "{}", readiness().reason);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    becomes(true, 20).await;
    cluster.kill((leader + 1) % 3).await;
    cluster.kill((leader + 2) % 3).await;
    becomes(false, 5).await;
    let reason = readiness().reason;
    assert!(
        reason["leader"].is_null() && reason["waiting_for"].to_string().contains("no quorum"),
        "{reason}"
    );
    cluster.run((leader + 1) % 3).await;
    becomes(true, 20).await;
    for node in cluster.running() {
        cluster.kill(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_broker_group_registers_once_it_is_forgotten() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.report(follower, &full(5, 50, &["kept", "gone"])).await;
    let restored = full(2, 20, &["kept"]);
    assert!(cluster.report(follower, &restored).await.stale);
    let mut admin = RegistryAdminClient::new(cluster.channel(follower));
    for (name, code) in [("broker-x", 40_400), ("broker-a", 20_000)] {
        let request = ForgetBrokerGroupRequest { broker_group: name.into() };
        let result =
            admin.forget_broker_group(with_deadline(request)).await.expect("a response").into_inner();
        assert_eq!(result.code, code, "{}", result.message);
    }
    assert!(!cluster.report(follower, &restored).await.stale);
    assert_eq!(code_and_leaders(&cluster.route(follower, "kept").await).0, 20_000);
    assert_eq!(code_and_leaders(&cluster.route(follower, "gone").await).0, 40_402);
    for node in cluster.running() {
        cluster.kill(node).await;
    }
}
