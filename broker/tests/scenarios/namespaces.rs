//! A topic or group is identified by namespace and name. Equal names in different namespaces are unrelated,
//! unless the broker ignores namespaces.

use mq_broker::{Broker, BrokerConfig};
use mq_protocol::cluster::PutSubscriptionGroupRequest;
use mq_protocol::v2;
use mq_protocol::v2::pull_message_response::Content;
use mq_runtime::shutdown::Shutdown;

use crate::remoting::support::{bodies, connect, ok, pull, send};
use crate::support::{
    Client, Cluster, OK, admin, code, deps, handle, message, put_group, put_topic, receive, wait_for_leader,
    wait_until,
};

fn in_namespace(namespace: &str, name: &str) -> Option<v2::Resource> {
    Some(v2::Resource { resource_namespace: namespace.into(), name: name.into() })
}

fn queue(id: i32) -> Option<v2::MessageQueue> {
    Some(v2::MessageQueue { topic: in_namespace("", "t"), id, ..Default::default() })
}

async fn ack_in(client: &Client, namespace: &str, message: &v2::Message) -> i32 {
    let entry = v2::AckMessageEntry { receipt_handle: handle(message), ..Default::default() };
    let ack = v2::AckMessageRequest {
        group: in_namespace(namespace, "g"),
        topic: message.topic.clone(),
        entries: vec![entry],
    };
    code(&client.stub.clone().ack_message(client.request(ack)).await.expect("a response").into_inner().status)
}

async fn committed_offset(client: &Client, namespace: &str, id: i32) -> (i32, i64) {
    let request = v2::GetOffsetRequest { group: in_namespace(namespace, "g"), message_queue: queue(id) };
    let response =
        client.stub.clone().get_offset(client.request(request)).await.expect("a response").into_inner();
    (code(&response.status), response.offset)
}

