//! Responses of followers, and of a leader without a quorum.

use std::time::{Duration, Instant};

use crate::support::{
    Client, OK, cluster, code, default_waits, message, put_topic, stable_leader, started_with,
    wait_for_leader, wait_until,
};
use mq_protocol::v2;
use mq_timing::speed_bound;

#[tokio::test(flavor = "multi_thread")]
async fn follower_returns_a_leader_hint_when_forwarding_is_disabled() {
    let (_env, configs, brokers) = started_with(3, stable_leader).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let leader_index = wait_for_leader(&brokers).await;
    let follower = (leader_index + 1) % 3;

    let direct = Client::for_node(&configs[follower]).with("x-mq-no-forward", "1");
    let rejected = direct.send_all(vec![message("t", "x")]).await;
    assert_eq!(code(&rejected.get_ref().status), 50_002);
    let hint = rejected.metadata().get("x-mq-leader").and_then(|value| value.to_str().ok()).expect("a hint");
    let parts: Vec<_> = hint.split(',').collect();
    assert_eq!(
        (parts.len(), parts[0], parts[2]),
        (3, (leader_index + 1).to_string().as_str(), configs[leader_index].client_listen.as_str())
    );
    let term: u64 = parts[1].parse().expect("a term");
    assert!(term >= 1);

    // The rejected request stored nothing, so this message gets offset 0.
    let response =
        Client::for_node(&configs[leader_index]).with("x-mq-no-forward", "1").send(message("t", "y")).await;
    assert_eq!((code(&response.status), response.entries[0].offset), (OK, 0));
    // A forwarded request is not forwarded again. Only the API port trusts the forwarding header.
    let forwarded = |address: &str| Client::new(address).with("x-mq-forwarded", "b9");
    let response = forwarded(&configs[follower].api_listen).send(message("t", "z")).await;
    assert_eq!(code(&response.status), 50_002);
    let response = forwarded(&configs[follower].client_listen).send(message("t", "z")).await;
    assert_eq!(code(&response.status), OK);
    // A receive is rejected in the same way.
    let (status, _) = direct.receive(crate::support::receive("g", "t", 5_000)).await;
    assert_eq!(status, 50_002);
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn send_without_a_quorum_fails_in_time_with_a_retryable_code() {
    let (_env, configs, mut brokers) = started_with(3, default_waits).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let leader_index = wait_for_leader(&brokers).await;
    let survivor = brokers.remove(leader_index);
    for other in brokers {
        other.kill().await;
    }
    // The first sends arrive before the leader notices the lost quorum, the later ones after.
    let client = Client::for_node(&configs[leader_index]);
    for round in 0..6 {
        let start_time = Instant::now();
        let response = client.send(message("t", format!("{round}"))).await;
        let took = start_time.elapsed();
        assert!([50_002, 50_400].contains(&code(&response.status)), "round {round}: {:?}", response.status);
        assert!(took < speed_bound(Duration::from_millis(2_300)), "round {round} took {took:?}");
    }
    assert_eq!(
        code(&client.send(message("t", "z")).await.status),
        50_002,
        "the leader knows it has no quorum and proposes nothing"
    );
    // Route queries still work.
    assert_eq!(code(&client.route("t").await.status), OK);
    survivor.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lone_node_reports_which_peers_it_is_waiting_for() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 3);
    default_waits(&mut configs[0]);
    let alone = mq_broker::Broker::start(
        configs[0].clone(),
        crate::support::deps(),
        mq_runtime::shutdown::Shutdown::new(),
    )
    .await
    .expect("starts");
    wait_until("readiness names the missing peers", async || {
        let readiness = alone.readiness()();
        let group = &readiness.groups[0];
        !readiness.ready && group.waiting_for.contains("b2") && group.waiting_for.contains("b3")
    })
    .await;
    let response = Client::for_node(&configs[0]).send(message("t", "x")).await;
    assert_eq!(code(&response.status), 50_002);
    alone.stop().await;
}
