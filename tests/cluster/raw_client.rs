//! RocketMQ 5 gRPC requests that neither `mqadmin` nor the Rust client sends.

use std::cell::Cell;

use mq_protocol::v2;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_runtime::clock::{Clock, SystemClock};
use mq_tests::{Cluster, TIMEOUT, block_on, wait_for};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

type Stub = MessagingServiceClient<Channel>;

/// Sends each request to the next broker, over a new connection.
pub struct RawClient {
    addresses: [String; 3],
    requests: Cell<usize>,
}

pub fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("x-mq-client-id", tonic::metadata::MetadataValue::from_static("raw-client"));
    request.set_timeout(TIMEOUT);
    request
}

pub fn resource(name: &str) -> Option<v2::Resource> {
    Some(v2::Resource { resource_namespace: String::new(), name: name.to_owned() })
}

fn queue(topic: &str, id: i32) -> Option<v2::MessageQueue> {
    Some(v2::MessageQueue { topic: resource(topic), id, ..Default::default() })
}

pub fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

impl RawClient {
    pub fn new(cluster: &Cluster) -> Self {
        Self { addresses: ["b1", "b2", "b3"].map(|node| cluster.address(node, "client")), requests: 0.into() }
    }

    /// Returns a client that uses only one broker.
    pub fn for_node(cluster: &Cluster, node: &str) -> Self {
        Self { addresses: [node; 3].map(|node| cluster.address(node, "client")), requests: 0.into() }
    }

    /// Runs `rpc` and asserts that it succeeds.
    fn execute<T>(&self, rpc: impl AsyncFn(Stub) -> Result<(Option<v2::Status>, T), Status>) -> T {
        self.try_execute(rpc).expect("the broker rejected the request")
    }

    /// Runs `rpc`. Retries while the broker is busy or has no leader.
    pub fn try_execute<T>(
        &self,
        rpc: impl AsyncFn(Stub) -> Result<(Option<v2::Status>, T), Status>,
    ) -> Result<T, v2::Status> {
        let address = &self.addresses[self.requests.replace(self.requests.get() + 1) % self.addresses.len()];
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("invalid address");
        wait_for("the broker accepts the request", TIMEOUT, || {
            let response = block_on(async { rpc(Stub::new(endpoint.connect_lazy())).await });
            let (status, value) = response.expect("the request failed");
            let status = status.expect("the response has no status");
            match status.code {
                20_000 => Some(Ok(value)),
                42_900 | 50_002 => None,
                _ => Some(Err(status)),
            }
        })
    }

    /// Sends a message that is due in an hour and returns its recall handle.
    pub fn send_delayed(&self, topic: &str) -> String {
        let now = i64::try_from(SystemClock::new().wall_ms() / 1000).expect("the time is out of range");
        let due = prost_types::Timestamp { seconds: now + 3600, nanos: 0 };
        self.send(topic, v2::MessageType::Delay, Some(due)).recall_handle
    }

    /// Sends a half message and returns its transaction id.
    pub fn send_half(&self, topic: &str) -> String {
        self.send(topic, v2::MessageType::Transaction, None).transaction_id
    }

    fn send(
        &self,
        topic: &str,
        kind: v2::MessageType,
        due: Option<prost_types::Timestamp>,
    ) -> v2::SendResultEntry {
        let entry = self.execute(async |mut stub| {
            let system = v2::SystemProperties {
                message_id: format!("01{:032X}", mq_runtime::random::u64()),
                message_type: kind as i32,
                born_host: "raw-client".to_owned(),
                delivery_timestamp: due,
                ..Default::default()
            };
            let message = v2::Message {
                topic: resource(topic),
                system_properties: Some(system),
                body: "1".into(),
                ..Default::default()
            };
            let send = v2::SendMessageRequest { messages: vec![message] };
            let response = stub.send_message(request(send)).await?.into_inner();
            Ok((response.status, response.entries.into_iter().next()))
        });
        entry.expect("the response has no entry")
    }

    pub fn recall(&self, topic: &str, handle: &str) {
        self.execute(async |mut stub| {
            let recall =
                v2::RecallMessageRequest { topic: resource(topic), recall_handle: handle.to_owned() };
            Ok((stub.recall_message(request(recall)).await?.into_inner().status, ()))
        });
    }

