//! The client for one member: openraft's network interface, plus identity checks, clocks and flow control.
#![expect(clippy::result_large_err, reason = "the error type is openraft's")]

mod commit_pacing;
mod in_flight;
mod revocable;

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use mq_protocol::cluster as wire;
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{SnapshotResponse, TransferLeaderRequest};
use openraft::type_config::alias::SnapshotOf;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Code, Status};

use self::commit_pacing::pace_commits;
use self::in_flight::InFlight;
use self::revocable::revocable;
use crate::config::{NodeId, Role};
use crate::election::accepted_loss;
use crate::endpoint::Endpoint;
use crate::error::Malformed;
use crate::network::local::Uuid;
use crate::network::peers::Peer;
use crate::network::{convert, link};
use crate::snapshot::pin::Pinned;
use crate::snapshot::send::{Receiver, send_snapshot, skip_ahead};
use crate::types::{AppendRequest, AppendResult, Node, TypeConfig, VoteRequest, VoteResponse, entry_id};

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Creates clients; openraft requests one per purpose.
#[derive(Clone)]
pub(crate) struct Network {
    pub endpoint: Arc<Endpoint>,
}

/// A client for one member and purpose. Cheap, because connections are shared.
pub(crate) struct MemberClient {
    endpoint: Arc<Endpoint>,
    target: NodeId,
    address: String,
    to_witness: bool,
    purpose: Purpose,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Entries: a long-lived stream on the append connection.
    Replication,
    /// Single requests on a connection without entries.
    Heartbeat,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = MemberClient;

    async fn new_client(&mut self, target: NodeId, node: &Node) -> MemberClient {
        MemberClient::new(&self.endpoint, target, node, Purpose::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Node) -> MemberClient {
        MemberClient::new(&self.endpoint, target, node, Purpose::Heartbeat)
    }
}

fn unreachable(text: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(text))
}

fn network_error(text: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(text))
}

/// Maps a status to an RPC error. `Unreachable` makes openraft back off from a member that is down or has
/// another identity.
fn from_status(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition | Code::NotFound | Code::Unimplemented => {
            unreachable(status)
        }
        _ => network_error(status),
    }
}

/// Returns whether a request was rejected because it is meant for another process. Every release names the field so.
fn is_from_wrong_node(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition
        && [": node id is ", ": cluster is "].iter().any(|field| status.message().contains(field))
}

fn encode_append(
    endpoint: &Endpoint,
    target: NodeId,
    request: AppendRequest,
) -> Result<wire::AppendRequest, Malformed> {
    let previous_head_crc = request.prev_log_id.and_then(|id| endpoint.cached_head_crc(entry_id(&id)));
    let request =
        convert::append_to_wire(request, endpoint.local.header(target), endpoint.clock.times_to_send())?;
    Ok(wire::AppendRequest { previous_head_crc, ..request })
}

impl MemberClient {
    fn new(endpoint: &Arc<Endpoint>, target: NodeId, node: &Node, purpose: Purpose) -> Self {
        let (address, to_witness) = (node.raft_address.clone(), node.role == Role::Witness);
        Self { endpoint: endpoint.clone(), target, address, to_witness, purpose }
    }

    fn peer(&self) -> RpcResult<Arc<Peer>> {
        self.endpoint.peers.get(&self.address).map_err(unreachable)
    }

    fn discard_if_wrong(&self, status: &Status) {
        if is_from_wrong_node(status)
            && let Ok(peer) = self.peer()
        {
            self.endpoint.peers.discard(&peer);
        }
    }

    fn receiver(&self) -> Receiver {
        let peer = self.peer().map_err(|error| error.to_string());
        Receiver { id: self.target, peer, is_witness: self.to_witness }
    }

    /// Sends a request with a timeout and verifies the identity in the response.
    async fn send_request<T>(
        &self,
        timeout: Duration,
        rpc: impl Future<Output = Result<tonic::Response<T>, Status>>,
        header: impl Fn(&T) -> Option<&wire::RaftHeader>,
    ) -> RpcResult<T> {
        if self.endpoint.is_closed() {
            return Err(unreachable("this node left the network of the group"));
        }
        let sent = async {
            self.endpoint.faults.wait_for_link(self.target).await;
            rpc.await
        };
        let response = tokio::time::timeout(timeout, sent)
            .await
            .map_err(|_| network_error(format!("node {}: no response within {timeout:?}", self.target)))?
            .inspect_err(|status| self.discard_if_wrong(status))
            .map_err(|status| from_status(&status))?
            .into_inner();
        self.endpoint.local.check_response(header(&response), self.target, Uuid::Equal).map_err(
            |mismatch| {
                self.endpoint.local.log_rejection(&mismatch);
                unreachable(mismatch)
            },
        )?;
        Ok(response)
    }

