//! The registry: what brokers and administrators ask of a name server.

use std::sync::Arc;
use std::time::Instant;

use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::registry_server::Registry;
use mq_protocol::cluster::{
    DigestPart, GetClusterRequest, GetClusterResponse, GetNameStatusRequest, GetNameStatusResponse,
    GetTopicRouteRequest, GetTopicRouteResponse, ListTopicRoutesRequest, ListTopicRoutesResponse,
    MarkDigestRequest, MarkDigestResponse, NameDigestMark, NameResult, ReadDigestRequest, ReadDigestResponse,
    ReportRequest, ReportResponse,
};
use mq_protocol::{headers, names};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::answer::{answered, refused};
use super::call::Call;
use super::report::{self, forwarded_answer};
use super::status;
use crate::command::Command;
use crate::error::NameError;
use crate::node::{Leader, Node};
use crate::route_table::{key_of_text, resource};

/// Most routes in one answer.
const ROUTES_MAX: usize = 1_000;

/// The service.
pub(crate) struct RegistryApi {
    pub node: Arc<Node>,
}

/// A request on its way to the leader: marked, and with the time that is left.
pub(super) fn forwarded<T>(node: &Node, call: &Call, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(call.left());
    let value =
        MetadataValue::try_from(node.name.as_str()).unwrap_or(MetadataValue::from_static("name-server"));
    request.metadata_mut().insert(headers::FORWARDED, value);
    request
}

impl RegistryApi {
    /// Routes are read behind a barrier, or from a state whose age is bounded.
    async fn readable(&self, linearizable: bool, until: Instant) -> Result<(), NameError> {
        if linearizable { self.node.barrier(until).await } else { self.node.fresh() }
    }

    async fn topic_route(
        &self,
        call: Result<Call, NameError>,
        request: GetTopicRouteRequest,
    ) -> Result<GetTopicRouteResponse, NameError> {
        let GetTopicRouteRequest { namespace, name, linearizable } = request;
        let call = call?;
        names::namespace(&namespace)?;
        names::topic(&name)?;
        self.readable(linearizable, call.answer_by).await?;
        let shown = self.node.state.read();
        let route = shown.table.route(&namespace, &name);
        let result = match &route {
            Some(_) => Ok(false),
            None => Err(NameError::UnknownTopic(resource(&namespace, &name))),
        };
        Ok(GetTopicRouteResponse { result: Some(status::result(&result)), stamp: Some(shown.stamp()), route })
    }

    async fn mark(&self, call: Result<Call, NameError>) -> Result<MarkDigestResponse, NameError> {
        let call = call?;
        match self.node.leader(&call).await? {
            Leader::Here(term) => {
                let mark = self.node.random.u64();
                let command = Command::DigestMark(NameDigestMark { mark });
                let applied: NameResult = self.node.propose(term, &command, call.answer_by).await?;
                Ok(MarkDigestResponse { result: Some(status::result(&Ok(true))), mark, index: applied.index })
            }
            Leader::There(channel) => {
                let mut client = RegistryClient::new(channel);
                let request = forwarded(&self.node, &call, MarkDigestRequest::default());
                forwarded_answer(&call, client.mark_name_digest(request)).await
            }
        }
    }
}

