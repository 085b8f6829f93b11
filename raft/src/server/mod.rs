//! The Raft port: one listener per process for all groups. Handlers verify the sender, decode the request and dispatch it.

mod append;
pub(crate) mod connections;
mod divergence;
pub(crate) mod transport;

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use mq_protocol::cluster as wire;
use mq_protocol::cluster::raft_bulk_server::RaftBulk;
use mq_protocol::cluster::raft_control_server::RaftControl;
use mq_store::LogOffset;
use mq_store::seeded::{self, Bug};
use tonic::{Request, Response, Status};

use self::transport::Groups;
use crate::config::NodeId;
use crate::context::Owner;
use crate::election::accepted_loss;
use crate::election::fast_failover;
use crate::endpoint::Endpoint;
use crate::error::{Malformed, ReadError};
use crate::membership::feature_level::check_supported;
use crate::network::local::Uuid;
use crate::network::{convert, link};
use crate::read;
use crate::recovery::fence;
use crate::snapshot::{kept, receive, serve};
use crate::types::{entry_id, log_id};

type RpcResult<T> = Result<Response<T>, Status>;
type RpcStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// All groups of this process behind one listener.
#[derive(Clone)]
pub(crate) struct Handlers {
    pub groups: Arc<Groups>,
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("raft stopped: {error}"))
}

fn malformed(error: Malformed) -> Status {
    Status::invalid_argument(error.to_string())
}

impl Handlers {
    fn endpoint(&self, header: Option<&wire::RaftHeader>) -> Result<Arc<Endpoint>, Status> {
        let name = header.map_or("", |header| header.group.as_str());
        self.groups
            .read()
            .get(name)
            .cloned()
            .ok_or_else(|| Status::not_found(format!("no group {name:?} here")))
    }

    /// Validates a header and returns the target group and the sender.
    fn group(
        &self,
        header: Option<&wire::RaftHeader>,
        uuid: Uuid,
    ) -> Result<(Arc<Endpoint>, NodeId), Status> {
        let endpoint = self.endpoint(header)?;
        let from = endpoint.local.check(header, uuid).map_err(|mismatch| {
            endpoint.local.log_rejection(&mismatch);
            let theirs = header.map_or("", |header| &header.group_uuid);
            fence::attach(Status::failed_precondition(mismatch.to_string()), &endpoint.local.uuid(), theirs)
        })?;
        let level = header.filter(|_| uuid == Uuid::Equal).map_or(0, |header| header.feature_level);
        if let Err(error) = check_supported(level, endpoint.local.max_feature_level) {
            owner(&endpoint)?.context().fatal.raise_apply(&error);
            return Err(stopped(error));
        }
        Ok((endpoint, from))
    }

    async fn vote(&self, request: wire::VoteRequest, pre_vote: bool) -> RpcResult<wire::VoteResponse> {
        let (endpoint, from) = self.group(request.header.as_ref(), Uuid::Equal)?;
        let raft = endpoint.running()?;
        accepted_loss::record(&endpoint, request.accepted_loss_term).await.map_err(stopped)?;
        let local = raft.with_raft_state(|state| *state.vote_ref()).await.map_err(stopped)?;
        let mut request = convert::vote_request_from_wire(request, local).map_err(malformed)?;
        if seeded::has(Bug::WitnessVotesBlindly) && endpoint.is_witness {
            request.last_log_id = request.last_log_id.max(endpoint.last());
        }
        let allowed = endpoint.vote_guard.allows(request.last_log_id.as_ref().map(entry_id));
        let lost_synced = endpoint.vote_guard.lost_synced().map(|id| convert::log_id_to_wire(&log_id(id)));
        // A pre-vote changes nothing, so it also supplies the vote and the last log id for a rejection.
        let response =
            if pre_vote || !allowed { raft.pre_vote(request).await } else { raft.vote(request).await };
        let mut response = response.map_err(stopped)?;
        response.vote_granted &= allowed;
        endpoint.faults.wait_for_link(from).await;
        let (header, lease) = (endpoint.local.header(from), endpoint.clock.lease_now());
        Ok(Response::new(wire::VoteResponse {
            lost_synced,
            accepted_loss_term: endpoint.accepted_loss.term(),
            ..convert::vote_response_to_wire(&response, header, lease)
        }))
    }
}

/// Maximum bytes of frames in one response.
const FETCH_BYTES: u64 = 1 << 20;

