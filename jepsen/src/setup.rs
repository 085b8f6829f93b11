//! Creates the topics, consumer groups and files that a run needs.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::placement_admin_client::PlacementAdminClient;
use mq_protocol::cluster::{AdminResult, PlaceTopicRequest, PutSubscriptionGroupRequest, PutTopicRequest};
use mq_protocol::v2;

use crate::cluster::Cluster;
use crate::rpc::Connector;

/// The first broker group, and the only one of the demo and the scripts.
pub const BROKER_GROUP: &str = "broker-a";
const OK: i32 = 20_000;
const ATTEMPTS: u32 = 240;

/// Creates a normal topic and consumer groups in every broker group, retrying while there is no leader.
pub async fn topic_and_groups(
    cluster: &Cluster,
    topic: &str,
    queues: u32,
    groups: &[&str],
) -> anyhow::Result<()> {
    typed_topic_and_groups(cluster, topic, (queues, v2::MessageType::Normal), groups).await
}

/// Like [`topic_and_groups`], with a given message type. The consumer groups of a FIFO topic are ordered.
pub async fn typed_topic_and_groups(
    cluster: &Cluster,
    topic: &str,
    queues: (u32, v2::MessageType),
    groups: &[&str],
) -> anyhow::Result<()> {
    for broker_group in &cluster.broker_groups {
        let request = PutTopicRequest {
            group: broker_group.clone(),
            name: topic.into(),
            queues: Some(queues.0),
            message_type: Some(u32::try_from(queues.1 as i32)?),
            allow_several_broker_groups: true,
            ..Default::default()
        };
        let placement = (queues.1 == v2::MessageType::Fifo).then_some(cluster.broker_groups.as_slice());
        for (attempt, (_, address)) in (1..).zip(cluster.brokers.iter().cycle()) {
            match put(&cluster.connectors.admin, address, &request, placement, groups).await {
                Ok(()) => break,
                Err(error) if attempt == ATTEMPTS => {
                    bail!("cannot create topic {topic} in {broker_group} through {address}: {error:#}")
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(250)).await,
            }
        }
    }
    Ok(())
}

/// Creates a topic and consumer groups in one broker group. Only a FIFO topic has a `placement`.
async fn put(
    admin: &Connector,
    address: &str,
    topic: &PutTopicRequest,
    placement: Option<&[String]>,
    groups: &[&str],
) -> anyhow::Result<()> {
    let channel = admin.connect_lazy(address, Some(Duration::from_secs(5)))?;
    let mut client = BrokerAdminClient::new(channel.clone());
    let request = PlaceTopicRequest {
        topic: Some(topic.clone()),
        placement: placement.unwrap_or_default().to_vec(),
        ..Default::default()
    };
    let response = match PlacementAdminClient::new(channel).place_topic(request).await {
        // Earlier releases store no placement.
        Err(status) if status.code() == tonic::Code::Unimplemented => client.put_topic(topic.clone()).await,
        response => response,
    };
    check_result(response?.into_inner())?;
    for group in groups {
        let request = PutSubscriptionGroupRequest {
            group: topic.group.clone(),
            name: (*group).into(),
            ordered: placement.map(|_| true),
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