#[tonic::async_trait]
impl Registry for RegistryApi {
    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        let answer = match Call::of(request.metadata()) {
            Ok(call) => report::report(&self.node, &call, request.into_inner()).await,
            Err(error) => refused(error),
        };
        self.node.metrics.reported(answer.result.as_ref().map_or(0, |result| result.code));
        Ok(Response::new(answer))
    }

    async fn get_cluster(
        &self,
        _request: Request<GetClusterRequest>,
    ) -> Result<Response<GetClusterResponse>, Status> {
        let fresh = self.node.fresh().map(|()| false);
        let shown = self.node.state.read();
        let mut groups = Vec::new();
        if fresh.is_ok() {
            let leads = self.node.raft.leadership().borrow().me;
            let now = self.node.now_ms();
            groups.extend(shown.table.groups().map(|group| {
                let mut info = group.info(&self.node.cluster);
                info.heard_ms_ago =
                    leads.then(|| self.node.liveness.silent_ms(&info.broker_group, now)).flatten();
                info
            }));
        }
        Ok(Response::new(GetClusterResponse {
            result: Some(status::result(&fresh)),
            stamp: Some(shown.stamp()),
            cluster: self.node.cluster.clone(),
            groups,
            name_servers: self.node.name_servers(),
        }))
    }

    async fn get_topic_route(
        &self,
        request: Request<GetTopicRouteRequest>,
    ) -> Result<Response<GetTopicRouteResponse>, Status> {
        let call = Call::of(request.metadata());
        let answer = self.topic_route(call, request.into_inner()).await;
        let answer = answer.unwrap_or_else(|error| GetTopicRouteResponse {
            result: Some(status::result(&Err(error))),
            stamp: Some(self.node.state.read().stamp()),
            route: None,
        });
        self.node.metrics.routed(answer.result.as_ref().map_or(0, |result| result.code));
        Ok(Response::new(answer))
    }

    async fn list_topic_routes(
        &self,
        request: Request<ListTopicRoutesRequest>,
    ) -> Result<Response<ListTopicRoutesResponse>, Status> {
        let fresh = self.node.fresh().map(|()| false);
        let listed = match fresh {
            Ok(_) => list_routes(&self.node, &request.into_inner()),
            Err(_) => ListTopicRoutesResponse::default(),
        };
        let stamp = listed.stamp.or_else(|| Some(self.node.state.read().stamp()));
        Ok(Response::new(ListTopicRoutesResponse { result: Some(status::result(&fresh)), stamp, ..listed }))
    }

    async fn get_name_status(
        &self,
        _request: Request<GetNameStatusRequest>,
    ) -> Result<Response<GetNameStatusResponse>, Status> {
        Ok(Response::new(GetNameStatusResponse {
            result: Some(status::result(&Ok(false))),
            node: self.node.name.clone(),
            group: Some(self.node.raft.status().into_wire()),
        }))
    }

    async fn mark_name_digest(
        &self,
        request: Request<MarkDigestRequest>,
    ) -> Result<Response<MarkDigestResponse>, Status> {
        answered(self.mark(Call::of(request.metadata())).await)
    }

    async fn read_name_digest(
        &self,
        request: Request<ReadDigestRequest>,
    ) -> Result<Response<ReadDigestResponse>, Status> {
        let mark = request.into_inner().mark;
        let node_id = self.node.raft.node_id();
        let digest = self.node.state.digests().report(mark);
        let missing = || NameError::NotFound(format!("no digest of mark {mark} here"));
        answered(digest.ok_or_else(missing).map(|digest| ReadDigestResponse {
            result: Some(status::result(&Ok(false))),
            node_id,
            index: digest.index,
            parts: digest.parts.into_iter().map(digest_part).collect(),
            computing: false,
        }))
    }
}

/// A part of a digest on the wire.
fn digest_part(part: mq_store::DigestPart) -> DigestPart {
    DigestPart { name: part.name, count: part.count, digest: part.digest.into() }
}

/// One page: of what changed, where that is known, else of everything.
fn list_routes(node: &Node, request: &ListTopicRoutesRequest) -> ListTopicRoutesResponse {
    let ListTopicRoutesRequest { start_after, limit, changed_after } = request;
    let limit = if *limit == 0 { ROUTES_MAX } else { ROUTES_MAX.min(*limit as usize) };
    let shown = node.state.read();
    let changed = (*changed_after > 0).then(|| shown.changes.behind(*changed_after)).flatten();
    let partial = changed.is_some();
    let (routes, more) = match changed {
        None => shown.table.routes(start_after, limit),
        Some(keys) => {
            let start_after = key_of_text(start_after);
            let mut keys = keys.into_iter().filter(|key| *key > start_after.as_str());
            let routes = shown.table.routes_of(keys.by_ref().take(limit)).collect();
            (routes, keys.next().is_some())
        }
    };
    let routes_index = shown.changes.newest();
    ListTopicRoutesResponse { result: None, stamp: Some(shown.stamp()), routes, more, routes_index, partial }
}
