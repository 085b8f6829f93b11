//! Invalid requests are rejected with a specific code and message, and have no effect.

use std::time::Duration;

use crate::support::{
    Client, OK, RawConnection, cluster, code, handle, message, put_group, put_topic, receive, resource, start,
};
use mq_protocol::v2;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_runtime::process::StartFailure;
use mq_timing::DEADLINE;

pub type Change = fn(&mut v2::Message);

fn system(message: &mut v2::Message) -> &mut v2::SystemProperties {
    message.system_properties.get_or_insert_default()
}

pub const SENDS: &[(&str, i32, Change)] = &[
    ("unknown topic", 40_402, |m| m.topic = resource("nowhere")),
    ("no topic", 40_002, |m| m.topic = None),
    ("topic with a path", 40_002, |m| m.topic = resource("../../x")),
    ("topic with a blank", 40_002, |m| m.topic = resource("a b")),
    ("topic with a dot", 40_002, |m| m.topic = resource("a.b")),
    ("topic with an emoji", 40_002, |m| m.topic = resource("a😀")),
    ("topic of 128 characters", 40_002, |m| m.topic = resource(&"t".repeat(128))),
    ("internal topic", 40_002, |m| m.topic = resource("SCHEDULE_TOPIC_XXXX")),
    ("dead letter topic", 40_002, |m| m.topic = resource("%DLQ%g")),
    ("empty body", 41_302, |m| m.body = "".into()),
    ("body of 4 MiB + 1", 41_301, |m| m.body = vec![1; (4 << 20) + 1].into()),
    ("8,193 properties", 43_101, |m| {
        m.user_properties = (0..8_193).map(|n| (format!("k{n}"), "v".into())).collect()
    }),
    ("32 KiB of properties", 43_101, |m| m.user_properties = [("k".into(), "v".repeat(32 << 10))].into()),
    ("reserved property", 40_007, |m| m.user_properties = [("KEYS".into(), "v".into())].into()),
    ("control character", 40_007, |m| m.user_properties = [("k".into(), "a\nb".into())].into()),
    ("separator", 40_007, |m| m.user_properties = [("k".into(), "a\u{1}b".into())].into()),
    ("blank message id", 40_009, |m| system(m).message_id = " ".into()),
    ("tag with a bar", 40_004, |m| system(m).tag = Some("a|b".into())),
    ("key with a line feed", 40_005, |m| system(m).keys = vec!["a\n".into()]),
    ("message group with a control character", 40_006, |m| system(m).message_group = Some("\u{7}".into())),
    ("FIFO to a NORMAL topic", 40_014, |m| system(m).message_group = Some("g".into())),
    ("DELAY to a NORMAL topic", 40_014, |m| {
        system(m).delivery_timestamp = Some(prost_types::Timestamp::default())
    }),
    ("NORMAL to a FIFO topic", 40_014, |m| m.topic = resource("fifo")),
    ("LITE to a NORMAL topic", 40_014, |m| system(m).lite_topic = Some("l".into())),
    ("topic that is read only", 40_300, |m| m.topic = resource("readonly")),
];

