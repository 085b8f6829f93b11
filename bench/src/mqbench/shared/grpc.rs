//! Push consumers that send the requests of the Java gRPC client 5.2.0 to the leader, at its default intervals. The
//! consumers of one client share a connection.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, stream};
use mq_client::raw::Channel;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::v2::receive_message_response::Content;
use mq_protocol::v2::{self, ClientType, Code, settings, telemetry_command};
use tokio::time::{sleep, timeout};

use super::{Fleet, REQUEST_TIMEOUT};
use crate::grpc::{Leader, ack_request, check, receive_request, request_of, resource};

const HEARTBEATS: (&str, u64) = ("heartbeat", 10);
const ROUTE_QUERIES: (&str, u64) = ("route query", 30);
const ASSIGNMENT_QUERIES: (&str, u64) = ("assignment query", 5);
const RECEIVE_DELAY_AFTER_ERROR: Duration = Duration::from_secs(1);

struct Consumer {
    fleet: Arc<Fleet>,
    number: u32,
    channel: MessagingServiceClient<Channel>,
    group: v2::Resource,
    topic: v2::Resource,
    endpoints: Option<v2::Endpoints>,
}

pub(super) async fn start(fleet: &Arc<Fleet>, leader: &Leader, client: u32) -> Result<()> {
    for number in fleet.groups_of(client) {
        let (group, topic) = (resource(fleet.group(number)), resource(fleet.topic(number.into())));
        let (channel, endpoints) = (leader.channel(client.into()), Some(leader.endpoints.clone()));
        Arc::new(Consumer { fleet: fleet.clone(), number, channel, group, topic, endpoints }).start().await?;
    }
    Ok(())
}

impl Consumer {
    fn request<T>(&self, body: T, timeout: Option<Duration>) -> Result<tonic::Request<T>> {
        Ok(request_of(format!("host@{}", self.group.name).parse()?, body, timeout))
    }

    async fn start(self: Arc<Self>) -> Result<()> {
        self.clone().query_route().await?;
        let poll = timeout(REQUEST_TIMEOUT, self.open_session()).await.context("settings")??;
        for assignment in self.query_assignments().await? {
            let (this, queue) = (self.clone(), assignment.message_queue.context("no queue")?);
            tokio::spawn(async move {
                loop {
                    if let Err(error) = this.receive(&queue, poll).await {
                        this.fleet.failed("receive", error);
                        sleep(RECEIVE_DELAY_AFTER_ERROR).await;
                    }
                }
            });
        }
        self.every(HEARTBEATS, Self::heartbeat);
        self.every(ROUTE_QUERIES, Self::query_route);
        self.every(ASSIGNMENT_QUERIES, |this| async move { this.query_assignments().await.map(drop) });
        Ok(())
    }

    fn every<F: Future<Output = Result<()>> + Send>(
        self: &Arc<Self>,
        period: (&'static str, u64),
        task: impl Fn(Arc<Self>) -> F + Send + 'static,
    ) {
        let this = self.clone();
        self.fleet.every(period, self.number, move || task(this.clone()));
    }

    /// Opens the telemetry stream, which stays open, and returns the poll time that the server sets.
    async fn open_session(&self) -> Result<Duration> {
        let entry = v2::SubscriptionEntry { topic: Some(self.topic.clone()), expression: None };
        let subscription = v2::Subscription {
            group: Some(self.group.clone()),
            subscriptions: vec![entry],
            ..Default::default()
        };
        let settings = v2::Settings {
            client_type: Some(ClientType::PushConsumer.into()),
            access_point: self.endpoints.clone(),
            pub_sub: Some(settings::PubSub::Subscription(subscription)),
            ..Default::default()
        };
        let command = Some(telemetry_command::Command::Settings(settings));
        let commands =
            stream::iter([v2::TelemetryCommand { status: None, command }]).chain(stream::pending());
        let mut responses = self.channel.clone().telemetry(self.request(commands, None)?).await?.into_inner();
        let poll = match responses.message().await?.and_then(|response| response.command) {
            Some(telemetry_command::Command::Settings(v2::Settings {
                pub_sub: Some(settings::PubSub::Subscription(subscription)),
                ..
            })) => subscription.long_polling_timeout,
            _ => None,
        };
        let fleet = self.fleet.clone();
        tokio::spawn(async move {
            while let Ok(Some(_)) = responses.message().await {}
            fleet.failed("telemetry", "the stream ended");
        });
        Ok(poll.context("the server sent no settings")?.try_into()?)
    }

    async fn heartbeat(self: Arc<Self>) -> Result<()> {
        let body = v2::HeartbeatRequest {
            group: Some(self.group.clone()),
            client_type: ClientType::PushConsumer.into(),
        };
        check(
            self.channel
                .clone()
                .heartbeat(self.request(body, Some(REQUEST_TIMEOUT))?)
                .await?
                .into_inner()
                .status,
        )
    }

    async fn query_route(self: Arc<Self>) -> Result<()> {
        let body =
            v2::QueryRouteRequest { topic: Some(self.topic.clone()), endpoints: self.endpoints.clone() };
        check(
            self.channel
                .clone()
                .query_route(self.request(body, Some(REQUEST_TIMEOUT))?)
                .await?
                .into_inner()
                .status,
        )
    }

    async fn query_assignments(&self) -> Result<Vec<v2::Assignment>> {
        let (topic, group) = (Some(self.topic.clone()), Some(self.group.clone()));
        let body = v2::QueryAssignmentRequest { topic, group, endpoints: self.endpoints.clone() };
        let response =
            self.channel.clone().query_assignment(self.request(body, Some(REQUEST_TIMEOUT))?).await?;
        let v2::QueryAssignmentResponse { status, assignments } = response.into_inner();
        check(status).map(|()| assignments)
    }

    async fn receive(self: &Arc<Self>, queue: &v2::MessageQueue, poll: Duration) -> Result<()> {
        let body = v2::ReceiveMessageRequest {
            auto_renew: true,
            invisible_duration: None,
            ..receive_request(&self.group, queue.clone(), poll)?
        };
        let receive = self.request(body, Some(poll + REQUEST_TIMEOUT))?;
        let mut parts = self.channel.clone().receive_message(receive).await?.into_inner();
        while let Some(part) = parts.message().await? {
            match part.content {
                Some(Content::Message(message)) => {
                    self.fleet.received(self.number, &message.body);
                    let this = self.clone();
                    tokio::spawn(async move {
                        this.ack(message).await.map_err(|error| this.fleet.failed("ack", error))
                    });
                }
                Some(Content::Status(status)) if status.code() != Code::MessageNotFound => {
                    check(Some(status))?
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn ack(&self, message: v2::Message) -> Result<()> {
        let ack = self.request(ack_request(&self.group, message), Some(REQUEST_TIMEOUT))?;
        check(self.channel.clone().ack_message(ack).await?.into_inner().status)
    }
}
