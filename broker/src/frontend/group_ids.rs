//! Adds the UUIDs of this node's broker groups to route responses. By them a client tells whether an advertised address
//! leads to the same cluster as the address that it was given.

use std::sync::Arc;
use std::task::{Context, Poll};

use mq_protocol::headers::GROUP_IDS;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

use crate::service::BrokerService;

/// Wraps the messaging service.
#[derive(Clone)]
pub(super) struct WithGroupIds<S> {
    pub inner: S,
    pub service: Arc<BrokerService>,
}

impl<S: NamedService> NamedService for WithGroupIds<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, Q, B: 'static, E: 'static> Service<http::Request<Q>> for WithGroupIds<S>
where
    S: Service<
            http::Request<Q>,
            Response = http::Response<B>,
            Error = E,
            Future = BoxFuture<http::Response<B>, E>,
        >,
{
    type Response = S::Response;
    type Error = E;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), E>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Q>) -> Self::Future {
        let ids = request.uri().path().ends_with("/QueryRoute").then(|| header(&self.service)).flatten();
        let response = self.inner.call(request);
        let Some(ids) = ids else { return response };
        Box::pin(async move {
            let mut response = response.await?;
            response.headers_mut().insert(GROUP_IDS, ids);
            Ok(response)
        })
    }
}

fn header(service: &BrokerService) -> Option<http::HeaderValue> {
    let ids: Vec<_> = service.group_ids().map(|(name, uuid)| format!("{name}={uuid}")).collect();
    ids.join(",").try_into().ok()
}
