//! Creates the topics and consumer groups of a run on a RaftMQ cluster.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use mq_client::Client;
use mq_protocol::cluster::{PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::v2::MessageType;

use crate::Options;

/// RaftMQ's and RocketMQ's default for a new topic.
pub(crate) const QUEUES: u32 = 8;
const CONCURRENT_REQUESTS: usize = 32;
const READY_WITHIN: Duration = Duration::from_secs(90);

/// Returns a number that differs between runs.
pub(crate) fn run_id() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

/// Returns the name of a topic or consumer group.
pub(crate) fn name(options: &Options, index: u32) -> String {
    format!("{}-{index}", options.name)
}

/// Retries until the cluster is ready for `attempt`.
pub(crate) async fn eventually<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + READY_WITHIN;
    loop {
        match tokio::time::timeout_at(deadline.into(), attempt()).await.context("the cluster is not ready")? {
            Err(_) if Instant::now() + Duration::from_secs(1) < deadline => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            outcome => return outcome,
        }
    }
}

/// Creates the topics and `groups` consumer groups in every broker group, and waits for the routes.
pub(crate) async fn create(options: &Options, message_type: MessageType, groups: u32) -> Result<Client> {
    let client = options.security.client(&options.address)?;
    let admin = &client.admin();
    let broker_groups = admin.broker_groups().await?;
    for broker_group in &broker_groups {
        let put_topic = |index| {
            admin.put_topic(PutTopicRequest {
                group: broker_group.name.clone(),
                name: name(options, index),
                queues: Some(QUEUES),
                message_type: Some(message_type as u32),
                ..Default::default()
            })
        };
        let put_group = |index| {
            admin.put_subscription_group(PutSubscriptionGroupRequest {
                group: broker_group.name.clone(),
                name: name(options, index),
                ..Default::default()
            })
        };
        let topics = stream::iter(0..options.topics).map(put_topic).buffer_unordered(CONCURRENT_REQUESTS);
        topics.try_collect::<Vec<_>>().await.context("cannot create a topic")?;
        let groups = stream::iter(0..groups).map(put_group).buffer_unordered(CONCURRENT_REQUESTS);
        groups.try_collect::<Vec<_>>().await.context("cannot create a consumer group")?;
    }
    for index in 0..options.topics {
        let topic = name(options, index);
        eventually(async || {
            let routed = admin.topic_route("", &topic).await?.groups.len();
            anyhow::ensure!(
                routed == broker_groups.len(),
                "topic {topic} has a route to {routed} broker groups"
            );
            Ok(())
        })
        .await?;
    }
    Ok(client)
}