/// Also checks that a message exactly at the size limits is accepted.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_sends_are_rejected_and_store_nothing() {
    let (_env, configs, brokers) = crate::support::started(1).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_topic(&configs[0], "fifo", v2::MessageType::Fifo).await;
    let readonly = mq_protocol::cluster::PutTopicRequest {
        name: "readonly".into(),
        permission: Some(4),
        ..Default::default()
    };
    let created =
        crate::support::admin(&configs[0]).put_topic(readonly).await.expect("a response").into_inner();
    assert_eq!(created.code, OK, "{}", created.message);
    let client = Client::for_node(&configs[0]);
    for (case, expected, change) in SENDS {
        let mut bad = message("t", "x");
        change(&mut bad);
        let response = client.send(bad).await;
        assert_eq!(code(&response.status), *expected, "{case}: {:?}", response.status);
        assert!(!response.status.expect("field is set").message.is_empty(), "{case}");
    }
    let two_topics = vec![message("t", "x"), message("fifo", "x")];
    assert_eq!(code(&client.send_all(two_topics).await.into_inner().status), 40_016);
    assert_eq!(code(&client.send_all(vec![]).await.into_inner().status), 40_016);

    // Version 5.0.0 of the official Rust client crashes on code 41302, which it does not know.
    let old_rust = client.clone().with("x-mq-language", "RUST").with("x-mq-client-version", "5.0.0");
    assert_eq!(code(&old_rust.send(message("t", "")).await.status), 40_000);

    // Expired deadlines, invalid producer headers and missing client ids are rejected.
    let expired = client.clone().with("grpc-timeout", "0n");
    let mut raw = MessagingServiceClient::new(RawConnection::open(&configs[0].client_listen).await);
    let request = expired.request(v2::SendMessageRequest { messages: vec![message("t", "x")] });
    let response = raw.send_message(request).await.expect("a response").into_inner();
    assert_eq!(code(&response.status), 40_000, "{:?}", response.status);
    let malformed = client.clone().with("x-mq-producer", "0,1,2,3");
    assert_eq!(code(&malformed.send(message("t", "x")).await.status), 40_000);
    let out_of_window = client.clone().with("x-mq-producer", "9,0,1,1025");
    assert_eq!(code(&out_of_window.send(message("t", "x")).await.status), 42_900);
    let mut anonymous = client.clone();
    anonymous.id = String::new();
    assert_eq!(code(&anonymous.send(message("t", "x")).await.status), 40_017);
    assert_eq!(code(&anonymous.route("t").await.status), 40_017);

    // A message exactly at the limits is accepted. Offset 0 shows that the requests above stored nothing.
    let mut largest = message("t", vec![7; 4 << 20]);
    largest.user_properties = [("k".into(), "v".repeat((16 << 10) - 1))].into();
    for queue in 0..4 {
        let offset = client.store(largest.clone()).await;
        assert_eq!(offset, 0, "valid message {queue} must be the first in its queue");
        system(&mut largest).message_id.push('1');
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_receives_acks_and_duration_changes_are_rejected() {
    let (_env, configs, brokers) = crate::consumer_groups::started_without_auto_creation(1).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    client.store(message("t", "x")).await;

    type Change = fn(&mut v2::ReceiveMessageRequest);
    let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    let table: &[(&str, i32, Change)] = &[
        ("unknown group", 40_403, |r| r.group = resource("nobody")),
        ("no group", 40_003, |r| r.group = None),
        ("group of 121 characters", 40_003, |r| r.group = resource(&"g".repeat(121))),
        ("reserved group", 40_003, |r| r.group = resource("TOOLS_CONSUMER")),
        ("unknown topic", 40_402, |r| {
            r.message_queue = Some(v2::MessageQueue { topic: resource("u"), ..Default::default() })
        }),
        ("no queue", 40_002, |r| r.message_queue = None),
        ("another group's retry topic", 40_002, |r| {
            r.message_queue = Some(v2::MessageQueue { topic: resource("%RETRY%h"), ..Default::default() });
        }),
        ("negative batch", 40_000, |r| r.batch_size = -1),
        ("incomplete SQL expression", 40_010, |r| {
            r.filter_expression = Some(v2::FilterExpression { r#type: 2, expression: "price >".into() });
        }),
        ("empty tag expression", 40_010, |r| {
            r.filter_expression = Some(v2::FilterExpression { r#type: 1, expression: "||".into() });
        }),
        ("negative poll", 40_018, |r| {
            r.long_polling_timeout = Some(prost_types::Duration { seconds: -1, nanos: 0 })
        }),
    ];
    for (case, expected, change) in table {
        let mut bad = receive("g", "t", 300);
        change(&mut bad);
        let (got, messages) = client.receive(bad).await;
        assert_eq!((got, messages.len()), (*expected, 0), "{case}");
    }
    for (case, invisible) in
        [("5 s", seconds(5)), ("13 h", seconds(46_800)), ("0", seconds(0)), ("-1 s", seconds(-1))]
    {
        let mut bad = receive("g", "t", 300);
        bad.invisible_duration = invisible;
        assert_eq!(client.receive(bad).await.0, 40_011, "{case}");
    }

    let (_, got) = client.receive(receive("g", "t", 1_000)).await;
    let mut foreign = got[0].clone();
    for text in ["", "x", "0 1 2 3 broker-a 4 5 6", &"A".repeat(600)] {
        foreign.system_properties.get_or_insert_default().receipt_handle = Some(text.to_owned());
        let response = client.ack("g", &foreign).await;
        assert_eq!((code(&response.status), code(&response.entries[0].status)), (40_013, 40_013), "{text:?}");
    }
    let good = handle(&got[0]);
    assert_eq!(code(&client.change("g", &got[0], &good, 46_800).await.status), 40_011);
    assert_eq!(code(&client.change("g", &got[0], &good, -1).await.status), 40_011);
    assert_eq!(code(&client.change("g", &got[0], "x", 30).await.status), 40_013);

    // With one valid and one invalid handle, each entry has its own code and the status is MULTIPLE_RESULTS.
    let entry = |handle: &str| v2::AckMessageEntry { receipt_handle: handle.into(), ..Default::default() };
    let request = v2::AckMessageRequest {
        group: resource("g"),
        topic: resource("t"),
        entries: vec![entry(&good), entry("x")],
    };
    let response =
        client.stub.clone().ack_message(client.request(request)).await.expect("a response").into_inner();
    let codes: Vec<_> = response.entries.iter().map(|entry| code(&entry.status)).collect();
    assert_eq!((code(&response.status), codes), (30_000, vec![OK, 40_013]));
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_and_empty_requests_leave_the_connection_usable() {
    let (_env, configs, brokers) = crate::support::started(1).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let client = Client::for_node(&configs[0]);
    let mut stub = client.stub.clone();
    let lite = stub.sync_lite_subscription(client.request(v2::SyncLiteSubscriptionRequest::default())).await;
    assert_eq!(code(&lite.expect("a response").into_inner().status), 50_100);
    let assignment = stub.query_assignment(client.request(v2::QueryAssignmentRequest::default())).await;
    assert_eq!(code(&assignment.expect("a response").into_inner().status), 40_002);
    let pull =
        stub.pull_message(client.request(v2::PullMessageRequest::default())).await.expect("a response");
    let first = pull.into_inner().message().await.expect("a stream").expect("a status");
    let Some(v2::pull_message_response::Content::Status(status)) = first.content else { panic!("{first:?}") };
    assert_eq!(status.code, 40_003);

    // Heartbeats and termination notices only update soft state, so empty ones succeed.
    let heartbeat = stub.heartbeat(client.request(v2::HeartbeatRequest::default())).await;
    assert_eq!(code(&heartbeat.expect("a response").into_inner().status), OK);
    let termination =
        stub.notify_client_termination(client.request(v2::NotifyClientTerminationRequest::default())).await;
    assert_eq!(code(&termination.expect("a response").into_inner().status), OK);
    client.store(message("t", "x")).await;
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn non_grpc_bytes_close_only_their_connection() {
    let _permit = crate::support::test_permit().await;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let dir = tempfile::tempdir().expect("a directory");
    let configs = cluster(dir.path(), 1);
    let brokers = start(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    for port in [&configs[0].client_listen, &configs[0].api_listen] {
        for bytes in [b"GET / HTTP/1.1\r\n\r\n".as_slice(), &[0xFF; 64], &[0, 0, 0, 4, 1, 2, 3, 4]] {
            let mut stream = tokio::net::TcpStream::connect(port).await.expect("listens");
            stream.write_all(bytes).await.expect("written");
            let mut response = Vec::new();
            let limit = if bytes.len() < 24 { Duration::from_millis(200) } else { DEADLINE };
            let closed = tokio::time::timeout(limit, stream.read_to_end(&mut response)).await;
            // Input shorter than the 24-byte HTTP/2 preface may stay open, waiting for the rest.
            assert!(closed.is_ok() || bytes.len() < 24, "{bytes:?} is still open");
        }
    }
    Client::for_node(&configs[0]).store(message("t", "x")).await;
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_reports_locked_directory_used_port_and_identity_mismatch() {
    let (env, configs, brokers) = crate::support::started(1).await;
    let start_again = || {
        mq_broker::Broker::start(
            configs[0].clone(),
            crate::support::deps(),
            mq_runtime::shutdown::Shutdown::new(),
        )
    };
    let error = start_again().await.expect_err("the directory is locked");
    assert!(error.to_string().contains(&configs[0].data.display().to_string()), "{error}");
    assert_eq!(error.exit().code(), 2);

    let mut elsewhere = configs[0].clone();
    elsewhere.data = env.dir.path().join("elsewhere");
    let start =
        mq_broker::Broker::start(elsewhere, crate::support::deps(), mq_runtime::shutdown::Shutdown::new());
    let error = start.await.expect_err("the port is taken").to_string();
    assert!(error.contains("client_listen") && error.contains(&configs[0].client_listen), "{error}");
    crate::support::stop(brokers).await;

    // Reusing the directory with another cluster or node name is an identity mismatch.
    for change in [(|c| c.cluster = "other".into()) as fn(&mut mq_broker::Config), |c| {
        c.node = "b9".into();
        c.broker.group[0].members[0].node = "b9".into();
    }] {
        let mut other = configs[0].clone();
        change(&mut other);
        let shutdown = mq_runtime::shutdown::Shutdown::new();
        let (exit, text) =
            match mq_broker::Broker::start(other, crate::support::deps(), shutdown.clone()).await {
                Err(error) => (error.exit(), error.to_string()),
                Ok(broker) => {
                    let stopped = tokio::time::timeout(DEADLINE, shutdown.token().cancelled()).await;
                    stopped.expect("the broker shuts itself down");
                    broker.stop().await;
                    (shutdown.exit(), shutdown.failure().map(|failure| failure.reason).unwrap_or_default())
                }
            };
        assert_eq!(exit.code(), 72, "{text}");
    }
}

/// Two bytes on the wire can decode to hundreds in memory, so a request with too many repeated fields is
/// rejected while it is being read.
#[tokio::test(flavor = "multi_thread")]
async fn requests_with_too_many_entries_are_rejected_before_decoding() {
    let (_env, configs, brokers) = crate::support::started(1).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    let client = Client::for_node(&configs[0]);
    let mut stub = client.stub.clone();
    let acks = |count| v2::AckMessageRequest {
        group: resource("g"),
        topic: resource("t"),
        entries: vec![v2::AckMessageEntry::default(); count],
    };
    let sends = |count| v2::SendMessageRequest { messages: vec![message("t", "x"); count] };
    let rejected = stub.ack_message(client.request(acks(300_000))).await.expect_err("rejected");
    assert_eq!(rejected.code(), tonic::Code::InvalidArgument, "{rejected}");
    let rejected = stub.send_message(client.request(sends(10_000))).await.expect_err("rejected");
    assert_eq!(rejected.code(), tonic::Code::InvalidArgument, "{rejected}");
    // Smaller oversized batches get a permanent error, not a retryable "busy".
    let response = stub.ack_message(client.request(acks(2_000))).await.expect("a response").into_inner();
    assert_eq!(code(&response.status), 40_000, "{:?}", response.status);
    let response = stub.send_message(client.request(sends(2_000))).await.expect("a response").into_inner();
    assert_eq!(code(&response.status), 40_000, "{:?}", response.status);
    let lite = v2::AckMessageEntry { lite_topic: Some("l".into()), ..Default::default() };
    let lite = v2::AckMessageRequest { entries: vec![lite], ..acks(0) };
    let response = stub.ack_message(client.request(lite)).await.expect("a response").into_inner();
    assert_eq!(code(&response.status), 50_100, "{:?}", response.status);
    client.store(message("t", "the node is well")).await;
    crate::support::stop(brokers).await;
}
