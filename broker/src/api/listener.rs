//! Serves the broker's gRPC services on a port.

use mq_node::listener::Limits;
pub use mq_node::listener::{Bound, Listener};
use mq_node::tls::Security;
use tonic::codegen::Service as _;
use tonic::service::Routes;

use super::fields::Counted;

/// Serves `routes`, limiting the number of protobuf fields in each request before it is decoded.
pub(crate) fn serve(bound: Bound, routes: Routes, connections_max: u32, security: Security) -> Listener {
    let (limits, routes) = (Limits::new(bound.port(), connections_max), routes.prepare());
    bound.serve_with(limits, security, move |request: http::Request<_>| {
        let (head, body) = request.into_parts();
        let body = Counted::new(head.uri.path(), body);
        routes.clone().call(http::Request::from_parts(head, body))
    })
}
