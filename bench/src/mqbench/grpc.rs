//! One message or one ack per gRPC request, as the official clients send them, directly to the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use mq_bench::deliveries::{self, Deliveries};
use mq_bench::load::{self, Sender};
use mq_bench::meter::Report;
use mq_client::raw::Channel;
use mq_protocol::headers;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::v2::receive_message_response::Content;
use mq_protocol::v2::{self, Code, MessageType};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Endpoint;

use crate::Options;
use crate::resources::{self, QUEUES};

/// The default of the official clients.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_secs(10);
const INVISIBLE: Duration = Duration::from_secs(60);
const RECEIVE_BATCH: i32 = 32;

pub(crate) struct Leader {
    channels: Vec<MessagingServiceClient<Channel>>,
    broker_group: String,
    pub endpoints: v2::Endpoints,
    topics: Vec<v2::Resource>,
    /// Continues across measurements, since brokers recognize a repeated message by its id.
    sent: AtomicU64,
    run_id: u64,
}

pub(crate) async fn send(options: &Options) -> Result<Report> {
    options.measure(Leader::connect(options, 0).await?).await
}

/// Runs enough receive loops to keep up to `--in-flight` acks outstanding.
pub(crate) async fn drain(options: &Options) -> Result<Report> {
    let leader = Arc::new(Leader::connect(options, options.groups).await?);
    let (bodies, counts) = (options.bodies(true), options.drain_counts());
    load::fill(leader.clone(), &bodies, counts.0, 256).await?;
    let consume = |group, deliveries: Arc<Deliveries>| {
        let group = resource(resources::name(options, group));
        for number in 0..options.in_flight.div_ceil(RECEIVE_BATCH as u32) {
            let (leader, group, deliveries) = (leader.clone(), group.clone(), deliveries.clone());
            tokio::spawn(async move {
                loop {
                    if let Err(error) = leader.consume_batch(number.into(), &group, &deliveries).await {
                        return deliveries.failed(error);
                    }
                }
            });
        }
        Ok(())
    };
    deliveries::drain(&bodies, counts, options.groups, consume).await
}

pub(crate) fn resource(name: String) -> v2::Resource {
    v2::Resource { name, ..Default::default() }
}

fn request<T>(body: T, timeout: Duration) -> tonic::Request<T> {
    request_of(AsciiMetadataValue::from_static("mqbench"), body, Some(timeout))
}

pub(crate) fn request_of<T>(
    client_id: AsciiMetadataValue,
    body: T,
    timeout: Option<Duration>,
) -> tonic::Request<T> {
    let mut request = tonic::Request::new(body);
    timeout.into_iter().for_each(|timeout| request.set_timeout(timeout));
    request.metadata_mut().insert(headers::CLIENT_ID, client_id);
    for (name, value) in [(headers::LANGUAGE, "JAVA"), (headers::PROTOCOL, "v2")] {
        request.metadata_mut().insert(name, AsciiMetadataValue::from_static(value));
    }
    request
}

pub(crate) fn receive_request(
    group: &v2::Resource,
    queue: v2::MessageQueue,
    poll: Duration,
) -> Result<v2::ReceiveMessageRequest> {
    Ok(v2::ReceiveMessageRequest {
        group: Some(group.clone()),
        message_queue: Some(queue),
        filter_expression: Some(v2::FilterExpression {
            r#type: v2::FilterType::Tag.into(),
            expression: "*".to_owned(),
        }),
        batch_size: RECEIVE_BATCH,
        invisible_duration: Some(INVISIBLE.try_into()?),
        long_polling_timeout: Some(poll.try_into()?),
        ..Default::default()
    })
}

pub(crate) fn ack_request(group: &v2::Resource, message: v2::Message) -> v2::AckMessageRequest {
    let system = message.system_properties.unwrap_or_default();
    let entry = v2::AckMessageEntry {
        message_id: system.message_id,
        receipt_handle: system.receipt_handle.unwrap_or_default(),
        ..Default::default()
    };
    v2::AckMessageRequest { group: Some(group.clone()), topic: message.topic, entries: vec![entry] }
}

