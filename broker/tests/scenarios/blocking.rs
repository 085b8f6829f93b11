//! One message must not hold up unrelated ones.

use mq_protocol::v2;

use crate::pop::{bodies, duration, grouped};
use crate::support::{
    Client, OK, code, digests, make_leader, put_ordered_group, put_topic, receive, wait_for_leader,
};

#[tokio::test(flavor = "multi_thread")]
async fn unacked_message_blocks_only_its_message_group_across_a_leader_change() {
    let (_env, configs, brokers) = crate::support::started(3).await;
    put_topic(&configs[0], "f", v2::MessageType::Fifo).await;
    put_ordered_group(&configs[0], "o").await;
    let queue_of = |group: &str| mq_protocol::placement::queue_of_message_group(group, 4);
    let mut groups = (0..).map(|number| format!("b{number}"));
    let neighbour = groups.find(|group| queue_of(group) == queue_of("a")).expect("the same queue");
    let client = Client::for_node(&configs[0]);
    let expect = async |expected: &[&str]| {
        let poll_ms = if expected.is_empty() { 300 } else { 5_000 };
        let request =
            v2::ReceiveMessageRequest { invisible_duration: duration(600_000), ..receive("o", "f", poll_ms) };
        let (_, messages) = client.receive(request).await;
        assert_eq!(bodies(&messages), expected);
        messages
    };
    client.store(grouped("f", "a", "a1")).await;
    let blocking = expect(&["a1"]).await;
    for (group, body) in [("a", "a2"), ("a", "a3"), (&neighbour, "b1"), (&neighbour, "b2")] {
        client.store(grouped("f", group, body)).await;
    }
    let other = expect(&["b1"]).await;

    make_leader(&configs, &brokers, (wait_for_leader(&brokers).await + 1) % 3).await;
    expect(&[]).await;
    assert_eq!(code(&client.ack("o", &other[0]).await.status), OK);
    expect(&["b2"]).await;
    assert_eq!(code(&client.ack("o", &blocking[0]).await.status), OK);
    expect(&["a2"]).await;
    let digests = digests(&configs).await;
    assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
    crate::support::stop(brokers).await;
}
