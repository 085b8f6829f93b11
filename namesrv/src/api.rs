//! The name server's API: the registry, the key-value store and RocketMQ's route queries over gRPC and remoting.

mod acl;
pub mod context;
mod kv;
mod kv_watch;
mod registry;
mod registry_admin;
mod remoting;
mod report;
mod response;
mod rocketmq;
mod settings;
mod status;

use std::sync::Arc;
use std::time::Duration;

use mq_auth::grpc::GuardedRoutes;
use mq_node::listener::{Bound, Limits, Listener, Remoting};
use mq_protocol::cluster::acl_admin_server::AclAdminServer;
use mq_protocol::cluster::acl_sync_server::AclSyncServer;
use mq_protocol::cluster::kv_server::KvServer;
use mq_protocol::cluster::registry_admin_server::RegistryAdminServer;
use mq_protocol::cluster::registry_server::RegistryServer;
use mq_protocol::cluster::settings_admin_server::SettingsAdminServer;
use mq_protocol::headers::{self, parse_timeout};
use mq_protocol::v2::messaging_service_server::MessagingServiceServer;
use tokio::sync::Semaphore;
use tonic::codegen::http;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use self::remoting::RemotingApi;
use crate::config::Config;
use crate::node::Node;

/// Maximum request size, which fits one part of a full report.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a RocketMQ 5 request that the guard decodes. Only route queries are served.
const ROUTE_QUERY_BYTES_MAX: usize = 64 << 10;

/// Returns the semaphore that limits concurrent key-value watches.
pub(crate) fn watchers() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(kv_watch::WATCHERS_MAX))
}

/// Serves the API on `bound`. A request that outlives its `grpc-timeout` is cancelled.
pub(crate) fn serve(bound: Bound, node: &Arc<Node>, config: &Config, connections_max: u32) -> Listener {
    let limits = Limits {
        queue_excess: true,
        streams: 1_024,
        window_bytes: 1 << 20,
        header_bytes: 16 << 10,
        drain_timeout: Duration::from_secs(2),
        ..Limits::new(bound.port(), connections_max)
    };
    let guarded = |bytes_max| GuardedRoutes::new(routes(node, config), node.guard.clone(), bytes_max);
    let (own, rocketmq) = (guarded(REQUEST_BYTES_MAX), guarded(ROUTE_QUERY_BYTES_MAX));
    let handler = RemotingApi::new(node.clone(), config, bound.address().port()).into_handler();
    let permits = Arc::new(Semaphore::new(connections_max as usize));
    let bound = bound.with_remoting(Remoting::new(node.tls.clients().clone(), permits, handler));
    let (security, node) = (node.tls.api(), node.clone());
    bound.serve_with(limits, security, move |mut request: http::Request<_>| {
        let timeout =
            request.headers().get(headers::TIMEOUT).and_then(|value| parse_timeout(value.to_str().ok()?));
        let routes = if request.uri().path().starts_with("/apache.") {
            // It is read once, because the guard and the handler must agree.
            let ignored = remoting::ignores_namespaces(&node);
            request.extensions_mut().insert(rocketmq::IgnoreNamespaces(ignored));
            rocketmq.clone().ignore_namespaces(ignored)
        } else {
            own.clone()
        };
        let response = routes.call(request.map(tonic::body::Body::new));
        async move {
            let response = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), response).await;
            response.unwrap_or_else(|_| Ok(tonic::Status::cancelled("Timeout expired").into_http()))
        }
    })
}

fn routes(node: &Arc<Node>, config: &Config) -> Routes {
    let registry = RegistryServer::new(registry::RegistryApi { node: node.clone() });
    let messaging = MessagingServiceServer::new(rocketmq::RouteApi { node: node.clone() });
    let kv = KvServer::new(kv::KvApi { node: node.clone() });
    let (group, witnesses) = (node.raft.clone(), node.witnesses.clone());
    let find = move |name: &str| {
        if name.is_empty() || name == group.name() { Some(group.clone()) } else { witnesses.named(name) }
    };
    let backup = mq_raft::backup::service(Arc::new(find.clone()), crate::state_machine::FAMILIES);
    let members = mq_raft::member_admin(Arc::new(find));
    Routes::new(registry.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(kv.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(
            AclAdminServer::new(acl::AclApi { node: node.clone() })
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        .add_service(AclSyncServer::new(acl::AclApi { node: node.clone() }))
        .add_service(members)
        .add_service(InterceptedService::new(backup, acl::protect_secrets(node.clone())))
        .add_service(SettingsAdminServer::new(settings::SettingsApi::new(config)))
        .add_service(RegistryAdminServer::new(registry::RegistryApi { node: node.clone() }))
        .add_service(messaging.max_decoding_message_size(REQUEST_BYTES_MAX))
}
