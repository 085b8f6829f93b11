//! Topic and group names and user properties either round-trip unchanged or are rejected.

use mq_protocol::cluster::{ListSubscriptionGroupsRequest, PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::v2;

use crate::pop::bodies;
use crate::sending::{one_queue, stored, system};
use crate::support::{
    Client, OK, admin, cluster, code, dev_config, message, put_group, put_topic, receive, start,
};

fn with_properties(topic: &str, properties: &[(&str, &str)]) -> v2::Message {
    let pairs = properties.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    v2::Message { user_properties: pairs.collect(), ..message(topic, "x") }
}

#[tokio::test(flavor = "multi_thread")]
async fn properties_round_trip_or_are_rejected() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    one_queue(&config, "t", v2::MessageType::Normal).await;
    put_group(&config, "g").await;
    let client = Client::for_node(&config);
    let texts = [
        "\u{1}",
        "a\u{1}b",
        "\u{2}",
        "a\u{2}b",
        "\u{0}",
        "a\0b",
        "a=b",
        "=",
        "a,b",
        ",",
        "a\nb",
        "\r\n",
        "\t",
        " a",
        "a ",
        "  ",
        " ",
        "",
        "a b",
        "\"",
        "\\",
        "%",
        "é",
        "漢字",
        "😀",
        "\u{7F}",
        "\u{85}",
        "\u{2028}",
        "\u{FFFD}",
        "a:b;c",
        "{\"a\":1}",
        "null",
        "0",
    ];
    let mut accepted = Vec::new();
    for (at, text) in texts.iter().enumerate() {
        for properties in
            [[("before", "1"), ("k", text), ("z", "2")], [("before", "1"), (text, "v"), ("z", "2")]]
        {
            let mut sent = with_properties("t", &properties);
            system(&mut sent).keys = vec![at.to_string()];
            let response = client.send(sent.clone()).await;
            match code(&response.status) {
                OK => accepted.push(sent.user_properties),
                rejected => assert!(
                    [40_007, 40_000].contains(&rejected)
                        && !response.status.expect("field is set").message.is_empty(),
                    "{text:?}: {rejected}"
                ),
            }
        }
    }
    assert!(accepted.len() > 30, "only {} of {} were accepted", accepted.len(), 2 * texts.len());
    let mut got = Vec::new();
    while got.len() < accepted.len() {
        let (status, messages) = client.receive(receive("g", "t", 1_000)).await;
        assert_eq!(status, OK, "{} of {}", got.len(), accepted.len());
        got.extend(messages.into_iter().map(|message| message.user_properties));
    }
    assert_eq!(got, accepted);
    crate::support::stop(brokers).await;
}

/// System property names cannot be used as user properties.
#[tokio::test(flavor = "multi_thread")]
async fn reserved_property_names_are_rejected() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = cluster(dir.path(), 1).remove(0);
    let brokers = start(std::slice::from_ref(&config)).await;
    put_topic(&config, "t", v2::MessageType::Normal).await;
    let client = Client::for_node(&config);
    for name in [
        "DELAY",
        "REAL_TOPIC",
        "REAL_QID",
        "UNIQ_KEY",
        "TAGS",
        "KEYS",
        "TRAN_MSG",
        "PGROUP",
        "MIN_OFFSET",
        "MAX_OFFSET",
        "BUYER_ID",
        "ORIGIN_MESSAGE_ID",
        "TRANSFER_FLAG",
        "CORRECTION_FLAG",
        "RETRY_TOPIC",
        "RECONSUME_TIME",
        "MAX_RECONSUME_TIMES",
        "CONSUME_START_TIME",
        "TRAN_PREPARED_QUEUE_OFFSET",
        "TRANSACTION_CHECK_TIMES",
        "CHECK_IMMUNITY_TIME_IN_SECONDS",
        "WAIT",
        "INSTANCE_ID",
        "MSG_REGION",
        "TRACE_ON",
        "POP_CK",
        "TIMER_DELIVER_MS",
        "TIMER_DELAY_SEC",
        "TIMER_DELAY_MS",
        "__SHARDINGKEY",
        "DLQ_ORIGIN_TOPIC",
        "DLQ_ORIGIN_MESSAGE_ID",
    ] {
        let response = client.send(with_properties("t", &[(name, "3")])).await;
        assert_eq!(code(&response.status), 40_007, "{name}: {:?}", response.status);
    }
    assert_eq!(stored(&config, "t").await, 0);
    crate::support::stop(brokers).await;
}

