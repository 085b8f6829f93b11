//! Route queries of RocketMQ 5 clients. The other methods of the messaging service belong to brokers and
//! return NOT_IMPLEMENTED in the response body, where clients expect it.

use std::net::IpAddr;
use std::sync::Arc;

use mq_protocol::cluster::TopicRouteGroup;
use mq_protocol::plan::READ;
use mq_protocol::v2::messaging_service_server::MessagingService;
use mq_protocol::{headers, names, topic_type, v2};
use tonic::{Request, Response, Status, Streaming};

use super::context::RequestContext;
use super::status;
use crate::error::NameError;
use crate::node::Node;
use crate::route_table::resource;

pub(crate) struct RouteApi {
    pub node: Arc<Node>,
}

/// A request extension: whether the brokers ignore the namespaces of clients.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct IgnoreNamespaces(pub bool);

type SingleResponse<T> = tokio_stream::Once<Result<T, Status>>;

fn single_response<T>(response: T) -> Response<SingleResponse<T>> {
    Response::new(tokio_stream::once(Ok(response)))
}

fn not_implemented() -> v2::Status {
    let message = "name servers only serve route queries; send this request to a broker".to_owned();
    v2::Status { code: v2::Code::NotImplemented as i32, message }
}

impl RouteApi {
    /// Returns a topic's queues and placement.
    fn route(
        &self,
        request: &Request<v2::QueryRouteRequest>,
    ) -> Result<(Vec<v2::MessageQueue>, Vec<String>), NameError> {
        RequestContext::from_metadata(request.metadata())?;
        let topic = request.get_ref().topic.as_ref();
        let topic = topic.ok_or_else(|| NameError::BadRequest("the request has no topic".to_owned()))?;
        // As on a broker, and as the guard assumes, the header applies to a topic without a namespace.
        let header =
            request.metadata().get(headers::NAMESPACE).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let topic = &match header.filter(|_| topic.resource_namespace.is_empty()) {
            Some(namespace) => v2::Resource { resource_namespace: namespace.into_owned(), ..topic.clone() },
            None => topic.clone(),
        };
        let is_ignored = request.extensions().get() == Some(&IgnoreNamespaces(true));
        let namespace = if is_ignored { "" } else { topic.resource_namespace.as_str() };
        names::namespace(namespace)?;
        names::topic(&topic.name)?;
        self.node.check_fresh()?;
        let route = self.node.state.read().table.route(namespace, &topic.name);
        let unknown = || NameError::UnknownTopic(resource(namespace, &topic.name));
        let mut groups = route.ok_or_else(unknown)?.groups;
        let placement = placement(&groups);
        adapt_to_clients(&mut groups, &placement);
        let queues: Vec<v2::MessageQueue> = groups.iter().flat_map(|group| queues_of(topic, group)).collect();
        if queues.is_empty() { Err(NameError::NoLeader) } else { Ok((queues, placement)) }
    }
}

/// Returns the broker groups over which message groups are spread, or nothing if the topic has no message groups.
fn placement(groups: &[TopicRouteGroup]) -> Vec<String> {
    if groups.iter().all(|group| group.placement.is_empty() && !topic_type::takes_fifo(group.message_type)) {
        return Vec::new();
    }
    mq_protocol::placement::effective(groups.iter().map(|group| (&*group.broker_group, &*group.placement)))
}

fn adapt_to_clients(groups: &mut [TopicRouteGroup], placement: &[String]) {
    let live = groups.iter().find(|group| !group.lost).map(|group| group.leader_client_address.clone());
    for group in groups {
        // Clients connect to every address in a route, and any broker serves any group.
        if let Some(address) = live.as_ref().filter(|_| group.lost && !group.leader_client_address.is_empty())
        {
            group.leader_client_address.clone_from(address);
        }
        // Clients that do not read the placement spread message groups over the writable copies.
        if group.message_type == v2::MessageType::Fifo as u32 && !placement.contains(&group.broker_group) {
            group.permission &= READ;
        }
    }
}

/// Returns a broker group's queues. Only its leader is listed, as broker id 0.
fn queues_of(topic: &v2::Resource, group: &TopicRouteGroup) -> Vec<v2::MessageQueue> {
    if group.leader_client_address.is_empty() {
        return Vec::new();
    }
    let endpoints = endpoints(&group.leader_client_address);
    let broker = v2::Broker { name: group.broker_group.clone(), id: 0, endpoints: Some(endpoints) };
    let writable = |id| id < mq_protocol::placement::writable_queues(group.write_queues, group.queues);
    let permission = |id| match group.permission & if writable(id) { 6 } else { READ } {
        6 => v2::Permission::ReadWrite,
        4 => v2::Permission::Read,
        2 => v2::Permission::Write,
        _ => v2::Permission::None,
    };
    // Clients cannot use an unspecified type.
    let queue = |id| v2::MessageQueue {
        topic: Some(topic.clone()),
        id: i32::try_from(id).unwrap_or(i32::MAX),
        permission: permission(id) as i32,
        broker: Some(broker.clone()),
        accept_message_types: topic_type::accepted(group.message_type).map(i32::from).collect(),
    };
    (0..group.queues).map(queue).collect()
}