pub(crate) fn check(status: Option<v2::Status>) -> Result<()> {
    let status = status.context("the response has no status")?;
    ensure!(status.code() == Code::Ok, "status {}: {}", status.code, status.message);
    Ok(())
}

impl Leader {
    pub(crate) async fn connect(options: &Options, groups: u32) -> Result<Self> {
        let client = resources::create(options, MessageType::Normal, groups).await?;
        let group = client.admin().broker_groups().await?.into_iter().next().context("no broker group")?;
        let leader =
            group.members.iter().find(|member| member.node_id == group.leader_id).context("no leader")?;
        let endpoint = Endpoint::from_shared(format!("http://{}", leader.client_address))?;
        let (connector, mut channels) = (options.security.connector()?, Vec::new());
        for _ in 0..options.connections {
            channels.push(MessagingServiceClient::new(
                connector.connect_endpoint(endpoint.clone()).await.map_err(anyhow::Error::msg)?,
            ));
        }
        let (host, port) =
            leader.client_address.rsplit_once(':').context("the leader's address has no port")?;
        let addresses = vec![v2::Address { host: host.to_owned(), port: port.parse()? }];
        let endpoints = v2::Endpoints { scheme: v2::AddressScheme::IPv4.into(), addresses };
        let topics = (0..options.topics).map(|index| resource(resources::name(options, index))).collect();
        let (sent, run_id) = (AtomicU64::new(0), resources::run_id());
        Ok(Self { channels, broker_group: group.name, endpoints, topics, sent, run_id })
    }

    pub(crate) fn channel(&self, number: u64) -> MessagingServiceClient<Channel> {
        self.channels[number as usize % self.channels.len()].clone()
    }

    /// Receives a batch and acknowledges its messages concurrently.
    async fn consume_batch(&self, number: u64, group: &v2::Resource, deliveries: &Deliveries) -> Result<()> {
        let queue = v2::MessageQueue {
            topic: Some(self.topics[0].clone()),
            id: -1,
            broker: Some(v2::Broker { name: self.broker_group.clone(), ..Default::default() }),
            ..Default::default()
        };
        let receive = request(receive_request(group, queue, POLL)?, POLL + REQUEST_TIMEOUT);
        let mut parts = self.channel(number).receive_message(receive).await?.into_inner();
        let mut acks = Vec::new();
        while let Some(part) = parts.message().await? {
            match part.content {
                Some(Content::Message(message)) => {
                    deliveries.received(&message.body);
                    acks.push(self.ack(number, group, message, deliveries));
                }
                Some(Content::Status(status)) if status.code() != Code::MessageNotFound => {
                    check(Some(status))?
                }
                _ => {}
            }
        }
        futures::future::join_all(acks).await.into_iter().collect()
    }

    async fn ack(
        &self,
        number: u64,
        group: &v2::Resource,
        message: v2::Message,
        deliveries: &Deliveries,
    ) -> Result<()> {
        let ack = ack_request(group, message);
        check(self.channel(number).ack_message(request(ack, REQUEST_TIMEOUT)).await?.into_inner().status)?;
        deliveries.acked();
        Ok(())
    }
}

impl Sender for Leader {
    async fn send(&self, _: u64, body: Bytes) -> Result<()> {
        let (number, topics) = (self.sent.fetch_add(1, Relaxed), self.topics.len() as u64);
        let message = v2::Message {
            topic: Some(self.topics[(number % topics) as usize].clone()),
            system_properties: Some(v2::SystemProperties {
                message_id: format!("01{:016X}{number:016X}", self.run_id),
                message_type: MessageType::Normal.into(),
                body_encoding: v2::Encoding::Identity.into(),
                born_timestamp: Some(SystemTime::now().into()),
                queue_id: (number / topics % u64::from(QUEUES)) as i32,
                ..Default::default()
            }),
            body,
            ..Default::default()
        };
        let send = request(v2::SendMessageRequest { messages: vec![message] }, REQUEST_TIMEOUT);
        check(self.channel(number).send_message(send).await?.into_inner().status)
    }
}
