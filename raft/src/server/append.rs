//! Handles heartbeats and append streams, which arrive on a link or through gRPC.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{Stream, StreamExt};
use mq_protocol::cluster as wire;
use mq_protocol::cluster::raft_append_server::RaftAppend;
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::{Handlers, RpcResult, RpcStream, divergence, malformed, stopped};
use crate::clock::LeaderTimes;
use crate::config::NodeId;
use crate::endpoint::Endpoint;
use crate::network::local::Uuid;
use crate::network::{convert, link};
use crate::types::{AppendRequest, AppendResult};

/// Decodes a request and checks it against the local log.
async fn decode_append(endpoint: &Endpoint, request: wire::AppendRequest) -> Result<AppendRequest, Status> {
    let previous_head_crc = request.previous_head_crc;
    let request = convert::append_from_wire(request).map_err(malformed)?;
    divergence::check(endpoint, &request, previous_head_crc).await?;
    Ok(request)
}

fn append_response(endpoint: &Endpoint, to: NodeId, result: AppendResult) -> wire::AppendResponse {
    let (header, wall) = (endpoint.local.header(to), endpoint.clock.wall_now());
    wire::AppendResponse {
        // Leadership is not transferred to a witness, so its flag reports a shortage of space instead.
        unfit: if endpoint.is_witness {
            crate::witness::waiting_for_space(endpoint).is_some()
        } else {
            endpoint.is_ineligible()
        },
        ..convert::append_result_to_wire(result, header, wall)
    }
}

/// The times of each request that awaits Raft's response, in order. Bounded by Raft's read-ahead.
type PendingTimes = Arc<Mutex<VecDeque<LeaderTimes>>>;

/// The error that ended the request stream, to be reported on the response stream.
type InputError = Arc<Mutex<Option<Status>>>;

impl Handlers {
    /// Validates and decodes the requests of a stream. The first invalid one ends it.
    fn incoming(
        self,
        stream: link::Requests,
        first: wire::AppendRequest,
        input_error: InputError,
        pending_times: PendingTimes,
    ) -> impl Stream<Item = AppendRequest> + Send + 'static {
        futures::stream::unfold((stream, Some(first)), move |(mut stream, first)| {
            let (handlers, input_error, pending_times) =
                (self.clone(), input_error.clone(), pending_times.clone());
            async move {
                let request = match first {
                    Some(first) => first,
                    None => stream.next().await?.ok()?,
                };
                let converted = async {
                    let (endpoint, _) = handlers.group(request.header.as_ref(), Uuid::Equal)?;
                    let times = LeaderTimes { lease: request.lease_time, due: request.due_time };
                    let request = decode_append(&endpoint, request).await?;
                    if !request.entries.is_empty() {
                        endpoint.check_capacity()?;
                    }
                    Ok::<_, Status>((times, request))
                };
                match converted.await {
                    Ok((times, request)) => {
                        pending_times.lock().push_back(times);
                        Some((request, (stream, None)))
                    }
                    Err(status) => {
                        match status.code() {
                            // A full disk has been logged already, and the leader keeps retrying.
                            tonic::Code::Unavailable => tracing::debug!("append stream ended: {status}"),
                            _ => tracing::warn!("append stream ended: {status}"),
                        }
                        *input_error.lock() = Some(status);
                        None
                    }
                }
            }
        })
    }
}

#[tonic::async_trait]
impl RaftAppend for Handlers {
    type AppendStream = RpcStream<wire::AppendResponse>;

    async fn append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> RpcResult<Self::AppendStream> {
        // Send the response headers before reading the first request: the sender waits for them.
        Ok(Response::new(link::Service::append(self, request.into_inner().boxed())))
    }
}

impl link::Service for Handlers {
    async fn heartbeat(&self, request: wire::AppendRequest) -> Result<wire::AppendResponse, Status> {
        let (endpoint, from) = self.group(request.header.as_ref(), Uuid::Equal)?;
        let raft = endpoint.running().inspect_err(|_| {
            if let Some(vote) = request.vote.filter(|_| endpoint.local.address_of(from).is_none()) {
                endpoint.corruption.record_unknown_leader(vote.term);
            }
        })?;
        let times = LeaderTimes { lease: request.lease_time, due: request.due_time };
        let replicated = request.replicated.unwrap_or(0);
        let request = decode_append(&endpoint, request).await?;
        let result = raft.append_entries(request).await.map_err(stopped)?;
        if result.is_ok() {
            endpoint.replicated.store(replicated, Ordering::Release);
            endpoint.clock.observe_leader(times);
            // Raft responds without waiting for pending writes, but a leader whose quorum cannot write must lose its lease.
            if endpoint.disk_hung() {
                return Err(Status::unavailable("the disk of this member is hung"));
            }
        }
        endpoint.faults.wait_for_link(from).await;
        Ok(append_response(&endpoint, from, result))
    }

    fn append(&self, mut requests: link::Requests) -> link::Responses {
        let handlers = self.clone();
        let responses = async move {
            let Some(first) = requests.next().await.transpose()? else { return Ok(None) };
            let (endpoint, from) = handlers.group(first.header.as_ref(), Uuid::Equal)?;
            let raft = endpoint.running()?;
            let input_error = InputError::default();
            let pending_times = PendingTimes::default();
            let incoming = handlers.incoming(requests, first, input_error.clone(), pending_times.clone());
            // Boxed, because the plain type would seem to borrow `raft`.
            let results: Results<_> = Box::pin(raft.stream_append(incoming));
            Ok::<_, Status>(Some(outgoing(endpoint, from, results, input_error, pending_times)))
        };
        let responses = futures::stream::once(responses).flat_map(|opened| match opened {
            Ok(Some(responses)) => responses.left_stream(),
            Ok(None) => futures::stream::empty().left_stream().right_stream(),
            Err(status) => futures::stream::iter([Err(status)]).right_stream().right_stream(),
        });
        Box::pin(responses)
    }
}

type Results<E> = Pin<Box<dyn Stream<Item = Result<AppendResult, E>> + Send>>;

fn outgoing<E: std::fmt::Display + Send + 'static>(
    endpoint: Arc<Endpoint>,
    from: NodeId,
    results: Results<E>,
    input_error: InputError,
    pending_times: PendingTimes,
) -> impl Stream<Item = Result<wire::AppendResponse, Status>> + Send + 'static {
    futures::stream::unfold(Some(results), move |results| {
        let (endpoint, input_error, pending_times) =
            (endpoint.clone(), input_error.clone(), pending_times.clone());
        async move {
            let mut results = results?;
            let next = tokio::select! {
                next = results.next() => next,
                () = endpoint.closed() => return Some((Err(stopped("the group is closing")), None)),
            };
            match next {
                Some(Ok(result)) => {
                    // Trust the times only if Raft accepted the leader.
                    let times = pending_times.lock().pop_front();
                    if let (Ok(_), Some(times)) = (&result, times) {
                        endpoint.clock.observe_leader(times);
                    }
                    endpoint.faults.wait_for_link(from).await;
                    Some((Ok(append_response(&endpoint, from, result)), Some(results)))
                }
                Some(Err(fatal)) => Some((Err(stopped(fatal)), None)),
                None => input_error.lock().take().map(|status| (Err(status), None)),
            }
        }
    })
}