/// Converts `host:port` to endpoints. Clients require the address scheme to be specified.
fn endpoints(address: &str) -> v2::Endpoints {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let scheme = match host.parse() {
        Ok(IpAddr::V4(_)) => v2::AddressScheme::IPv4,
        Ok(IpAddr::V6(_)) => v2::AddressScheme::IPv6,
        Err(_) => v2::AddressScheme::DomainName,
    };
    let address = v2::Address { host: host.to_owned(), port: port.parse().unwrap_or(0) };
    v2::Endpoints { scheme: scheme as i32, addresses: vec![address] }
}

/// Builds a NOT_IMPLEMENTED response of the given type.
macro_rules! unsupported {
    ($response:ident) => {{
        let mut response = v2::$response::default();
        response.status = Some(not_implemented());
        Ok(Response::new(response))
    }};
}

#[tonic::async_trait]
impl MessagingService for RouteApi {
    async fn query_route(
        &self,
        request: Request<v2::QueryRouteRequest>,
    ) -> Result<Response<v2::QueryRouteResponse>, Status> {
        let (status, (message_queues, placement)) = match self.route(&request) {
            Ok(route) => (status::ok(), route),
            Err(error) => (status::from_error(&error), Default::default()),
        };
        self.node.metrics.count_route_query(status.code);
        let mut response = Response::new(v2::QueryRouteResponse { status: Some(status), message_queues });
        if let (false, Ok(value)) = (placement.is_empty(), placement.join(",").parse()) {
            response.metadata_mut().insert(headers::PLACEMENT, value);
        }
        Ok(response)
    }

    type ReceiveMessageStream = SingleResponse<v2::ReceiveMessageResponse>;

    async fn receive_message(
        &self,
        _request: Request<v2::ReceiveMessageRequest>,
    ) -> Result<Response<Self::ReceiveMessageStream>, Status> {
        let content = v2::receive_message_response::Content::Status(not_implemented());
        Ok(single_response(v2::ReceiveMessageResponse { content: Some(content) }))
    }

    type PullMessageStream = SingleResponse<v2::PullMessageResponse>;

    async fn pull_message(
        &self,
        _request: Request<v2::PullMessageRequest>,
    ) -> Result<Response<Self::PullMessageStream>, Status> {
        let content = v2::pull_message_response::Content::Status(not_implemented());
        Ok(single_response(v2::PullMessageResponse { content: Some(content) }))
    }

    type TelemetryStream = SingleResponse<v2::TelemetryCommand>;

    async fn telemetry(
        &self,
        _request: Request<Streaming<v2::TelemetryCommand>>,
    ) -> Result<Response<Self::TelemetryStream>, Status> {
        Ok(single_response(v2::TelemetryCommand { status: Some(not_implemented()), ..Default::default() }))
    }

    async fn heartbeat(
        &self,
        _request: Request<v2::HeartbeatRequest>,
    ) -> Result<Response<v2::HeartbeatResponse>, Status> {
        unsupported!(HeartbeatResponse)
    }

    async fn send_message(
        &self,
        _request: Request<v2::SendMessageRequest>,
    ) -> Result<Response<v2::SendMessageResponse>, Status> {
        unsupported!(SendMessageResponse)
    }

    async fn query_assignment(
        &self,
        _request: Request<v2::QueryAssignmentRequest>,
    ) -> Result<Response<v2::QueryAssignmentResponse>, Status> {
        unsupported!(QueryAssignmentResponse)
    }

    async fn ack_message(
        &self,
        _request: Request<v2::AckMessageRequest>,
    ) -> Result<Response<v2::AckMessageResponse>, Status> {
        unsupported!(AckMessageResponse)
    }

    async fn forward_message_to_dead_letter_queue(
        &self,
        _request: Request<v2::ForwardMessageToDeadLetterQueueRequest>,
    ) -> Result<Response<v2::ForwardMessageToDeadLetterQueueResponse>, Status> {
        unsupported!(ForwardMessageToDeadLetterQueueResponse)
    }

    async fn update_offset(
        &self,
        _request: Request<v2::UpdateOffsetRequest>,
    ) -> Result<Response<v2::UpdateOffsetResponse>, Status> {
        unsupported!(UpdateOffsetResponse)
    }

