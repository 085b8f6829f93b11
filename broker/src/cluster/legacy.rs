//! Forwards requests as RocketMQ 5 RPCs to a broker without the `Forward` RPC, during a rolling upgrade from 0.1.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::convert::timestamp;
use mq_protocol::forward::forward_request::Operation as Payload;
use mq_protocol::forward::{Entry, Failure, ForwardResponse};
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::v2::pull_message_response::Content as PullContent;
use mq_protocol::v2::receive_message_response::Content as PopContent;
use mq_protocol::{cluster, headers, topic_type, v2};
use parking_lot::Mutex;
use prost::Message as _;
use rustc_hash::FxHashMap;
use tonic::transport::Channel;

use super::convert::{self, decode_delivery, encode_duration, signed};
use super::forward::{MESSAGE_BYTES_MAX, Peer};
use super::operations::Reply;
use crate::group::produce::encode_record;
use crate::model::{self, BrokerError, Delivery, ErrorCode, Queue, Resource, Route, SendResult};

/// How often one request checks whether a broker has been upgraded.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The brokers without the `Forward` RPC, by API address. Trying it on every request would upload each body twice and reset
/// so many streams that the peer closes the connection.
#[derive(Debug, Default)]
pub(crate) struct LegacyPeers(Mutex<FxHashMap<String, Instant>>);

impl LegacyPeers {
    pub(super) fn insert(&self, address: &str) {
        self.0.lock().insert(address.to_owned(), Instant::now());
    }

    pub(super) fn remove(&self, address: &str) {
        self.0.lock().remove(address);
    }

    /// Returns whether the broker is known to be old, except for one caller per interval, which probes it again.
    pub(super) fn contains(&self, address: &str) -> bool {
        self.0.lock().get_mut(address).is_some_and(|probed| {
            let recent = probed.elapsed() < PROBE_INTERVAL;
            if !recent {
                *probed = Instant::now();
            }
            recent
        })
    }
}

