//! Background work with a small frame limit, and the report of work that keeps failing.

use mq_broker::Config;
use mq_protocol::cluster::{GetStatusRequest, PutSubscriptionGroupRequest};
use mq_protocol::v2::{self, MessageType};

use crate::delay::{delayed, now_ms};
use crate::support::{
    Client, Cluster, OK, admin, admin_request, message, put_topic, receive, stored, wait_until,
};

async fn started(edit: impl Fn(&mut Config)) -> (Cluster, Config, Client) {
    let mut cluster = Cluster::plan(1, 0).await;
    let config = &mut cluster.configs[0];
    (config.log.frame_limit, config.limits.body_bytes_max) = (32 << 10, 16 << 10);
    edit(config);
    cluster.start("t").await;
    let config = cluster.configs[0].clone();
    let client = Client::for_node(&config);
    (cluster, config, client)
}

/// Creates a consumer group with a single attempt, which receives `count` messages of a topic.
async fn take_last_attempts(config: &Config, client: &Client, (group, topic): (&str, &str), count: usize) {
    let settings =
        PutSubscriptionGroupRequest { name: group.into(), max_attempts: Some(1), ..Default::default() };
    let result = admin(config).put_subscription_group(admin_request(settings)).await.expect("a response");
    assert_eq!(result.into_inner().code, OK);
    let mut received = 0;
    while received < count {
        let invisible_duration = Some(prost_types::Duration { seconds: 600, nanos: 0 });
        let request = v2::ReceiveMessageRequest { invisible_duration, ..receive(group, topic, 10_000) };
        let (status, messages) = client.receive(request).await;
        assert_eq!(status, OK);
        received += messages.len();
    }
}

async fn wait_for_dead_letters(cluster: &Cluster, group: &str, count: u64) {
    let (topic, member) = (format!("%DLQ%{group}"), cluster.brokers[0].groups().only().expect("one group"));
    wait_until("the dead letters are stored", async || {
        member.topic("", &topic).is_some() && stored(&cluster.configs[0], &topic).await == count
    })
    .await;
}

pub async fn failures(config: &Config) -> String {
    admin(config)
        .get_status(GetStatusRequest::default())
        .await
        .expect("a response")
        .into_inner()
        .failures
        .concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn last_attempts_that_expire_together_all_become_dead_letters() {
    let (mut cluster, config, client) = started(|_| {}).await;
    put_topic(&config, "other", MessageType::Normal).await;
    for topic in ["t"; 300].into_iter().chain(["other"]) {
        client.store(message(topic, "m")).await;
    }
    take_last_attempts(&config, &client, ("g", "t"), 300).await;
    take_last_attempts(&config, &client, ("h", "other"), 1).await;
    cluster.skip(601);
    wait_for_dead_letters(&cluster, "g", 300).await;
    wait_for_dead_letters(&cluster, "h", 1).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_keeps_failing_is_a_health_failure_until_it_succeeds() {
    let (mut cluster, config, client) = started(|config| {
        config.log.segment_size = 64 << 10;
        (config.retention.file_reserved_s, config.retention.delete_when) = (1, Vec::new());
        config.retention.clean_interval_ms = 200;
    })
    .await;
    put_topic(&config, "delays", MessageType::Delay).await;
    let obstacle = config.data.join("broker-a/kept");
    std::os::unix::fs::symlink("/dev/null", &obstacle).expect("a link");
    client.store(delayed("delays", now_ms() + 3_600_000)).await;
    for _ in 0..24 {
        client.store(message("t", vec![0; 8 << 10])).await;
    }
    wait_until("the failure is reported", async || !failures(&config).await.is_empty()).await;
    let text = failures(&config).await;
    assert!(["broker-a", "write a kept file"].iter().all(|part| text.contains(part)), "{text}");
    std::fs::remove_file(obstacle).expect("removed");
    wait_until("the failure ends", async || failures(&config).await.is_empty()).await;
    cluster.stop().await;
}