    /// Records the wall clock and the leader eligibility that a response carries.
    fn observe(&self, response: &wire::AppendResponse) {
        self.endpoint.clock.observe_wall(self.target, response.wall_time);
        let mut ineligible = self.endpoint.ineligible.lock();
        if response.unfit {
            ineligible.insert(self.target);
        } else {
            ineligible.remove(&self.target);
        }
    }

    fn header(&self) -> wire::RaftHeader {
        self.endpoint.local.header(self.target)
    }

    async fn request_vote(
        &self,
        request: &VoteRequest,
        option: &RPCOption,
        pre_vote: bool,
    ) -> RpcResult<VoteResponse> {
        let mut control = self.peer()?.control();
        let request = wire::VoteRequest {
            accepted_loss_term: self.endpoint.accepted_loss.term(),
            ..convert::vote_request_to_wire(request, self.header())
        };
        let rpc = async {
            if pre_vote {
                control.request_pre_vote(request).await
            } else {
                control.request_vote(request).await
            }
        };
        let response = self.send_request(option.hard_ttl(), rpc, |response| response.header.as_ref()).await?;
        accepted_loss::record(&self.endpoint, response.accepted_loss_term).await.map_err(network_error)?;
        let lease = response.lease_time;
        let response = convert::vote_response_from_wire(response).map_err(network_error)?;
        self.endpoint.clock.observe_voter(lease, response.last_log_id.as_ref().map(entry_id));
        Ok(response)
    }
}

impl RaftNetworkV2<TypeConfig> for MemberClient {
    type SnapshotData = Pinned;

