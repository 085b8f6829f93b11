//! Serves the `Multiplex` RPC, on which another broker sends many requests of the `Forward` RPC.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use mq_protocol::forward::forward_request::Operation;
use mq_protocol::forward::multiplexing_server::Multiplexing;
use mq_protocol::forward::{ForwardRequest, ForwardResponse, Header, MultiplexRequest, MultiplexResponse};
use rustc_hash::FxHashMap;
use tokio::task::{AbortHandle, JoinSet};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::context;
use super::forwarded::ForwardedFrontend;
use crate::model::{BrokerError, Error, InvalidRequest, Result};

/// Reading pauses while a stream has this many requests in progress. It equals the limit on a connection's RPCs.
const REQUESTS_MAX: usize = 1 << 20;

pub(super) struct MultiplexedFrontend(pub Arc<ForwardedFrontend>);

#[tonic::async_trait]
impl Multiplexing for MultiplexedFrontend {
    type MultiplexStream = BoxStream<'static, Result<MultiplexResponse, Status>>;

    async fn multiplex(
        &self,
        request: Request<Streaming<MultiplexRequest>>,
    ) -> Result<Response<Self::MultiplexStream>, Status> {
        let (_, extensions, requests) = request.into_parts();
        let (frontend, origin) =
            (Arc::clone(&self.0), Request::from_parts(MetadataMap::new(), extensions, ()));
        let served =
            Served { frontend, origin, requests, running: JoinSet::new(), cancellable: FxHashMap::default() };
        let next = |mut served: Served| async { Some((Ok(served.next().await?), served)) };
        Ok(Response::new(Box::pin(stream::unfold(served, next))))
    }
}

/// One stream. Dropping it cancels its requests.
struct Served {
    frontend: Arc<ForwardedFrontend>,
    /// The stream's own extensions, and the metadata of the latest request.
    origin: Request<()>,
    requests: Streaming<MultiplexRequest>,
    running: JoinSet<MultiplexResponse>,
    cancellable: FxHashMap<u64, AbortHandle>,
}

impl Served {
    /// Starts requests until one ends. Returns `None` if the caller is gone, or the node is stopping and none is left.
    async fn next(&mut self) -> Option<MultiplexResponse> {
        let stopping = self.frontend.service.tasks.token();
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.running.join_next() => if let Ok(response) = ended {
                    self.cancellable.remove(&response.id);
                    return Some(response);
                },
                () = stopping.cancelled(), if self.running.is_empty() => return None,
                message = self.requests.message(), if self.running.len() < REQUESTS_MAX => {
                    let MultiplexRequest { id, headers, request } = message.ok()??;
                    let started = match request {
                        None => {
                            self.cancellable.remove(&id).inspect(AbortHandle::abort);
                            continue;
                        }
                        Some(_) if stopping.is_cancelled() => Err(BrokerError::Stopped.into()),
                        Some(request) => self.start(id, headers, request),
                    };
                    if let Err(error) = started {
                        return Some(respond(id, Err(error)));
                    }
                }
            }
        }
    }

    fn start(&mut self, id: u64, headers: Vec<Header>, request: ForwardRequest) -> Result<()> {
        let parse = |Header { name, value }| {
            Some((name.parse::<http::HeaderName>().ok()?, http::HeaderValue::from_maybe_shared(value).ok()?))
        };
        *self.origin.metadata_mut() =
            MetadataMap::from_headers(headers.into_iter().filter_map(parse).collect());
        let (cx, frontend) = (context::parse(&self.origin)?, Arc::clone(&self.frontend));
        let unknown = || InvalidRequest::BadRequest("the request cannot be multiplexed".into());
        // Their responses would escape the limit on unread bytes.
        let delivers = |operation: &Operation| matches!(operation, Operation::Pop(_) | Operation::Pull(_));
        let operation = request.operation.filter(|operation| !delivers(operation)).ok_or_else(unknown)?;
        let task = self.running.spawn(async move { respond(id, frontend.execute(&cx, operation).await) });
        self.cancellable.insert(id, task);
        Ok(())
    }
}

fn respond(id: u64, result: Result<ForwardResponse>) -> MultiplexResponse {
    let failed = |error: Error| ForwardResponse { failure: Some(error.into()), ..ForwardResponse::default() };
    MultiplexResponse { id, response: result.unwrap_or_else(failed) }
}