    async fn get_offset(
        &self,
        _request: Request<v2::GetOffsetRequest>,
    ) -> Result<Response<v2::GetOffsetResponse>, Status> {
        unsupported!(GetOffsetResponse)
    }

    async fn query_offset(
        &self,
        _request: Request<v2::QueryOffsetRequest>,
    ) -> Result<Response<v2::QueryOffsetResponse>, Status> {
        unsupported!(QueryOffsetResponse)
    }

    async fn end_transaction(
        &self,
        _request: Request<v2::EndTransactionRequest>,
    ) -> Result<Response<v2::EndTransactionResponse>, Status> {
        unsupported!(EndTransactionResponse)
    }

    async fn notify_client_termination(
        &self,
        _request: Request<v2::NotifyClientTerminationRequest>,
    ) -> Result<Response<v2::NotifyClientTerminationResponse>, Status> {
        unsupported!(NotifyClientTerminationResponse)
    }

    async fn change_invisible_duration(
        &self,
        _request: Request<v2::ChangeInvisibleDurationRequest>,
    ) -> Result<Response<v2::ChangeInvisibleDurationResponse>, Status> {
        unsupported!(ChangeInvisibleDurationResponse)
    }

    async fn recall_message(
        &self,
        _request: Request<v2::RecallMessageRequest>,
    ) -> Result<Response<v2::RecallMessageResponse>, Status> {
        unsupported!(RecallMessageResponse)
    }

    async fn sync_lite_subscription(
        &self,
        _request: Request<v2::SyncLiteSubscriptionRequest>,
    ) -> Result<Response<v2::SyncLiteSubscriptionResponse>, Status> {
        unsupported!(SyncLiteSubscriptionResponse)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(address: &str) -> TopicRouteGroup {
        TopicRouteGroup {
            broker_group: "broker-a".into(),
            leader_client_address: address.into(),
            queues: 3,
            permission: 6,
            message_type: 0,
            ..TopicRouteGroup::default()
        }
    }

    #[test]
    fn queues_have_what_clients_need() {
        let topic = v2::Resource { resource_namespace: "ns".into(), name: "t".into() };
        let queues = queues_of(&topic, &group("10.0.0.1:8081"));
        assert_eq!(queues.iter().map(|queue| queue.id).collect::<Vec<_>>(), [0, 1, 2]);
        for queue in queues {
            assert_eq!(queue.topic.as_ref(), Some(&topic), "the requested resource is echoed");
            assert_eq!(queue.permission, v2::Permission::ReadWrite as i32);
            assert_eq!(queue.accept_message_types, [v2::MessageType::Normal as i32], "never unspecified");
            let broker = queue.broker.expect("a broker");
            assert_eq!((broker.id, broker.name.as_str()), (0, "broker-a"));
            assert_eq!(broker.endpoints.expect("endpoints").addresses.len(), 1, "exactly one address");
        }
        assert!(queues_of(&topic, &group("")).is_empty(), "no address, no queue");
    }

    #[test]
    fn only_write_queues_inside_the_placement_are_writable() {
        let fifo = |name: &str, address| TopicRouteGroup {
            broker_group: name.into(),
            message_type: v2::MessageType::Fifo as u32,
            write_queues: 2,
            ..group(address)
        };
        let mut groups = [TopicRouteGroup { lost: true, ..fifo("a", "dead:1") }, fifo("b", "live:1")];
        assert_eq!(
            (placement(&groups), placement(&[group("live:1")])),
            (vec!["a".into(), "b".into()], vec![])
        );
        groups[1].placement = vec!["a".into()];
        let placement = placement(&groups);
        adapt_to_clients(&mut groups, &placement);
        assert_eq!(groups[0].leader_client_address, "live:1");
        let queues = groups.iter().flat_map(|group| queues_of(&v2::Resource::default(), group));
        let writable: Vec<_> = queues.map(|queue| queue.permission() == v2::Permission::ReadWrite).collect();
        assert_eq!(writable, [true, true, false, false, false, false]);
    }

    #[test]
    fn endpoints_specify_their_scheme() {
        for (address, scheme, host) in [
            ("10.0.0.1:8081", v2::AddressScheme::IPv4, "10.0.0.1"),
            ("b1.example.net:8081", v2::AddressScheme::DomainName, "b1.example.net"),
            ("[::1]:8081", v2::AddressScheme::IPv6, "::1"),
        ] {
            let parsed = endpoints(address);
            assert_eq!(parsed.scheme, scheme as i32);
            assert_eq!(parsed.addresses, [v2::Address { host: host.into(), port: 8081 }]);
        }
    }
}
