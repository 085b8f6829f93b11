//! Three brokers without name servers: every node serves every request, and a leader failure causes only a
//! short pause.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::{
    Client, OK, code, digests, join, leader, message, put_group, put_topic, receive_and_hold,
    wait_for_leader, wait_until,
};
use mq_protocol::v2;
use mq_timing::speed_bound;

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_messages_survive_leader_failure_and_all_nodes_serve() {
    let (_env, configs, mut brokers) = crate::support::started(3).await;
    let old_leader = wait_for_leader(&brokers).await;
    let followers: Vec<_> = (0..3).filter(|index| *index != old_leader).collect();

    // A topic created through a follower is immediately routable on every node.
    put_topic(&configs[followers[0]], "t", v2::MessageType::Normal).await;
    put_group(&configs[followers[1]], "g").await;
    for config in &configs {
        let route = Client::for_node(config).route("t").await;
        assert_eq!((code(&route.status), route.message_queues.len()), (OK, 4), "at {}", config.node);
        let address = |queue: &v2::MessageQueue| {
            let endpoints = queue.broker.clone().and_then(|broker| broker.endpoints).expect("endpoints");
            format!("{}:{}", endpoints.addresses[0].host, endpoints.addresses[0].port)
        };
        assert!(route.message_queues.iter().all(|queue| address(queue) == configs[old_leader].client_listen));
    }

    let survivor = Client::for_node(&configs[followers[0]]);
    let mut sent = BTreeSet::new();
    for number in 0..100 {
        survivor.store(message("t", format!("before {number}"))).await;
        sent.insert(format!("before {number}"));
    }

    // This message is in flight when the leader dies. Its handle stays valid.
    let mut one = receive_and_hold("g", "t", 1_000);
    one.batch_size = 1;
    let (status, held) = Client::for_node(&configs[followers[1]]).receive(one).await;
    assert_eq!((status, held.len()), (OK, 1));

    let killed = brokers.remove(old_leader);
    tokio::join!(killed.kill(), async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let start_time = Instant::now();
        for number in 0..100 {
            // Retry the same message until it is acknowledged, as an official client does.
            let retried = message("t", format!("after {number}"));
            while code(&survivor.send(retried.clone()).await.status) != OK {
                assert!(start_time.elapsed() < speed_bound(Duration::from_secs(15)), "sends do not resume");
            }
            sent.insert(format!("after {number}"));
        }
    });
    let response = survivor.ack("g", &held[0]).await;
    assert_eq!(code(&response.status), OK, "{:?}", response.status);
    let acked = String::from_utf8_lossy(&held[0].body).into_owned();

    let mut got = BTreeSet::from([acked]);
    let mut duplicates = 0;
    while got.len() < sent.len() {
        let (status, messages) = survivor.receive(receive_and_hold("g", "t", 1_000)).await;
        assert_eq!(status, OK, "{} of {} received", got.len(), sent.len());
        for message in messages {
            assert_eq!(code(&survivor.ack("g", &message).await.status), OK);
            duplicates += u32::from(!got.insert(String::from_utf8_lossy(&message.body).into_owned()));
        }
    }
    assert_eq!(got, sent, "no lost or unexpected messages");
    assert_eq!(duplicates, 0, "retried sends are stored once");
    assert_eq!(survivor.receive(receive_and_hold("g", "t", 300)).await.0, 40_401);

    // The killed node restarts and catches up to the same state.
    brokers.extend(join(&configs[old_leader..=old_leader]).await);
    wait_until("all nodes know a leader", async || leader(&brokers).is_some()).await;
    let all = digests(&configs).await;
    assert!(all.iter().all(|digest| *digest == all[0]), "replicas are equal");
    crate::support::stop(brokers).await;
}
