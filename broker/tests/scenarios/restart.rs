//! Restarts the node after each kind of request, by kill and by clean stop. Queues and state are unchanged,
//! and receipt handles stay valid.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::support::{
    Client, OK, attempt, code, dev_config, digests, handle, message, put_group, put_topic, receive_and_hold,
    resource, start,
};
use futures::StreamExt;
use mq_broker::{Broker, Config};
use mq_protocol::cluster::{DigestPart, PutTopicRequest, QueueOffsetsRequest};
use mq_protocol::v2;
use mq_timing::{DEADLINE, speed_bound, speed_bounds};

/// Returns the node's digests, except for the log, which gains a blank entry in each new term.
pub async fn state(config: &Config) -> BTreeMap<String, DigestPart> {
    let mut parts = digests(std::slice::from_ref(config)).await.remove(0);
    let all = parts.len();
    parts.retain(|name, _| !name.starts_with("log/"));
    assert!(parts.len() < all && parts.contains_key("state/in_flight"), "{:?}", parts.keys());
    parts
}

async fn check_restart(broker: &mut Vec<Broker>, config: &Config, after: &str) {
    let before = state(config).await;
    broker.remove(0).kill().await;
    *broker = start(std::slice::from_ref(config)).await;
    assert_eq!(state(config).await, before, "killed after {after}");
    broker.remove(0).stop().await;
    *broker = start(std::slice::from_ref(config)).await;
    assert_eq!(state(config).await, before, "stopped after {after}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_after_each_kind_of_request_preserves_state() {
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let mut broker = start(std::slice::from_ref(&config)).await;
    let client = Client::for_node(&config);

    put_topic(&config, "t", v2::MessageType::Normal).await;
    check_restart(&mut broker, &config, "a topic").await;
    put_group(&config, "g").await;
    check_restart(&mut broker, &config, "a consumer group").await;

    let first = message("t", "one");
    let offset = client.store(first.clone()).await;
    check_restart(&mut broker, &config, "a send").await;
    // A retry after the restart returns the original offset and stores nothing.
    let before = state(&config).await;
    assert_eq!(client.store(first).await, offset);
    let mut after = state(&config).await;
    assert_eq!(
        after.remove("state/repeats"),
        before.get("state/repeats").cloned(),
        "a duplicate adds nothing"
    );

    let native = client.clone().with("x-mq-producer", "77,0,1,1");
    let sent = message("t", "native");
    let offset = native.store(sent.clone()).await;
    check_restart(&mut broker, &config, "an idempotent send").await;
    assert_eq!(native.store(sent).await, offset);
    let response = client.send_all(vec![message("t", "b1"), message("t", "b2")]).await.into_inner();
    assert_eq!((code(&response.status), response.entries.len()), (OK, 2));
    check_restart(&mut broker, &config, "a batch").await;

    let (_, got) = client.receive(receive_and_hold("g", "t", 500)).await;
    assert!(!got.is_empty());
    check_restart(&mut broker, &config, "a receive").await;
    let changed = client.change("g", &got[0], &handle(&got[0]), 3_600).await;
    assert_eq!(code(&changed.status), OK);
    check_restart(&mut broker, &config, "an invisible-duration change").await;
    assert_eq!(code(&client.ack("g", &got[0]).await.status), 40_013, "replaced before the restart");
    let mut updated = got[0].clone();
    updated.system_properties.get_or_insert_default().receipt_handle = Some(changed.receipt_handle);
    assert_eq!(code(&client.ack("g", &updated).await.status), OK);
    check_restart(&mut broker, &config, "an ack").await;
    assert_eq!(code(&client.ack("g", &updated).await.status), OK, "again");

    // When a client with auto-renewed deliveries terminates, they are redelivered within 5 s.
    client.store(message("t", "renewed")).await;
    let mut renewing = receive_and_hold("push", "t", 500);
    (renewing.auto_renew, renewing.invisible_duration) = (true, None);
    let (_, received) = client.receive(renewing).await;
    assert!(!received.is_empty());
    let termination = v2::NotifyClientTerminationRequest { group: resource("push") };
    let response =
        client.stub.clone().notify_client_termination(client.request(termination)).await.expect("a response");
    assert_eq!(code(&response.into_inner().status), OK);
    check_restart(&mut broker, &config, "a client termination").await;
    let mut long_poller = client.clone();
    long_poller.timeout = DEADLINE;
    let (status, redelivered) = long_poller.receive(receive_and_hold("push", "t", 5_000)).await;
    assert_eq!((status, redelivered.first().map(attempt)), (OK, Some(2)));
    broker.remove(0).stop().await;
}

/// Covers the startup cost that is independent of log size. The store crate tests the rest. Without speed
/// bounds, it is scaled down to 512 queues.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_ten_thousand_queues_restarts_within_seconds() {
    const QUEUES: usize = 8;
    let topics: usize = if speed_bounds() { 1_250 } else { 64 };
    let _permit = crate::support::test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let config = dev_config(dir.path());
    let broker = start(std::slice::from_ref(&config)).await.remove(0);
    let (client, admin) = (Client::for_node(&config), crate::support::admin(&config));
    let fill = |number: usize| {
        let (client, mut admin) = (client.clone(), admin.clone());
        async move {
            let name = format!("t{number}");
            let queues = Some(QUEUES as u32);
            let message_type = Some(v2::MessageType::Normal as u32);
            let request = PutTopicRequest { name: name.clone(), queues, message_type, ..Default::default() };
            let created = admin.put_topic(request).await.expect("a response").into_inner();
            assert_eq!(created.code, OK, "{}", created.message);
            // Round-robin selection puts one message in each queue.
            let batch = (0..QUEUES).map(|at| message(&name, format!("{at}"))).collect();
            let stored = client.send_all(batch).await.into_inner();
            assert_eq!(code(&stored.status), OK, "{:?}", stored.status);
        }
    };
    futures::stream::iter(0..topics).map(fill).buffer_unordered(32).collect::<Vec<()>>().await;
    broker.kill().await;
    let restart = async || {
        let start_time = Instant::now();
        let broker = start(std::slice::from_ref(&config)).await.remove(0);
        Client::for_node(&config).store(message("t7", "after")).await;
        (broker, start_time.elapsed())
    };
    let (broker, killed) = restart().await;
    // After a clean stop, the newest checkpoint covers all queues.
    broker.stop().await;
    let (broker, stopped) = restart().await;
    let queues = topics * QUEUES;
    println!("{queues} queues: first send acknowledged {killed:?} after a kill, {stopped:?} after a stop");
    assert!(killed < speed_bound(Duration::from_secs(10)), "{killed:?}");
    assert!(stopped < speed_bound(Duration::from_secs(10)), "{stopped:?}");
    for number in [0, 7, topics - 1] {
        let request = QueueOffsetsRequest { topic: format!("t{number}"), ..Default::default() };
        let offsets = admin.clone().queue_offsets(request).await.expect("a response").into_inner();
        let ends: Vec<u64> =
            offsets.topic.expect("a topic").queue_info.iter().map(|queue| queue.max_offset).collect();
        assert_eq!(ends.len(), QUEUES);
        assert_eq!(ends.iter().sum::<u64>(), QUEUES as u64 + 2 * u64::from(number == 7), "{ends:?}");
    }
    broker.stop().await;
}