#[tonic::async_trait]
impl RaftBulk for Handlers {
    async fn fetch_frames(
        &self,
        request: Request<wire::FetchFramesRequest>,
    ) -> RpcResult<wire::FetchFramesResponse> {
        let wire::FetchFramesRequest { header, from: offset, max_bytes } = request.into_inner();
        let (endpoint, from) = self.group(header.as_ref(), Uuid::Equal)?;
        require_data(&endpoint)?;
        let (log, files) = (endpoint.log(), owner(&endpoint)?.context().files.clone());
        if log.is_none() && endpoint.corruption.waiting_for().is_none() {
            return Err(Status::unavailable("the group is not running on this node"));
        }
        if endpoint.faults.withholds_frames() {
            return Err(Status::unavailable("frames are withheld by fault injection"));
        }
        let max = usize::try_from(max_bytes.clamp(1, FETCH_BYTES)).unwrap_or(1);
        let run = tokio::task::spawn_blocking(move || match log {
            Some(log) => log.read_frames(LogOffset(offset), max),
            None => mq_store::commit_log::read_unopened(&files, LogOffset(offset), max),
        })
        .await;
        let run = run.map_err(stopped)?.map_err(|e| Status::out_of_range(e.to_string()))?;
        endpoint.faults.wait_for_link(from).await;
        let header = Some(endpoint.local.header(from));
        let (start, next) = (run.start.0, run.next.0);
        Ok(Response::new(wire::FetchFramesResponse { header, start, frames: run.bytes, next }))
    }

    type OpenSnapshotStream = RpcStream<wire::SnapshotPart>;

    async fn open_snapshot(
        &self,
        request: Request<wire::OpenSnapshotRequest>,
    ) -> RpcResult<Self::OpenSnapshotStream> {
        let wire::OpenSnapshotRequest { header, offer } = request.into_inner();
        let (endpoint, from) = self.group(header.as_ref(), Uuid::Equal)?;
        require_data(&endpoint)?;
        let group = owner(&endpoint)?;
        let expired = || Status::failed_precondition(format!("snapshot offer {offer} has expired"));
        let offer = match offer {
            0 => serve::offer_newest(group.context(), from).await?,
            number => endpoint.offers.get(number).ok_or_else(expired)?,
        };
        endpoint.faults.wait_for_link(from).await;
        Ok(Response::new(Box::pin(serve::manifest(&group, offer, endpoint.local.header(from)))))
    }

    async fn fetch_snapshot(
        &self,
        request: Request<wire::FetchSnapshotRequest>,
    ) -> RpcResult<wire::FetchSnapshotResponse> {
        let wire::FetchSnapshotRequest { header, offer, part, offset, kept_file } = request.into_inner();
        let (endpoint, from) = self.group(header.as_ref(), Uuid::Equal)?;
        let data = match kept_file {
            Some(name) => kept::chunk(&endpoint, from, name, offset).await?,
            None => serve::chunk(owner(&endpoint)?.context(), offer, part, offset).await?,
        };
        endpoint.faults.wait_for_link(from).await;
        let (header, crc) = (Some(endpoint.local.header(from)), crc32c::crc32c(&data));
        Ok(Response::new(wire::FetchSnapshotResponse { header, data, crc }))
    }

    type InstallSnapshotStream = RpcStream<wire::InstallSnapshotEvent>;

    async fn install_snapshot(
        &self,
        request: Request<wire::InstallSnapshotRequest>,
    ) -> RpcResult<Self::InstallSnapshotStream> {
        let request = request.into_inner();
        let (endpoint, from) = self.group(request.header.as_ref(), Uuid::Equal)?;
        let group = owner(&endpoint)?;
        Ok(Response::new(receive::events(group, from, request)))
    }
}

fn require_data(endpoint: &Endpoint) -> Result<(), Status> {
    match endpoint.is_witness {
        true => Err(Status::failed_precondition("this member is a witness, which keeps no copy of the data")),
        false => Ok(()),
    }
}

fn owner(endpoint: &Endpoint) -> Result<Arc<dyn Owner>, Status> {
    endpoint.owner().ok_or_else(|| stopped("the group is gone"))
}

#[tonic::async_trait]
impl RaftControl for Handlers {
    async fn heartbeat(&self, request: Request<wire::AppendRequest>) -> RpcResult<wire::AppendResponse> {
        link::Service::heartbeat(self, request.into_inner()).await.map(Response::new)
    }

    async fn request_vote(&self, request: Request<wire::VoteRequest>) -> RpcResult<wire::VoteResponse> {
        self.vote(request.into_inner(), false).await
    }