    async fn append_entries(&mut self, rpc: AppendRequest, option: RPCOption) -> RpcResult<AppendResult> {
        let peer = self.peer()?;
        let mut request = encode_append(&self.endpoint, self.target, rpc).map_err(network_error)?;
        if self.to_witness {
            request.replicated = self.endpoint.replicated_index();
        }
        let rpc = async {
            match peer.heartbeat_link() {
                Some(link) => link.heartbeat(&request).await.map(tonic::Response::new),
                None => Box::pin(peer.control().heartbeat(request)).await,
            }
        };
        let response = self.send_request(option.hard_ttl(), rpc, |response| response.header.as_ref()).await?;
        self.observe(&response);
        convert::append_result_from_wire(response).map_err(network_error)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult>>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        match self.purpose {
            Purpose::Heartbeat => stream_append_sequential(self, input, option),
            Purpose::Replication => Box::pin(self.open_stream(input)),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest, option: RPCOption) -> RpcResult<VoteResponse> {
        self.request_vote(&rpc, &option, false).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, option: RPCOption) -> RpcResult<VoteResponse> {
        self.request_vote(&rpc, &option, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: crate::types::Vote,
        snapshot: SnapshotOf<TypeConfig, Pinned>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        send_snapshot(&self.endpoint, self.receiver(), vote, snapshot.snapshot, cancel).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<convert::TransferOutcome> {
        let mut control = self.peer()?.control();
        let request = convert::transfer_to_wire(&request, self.header());
        let response = self
            .send_request(option.hard_ttl(), control.transfer_leader(request), |response| {
                response.header.as_ref()
            })
            .await?;
        convert::transfer_outcome_from_wire(response).map_err(network_error)
    }
}

impl MemberClient {
    /// Opens the replication stream, which keeps a window of unacknowledged requests. openraft reads the log
    /// when the stream is polled, so a full window makes the next request larger.
    async fn open_stream<'s, S>(&'s self, mut input: S) -> RpcResult<BoxStream<'s, RpcResult<AppendResult>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let Some(first) = input.next().await else { return Ok(Box::pin(futures::stream::empty())) };
        if self.endpoint.is_closed() {
            return Err(unreachable("this node left the network of the group"));
        }
        if self.to_witness {
            skip_ahead(&self.endpoint, self.receiver(), first.vote).await;
        }
        let input =
            Box::pin(pace_commits(futures::stream::iter([first]).chain(input), commit_pacing::INTERVAL));
        let stall = self.endpoint.append_stall;
        let peer = self.peer()?;
        let link = peer.append_link();
        let window = Arc::new(Semaphore::new(self.endpoint.append_window));
        let in_flight =
            Arc::new(InFlight::new(self.endpoint.in_flight_to(self.target), peer.unacknowledged.clone()));
        let without_link = link.is_none().then(|| peer.clone());
        // The connection's task polls the requests, and may be blocked. They must be dropped with the responses, because a
        // pending read holds openraft's log reader.
        let (outgoing, guard) =
            revocable(self.outgoing(input, window.clone(), in_flight.clone(), without_link).boxed());
        let opened = async {
            self.endpoint.faults.wait_for_link(self.target).await;
            Ok(match link {
                Some(link) => link.append(outgoing)?.boxed(),
                None => peer.append().append(outgoing).await?.into_inner().boxed(),
            })
        };
        let responses = tokio::time::timeout(stall, opened)
            .await
            .map_err(|_| network_error(format!("node {}: no stream within {stall:?}", self.target)))?
            .inspect_err(|status| self.discard_if_wrong(status))
            .map_err(|status| from_status(&status))?;
        let incoming = futures::stream::unfold(Some((responses, Instant::now())), move |state| {
            let _owned_by_responses = &guard;
            let (window, in_flight) = (window.clone(), in_flight.clone());
            async move {
                let (mut responses, last_ack) = state?;
                match self.next_response(&mut responses, &in_flight, last_ack, stall).await {
                    Ok(None) => None,
                    Ok(Some(result)) => {
                        in_flight.acknowledge();
                        window.add_permits(1);
                        // A rejection ends the stream; openraft opens a new one.
                        let state = result.is_ok().then(|| (responses, Instant::now()));
                        Some((Ok(result), state))
                    }
                    Err(error) => Some((Err(error), None)),
                }
            }
        });
        let incoming: BoxStream<'s, _> = Box::pin(incoming);
        Ok(incoming)
    }

    /// Returns the encoded requests. A stream to the peer `without_link` ends once that has one, so that the next uses it.
    fn outgoing<S>(
        &self,
        input: S,
        window: Arc<Semaphore>,
        in_flight: Arc<InFlight>,
        without_link: Option<Arc<Peer>>,
    ) -> impl Stream<Item = wire::AppendRequest> + Send + 'static
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let (endpoint, target) = (self.endpoint.clone(), self.target);
        futures::stream::unfold(Some(input), move |input| {
            let (endpoint, window, in_flight) = (endpoint.clone(), window.clone(), in_flight.clone());
            let without_link = without_link.clone();
            async move {
                let mut input = input?;
                window.acquire().await.ok()?.forget();
                let request = input.next().await?;
                if endpoint.is_closed() {
                    return None;
                }
                let is_last = without_link.is_some_and(|peer| peer.append_link().is_some());
                let input = (!is_last).then_some(input);
                endpoint.faults.wait_for_link(target).await;
                let request = match encode_append(&endpoint, target, request) {
                    Ok(request) => request,
                    Err(error) => {
                        tracing::error!("append to node {target}: {error}");
                        return None;
                    }
                };
                in_flight.send(request.encoded_len() as u64, endpoint.follower_bytes).await;
                Some((request, input))
            }
        })
    }

    /// Returns the next response. Fails if an in-flight request is not acknowledged in time.
    async fn next_response(
        &self,
        responses: &mut link::Responses,
        in_flight: &InFlight,
        last_ack: Instant,
        stall: Duration,
    ) -> RpcResult<Option<AppendResult>> {
        let response = loop {
            let deadline = in_flight.oldest().map(|(sent, transfer)| sent.max(last_ack) + stall + transfer);
            let expired = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => in_flight.added.notified().await,
                }
            };
            tokio::select! {
                response = responses.next() => break response.transpose(),
                () = expired => if deadline.is_some() {
                    return Err(network_error(format!("node {}: no acknowledgement for {stall:?}", self.target)));
                },
            }
        };
        let response = response.inspect_err(|status| self.discard_if_wrong(status));
        let Some(response) = response.map_err(|status| from_status(&status))? else { return Ok(None) };
        self.endpoint
            .local
            .check_response(response.header.as_ref(), self.target, Uuid::Equal)
            .map_err(unreachable)?;
        self.observe(&response);
        convert::append_result_from_wire(response).map(Some).map_err(network_error)
    }
}

#[cfg(test)]
mod tests;
