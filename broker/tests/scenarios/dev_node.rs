//! A single node with auto-created topics and groups: send, receive, ack, invisible-duration changes and
//! redelivery.

use std::time::{Duration, Instant};

use crate::support::{
    Client, OK, attempt, code, dev_config, handle, message, receive, receive_and_hold, start,
};
use mq_protocol::v2;
use mq_timing::{DEADLINE, speed_bound, speed_bounds};

#[tokio::test(flavor = "multi_thread")]
async fn message_is_sent_received_and_acked() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);

    let route = client.route("orders").await;
    assert_eq!(code(&route.status), OK);
    let ids: Vec<_> = route.message_queues.iter().map(|queue| queue.id).collect();
    assert_eq!(ids, (0..8).collect::<Vec<_>>());
    for queue in &route.message_queues {
        let broker = queue.broker.as_ref().expect("a broker");
        let endpoints = broker.endpoints.as_ref().expect("endpoints");
        assert_eq!((broker.id, endpoints.scheme, endpoints.addresses.len()), (0, 1, 1));
        let address = &endpoints.addresses[0];
        assert_eq!(format!("{}:{}", address.host, address.port), config.client_listen);
        assert_eq!(queue.accept_message_types, [v2::MessageType::Normal as i32]);
    }

    let mut sent = message("orders", "hello");
    sent.user_properties = [("region".to_owned(), "eu = \"x\"".to_owned())].into();
    let system = sent.system_properties.as_mut().expect("field is set");
    system.tag = Some("a".into());
    system.keys = vec!["k1".into(), "k2".into()];
    assert_eq!(client.store(sent.clone()).await, 0);

    let (status, messages) = client.receive(receive("g", "orders", 1_000)).await;
    assert_eq!((status, messages.len()), (OK, 1));
    let got = &messages[0];
    let (system, sent_system) =
        (got.system_properties.clone().expect("field is set"), sent.system_properties.expect("field is set"));
    assert_eq!(
        (&got.body, &got.user_properties, &got.topic),
        (&sent.body, &sent.user_properties, &sent.topic)
    );
    assert_eq!((&system.tag, &system.keys), (&sent_system.tag, &sent_system.keys));
    assert_eq!(system.message_id, sent_system.message_id);
    let digest = system.body_digest.expect("a digest");
    assert_eq!(digest.checksum, "5D41402ABC4B2A76B9719D911017C592");
    assert_eq!(digest.r#type, v2::DigestType::Md5 as i32);
    assert_eq!((system.body_encoding, system.message_type), (1, 1));
    assert_eq!((system.delivery_attempt, system.queue_offset), (Some(1), Some(0)));
    assert!(system.store_timestamp.is_some() && system.store_host.starts_with("127.0.0.1:"));
    assert_eq!(system.invisible_duration, Some(prost_types::Duration { seconds: 10, nanos: 0 }));

    // While the message is in flight, the group receives nothing and the long poll runs to its timeout.
    let start_time = Instant::now();
    let (status, messages) = client.receive(receive("g", "orders", 700)).await;
    assert_eq!((status, messages.len()), (40_401, 0));
    let waited = start_time.elapsed();
    assert!(
        (Duration::from_millis(600)..speed_bound(Duration::from_millis(1_600))).contains(&waited),
        "{waited:?}"
    );

    assert_eq!(code(&client.ack("g", got).await.status), OK);
    assert_eq!(code(&client.ack("g", got).await.status), OK, "a second ack of the same delivery is OK");
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invisible_duration_expires_and_can_be_changed() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    client.store(message("t", "x")).await;
    let (_, first) = client.receive(receive_and_hold("g", "t", 1_000)).await;
    assert_eq!(attempt(&first[0]), 1);

    // A change issues a new receipt handle, invalidates the old one and does not count as an attempt.
    let changed = client.change("g", &first[0], &handle(&first[0]), 30).await;
    assert_eq!(code(&changed.status), OK);
    assert!(!changed.receipt_handle.is_empty() && changed.receipt_handle != handle(&first[0]));
    assert_eq!(code(&client.ack("g", &first[0]).await.status), 40_013, "the replaced handle is invalid");
    assert_eq!(code(&client.change("g", &first[0], &handle(&first[0]), 30).await.status), 40_013);

    // A duration of zero makes the message visible immediately and wakes a pending receive.
    let mut waiting = receive("g", "t", 20_000);
    waiting.batch_size = 0;
    let waiting = {
        let client = client.clone();
        async move { client.receive(waiting).await }
    };
    let change = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let start_time = Instant::now();
        (client.change("g", &first[0], &changed.receipt_handle, 0).await, start_time)
    };
    let ((status, second), (again, changed_at)) = tokio::join!(waiting, change);
    assert_eq!((code(&again.status), status, second.len()), (OK, OK, 1));
    assert!(
        changed_at.elapsed() < speed_bound(Duration::from_millis(1_500)),
        "woken after {:?}",
        changed_at.elapsed()
    );
    assert_eq!(attempt(&second[0]), 2);

    // An unacked message is redelivered when its invisible duration expires, not before.
    let mut long_poller = client.clone();
    long_poller.timeout = DEADLINE;
    let (status, third) = long_poller.receive(receive("g", "t", 20_000)).await;
    assert_eq!((status, attempt(&third[0])), (OK, 3));
    let after = changed_at.elapsed();
    assert!(
        (Duration::from_secs(9)..speed_bound(Duration::from_millis(11_500))).contains(&after),
        "{after:?}"
    );
    assert_eq!(code(&client.ack("g", &second[0]).await.status), 40_013, "a stale ack is rejected");
    assert_eq!(code(&client.ack("g", &third[0]).await.status), OK);
    crate::support::stop(brokers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tags_filter_and_batches_are_bounded() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let brokers = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);
    for tag in ["a", "b", "c", "a"].iter().cycle().take(40) {
        let mut tagged = message("t", *tag);
        tagged.system_properties.get_or_insert_default().tag = Some((*tag).to_owned());
        client.store(tagged).await;
    }
    client.store(message("t", "untagged")).await;

    // A short poll can expire before it skips the unwanted messages. A receive that does not wait skips them at once.
    let poll_ms = if speed_bounds() { 300 } else { 0 };
    let mut request = receive_and_hold("g", "t", poll_ms);
    request.filter_expression =
        Some(v2::FilterExpression { r#type: v2::FilterType::Tag as i32, expression: "a || b".into() });
    let mut bodies = Vec::new();
    loop {
        let (status, messages) = client.receive(request.clone()).await;
        if status == 40_401 {
            break;
        }
        assert!(!messages.is_empty() && messages.len() <= 32);
        for got in messages {
            assert_eq!(code(&client.ack("g", &got).await.status), OK);
            bodies.push(got.body);
        }
    }
    bodies.sort();
    let expected: Vec<_> = std::iter::repeat_n("a", 20).chain(std::iter::repeat_n("b", 10)).collect();
    assert_eq!(bodies, expected);

    // Filtered-out messages stay skipped for this group even if its filter changes. Other groups still get
    // them.
    assert_eq!(client.receive(receive("g", "t", 300)).await, (40_401, vec![]));
    let mut one = receive_and_hold("other", "t", 300);
    one.batch_size = 1;
    assert_eq!(client.receive(one.clone()).await.1.len(), 1);
    one.batch_size = i32::MAX;
    let rest = client.receive(one.clone()).await.1.len();
    assert_eq!(rest, 40, "all other messages fit into one response");
    one.batch_size = -1;
    assert_eq!(client.receive(one.clone()).await.0, 40_000);
    crate::support::stop(brokers).await;
}