    async fn request_pre_vote(&self, request: Request<wire::VoteRequest>) -> RpcResult<wire::VoteResponse> {
        self.vote(request.into_inner(), true).await
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> RpcResult<wire::TransferLeaderResponse> {
        let request = request.into_inner();
        let (endpoint, from) = self.group(request.header.as_ref(), Uuid::Equal)?;
        let raft = endpoint.running()?;
        let request = convert::transfer_from_wire(request).map_err(malformed)?;
        // A member that is out of capacity is still a better leader than a witness.
        let unfit =
            if endpoint.local.is_witness(from) { !endpoint.may_campaign() } else { endpoint.is_ineligible() };
        if *request.to_node_id() == endpoint.local.me() && unfit {
            return Err(Status::failed_precondition(
                "this member cannot lead: its log is not intact, or it is out of capacity or stopping",
            ));
        }
        let outcome = raft.handle_transfer_leader(request).await.map_err(stopped)?;
        endpoint.faults.wait_for_link(from).await;
        Ok(Response::new(convert::transfer_outcome_to_wire(&outcome, endpoint.local.header(from))))
    }

    async fn read_index(
        &self,
        request: Request<wire::ReadIndexRequest>,
    ) -> RpcResult<wire::ReadIndexResponse> {
        use wire::read_index_response::Outcome;
        let wire::ReadIndexRequest { header } = request.into_inner();
        let (endpoint, from) = self.group(header.as_ref(), Uuid::Equal)?;
        let raft = endpoint.running()?;
        let group = owner(&endpoint)?;
        let (outcome, read) = match read::read_index(group.context(), &raft).await {
            Ok(read) => (Outcome::Confirmed, Some(read)),
            Err(ReadError::NotLeader { .. }) => (Outcome::NotLeader, None),
            Err(ReadError::NoQuorum | ReadError::Deadline) => (Outcome::NoQuorum, None),
            Err(error @ ReadError::Stopped) => return Err(stopped(error)),
        };
        endpoint.faults.wait_for_link(from).await;
        let read = read.as_ref().map(convert::log_id_to_wire);
        let header = Some(endpoint.local.header(from));
        Ok(Response::new(wire::ReadIndexResponse { header, outcome: outcome.into(), read }))
    }

    async fn leader_gone(
        &self,
        request: Request<wire::LeaderGoneRequest>,
    ) -> RpcResult<wire::LeaderGoneResponse> {
        let wire::LeaderGoneRequest { header, vote, last: _ } = request.into_inner();
        let (endpoint, from) = self.group(header.as_ref(), Uuid::Equal)?;
        let raft = endpoint.running()?;
        let vote = convert::vote_from_wire(vote).map_err(malformed)?;
        let (gone, last) = fast_failover::confirm_leader_down(&endpoint, &raft, vote).await;
        endpoint.faults.wait_for_link(from).await;
        let last = last.as_ref().map(convert::log_id_to_wire);
        Ok(Response::new(wire::LeaderGoneResponse { header: Some(endpoint.local.header(from)), gone, last }))
    }

    type HoldStream = RpcStream<wire::HoldEvent>;

    async fn hold(&self, request: Request<wire::HoldRequest>) -> RpcResult<Self::HoldStream> {
        let wire::HoldRequest { header } = request.into_inner();
        let (endpoint, from) = self.group(header.as_ref(), Uuid::Equal)?;
        endpoint.faults.wait_for_link(from).await;
        let first = wire::HoldEvent { header: Some(endpoint.local.header(from)) };
        let first = futures::stream::once(async { Ok(first) });
        let rest = futures::stream::unfold(endpoint, |endpoint| async move {
            endpoint.closed().await;
            None
        });
        Ok(Response::new(Box::pin(first.chain(rest))))
    }

    async fn probe(&self, request: Request<wire::ProbeRequest>) -> RpcResult<wire::ProbeResponse> {
        let wire::ProbeRequest { header, members: _ } = request.into_inner();
        let (endpoint, from) = self.group(header.as_ref(), Uuid::Any)?;
        endpoint.faults.wait_for_link(from).await;
        let health = Some(crate::health::report(owner(&endpoint)?.context(), from));
        let response = endpoint.bootstrap.probe_response(endpoint.local.header(from));
        Ok(Response::new(wire::ProbeResponse { health, ..response }))
    }

    async fn invite(&self, request: Request<wire::InviteRequest>) -> RpcResult<wire::InviteResponse> {
        let request = request.into_inner();
        let endpoint = self.endpoint(request.header.as_ref())?;
        let from = endpoint.local.check_invitation(request.header.as_ref()).map_err(|mismatch| {
            tracing::warn!(%mismatch, "rejected an invitation");
            Status::failed_precondition(mismatch.to_string())
        })?;
        let response = endpoint.bootstrap.handle_invite(request, &endpoint.local).await;
        endpoint.faults.wait_for_link(from).await;
        Ok(Response::new(wire::InviteResponse { header: Some(endpoint.local.header(from)), ..response }))
    }

    async fn propose_identity(
        &self,
        request: Request<wire::ProposeIdentityRequest>,
    ) -> RpcResult<wire::ProposeIdentityResponse> {
        let wire::ProposeIdentityRequest { header, identity } = request.into_inner();
        let (endpoint, from) = self.group(header.as_ref(), Uuid::Any)?;
        let identity = identity.ok_or_else(|| Status::invalid_argument("no identity"))?;
        let refused = endpoint.bootstrap.accept(identity, &endpoint.local).await;
        endpoint.faults.wait_for_link(from).await;
        let header = Some(endpoint.local.header(from));
        let (ready, refused) = (refused.is_none(), refused.unwrap_or_default());
        Ok(Response::new(wire::ProposeIdentityResponse { header, ready, refused }))
    }
}