    pub fn end_transaction(&self, topic: &str, id: &str, resolution: v2::TransactionResolution) {
        self.execute(async |mut stub| {
            let end = v2::EndTransactionRequest {
                topic: resource(topic),
                transaction_id: id.to_owned(),
                resolution: resolution as i32,
                ..Default::default()
            };
            Ok((stub.end_transaction(request(end)).await?.into_inner().status, ()))
        });
    }

    /// Receives one message, which stays invisible for an hour.
    pub fn receive(&self, group: &str, topic: &str) -> v2::SystemProperties {
        use v2::receive_message_response::Content;
        let message = self.execute(async |mut stub| {
            let receive = v2::ReceiveMessageRequest {
                group: resource(group),
                message_queue: queue(topic, -1),
                batch_size: 1,
                invisible_duration: seconds(3600),
                long_polling_timeout: seconds(20),
                ..Default::default()
            };
            let mut stream = stub.receive_message(request(receive)).await?.into_inner();
            let (mut status, mut properties) = (None, None);
            while let Some(item) = stream.message().await? {
                match item.content {
                    Some(Content::Status(value)) => status = Some(value),
                    Some(Content::Message(message)) => properties = message.system_properties,
                    Some(Content::DeliveryTimestamp(_)) | None => {}
                }
            }
            Ok((status, properties))
        });
        message.expect("no message was received")
    }

    /// Sets the invisible duration to half an hour and returns the new receipt handle.
    pub fn change_invisible_duration(&self, group: &str, topic: &str, handle: &str) -> String {
        self.execute(async |mut stub| {
            let change = v2::ChangeInvisibleDurationRequest {
                group: resource(group),
                topic: resource(topic),
                receipt_handle: handle.to_owned(),
                invisible_duration: seconds(1800),
                ..Default::default()
            };
            let response = stub.change_invisible_duration(request(change)).await?.into_inner();
            Ok((response.status, response.receipt_handle))
        })
    }

    pub fn dead_letter(&self, group: &str, topic: &str, handle: &str, message_id: &str) {
        self.execute(async |mut stub| {
            let forward = v2::ForwardMessageToDeadLetterQueueRequest {
                group: resource(group),
                topic: resource(topic),
                receipt_handle: handle.to_owned(),
                message_id: message_id.to_owned(),
                delivery_attempt: 1,
                max_delivery_attempts: 1,
                ..Default::default()
            };
            Ok((stub.forward_message_to_dead_letter_queue(request(forward)).await?.into_inner().status, ()))
        });
    }

    /// Pulls from the start of queue 0 and returns the number of messages.
    pub fn pull(&self, group: &str, topic: &str) -> i64 {
        use v2::pull_message_response::Content;
        self.execute(async |mut stub| {
            let pull = v2::PullMessageRequest {
                group: resource(group),
                message_queue: queue(topic, 0),
                batch_size: 32,
                long_polling_timeout: seconds(1),
                ..Default::default()
            };
            let mut stream = stub.pull_message(request(pull)).await?.into_inner();
            let (mut status, mut count) = (None, 0);
            while let Some(item) = stream.message().await? {
                match item.content {
                    Some(Content::Status(value)) => status = Some(value),
                    Some(Content::Message(_)) => count += 1,
                    Some(Content::NextOffset(_)) | None => {}
                }
            }
            Ok((status, count))
        })
    }

    /// Commits the group's offset in queue 0.
    pub fn update_offset(&self, group: &str, topic: &str, offset: i64) {
        self.execute(async |mut stub| {
            let update =
                v2::UpdateOffsetRequest { group: resource(group), message_queue: queue(topic, 0), offset };
            Ok((stub.update_offset(request(update)).await?.into_inner().status, ()))
        });
    }

    /// Returns the group's offset in queue 0.
    pub fn get_offset(&self, group: &str, topic: &str) -> i64 {
        self.execute(async |mut stub| {
            let get = v2::GetOffsetRequest { group: resource(group), message_queue: queue(topic, 0) };
            let response = stub.get_offset(request(get)).await?.into_inner();
            Ok((response.status, response.offset))
        })
    }

    /// Returns the end offset of queue 0.
    pub fn end_offset(&self, topic: &str) -> i64 {
        self.execute(async |mut stub| {
            let query = v2::QueryOffsetRequest {
                message_queue: queue(topic, 0),
                query_offset_policy: v2::QueryOffsetPolicy::End as i32,
                ..Default::default()
            };
            let response = stub.query_offset(request(query)).await?.into_inner();
            Ok((response.status, response.offset))
        })
    }
}
