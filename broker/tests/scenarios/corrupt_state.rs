//! Recovery from truncated state files: a member restores the state from its group and keeps consumer
//! progress.

use std::collections::BTreeSet;
use std::path::Path;

use crate::support::{
    Client, OK, admin, code, deps, digests, join, leader, message, put_group, put_topic, receive_and_hold,
    start, wait_for_leader, wait_until,
};
use mq_broker::Broker;
use mq_protocol::cluster::{PutTopicRequest, TransferLeadershipRequest};
use mq_protocol::v2;
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure as _;
use mq_runtime::shutdown::Shutdown;

/// Truncates every state file of every checkpoint to half its length and returns the number of files.
fn truncate_state_files(state: &Path) -> usize {
    let mut truncated = 0;
    for checkpoint in std::fs::read_dir(state).expect("a directory") {
        let dir = checkpoint.expect("an entry").path().join("state");
        let Ok(files) = std::fs::read_dir(&dir) else { continue };
        for file in files {
            let file =
                std::fs::OpenOptions::new().write(true).open(file.expect("an entry").path()).expect("open");
            let len = file.metadata().expect("exists").len();
            file.set_len(len / 2).expect("truncate");
            truncated += 1;
        }
    }
    truncated
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_truncated_state_does_not_redeliver_acked_messages() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    let leader_index = wait_for_leader(&brokers).await;
    put_topic(&configs[leader_index], "t", v2::MessageType::Normal).await;
    put_group(&configs[leader_index], "g").await;
    let client = Client::for_node(&configs[leader_index]);
    let mut sent = BTreeSet::new();
    for number in 0..60 {
        client.store(message("t", format!("{number}"))).await;
        sent.insert(format!("{number}"));
    }
    let mut acked = BTreeSet::new();
    while acked.len() < 40 {
        let (_, got) = client.receive(receive_and_hold("g", "t", 500)).await;
        for message in got {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            acked.insert(String::from_utf8_lossy(&message.body).into_owned());
        }
    }
    digests(&configs).await;
    let victim = (leader_index + 1) % 3;
    brokers.remove(victim).stop().await;
    assert!(truncate_state_files(&configs[victim].data.join("broker-a/state")) > 0, "no state files found");
    brokers.insert(victim, join(&configs[victim..=victim]).await.remove(0));
    wait_until("a leader is elected", async || leader(&brokers).is_some()).await;
    let all = digests(&configs).await;
    assert!(all.iter().all(|parts| *parts == all[0]), "replicas are equal");

    wait_until("the repaired member leads", async || {
        let request = TransferLeadershipRequest { group: String::new(), target: victim as u64 + 1 };
        admin(&configs[victim]).transfer_leadership(request).await.expect("a response");
        leader(&brokers) == Some(victim)
    })
    .await;
    let client = Client::for_node(&configs[victim]);
    while acked.len() < sent.len() {
        let (_, got) = client.receive(receive_and_hold("g", "t", 500)).await;
        for message in got {
            let body = String::from_utf8_lossy(&message.body).into_owned();
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            assert!(acked.insert(body.clone()), "{body} was acked before");
        }
    }
    assert_eq!(acked, sent);
    crate::support::stop(brokers).await;
}

/// Corruption that no peer can repair stops only the affected broker group: the other keeps serving, and
/// `/readyz` reports the stopped one. If every group is corrupt, the process fails to start.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_broker_group_does_not_stop_the_others() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = crate::support::two_groups(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    for (group, topic) in [("broker-a", "a"), ("broker-b", "b")] {
        let request = PutTopicRequest {
            group: group.into(),
            name: topic.into(),
            queues: Some(1),
            ..Default::default()
        };
        let result = admin(&config).put_topic(request).await.expect("a response").into_inner();
        assert_eq!(result.code, OK, "{}", result.message);
    }
    let client = Client::for_node(&config);
    assert_eq!((client.store(message("a", "1")).await, client.store(message("b", "1")).await), (0, 0));
    crate::support::stop(brokers).await;

    assert!(truncate_state_files(&config.data.join("broker-a/state")) > 0, "no state files found");
    let broker = Broker::start(config.clone(), deps(), Shutdown::new()).await.expect("one group is intact");
    wait_until("the other group leads", async || broker.groups().iter().all(|group| group.leads())).await;
    assert_eq!(client.store(message("b", "2")).await, 1);
    let response = client.send(message("a", "2")).await;
    assert_ne!(code(&response.status), OK, "the corrupt group must not serve: {response:?}");
    let readiness = broker.readiness()();
    let group_a =
        readiness.groups.iter().find(|group| group.group == "broker-a").expect("the group is reported");
    assert!(
        !readiness.ready && group_a.state == "stopped" && group_a.waiting_for.contains("state"),
        "{readiness:?}"
    );
    let request = mq_protocol::cluster::GetStatusRequest { group: "broker-a".into() };
    let status = admin(&config).get_status(request).await.expect("a response").into_inner().groups.remove(0);
    assert_eq!((status.state.as_str(), &status.waiting_for), ("stopped", &group_a.waiting_for));
    broker.stop().await;

    assert!(truncate_state_files(&config.data.join("broker-b/state")) > 0, "no state files found");
    let error =
        Broker::start(config.clone(), deps(), Shutdown::new()).await.expect_err("both groups are corrupt");
    assert_eq!(error.exit(), Exit::Damage, "{error}");
}