#[tokio::test(flavor = "multi_thread")]
async fn same_group_name_in_two_namespaces_is_two_groups() {
    let (_env, configs, brokers) = crate::consumer_groups::started_without_auto_creation(1).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let namespaced =
        PutSubscriptionGroupRequest { namespace: "a".into(), name: "g".into(), ..Default::default() };
    let created =
        admin(&configs[0]).put_subscription_group(namespaced).await.expect("a response").into_inner();
    assert_eq!(created.code, OK, "{}", created.message);
    let client = Client::for_node(&configs[0]);
    client.store(message("t", "m")).await;

    let mut got = Vec::new();
    for namespace in ["a", ""] {
        let mut request = receive("g", "t", 2);
        request.group = in_namespace(namespace, "g");
        let (code, messages) = client.receive(request).await;
        assert_eq!((code, messages.len()), (OK, 1), "namespace {namespace:?}");
        got.push(messages[0].clone());
    }
    let id = got[0].system_properties.clone().unwrap_or_default().queue_id;
    assert_eq!(ack_in(&client, "", &got[0]).await, 40_013, "a handle of another group");
    assert_eq!(ack_in(&client, "a", &got[0]).await, OK);
    assert_eq!(
        (committed_offset(&client, "a", id).await, committed_offset(&client, "", id).await),
        ((OK, 1), (OK, 0))
    );

    let change = v2::ChangeInvisibleDurationRequest {
        group: in_namespace("", "g"),
        topic: got[1].topic.clone(),
        receipt_handle: handle(&got[1]),
        invisible_duration: Some(prost_types::Duration { seconds: 30, nanos: 0 }),
        ..Default::default()
    };
    let changed =
        client.stub.clone().change_invisible_duration(client.request(change)).await.expect("a response");
    assert_eq!(code(&changed.get_ref().status), OK);
    let forward = v2::ForwardMessageToDeadLetterQueueRequest {
        group: in_namespace("", "g"),
        topic: got[1].topic.clone(),
        receipt_handle: changed.into_inner().receipt_handle,
        ..Default::default()
    };
    let mut stub = client.stub.clone();
    let forwarded =
        stub.forward_message_to_dead_letter_queue(client.request(forward)).await.expect("a response");
    assert_eq!(code(&forwarded.into_inner().status), OK);

    let rewind =
        v2::UpdateOffsetRequest { group: in_namespace("a", "g"), message_queue: queue(id), offset: 0 };
    let updated = stub.update_offset(client.request(rewind)).await.expect("a response").into_inner();
    assert_eq!(code(&updated.status), OK);
    assert_eq!(
        (committed_offset(&client, "a", id).await, committed_offset(&client, "", id).await),
        ((OK, 0), (OK, 1))
    );

    for (namespace, expected) in [("a", OK), ("nobody", 40_403)] {
        let pull = v2::PullMessageRequest {
            group: in_namespace(namespace, "g"),
            message_queue: queue(id),
            batch_size: 1,
            ..Default::default()
        };
        let mut pulled = stub.pull_message(client.request(pull)).await.expect("a response").into_inner();
        let first = pulled.message().await.expect("a stream").expect("a status").content;
        let Some(Content::Status(status)) = first else { panic!("a status comes first: {first:?}") };
        assert_eq!(status.code, expected, "namespace {namespace:?}");
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_groups_retry_topic_is_rejected_by_pull_and_offset_requests() {
    let (_env, configs, brokers) = crate::consumer_groups::started_without_auto_creation(1).await;
    put_group(&configs[0], "g").await;
    let client = Client::for_node(&configs[0]);
    let mut stub = client.stub.clone();
    let queue =
        |topic: &str| Some(v2::MessageQueue { topic: in_namespace("", topic), id: 0, ..Default::default() });
    for (topic, expected) in [("%RETRY%h", 40_002), ("%RETRY%g", 40_402)] {
        let group = in_namespace("", "g");
        let get = v2::GetOffsetRequest { group: group.clone(), message_queue: queue(topic) };
        let got = stub.get_offset(client.request(get)).await.expect("a response").into_inner();
        let put = v2::UpdateOffsetRequest { group: group.clone(), message_queue: queue(topic), offset: 0 };
        let put = stub.update_offset(client.request(put)).await.expect("a response").into_inner();
        let pull = v2::PullMessageRequest { group, message_queue: queue(topic), ..Default::default() };
        let mut pulled = stub.pull_message(client.request(pull)).await.expect("a response").into_inner();
        let first = pulled.message().await.expect("a stream").expect("a status").content;
        let Some(Content::Status(status)) = first else { panic!("a status comes first: {first:?}") };
        assert_eq!([code(&got.status), code(&put.status), status.code], [expected; 3], "{topic}");
    }
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_ignore_namespaces_both_protocols_share_topics_and_groups() {
    let mut cluster = Cluster::plan(1, 1).await;
    cluster.start_name_servers(1).await;
    let mut settings = BrokerConfig::from(cluster.configs[0].clone());
    (settings.ignore_namespaces, settings.auto_create_topics) = (true, true);
    cluster
        .brokers
        .push(Broker::start_from(settings, deps(), Shutdown::new(), |_| {}).await.expect("starts"));
    wait_for_leader(&cluster.brokers).await;
    let config = &cluster.configs[0];
    put_group(config, "g").await;
    let mut remoting = connect(config).await;
    ok(&mut remoting, send("t", 0, "remoting", &[]).with("ns", "uat").with("nsd", true)).await;

    // Responses name the topic as the client does.
    let (client, topic) = (Client::for_node(config).with("x-mq-namespace", "uat"), in_namespace("uat", "t"));
    for address in [&config.client_listen, &cluster.name_configs[0].api_listen] {
        wait_until("the route is found in the namespace", async || {
            let query = client.request(v2::QueryRouteRequest { topic: topic.clone(), endpoints: None });
            let route = Client::new(address).stub.query_route(query).await.expect("a response").into_inner();
            route.message_queues.first().is_some_and(|queue| queue.topic == topic)
        })
        .await;
    }
    let mut request = receive("g", "t", 2_000);
    request.group = in_namespace("uat", "g");
    request.message_queue = Some(v2::MessageQueue { topic: topic.clone(), id: -1, ..Default::default() });
    let (_, messages) = client.receive(request).await;
    assert_eq!((&messages[0].body[..], &messages[0].topic), (&b"remoting"[..], &topic));
    assert_eq!(ack_in(&client, "uat", &messages[0]).await, OK);
    assert_eq!(committed_offset(&client, "other", 0).await, (OK, 1));

    client.store(v2::Message { topic: in_namespace("uat", "back"), ..message("back", "gRPC") }).await;
    assert_eq!(bodies(&ok(&mut remoting, pull("g", "back", 0, 0, 0)).await), ["gRPC"]);
    cluster.stop().await;
}
