//! Uses `BrokerService` directly, as a front end of any protocol would.

use std::net::SocketAddr;

use mq_broker::api::grpc::MessagingApi;
use mq_broker::model::{
    AckRequest, ClientInfo, Forwarding, Message, MessageType, Outcome, PopRequest, RequestContext,
    SendRequest, resource,
};
use mq_protocol::message::Record;
use mq_protocol::v2;
use mq_protocol::v2::messaging_service_server::MessagingService as _;
use mq_timing::DEADLINE;

use crate::manual_clock;
use crate::support::{
    Client, OK, cluster, code, message, put_group, put_topic, stable_leader, started, stop, stored,
    wait_for_leader,
};

fn context(address: SocketAddr) -> RequestContext {
    let client = ClientInfo { id: "client".into(), address: Some(address), ..ClientInfo::default() };
    RequestContext::new(client, Some(DEADLINE))
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_sends_pops_and_acks() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 3);
    configs.iter_mut().for_each(stable_leader);
    let (clock, brokers) = manual_clock::start(&configs).await;
    put_topic(&configs[0], "orders", MessageType::Normal).await;
    put_group(&configs[0], "billing").await;
    let leader = wait_for_leader(&brokers).await;
    let service = brokers[(leader + 1) % 3].service();
    let (topic, group, address) =
        (resource("", "orders"), resource("", "billing"), ([192, 0, 2, 7], 4_321).into());

    // RocketMQ 5 cannot carry the flag or the reconsume times.
    let message = Message {
        body: "hello".into(),
        properties: "UNIQ_KEY\u{1}id\u{2}".into(),
        flag: 42,
        reconsume_times: 3,
        queue: Some(1),
        ..Message::default()
    };
    let send = SendRequest { topic: topic.clone(), messages: vec![message], ..SendRequest::default() };
    let direct = RequestContext { forwarding: Forwarding::Disabled, ..context(address) };
    let rejected = service.send(&direct, send.clone()).await.expect_err("the node is a follower");
    assert_eq!(rejected.outcome, Outcome::NoLeader);
    let sent = service.send(&context(address), send).await.expect("forwarded").remove(0).expect("stored");
    assert_eq!(sent.queue_offset, Some(0));

    let pop = PopRequest {
        group: group.clone(),
        topic: topic.clone(),
        invisible_ms: Some(10_000),
        ..PopRequest::default()
    };
    let deliveries = service.pop(&context(address), pop.clone()).await.expect("popped");
    let [delivery] = &deliveries[..] else { panic!("expected one delivery: {deliveries:?}") };
    let record = Record::parse(&delivery.record).expect("valid record");
    assert_eq!((record.body, record.flag, record.reconsume_times), (&b"hello"[..], 42, 3));
    assert_eq!((delivery.queue_id, delivery.attempt), (1, 1));
    assert_eq!(record.born_host, address, "the leader sees the client's address, not the follower's");

    let ack =
        AckRequest { group, topic, receipt_handles: vec![delivery.receipt_handle.clone(), "forged".into()] };
    // A former leader must fail a forwarded ack as a whole, or the forwarding node would not retry it.
    let forwarded =
        RequestContext { forwarding: Forwarding::AlreadyForwarded("b9".into()), ..context(address) };
    let rejected = service.ack(&forwarded, ack.clone()).await.expect_err("the node is a follower");
    assert_eq!(rejected.outcome, Outcome::NoLeader);
    let acked = service.ack(&context(address), ack).await.expect("acked");
    assert!(matches!(acked[..], [Ok(()), Err(_)]), "{acked:?}");
    clock.advance(11_000);
    let after_invisible_duration = PopRequest { poll_ms: Some(100), ..pop };
    assert_eq!(service.pop(&context(address), after_invisible_duration).await.expect("polled"), []);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messaging_api_of_the_first_release_stores_a_message() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "orders", MessageType::Normal).await;
    let api = MessagingApi::from(brokers[0].service().clone());
    let send = v2::SendMessageRequest { messages: vec![message("orders", "hello")] };
    let response = api.clone().send_message(Client::for_node(&configs[0]).request(send)).await;
    assert_eq!(code(&response.expect("a response").get_ref().status), OK);
    assert_eq!(stored(&configs[0], "orders").await, 1);
    stop(brokers).await;
}
