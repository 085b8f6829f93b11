//! Network protocols. A front end decodes a request, calls the service and encodes the result.

mod admin;
mod client_admin;
pub(crate) mod console;
mod context;
mod fields;
mod forwarded;
mod group_ids;
pub(crate) mod grpc;
mod multiplexed;
mod pending;
pub(crate) mod remoting;
mod settings;

use std::sync::Arc;

use mq_auth::grpc::GuardedRoutes;
use mq_node::listener::{Bound, Limits, Listener};
use mq_node::tls::Security;
use mq_protocol::cluster::broker_admin_server::BrokerAdminServer;
use mq_protocol::cluster::client_admin_server::ClientAdminServer;
use mq_protocol::cluster::clock_admin_server::ClockAdminServer;
use mq_protocol::cluster::handover_admin_server::HandoverAdminServer;
use mq_protocol::cluster::message_admin_server::MessageAdminServer;
use mq_protocol::cluster::placement_admin_server::PlacementAdminServer;
use mq_protocol::cluster::queue_sharing_server::QueueSharingServer;
use mq_protocol::cluster::settings_admin_server::SettingsAdminServer;
use mq_protocol::cluster::subscription_admin_server::SubscriptionAdminServer;
use mq_protocol::forward::forwarding_server::{self, ForwardingServer};
use mq_protocol::forward::multiplexing_server::{self, MultiplexingServer};
use mq_protocol::v2::messaging_service_server::MessagingServiceServer;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use self::admin::AdminFrontend;
use self::fields::FieldLimitedBody;
use self::forwarded::ForwardedFrontend;
use self::group_ids::WithGroupIds;
use self::grpc::GrpcFrontend;
use self::multiplexed::MultiplexedFrontend;
use self::remoting::RemotingFrontend;
use crate::service::AdminService;
use crate::service::data::FAMILIES;
use crate::service::wire::{MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX};

/// Returns the gRPC services of the client port and of the API port. `mq-raft` serves backups and membership itself.
pub(crate) fn routes(
    admin: &Arc<AdminService>,
    remoting: Arc<RemotingFrontend>,
    find_group: mq_raft::FindGroup,
) -> (GuardedRoutes, GuardedRoutes) {
    macro_rules! limited {
        ($server:expr) => {
            $server.max_decoding_message_size(REQUEST_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
        };
    }
    let service = Arc::clone(&admin.broker);
    let grpc = Arc::new(GrpcFrontend::from(Arc::clone(&service)));
    let pending = Arc::clone(&grpc.pending);
    let sharing = limited!(QueueSharingServer::from_arc(Arc::clone(&grpc)));
    let messaging = limited!(MessagingServiceServer::from_arc(grpc));
    let messaging = WithGroupIds { inner: messaging, service: Arc::clone(&service) };
    let backup = mq_raft::backup::service(Arc::clone(&find_group), FAMILIES);
    let members = mq_raft::member_admin(find_group);
    let forwarded = Arc::new(ForwardedFrontend { service, pending, remoting });
    // Brokers of release 0.1 forward RocketMQ 5 requests to the API port.
    let api = Routes::new(messaging.clone())
        .add_service(limited!(ForwardingServer::from_arc(Arc::clone(&forwarded))))
        .add_service(limited!(MultiplexingServer::new(MultiplexedFrontend(forwarded))))
        .add_service(limited!(ClientAdminServer::new(AdminFrontend(Arc::clone(admin)))))
        .add_service(limited!(BrokerAdminServer::new(AdminFrontend(Arc::clone(admin)))))
        .add_service(limited!(PlacementAdminServer::new(AdminFrontend(Arc::clone(admin)))))
        .add_service(limited!(ClockAdminServer::new(AdminFrontend(Arc::clone(admin)))))
        .add_service(limited!(SubscriptionAdminServer::new(AdminFrontend(Arc::clone(admin)))))
        .add_service(limited!(HandoverAdminServer::new(AdminFrontend(Arc::clone(admin)))))
        .add_service(limited!(MessageAdminServer::new(AdminFrontend(Arc::clone(admin)))))
        .add_service(limited!(SettingsAdminServer::new(AdminFrontend(Arc::clone(admin)))))
        .add_service(sharing.clone())
        .add_service(backup)
        .add_service(members);
    let guarded = |routes| {
        GuardedRoutes::new(routes, Arc::clone(&admin.broker.guard), REQUEST_BYTES_MAX)
            .ignore_namespaces(admin.broker.config.ignore_namespaces)
    };
    (guarded(Routes::new(messaging).add_service(sharing)), guarded(api))
}

/// Serves `routes`, limiting the number of protobuf fields in each request before it is decoded. Requests wait for
/// `started`, except those of other brokers, which must reach this node's remoting clients meanwhile.
pub(crate) fn serve(
    bound: Bound,
    routes: GuardedRoutes,
    connections_max: u32,
    security: Security,
    started: CancellationToken,
) -> Listener {
    let limits = Limits::new(bound.port(), connections_max);
    bound.serve_with(limits, security, move |request: http::Request<_>| {
        let (head, body) = request.into_parts();
        let body = tonic::body::Body::new(FieldLimitedBody::new(head.uri.path(), body));
        let service = head.uri.path().split('/').nth(1).unwrap_or_default();
        let is_forwarded =
            [forwarding_server::SERVICE_NAME, multiplexing_server::SERVICE_NAME].contains(&service);
        let (routes, started) =
            (routes.clone(), (!is_forwarded && !started.is_cancelled()).then(|| started.clone()));
        async move {
            if let Some(started) = started {
                started.cancelled().await;
            }
            routes.call(http::Request::from_parts(head, body)).await
        }
    })
}
