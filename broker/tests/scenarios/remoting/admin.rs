//! The requests of RocketMQ's admin tools.

use mq_broker::Config;
use mq_broker::config::{GroupSection, PortSection};
use mq_protocol::cluster::{ListTopicsRequest, PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::message::MessagePointer;
use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::message::pointer::Source;
use mq_protocol::{MessageType, command, v2};
use mq_remoting::{Client, Frame, request, response};
use mq_store::FRAME_HEADER_LEN;
use mq_store::item::ITEM_HEADER_LEN;
use serde_json::{Value, json};

use super::support::{bodies, connect, ok, send};
use crate::support::{
    self, OK, admin, cluster, code, free_ports, join, message, receive, resource, started, stop, test_permit,
    wait_for_leader, wait_until,
};

fn put_topic(name: &str, read: i64, write: i64, attributes: &str) -> Frame {
    Frame::request(request::UPDATE_AND_CREATE_TOPIC)
        .with("topic", name)
        .with("readQueueNums", read)
        .with("writeQueueNums", write)
        .with("perm", 6)
        .with("attributes", attributes)
}

fn put_group(config: &Value) -> Frame {
    Frame::request(request::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP).with_json(config)
}

async fn get(client: &mut Client, request: Frame) -> Value {
    ok(client, request).await.json().expect("JSON")
}

async fn text(client: &mut Client, request: Frame) -> String {
    String::from_utf8(ok(client, request).await.body.to_vec()).expect("UTF-8")
}

async fn topic(client: &mut Client, name: &str) -> Value {
    get(client, Frame::request(request::GET_TOPIC_CONFIG).with("topic", name)).await
}

async fn group(client: &mut Client, name: &str) -> Value {
    get(client, Frame::request(request::GET_SUBSCRIPTIONGROUP_CONFIG).with("group", name)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_serves_changes_progress_and_rates() {
    let (_env, configs, brokers) = started(3).await;
    let follower = &configs[(wait_for_leader(&brokers).await + 1) % 3];
    let (client, grpc) = (&mut connect(follower).await, support::Client::for_node(follower));
    ok(client, put_topic("t", 1, 1, "")).await;
    assert_eq!(topic(client, "t").await["attributes"], json!({ "message.type": "NORMAL" }));
    let before_creation = group(client, "g").await;
    ok(client, put_group(&json!({ "groupName": "g" }))).await;
    assert_eq!(group(client, "g").await, before_creation);
    for body in ["a", "b", "c"] {
        grpc.store(message("t", body)).await;
    }
    let (_, received) = grpc.receive(receive("g", "t", 5_000)).await;
    assert_eq!(received.len(), 3);
    // The acknowledgement of the third message must not hide that the second is unconsumed.
    for message in [&received[0], &received[2]] {
        assert_eq!(code(&grpc.ack("g", message).await.status), OK);
    }
    grpc.store(message("t", "d")).await;
    let heartbeat =
        v2::HeartbeatRequest { group: resource("g"), client_type: v2::ClientType::SimpleConsumer as i32 };
    let connections = Frame::request(request::GET_CONSUMER_CONNECTION_LIST).with("consumerGroup", "g");
    wait_until("the leader knows the gRPC consumer", async || {
        grpc.stub.clone().heartbeat(grpc.request(heartbeat.clone())).await.expect("a response");
        let response = client.call(connections.clone()).await.expect("a response");
        response.json::<Value>().is_ok_and(|online| online["connectionSet"][0]["clientId"] == *grpc.id)
    })
    .await;
    let stats = text(client, Frame::request(request::GET_CONSUME_STATS).with("consumerGroup", "g")).await;
    let row = r#"{{"brokerName":"broker-a","queueId":0,"topic":"t"}:{"brokerOffset":4,"consumerOffset":1,"#;
    assert!(stats.contains(row) && stats.contains(r#""pullOffset":3"#), "{stats}");

    // A group that starts at the latest message does not lag by what was stored before it.
    let late =
        PutSubscriptionGroupRequest { name: "late".into(), from_latest: Some(true), ..Default::default() };
    admin(follower).put_subscription_group(late).await.expect("a response");
    grpc.store(message("t", "e")).await;
    let request = Frame::request(request::GET_CONSUME_STATS).with("consumerGroup", "late").with("topic", "t");
    assert!(text(client, request).await.contains(r#""brokerOffset":5,"consumerOffset":4,"#));

    let rates = Frame::request(request::VIEW_BROKER_STATS_DATA)
        .with("statsName", "TOPIC_PUT_NUMS")
        .with("statsKey", "t");
    wait_until("the leader has counted the messages", async || {
        let response = client.call(rates.clone()).await.expect("a response");
        response.json::<Value>().is_ok_and(|stats| stats["statsDay"]["sum"] == 5)
    })
    .await;
    let status = get(client, Frame::request(request::GET_BROKER_RUNTIME_INFO)).await;
    assert_eq!([&status["table"]["brokerActive"], &status["table"]["msgPutTotalTodayNow"]], ["false", "0"]);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_settings_that_rocketmq_accepts_hide_no_message() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    for (request, expected) in [
        (put_topic("t", 8, 16, "").with("perm", 7), [16, 16, 6]),
        (put_topic("t", 4, 8, "+message.type=UNSPECIFIED"), [16, 8, 6]),
        (put_topic("t", 16, 0, ""), [16, 8, 4]),
        (put_topic("t", 0, 8, ""), [16, 8, 2]),
        (put_topic("t", 20, 20, "").with("perm", 5), [20, 20, 4]),
    ] {
        ok(client, request).await;
        let stored = topic(client, "t").await;
        assert_eq!(["readQueueNums", "writeQueueNums", "perm"].map(|key| stored[key].clone()), expected);
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_cannot_be_honoured_are_rejected_and_change_nothing() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, put_topic("t", 4, 4, "+message.type=FIFO,+queue.type=SimpleCQ,-reserve.time")).await;
    ok(client, put_group(&json!({ "groupName": "g", "consumeMessageOrderly": true, "retryMaxTimes": 2 })))
        .await;
    let before = (topic(client, "t").await, group(client, "g").await);
    let with =
        |key: &str, value: Value| put_group(&json!({ "groupName": "g", "retryMaxTimes": 9, key: value }));
    let list = |list: Value| {
        Frame::request(request::UPDATE_AND_CREATE_TOPIC_LIST).with_json(&json!({ "topicConfigList": list }))
    };
    let requests = [
        (put_topic("t", 8, 8, ""), "from 4 to 8 write queues"),
        (put_topic("new", 1_025, 1, ""), "1 to 1024, got 1025"),
        (put_topic("new", -1, 1, ""), "readQueueNums"),
        (put_topic("a b", 1, 1, ""), "not allowed"),
        (put_topic("TBW102", 1, 1, ""), "reserved"),
        (put_topic("new", 1, 1, "").with("perm", 8), "0 to 7, got 8"),
        (put_topic("new", 1, 1, "+message.type=LITE"), "got \"LITE\""),
        (put_topic("new", 1, 1, "+reserve.time=87601"), "-1 to 87600 hours, got \"87601\""),
        (put_topic("new", 1, 1, "+reserve.time=-2"), "got \"-2\""),
        (put_topic("new", 1, 1, "+colour=red"), "\"colour\""),
        (put_topic("%DLQ%g", 1, 1, "+message.type=FIFO"), "are NORMAL"),
        (list(json!([{ "topicName": "new" }, { "topicName": "a b" }])), "not allowed"),
        (list(json!(vec![json!({ "topicName": "new" }); 1_001])), "1001 entries"),
        (with("retryQueueNums", json!(0)), "retryQueueNums=0"),
        (with("attributes", json!({ "+lite.bind.topic": "t" })), "lite.bind.topic"),
        (
            with("groupRetryPolicy", json!({ "customizedRetryPolicy": { "next": [86_400_001] } })),
            "86400001 ms",
        ),
        (put_group(&json!({ "groupName": "g", "retryMaxTimes": -1 })), "got -1"),
        (put_group(&json!([])), "invalid JSON body"),
    ];
    for (request, remark) in requests {
        let response = client.call(request).await.expect("a response");
        assert_eq!(response.code, response::INVALID_PARAMETER, "{remark}: {}", response.remark);
        assert!(response.remark.contains(remark), "{remark}: {}", response.remark);
    }
    // What an older tool does not send keeps its value.
    ok(client, put_topic("t", 4, 4, "")).await;
    ok(client, put_group(&json!({ "groupName": "g", "retryMaxTimes": 2 }))).await;
    let tuning = json!({ "groupName": "g", "retryQueueNums": 2, "brokerId": 1, "notifyConsumerIdsChangedEnable": false });
    for without_effect in [
        put_group(&tuning),
        put_topic("t", 4, 4, "").with("topicFilterType", "MULTI_TAG"),
        Frame::request(request::DELETE_TOPIC_IN_BROKER).with("topic", "a b"),
        Frame::request(request::DELETE_SUBSCRIPTIONGROUP).with("groupName", "a b"),
        Frame::request(request::GET_SUBSCRIPTIONGROUP_CONFIG).with("group", "TOOLS_CONSUMER"),
        Frame::request(request::UPDATE_BROKER_CONFIG).with_body("slaveReadEnable=true"),
    ] {
        ok(client, without_effect).await;
    }
    assert_eq!((topic(client, "t").await, group(client, "g").await), before);
    let all = get(client, Frame::request(request::GET_ALL_TOPIC_CONFIG)).await;
    assert_eq!(all["topicConfigTable"], json!({ "t": before.0 }));
    for (code, remark) in [(request::QUERY_CONSUME_QUEUE, "queryMsgByOffset"), (-7, "code -7")] {
        let response = client.call(Frame::request(code)).await.expect("a response");
        assert!(response.code == response::REQUEST_CODE_NOT_SUPPORTED && response.remark.contains(remark));
    }
    stop(brokers).await;
}

/// Returns the retention of a topic in a broker group.
async fn retention_s(config: &Config, group: &str, name: &str) -> u64 {
    let request = ListTopicsRequest { group: group.into(), name: name.into(), ..Default::default() };
    admin(config).list_topics(request).await.expect("a response").into_inner().topics[0].retention_s
}

#[tokio::test(flavor = "multi_thread")]
async fn reserve_time_sets_the_retention_and_survives_being_written_back() {
    let (_env, configs, brokers) = started(1).await;
    let (config, client) = (&configs[0], &mut connect(&configs[0]).await);
    for name in ["t", "%DLQ%g"] {
        for (attributes, seconds) in [
            ("+reserve.time=5", 18_000),
            ("", 18_000),
            ("-reserve.time", 0),
            ("+reserve.time=1", 3_600),
            ("+reserve.time=-1", 0),
            ("+reserve.time=1", 3_600),
            ("+reserve.time=0", 0),
        ] {
            ok(client, put_topic(name, 1, 1, attributes)).await;
            assert_eq!(retention_s(config, "", name).await, seconds, "{name} after {attributes:?}");
        }
        assert_eq!(topic(client, name).await["attributes"], json!({ "message.type": "NORMAL" }));
        let exact = PutTopicRequest { name: name.into(), retention_s: Some(5_400), ..Default::default() };
        assert_eq!(admin(config).put_topic(exact).await.expect("a response").into_inner().code, OK);
        let read = topic(client, name).await;
        assert_eq!(read["attributes"]["reserve.time"], "2");
        let list = Frame::request(request::UPDATE_AND_CREATE_TOPIC_LIST);
        ok(client, list.with_json(&json!({ "topicConfigList": [read] }))).await;
        assert_eq!(retention_s(config, "", name).await, 5_400);
        ok(client, put_topic(name, 1, 1, "+reserve.time=2")).await;
        assert_eq!(retention_s(config, "", name).await, 7_200);
    }
    let too_long = PutTopicRequest { name: "t".into(), retention_s: Some(315_360_001), ..Default::default() };
    let result = admin(config).put_topic(too_long).await.expect("a response").into_inner();
    assert!(result.message.contains("0 to 315360000, got 315360001"), "{}", result.message);
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_copy_takes_the_retention_of_an_existing_one() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut config = cluster(dir.path(), 1).remove(0);
    config.auto_create_topics = true;
    let (names, members) = (["a", "b", "c", "d"], config.broker.group[0].members.clone());
    config.broker.group =
        names.map(|name| GroupSection { name: name.into(), members: members.clone() }).into();
    for (group, port) in names.into_iter().zip(free_ports::<4>()) {
        let listen = format!("127.0.0.1:{port}");
        config.remoting.port.push(PortSection { group: group.into(), listen, advertise: None });
    }
    let brokers = join(std::slice::from_ref(&config)).await;
    for (port, attributes) in config.remoting.port.iter().zip(["+reserve.time=3", "+message.type=NORMAL"]) {
        let mut client = Client::connect(&port.listen).await.expect("connects");
        ok(&mut client, put_topic("t", 2, 2, attributes)).await;
    }
    let raw = PutTopicRequest { group: "c".into(), name: "t".into(), ..Default::default() };
    wait_until("the third copy is created", async || {
        admin(&config).put_topic(raw.clone()).await.is_ok_and(|result| result.into_inner().code == OK)
    })
    .await;
    let mut client = Client::connect(&config.remoting.port[3].listen).await.expect("connects");
    ok(&mut client, send("t", 0, "creates the fourth copy", &[])).await;
    for group in names {
        assert_eq!(retention_s(&config, group, "t").await, 10_800, "{group}");
    }
    stop(brokers).await;
}

/// Returns the placement that each broker group stores for the topic `t`.
async fn placements(config: &Config) -> Vec<String> {
    let mut placements = Vec::new();
    for group in &config.broker.group {
        let request = ListTopicsRequest { group: group.name.clone(), ..Default::default() };
        let topics = admin(config).list_topics(request).await.expect("a response").into_inner().topics;
        placements.extend(topics.iter().map(|topic| topic.placement.concat()));
    }
    placements
}

#[tokio::test(flavor = "multi_thread")]
async fn new_fifo_copy_takes_message_groups_only_while_the_topic_is_empty() {
    let (_permit, dir) = (test_permit().await, tempfile::tempdir().expect("a directory"));
    let mut config = cluster(dir.path(), 1).remove(0);
    let (names, members) = (["a", "b", "c"], config.broker.group[0].members.clone());
    config.broker.group =
        names.map(|name| GroupSection { name: name.into(), members: members.clone() }).into();
    for (group, port) in names.into_iter().zip(free_ports::<3>()) {
        let listen = format!("127.0.0.1:{port}");
        config.remoting.port.push(PortSection { group: group.into(), listen, advertise: None });
    }
    let brokers = join(std::slice::from_ref(&config)).await;
    let create = async |group: usize, attributes| {
        let mut client = Client::connect(&config.remoting.port[group].listen).await.expect("connects");
        ok(&mut client, put_topic("t", 2, 2, attributes)).await;
        topic(&mut client, "t").await
    };
    create(0, "+message.type=FIFO").await;
    assert_eq!(placements(&config).await, ["a"]);
    create(1, "+message.type=FIFO").await;
    assert_eq!(placements(&config).await, ["ab", "ab"]);

    let mut ordered = message("t", "first");
    let system = ordered.system_properties.get_or_insert_default();
    (system.message_type, system.message_group) = (MessageType::Fifo as i32, Some("order-1".into()));
    support::Client::for_node(&config).store(ordered).await;
    // `updateTopicPerm -c` creates the missing copies without naming the type.
    assert_eq!(create(2, "").await["attributes"]["message.type"], "FIFO");
    assert_eq!(placements(&config).await, ["ab", "ab", "ab"]);
    stop(brokers).await;
}

/// Returns a message body that contains a well-formed pointer item, if the message is alone in its log entry, and the
/// distance from the message's physical offset to that pointer's.
pub fn body_with_a_pointer(target_offset: u64) -> (Vec<u8>, u64) {
    const BODY_IN_RECORD: usize = 88;
    let pointer = MessagePointer {
        topic_id: 1,
        incarnation: 1,
        queue: 0,
        target_size: 100,
        target_offset,
        tag_hash: 0,
        source: Source::Delay,
        source_key: &[],
        attempt: 0,
        overlay: &[],
    };
    let pointer = pointer.encode().expect("valid");
    let length = (pointer.len() as u32).to_le_bytes();
    let kind = [&[command::POINTER, 0][..], &command::VERSION.to_le_bytes()].concat();
    let crc = crc32c::crc32c(&[&length[..], &kind, &pointer].concat()).to_le_bytes();
    let position = ((FRAME_HEADER_LEN + ITEM_HEADER_LEN + BODY_IN_RECORD) as u32).to_le_bytes();
    ([&length[..], &crc, &position, &kind, &pointer].concat(), (BODY_IN_RECORD + ITEM_HEADER_LEN) as u64)
}

#[tokio::test(flavor = "multi_thread")]
async fn offset_without_a_message_is_a_miss_and_not_corruption() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, put_topic("t", 1, 1, "")).await;
    let offset = |sent: Frame| offset_of_message_id(&sent.fields["msgId"]).expect("an offset id");
    let first = offset(ok(client, send("t", 0, "first", &[("KEYS", "k"), ("UNIQ_KEY", "ID")])).await);
    let (body, distance) = body_with_a_pointer(first + 8);
    let imitation = offset(ok(client, send("t", 0, body, &[])).await) + distance;

    let view = |offset: i64| Frame::request(request::VIEW_MESSAGE_BY_ID).with("offset", offset);
    let inside = [first + 1, first + 8, imitation].map(u64::cast_signed);
    for offset in inside.into_iter().chain([i64::MIN, -1, 0, 1 << 40, i64::MAX]) {
        let response = client.call(view(offset)).await.expect("a response");
        assert_eq!(response.remark, format!("no queue has a message at offset {offset}"));
    }
    assert_eq!(bodies(&ok(client, view(first.cast_signed())).await), ["first"]);
    let query =
        Frame::request(request::QUERY_MESSAGE).with("topic", "t").with("key", "k").with("maxNum", 1_000);
    let until = |end: i64| query.clone().with("beginTimestamp", -1).with("endTimestamp", end);
    assert_eq!(bodies(&ok(client, until(i64::MAX)).await), ["first"]);
    assert_eq!(bodies(&ok(client, until(i64::MAX).with("key", "ID")).await), ["first"]);
    for miss in [until(0), until(i64::MAX).with("key", ""), until(i64::MAX).with("topic", "u")] {
        assert_eq!(client.call(miss).await.expect("a response").code, response::QUERY_NOT_FOUND);
    }
    stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cloning_leaves_the_queues_in_which_the_source_has_no_offset() {
    let (_env, configs, brokers) = started(1).await;
    let client = &mut connect(&configs[0]).await;
    ok(client, put_topic("t", 2, 2, "")).await;
    for (group, queue) in [("from", 0), ("to", 1)] {
        ok(client, put_group(&json!({ "groupName": group }))).await;
        ok(client, send("t", queue, "consumed", &[])).await;
        let commit = Frame::request(request::UPDATE_CONSUMER_OFFSET).with("consumerGroup", group);
        ok(client, commit.with("topic", "t").with("queueId", queue).with("commitOffset", 1)).await;
    }
    ok(client, Frame::request(request::CLONE_GROUP_OFFSET).with("srcGroup", "from").with("destGroup", "to"))
        .await;
    let stats = text(client, Frame::request(request::GET_CONSUME_STATS).with("consumerGroup", "to")).await;
    assert_eq!(stats.matches(r#""brokerOffset":1,"consumerOffset":1,"#).count(), 2, "{stats}");
    stop(brokers).await;
}