/// Clients cannot send to internal, retry or dead-letter topics. Any group can read a dead-letter topic.
#[tokio::test(flavor = "multi_thread")]
async fn internal_topics_are_closed_to_clients() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    let internal = [
        "RMQ_SYS_TRANS_HALF_TOPIC",
        "RMQ_SYS_TRANS_OP_HALF_TOPIC",
        "rmq_sys_wheel_timer",
        "SCHEDULE_TOPIC_XXXX",
        "TBW102",
        "OFFSET_MOVED_EVENT",
    ];
    for topic in internal.into_iter().chain(["%RETRY%g", "%DLQ%g", "%RETRY%other"]) {
        let response = client.send(message(topic, "x")).await;
        assert_eq!(code(&response.status), 40_002, "send to {topic}: {:?}", response.status);
    }
    for topic in internal.into_iter().chain(["%RETRY%other"]) {
        assert_eq!(client.receive(receive("g", topic, 100)).await.0, 40_002, "receive from {topic}");
        assert_eq!(code(&client.route(topic).await.status), if topic.starts_with('%') { OK } else { 40_002 });
    }
    client.store(message("t", "dead")).await;
    let (_, got) = client.receive(receive("g", "t", 1_000)).await;
    assert_eq!(crate::pop::forward(&client, "g", &got[0]).await, OK);
    let (status, dead) = client.receive(receive("reader", "%DLQ%g", 2_000)).await;
    assert_eq!((status, bodies(&dead)), (OK, vec!["dead".to_owned()]));
    crate::support::stop(brokers).await;
}

/// Send, receive, route and admin requests apply the same naming rules.
#[tokio::test(flavor = "multi_thread")]
async fn names_are_validated_consistently() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    let put_topic = async |name: &str| {
        let request = PutTopicRequest { name: name.into(), ..Default::default() };
        let result = admin(&config).put_topic(request).await.expect("a response").into_inner();
        assert!(result.code == OK || !result.message.is_empty());
        result.code
    };
    let put_group = async |name: &str| {
        let request = PutSubscriptionGroupRequest { name: name.into(), ..Default::default() };
        let result = admin(&config).put_subscription_group(request).await.expect("a response").into_inner();
        assert!(result.code == OK || !result.message.is_empty());
        result.code
    };
    let long = |count| "x".repeat(count);
    let bad =
        ["../../x", "..", "a/b", "a b", " ", ".", "a.b", "", "a😀", "é", "a\0b", "a\nb", "$a", "a$", "a:b"];
    for name in bad.into_iter().map(str::to_owned).chain([long(128)]) {
        let sent = client.send(message(&name, "x")).await;
        let got = (
            code(&sent.status),
            client.receive(receive("g", &name, 100)).await.0,
            code(&client.route(&name).await.status),
            put_topic(&name).await,
        );
        assert_eq!(got, (40_002, 40_002, 40_002, 40_002), "topic {name:?}");
        assert!(!sent.status.expect("field is set").message.is_empty());
    }
    for name in bad.into_iter().map(str::to_owned).chain([long(121)]) {
        let got = (client.receive(receive(&name, "t", 100)).await.0, put_group(&name).await);
        assert_eq!(got, (40_003, 40_003), "group {name:?}");
    }
    // The longest names, and names that differ only in case, coexist without sharing messages.
    for name in ["T".to_owned(), "t".to_owned(), "a%b|c-d_e9".to_owned(), long(127), long(120).to_uppercase()]
    {
        assert_eq!(put_topic(&name).await, OK, "{name}");
        client.store(message(&name, name.clone())).await;
    }
    for group in ["g", "G", &long(120)] {
        assert_eq!(put_group(group).await, OK);
        for topic in ["T", "t"] {
            let (_, got) = client.receive(receive(group, topic, 1_000)).await;
            assert_eq!(bodies(&got), [topic], "group {group}");
        }
    }
    let listed = admin(&config).list_subscription_groups(ListSubscriptionGroupsRequest::default()).await;
    let names: Vec<_> = listed.expect("a response").into_inner().groups.into_iter().map(|g| g.name).collect();
    assert!(names.contains(&"g".to_owned()) && names.contains(&"G".to_owned()), "{names:?}");
    let outside: Vec<_> = std::fs::read_dir(dir.path()).expect("a directory").flatten().collect();
    assert_eq!(outside.len(), 1, "files were created outside the data directory: {outside:?}");
    crate::support::stop(brokers).await;
}