/// Sends the request and converts the response.
pub(super) async fn forward(mut peer: Peer, payload: Payload) -> tonic::Result<ForwardResponse> {
    if !matches!(payload, Payload::Heartbeat(_)) {
        // This node adapts the response to the client's language.
        peer.metadata.remove(headers::LANGUAGE);
    }
    let client =
        MessagingServiceClient::new(peer.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let leader = Leader { peer, client };
    match payload {
        // The old release would store the message without its delay or its transaction checks.
        Payload::Send(request) if request.messages.iter().any(|message| message.remoting.is_some()) => {
            let detail = "the leader runs a release without the remoting protocol".to_owned();
            let failure = model::Error::from(model::BrokerError::Unsupported { detail }).into();
            Ok(ForwardResponse { failure: Some(failure), ..ForwardResponse::default() })
        }
        Payload::Send(request) => leader.send(request).await,
        // The old release cannot watch. This shows that it responds and has the topic.
        Payload::Pop(request) if request.watch => {
            leader.route(model::RouteRequest { topic: request.topic }).await
        }
        Payload::Pop(request) => leader.pop(request).await,
        Payload::Pull(request) => leader.pull(request).await,
        Payload::Route(request) => leader.route(request).await,
        Payload::CheckTransaction(request) => leader.check_transaction(request).await,
        // Such a broker chooses among its producers itself, so it counts as one.
        Payload::ListProducers(_) => Ok(vec![leader.peer.address].encode()),
        Payload::Ack(request) => leader.ack(request).await,
        Payload::Heartbeat(request) => leader.heartbeat(request).await,
        Payload::Terminate(request) => leader.terminate(request).await,
        payload => leader.unary(payload).await,
    }
}

struct Leader {
    peer: Peer,
    client: MessagingServiceClient<Channel>,
}

/// Sends a `v2` request with the given fields and returns the response body.
macro_rules! call {
    ($leader:ident.$method:ident($request:ident { $($field:ident: $value:expr),+ $(,)? })) => {{
        let mut request = v2::$request::default();
        $(request.$field = $value.into();)+
        $leader.client.$method($leader.peer.request(request)).await?.into_inner()
    }};
}

impl Leader {
    fn set_header(&mut self, name: &'static str, value: Option<impl ToString>) {
        if let Some(Ok(value)) = value.map(|value| value.to_string().parse()) {
            self.peer.metadata.insert(name, value);
        }
    }

    async fn send(mut self, request: model::SendRequest) -> tonic::Result<ForwardResponse> {
        let model::SendRequest { topic, messages, broker_group, sequence } = request;
        self.set_header(headers::BROKER_GROUP, broker_group);
        let header = |s: model::ProducerSequence| {
            format!("{},{},{},{}", s.producer_id, s.epoch, s.floor, s.first_sequence)
        };
        self.set_header(headers::PRODUCER, sequence.map(header));
        let messages = messages.iter().map(|message| message_to_send(&topic, message));
        let messages = messages.collect::<Result<_, _>>().map_err(internal)?;
        let response =
            self.client.send_message(self.peer.request(v2::SendMessageRequest { messages })).await?;
        let (metadata, response, _) = response.into_parts();
        let reason = metadata.get(headers::REASON).and_then(|reason| reason.to_str().ok()).unwrap_or("");
        let failure =
            |status| failure(status).map(|failure| Failure { reason: reason.to_owned(), ..failure });
        if response.entries.is_empty() {
            return Ok(ForwardResponse { failure: failure(response.status), ..Default::default() });
        }
        let entries = response.entries.into_iter().map(|entry| {
            let v2::SendResultEntry { status, offset, recall_handle, transaction_id, .. } = entry;
            let sent = SendResult {
                queue_offset: offset.try_into().ok(),
                recall_handle,
                transaction_id,
                ..SendResult::default()
            };
            Entry { failure: failure(status), sent: Some(sent) }
        });
        Ok(ForwardResponse { entries: entries.collect(), ..Default::default() })
    }

    async fn pop(mut self, request: model::PopRequest) -> tonic::Result<ForwardResponse> {
        // The peer may have been upgraded meanwhile, and would then serve only the named queue.
        let id = request.queue.map_or(-1, u32::cast_signed);
        let queue = queue(Queue { topic: request.topic, id: 0, broker_group: request.broker_group });
        let mut stream = call!(self.receive_message(ReceiveMessageRequest {
            group: name(request.group),
            message_queue: v2::MessageQueue { id, ..queue },
            filter_expression: filter(request.filter),
            batch_size: request.batch.cast_signed(),
            invisible_duration: request.invisible_ms.map(encode_duration),
            auto_renew: request.auto_renew,
            attempt_id: request.attempt_id,
            long_polling_timeout: request.poll_ms.map(encode_duration),
        }));
        let mut response = ForwardResponse::default();
        let mut complete = false;
        while let Some(item) = stream.message().await? {
            match item.content {
                Some(PopContent::Status(status)) if status.code() == ErrorCode::MessageNotFound => {}
                Some(PopContent::Status(status)) => response.failure = failure(Some(status)),
                Some(PopContent::Message(message)) => {
                    response.deliveries.push(decode_delivery(message).map_err(internal)?)
                }
                _ => complete = true,
            }
        }
        // Without the final timestamp, the leader may have popped messages that it did not send.
        if complete { Ok(response) } else { Err(internal("incomplete response")) }
    }

    async fn pull(mut self, request: model::PullRequest) -> tonic::Result<ForwardResponse> {
        let mut stream = call!(self.pull_message(PullMessageRequest {
            group: name(request.group),
            message_queue: queue(request.queue),
            offset: signed(request.offset),
            filter_expression: filter(request.filter),
            batch_size: request.batch.cast_signed(),
            long_polling_timeout: request.poll_ms.map(encode_duration),
        }));
        let mut response = request.offset.encode();
        while let Some(item) = stream.message().await? {
            match item.content {
                Some(PullContent::Status(status)) => match status.code() {
                    ErrorCode::MessageNotFound => {}
                    ErrorCode::IllegalOffset => response.flag = Some(true),
                    _ => response.failure = failure(Some(status)),
                },
                Some(PullContent::Message(message)) => {
                    response.deliveries.push(decode_delivery(message).map_err(internal)?)
                }
                Some(PullContent::NextOffset(offset)) => response.offset = offset.try_into().ok(),
                None => {}
            }
        }
        Ok(response)
    }

    async fn route(mut self, request: model::RouteRequest) -> tonic::Result<ForwardResponse> {
        let response = call!(self.query_route(QueryRouteRequest { topic: name(request.topic) }));
        let groups = response.message_queues.chunk_by(|a, b| a.broker == b.broker);
        Ok(reply(response.status, groups.filter_map(route).collect::<Vec<_>>()))
    }

    async fn check_transaction(
        self,
        request: model::CheckTransactionRequest,
    ) -> tonic::Result<ForwardResponse> {
        let Resource { namespace, name: topic } = request.topic.clone();
        let command = convert::encode_check(request).map_err(internal)?.encode_to_vec().into();
        let request = cluster::CheckTransactionRequest { namespace, topic, command };
        Ok(BrokerAdminClient::new(self.peer.channel)
            .check_transaction(request)
            .await?
            .into_inner()
            .sent
            .encode())
    }

    async fn ack(mut self, request: model::AckRequest) -> tonic::Result<ForwardResponse> {
        let model::AckRequest { group, topic, receipt_handles } = request;
        let entry = |receipt_handle| v2::AckMessageEntry { receipt_handle, ..Default::default() };
        let entries: Vec<_> = receipt_handles.into_iter().map(entry).collect();
        let response = call!(self.ack_message(AckMessageRequest {
            group: name(group),
            topic: name(topic),
            entries: entries
        }));
        let entries =
            response.entries.into_iter().map(|entry| Entry { failure: failure(entry.status), sent: None });
        // A failure of the whole request is repeated in every entry.
        let failure =
            failure(response.status).filter(|failure| failure.code != ErrorCode::MultipleResults as i32);
        Ok(ForwardResponse { failure, entries: entries.collect(), ..Default::default() })
    }

    async fn heartbeat(mut self, request: model::HeartbeatRequest) -> tonic::Result<ForwardResponse> {
        let (group, kind) = (name(request.group), request.client_type);
        Ok(reply(call!(self.heartbeat(HeartbeatRequest { group: group, client_type: kind })).status, ()))
    }

    async fn terminate(mut self, request: model::TerminateRequest) -> tonic::Result<ForwardResponse> {
        let group = name(request.group);
        let response = call!(self.notify_client_termination(NotifyClientTerminationRequest { group: group }));
        Ok(reply(response.status, ()))
    }

    async fn unary(mut self, payload: Payload) -> tonic::Result<ForwardResponse> {
        Ok(match payload {
            Payload::ChangeInvisible(request) => {
                self.set_header(headers::CALL_KEY, Some(request.idempotency_key));
                let response = call!(self.change_invisible_duration(ChangeInvisibleDurationRequest {
                    group: name(request.group),
                    topic: name(request.topic),
                    receipt_handle: request.receipt_handle,
                    invisible_duration: encode_duration(request.invisible_ms),
                }));
                reply(response.status, response.receipt_handle)
            }
            Payload::DeadLetter(request) => {
                let response = call!(self.forward_message_to_dead_letter_queue(
                    ForwardMessageToDeadLetterQueueRequest {
                        group: name(request.group),
                        topic: name(request.topic),
                        receipt_handle: request.receipt_handle,
                    }
                ));
                reply(response.status, ())
            }
            Payload::CommitOffset(request) => {
                let response = call!(self.update_offset(UpdateOffsetRequest {
                    group: name(request.group),
                    message_queue: queue(request.queue),
                    offset: signed(request.offset),
                }));
                reply(response.status, ())
            }
            Payload::GetOffset(request) => {
                let response = call!(self.get_offset(GetOffsetRequest {
                    group: name(request.group),
                    message_queue: queue(request.queue)
                }));
                reply(response.status, response.offset.cast_unsigned())
            }
            Payload::SearchOffset(request) => {
                let response = call!(self.query_offset(QueryOffsetRequest {
                    query_offset_policy: offset_policy(&request),
                    message_queue: queue(request.queue),
                    timestamp: request.store_time_ms.map(|ms| timestamp(signed(ms))),
                }));
                reply(response.status, response.offset.cast_unsigned())
            }
            Payload::EndTransaction(request) => {
                use v2::TransactionResolution::{Commit, Rollback, Unspecified};
                let response = call!(self.end_transaction(EndTransactionRequest {
                    topic: name(request.topic),
                    transaction_id: request.transaction_id,
                    resolution: request.commit.map_or(Unspecified, |commit| if commit {
                        Commit
                    } else {
                        Rollback
                    }),
                }));
                reply(response.status, ())
            }
            Payload::Recall(model::RecallRequest { topic, recall_handle }) => {
                let response = call!(self.recall_message(RecallMessageRequest {
                    topic: name(topic),
                    recall_handle: recall_handle
                }));
                reply(response.status, response.message_id)
            }
            _ => return Err(tonic::Status::unimplemented("the leader runs an older release")),
        })
    }
}

fn internal(error: impl ToString) -> tonic::Status {
    tonic::Status::internal(error.to_string())
}

fn failure(status: Option<v2::Status>) -> Option<Failure> {
    let v2::Status { code, message } = status.unwrap_or_default();
    (code != ErrorCode::Ok as i32).then_some(Failure { code, message, reason: String::new() })
}

fn reply(status: Option<v2::Status>, value: impl Reply) -> ForwardResponse {
    ForwardResponse { failure: failure(status), ..value.encode() }
}

fn name(resource: Resource) -> v2::Resource {
    convert::encode_resource(resource)
}

fn queue(queue: Queue) -> v2::MessageQueue {
    let broker = queue.broker_group.map(|name| v2::Broker { name, ..Default::default() });
    v2::MessageQueue {
        topic: Some(name(queue.topic)),
        id: queue.id.cast_signed(),
        broker,
        ..Default::default()
    }
}

fn filter(filter: model::FilterExpression) -> v2::FilterExpression {
    let kind = if filter.sql { v2::FilterType::Sql } else { v2::FilterType::Tag };
    v2::FilterExpression { r#type: kind.into(), expression: filter.expression }
}

fn offset_policy(request: &model::SearchOffsetRequest) -> v2::QueryOffsetPolicy {
    match request.store_time_ms {
        Some(_) => v2::QueryOffsetPolicy::Timestamp,
        None if request.end => v2::QueryOffsetPolicy::End,
        None => v2::QueryOffsetPolicy::Beginning,
    }
}

fn message_to_send(topic: &Resource, message: &model::Message) -> Result<v2::Message, BrokerError> {
    let host = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let arrival = mq_protocol::convert::Arrival { queue_id: 0, received_ms: 0, peer: host, store_host: host };
    let record = encode_record(&topic.name, message, &arrival).map_err(convert::malformed)?.into();
    let mut encoded = convert::encode_delivery(topic, Delivery { record, ..Delivery::default() })?;
    let system = encoded.system_properties.get_or_insert_default();
    system.message_type = message.declared_type;
    system.queue_id = message.queue.map_or(-1, u32::cast_signed);
    system.born_timestamp = message.born_timestamp.map(timestamp);
    system.born_host =
        model::property(message, mq_protocol::message::properties::name::BORN_HOST).unwrap_or("").to_owned();
    if let Some(ms) = message.check_after_ms {
        system.orphaned_transaction_recovery_duration = Some(encode_duration(signed(ms)));
    }
    Ok(encoded)
}

/// Converts the queues of one broker group.
fn route(queues: &[v2::MessageQueue]) -> Option<Route> {
    let first = queues.first()?;
    let broker = first.broker.as_ref()?;
    let v2::Address { host, port } = broker.endpoints.as_ref()?.addresses.first()?;
    Some(Route {
        broker_group: broker.name.clone(),
        leader: if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") },
        followers: Vec::new(),
        queues: queues.len() as u32,
        write_queues: 0,
        placement: Vec::new(),
        permission: match first.permission() {
            v2::Permission::ReadWrite => 6,
            v2::Permission::Read => 4,
            v2::Permission::Write => 2,
            _ => 0,
        },
        topic_type: match first.accept_message_types[..] {
            [only] => only.cast_unsigned(),
            _ => topic_type::MIXED,
        },
    })
}
