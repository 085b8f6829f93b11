//! A malformed request field is rejected, and a rejection reaches the application.

use mq_protocol::cluster::PutTopicRequest;
use mq_protocol::v2::{self, DigestType as D, MessageType as T};

use crate::support::{
    Client, OK, admin, code, handle, message, put_group, put_topic, receive, resource, started, stop,
};

fn digest(digest_type: D, checksum: &str) -> Option<v2::Digest> {
    Some(v2::Digest { r#type: digest_type as i32, checksum: checksum.into() })
}

type Change = fn(&mut v2::SystemProperties);

/// Changes to a message with the body `123456789`, and the resulting code.
const SENDS: [(i32, Change); 17] = [
    (OK, |m| m.body_digest = digest(D::Md5, "25f9e794323b453885f5181f1b624d0b")),
    (OK, |m| m.body_digest = digest(D::Crc32, "CBF43926")),
    (OK, |m| m.body_digest = digest(D::Unspecified, "")),
    (40_016, |m| m.body_digest = digest(D::Md5, "25F9E794323B453885F5181F1B624D0C")),
    (40_016, |m| m.body_digest = digest(D::Crc32, "CBF43927")),
    (OK, |m| m.body_digest = digest(D::Unspecified, "CBF43926")),
    (OK, |m| m.body_digest = digest(D::Md5, "")),
    (OK, |m| m.body_digest = Some(v2::Digest { r#type: 9, checksum: "00".into() })),
    (OK, |m| m.body_digest = digest(D::Sha1, "F7C3BC1D808E04732ADF679965CCC34CA7AE3441")),
    (OK, |m| m.body_digest = digest(D::Sha1, "f7c3bc1d808e04732adf679965ccc34ca7ae3441")),
    (40_016, |m| m.body_digest = digest(D::Sha1, "F7C3BC1D808E04732ADF679965CCC34CA7AE3442")),
    (40_000, |m| m.body_encoding = 9),
    (40_000, |m| m.message_type = 9),
    (40_000, |m| m.born_timestamp = Some(prost_types::Timestamp { seconds: 1 << 50, nanos: 0 })),
    (40_000, |m| {
        m.orphaned_transaction_recovery_duration = Some(prost_types::Duration { seconds: -1, nanos: 0 })
    }),
    (OK, |m| (m.message_group, m.priority) = (Some("a".into()), Some(1))),
    (OK, |m| (m.message_group, m.lite_topic) = (Some("a".into()), Some("l".into()))),
];

#[tokio::test(flavor = "multi_thread")]
async fn only_malformed_fields_are_rejected() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", T::Normal).await;
    put_topic(&configs[0], "fifo", T::Fifo).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    for (index, (expected, change)) in SENDS.into_iter().enumerate() {
        let mut sent = message("t", "123456789");
        let system = sent.system_properties.get_or_insert_default();
        change(system);
        if system.message_group.is_some() {
            sent.topic = resource("fifo");
        }
        assert_eq!(code(&client.send(sent).await.status), expected, "send {index}");
    }

    let mut unknown_filter = receive("g", "t", 0);
    unknown_filter.filter_expression = Some(v2::FilterExpression { r#type: 9, expression: "a".into() });
    let mut negative_queue = receive("g", "t", 0);
    negative_queue.message_queue.get_or_insert_default().id = -2;
    for request in [unknown_filter, negative_queue] {
        assert_eq!(client.receive(request).await, (40_000, Vec::new()));
    }
    let (_, received) = client.receive(receive("g", "t", 5_000)).await;
    assert_eq!(received.len(), 8, "rejected requests neither store nor skip messages");

    let mut stub = client.stub.clone();
    macro_rules! code_of {
        ($rpc:ident, $request:expr) => {
            code(&stub.$rpc(client.request($request)).await.expect("a response").into_inner().status)
        };
    }
    let suspend = v2::ChangeInvisibleDurationRequest {
        group: resource("g"),
        topic: resource("t"),
        receipt_handle: handle(&received[0]),
        invisible_duration: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
        suspend: Some(true),
        ..Default::default()
    };
    assert_eq!(code_of!(change_invisible_duration, suspend), OK);
    assert_eq!(code_of!(heartbeat, v2::HeartbeatRequest { group: None, client_type: 99 }), OK);
    let end = v2::EndTransactionRequest { topic: resource("t"), resolution: 9, ..Default::default() };
    assert_eq!(code_of!(end_transaction, end), 40_000);
    let search = v2::QueryOffsetRequest {
        message_queue: Some(v2::MessageQueue { topic: resource("t"), ..Default::default() }),
        query_offset_policy: v2::QueryOffsetPolicy::Beginning as i32,
        timestamp: Some(prost_types::Timestamp::default()),
    };
    assert_eq!(code_of!(query_offset, search), OK);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_header_applies_to_names_without_a_namespace() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", T::Normal).await;
    let topic = PutTopicRequest { namespace: "shop".into(), name: "t".into(), ..Default::default() };
    assert_eq!(admin(&configs[0]).put_topic(topic).await.expect("a response").into_inner().code, OK);
    let plain = Client::for_node(&configs[0]);
    let shop = plain.clone().with("x-mq-namespace", "shop");
    plain.store(message("t", "plain")).await;
    shop.store(message("t", "shop")).await;
    let mut explicit = message("t", "explicit");
    explicit.topic.get_or_insert_default().resource_namespace = "shop".into();
    plain.clone().with("x-mq-namespace", "other").store(explicit).await;

    for (client, expected) in [(&shop, &["explicit", "shop"][..]), (&plain, &["plain"])] {
        let (_, mut received) = client.receive(receive("g", "t", 5_000)).await;
        received.sort_by(|a, b| a.body.cmp(&b.body));
        assert_eq!(received.iter().map(|message| &message.body).collect::<Vec<_>>(), expected);
        let without_namespace = v2::Message { topic: resource("t"), ..received.remove(0) };
        assert_eq!(code(&client.ack("g", &without_namespace).await.status), OK);
    }
    assert_eq!(code(&plain.with("x-mq-namespace", "a%b").route("t").await.status), 40_002);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn go_simple_consumer_gets_a_rejected_ack_as_a_grpc_error() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", T::Normal).await;
    for (group, push) in [("simple", false), ("push", true)] {
        put_group(&configs[0], group).await;
        let go = Client { id: group.into(), ..Client::for_node(&configs[0]).with("x-mq-language", "GO") };
        go.store(message("t", "body")).await;
        // Both kinds send this heartbeat.
        let heartbeat = v2::HeartbeatRequest {
            group: resource(group),
            client_type: v2::ClientType::SimpleConsumer as i32,
        };
        let request = v2::ReceiveMessageRequest { auto_renew: push, ..receive(group, "t", 5_000) };
        let stale = go.receive(request).await.1.remove(0);
        go.stub.clone().heartbeat(go.request(heartbeat)).await.expect("a response");
        assert_eq!(code(&go.change(group, &stale, &handle(&stale), 60).await.status), OK);

        for rejected in [stale, message("t", "never delivered")] {
            let result = go.try_ack(group, &rejected).await;
            if push {
                assert_eq!(code(&result.expect("a status, which ends the retries").status), 40_013);
            } else {
                let error = result.expect_err("rejected");
                assert_eq!(error.code(), tonic::Code::FailedPrecondition);
                assert!(error.message().starts_with("40013 "), "{error}");
            }
        }
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dotnet_simple_consumer_keeps_its_handle_after_a_change() {
    let (_env, configs, brokers) = started(1).await;
    put_topic(&configs[0], "t", T::Normal).await;
    let client = Client::for_node(&configs[0]).with("x-mq-language", "DOTNET");
    client.store(message("t", "body")).await;
    for (group, push, acked) in [("simple", false, OK), ("push", true, 40_013)] {
        put_group(&configs[0], group).await;
        let request = v2::ReceiveMessageRequest { auto_renew: push, ..receive(group, "t", 5_000) };
        let delivered = client.receive(request).await.1.remove(0);
        assert_eq!(code(&client.change(group, &delivered, &handle(&delivered), 60).await.status), OK);
        assert_eq!(code(&client.ack(group, &delivered).await.status), acked, "{group}");
    }
    stop(brokers).await;
}
