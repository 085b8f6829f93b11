//! Creates the topics, consumer groups and files that a run needs.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::{AdminResult, PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::v2;
use tonic::transport::Endpoint;

use crate::cluster::Cluster;

/// The broker group that `deploy/cluster.sh` creates.
pub const BROKER_GROUP: &str = "broker-a";
/// Its members.
pub const BROKERS: [&str; 3] = ["b1", "b2", "b3"];
const OK: i32 = 20_000;

/// Creates a normal topic and consumer groups if they do not exist, retrying while there is no leader.
pub async fn topic_and_groups(
    cluster: &Cluster,
    topic: &str,
    queues: u32,
    groups: &[&str],
) -> anyhow::Result<()> {
    typed_topic_and_groups(cluster, topic, (queues, v2::MessageType::Normal), groups).await
}

/// Like [`topic_and_groups`], with a given message type.
pub async fn typed_topic_and_groups(
    cluster: &Cluster,
    topic: &str,
    queues: (u32, v2::MessageType),
    groups: &[&str],
) -> anyhow::Result<()> {
    let mut last_error = String::new();
    for attempt in 0..60u32 {
        let (_, address) = &cluster.brokers[attempt as usize % cluster.brokers.len()];
        match put(address, topic, queues, groups).await {
            Ok(()) => return Ok(()),
            Err(error) => last_error = format!("{error:#}"),
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    bail!("cannot create topic {topic}: {last_error}");
}

async fn put(
    address: &str,
    topic: &str,
    queues: (u32, v2::MessageType),
    groups: &[&str],
) -> anyhow::Result<()> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(Duration::from_millis(500))
        .timeout(Duration::from_secs(5));
    let mut client = BrokerAdminClient::new(endpoint.connect().await.context(address.to_owned())?);
    let request = PutTopicRequest {
        group: BROKER_GROUP.into(),
        name: topic.into(),
        queues: Some(queues.0),
        message_type: Some(u32::try_from(queues.1 as i32)?),
        ..Default::default()
    };
    check_result(client.put_topic(request).await?.into_inner())?;
    for group in groups {
        let request = PutSubscriptionGroupRequest {
            group: BROKER_GROUP.into(),
            name: (*group).into(),
            ..Default::default()
        };
        check_result(client.put_subscription_group(request).await?.into_inner())?;
    }
    Ok(())
}

fn check_result(result: AdminResult) -> anyhow::Result<()> {
    if result.code == OK {
        return Ok(());
    }
    bail!("{} {}", result.code, result.message)
}

/// Writes a file that must not exist yet.
pub fn write_new(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).open(path);
    file.and_then(|mut file| file.write_all(bytes))
        .with_context(|| format!("cannot write {}", path.display()))
}
