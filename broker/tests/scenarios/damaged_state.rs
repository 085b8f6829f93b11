//! A member whose state is cut in half on disk: it gets the state from its group, and consumer progress is what it was.

use std::collections::BTreeSet;
use std::path::Path;

use crate::support::{
    Client, OK, admin, code, deps, digests, join, leader, message, put_group, put_topic, receive, start,
    until,
};
use mq_broker::Broker;
use mq_protocol::cluster::{PutTopicRequest, TransferLeadershipRequest};
use mq_protocol::v2;
use mq_runtime::exit::Exit;
use mq_runtime::process::StartFailure as _;
use mq_runtime::shutdown::Shutdown;

/// Cuts every file of every checkpoint's state to half.
fn halve(state: &Path) -> usize {
    let mut cut = 0;
    for checkpoint in std::fs::read_dir(state).expect("a folder") {
        let folder = checkpoint.expect("an entry").path().join("state");
        let Ok(files) = std::fs::read_dir(&folder) else { continue };
        for file in files {
            let file =
                std::fs::OpenOptions::new().write(true).open(file.expect("an entry").path()).expect("open");
            let len = file.metadata().expect("there").len();
            file.set_len(len / 2).expect("cut");
            cut += 1;
        }
    }
    cut
}

/// RB-32
#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_state_is_cut_in_half_repeats_nothing_that_was_acked() {
    let (_kept, configs, mut brokers) = crate::support::started(3).await;
    let led = leader(&brokers).expect("there is one");
    put_topic(&configs[led], "t", v2::MessageType::Normal).await;
    put_group(&configs[led], "g").await;
    let client = Client::of(&configs[led]);
    let mut open = BTreeSet::new();
    for number in 0..60 {
        client.store(message("t", format!("{number}"))).await;
        open.insert(format!("{number}"));
    }
    let mut acked = BTreeSet::new();
    while acked.len() < 40 {
        let (_, got) = client.receive(receive("g", "t", 500)).await;
        for message in got {
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            acked.insert(String::from_utf8_lossy(&message.body).into_owned());
        }
    }
    digests(&configs).await;
    let victim = (led + 1) % 3;
    brokers.remove(victim).stop().await;
    assert!(halve(&configs[victim].data.join("broker-a/state")) > 0, "there is something to cut");
    brokers.insert(victim, join(&configs[victim..=victim]).await.remove(0));
    until("somebody leads", async || leader(&brokers).is_some()).await;
    let all = digests(&configs).await;
    assert!(all.iter().all(|parts| *parts == all[0]), "the state is that of the group");

    until("the repaired member leads", async || {
        let request = TransferLeadershipRequest { group: String::new(), target: victim as u64 + 1 };
        admin(&configs[victim]).transfer_leadership(request).await.expect("answered");
        leader(&brokers) == Some(victim)
    })
    .await;
    let client = Client::of(&configs[victim]);
    while acked.len() < open.len() {
        let (_, got) = client.receive(receive("g", "t", 500)).await;
        for message in got {
            let body = String::from_utf8_lossy(&message.body).into_owned();
            assert_eq!(code(&client.ack("g", &message).await.status), OK);
            assert!(acked.insert(body.clone()), "{body} was acked before");
        }
    }
    assert_eq!(acked, open);
    crate::support::stop(brokers).await;
}

/// D11: damage that no peer can mend stops its own group; the other one of the process serves, and `/readyz` names the
/// first. With nothing left the process does not start.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_is_damaged_does_not_take_the_others_along() {
    let _turn = crate::support::turn().await;
    let folder = tempfile::tempdir().expect("a folder");
    let config = crate::support::two_groups(folder.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    for (group, topic) in [("broker-a", "a"), ("broker-b", "b")] {
        let request = PutTopicRequest {
            group: group.into(),
            name: topic.into(),
            queues: Some(1),
            ..Default::default()
        };
        let result = admin(&config).put_topic(request).await.expect("answered").into_inner();
        assert_eq!(result.code, OK, "{}", result.message);
    }
    let client = Client::of(&config);
    assert_eq!((client.store(message("a", "1")).await, client.store(message("b", "1")).await), (0, 0));
    crate::support::stop(brokers).await;

    assert!(halve(&config.data.join("broker-a/state")) > 0, "there is something to cut");
    let broker = Broker::start(config.clone(), deps(), Shutdown::new()).await.expect("one group is whole");
    until("the other group leads", async || broker.groups().iter().all(|group| group.leads())).await;
    assert_eq!(client.store(message("b", "2")).await, 1);
    let answer = client.send(message("a", "2")).await;
    assert_ne!(code(&answer.status), OK, "nobody serves it: {answer:?}");
    let readiness = broker.readiness()();
    let of_a = readiness.groups.iter().find(|group| group.group == "broker-a").expect("it is named");
    assert!(
        !readiness.ready && of_a.state == "stopped" && of_a.waiting_for.contains("state"),
        "{readiness:?}"
    );
    let request = mq_protocol::cluster::GetStatusRequest { group: "broker-a".into() };
    let status = admin(&config).get_status(request).await.expect("a response").into_inner().groups.remove(0);
    assert_eq!((status.state.as_str(), &status.waiting_for), ("stopped", &of_a.waiting_for));
    broker.stop().await;

    assert!(halve(&config.data.join("broker-b/state")) > 0, "there is something to cut");
    let error = Broker::start(config.clone(), deps(), Shutdown::new()).await.expect_err("nothing is left");
    assert_eq!(error.exit(), Exit::Damage, "{error}");
}
