//! The registry service for brokers and administrators.

use std::sync::Arc;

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

use super::context::RequestContext;
use super::report::{self, await_forwarded};
use super::response::{error_response, respond};
use super::status;
use crate::command::Command;
use crate::error::NameError;
use crate::node::{Leader, Node};
use crate::route_table::{key_from_cursor, resource};

/// Maximum number of routes per response.
const ROUTES_MAX: usize = 1_000;

pub(crate) struct RegistryApi {
    pub node: Arc<Node>,
}

/// Builds a request to the leader, marked as forwarded and carrying the remaining timeout.
pub(super) fn forwarded<T>(node: &Node, context: &RequestContext, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(context.remaining());
    let value =
        MetadataValue::try_from(node.name.as_str()).unwrap_or(MetadataValue::from_static("name-server"));
    request.metadata_mut().insert(headers::FORWARDED, value);
    request
}

impl RegistryApi {
    async fn topic_route(
        &self,
        context: Result<RequestContext, NameError>,
        request: GetTopicRouteRequest,
    ) -> Result<GetTopicRouteResponse, NameError> {
        let GetTopicRouteRequest { namespace, name, linearizable } = request;
        let context = context?;
        names::namespace(&namespace)?;
        names::topic(&name)?;
        self.node.prepare_read(linearizable, context.deadline).await?;
        let tables = self.node.state.read();
        let route = tables.table.route(&namespace, &name);
        let result = match &route {
            Some(_) => Ok(false),
            None => Err(NameError::UnknownTopic(resource(&namespace, &name))),
        };
        Ok(GetTopicRouteResponse {
            result: Some(status::result(&result)),
            stamp: Some(tables.stamp()),
            route,
        })
    }

    async fn mark(
        &self,
        context: Result<RequestContext, NameError>,
    ) -> Result<MarkDigestResponse, NameError> {
        let context = context?;
        match self.node.leader(&context).await? {
            Leader::Local(term) => {
                let mark = self.node.random.u64();
                let command = Command::DigestMark(NameDigestMark { mark });
                let applied: NameResult = self.node.propose(term, &command, context.deadline).await?;
                Ok(MarkDigestResponse { result: Some(status::result(&Ok(true))), mark, index: applied.index })
            }
            Leader::Remote(channel) => {
                let mut client = RegistryClient::new(channel);
                let request = forwarded(&self.node, &context, MarkDigestRequest::default());
                await_forwarded(&context, client.mark_name_digest(request)).await
            }
        }
    }
}

#[tonic::async_trait]
impl Registry for RegistryApi {
    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        let response = match RequestContext::from_metadata(request.metadata()) {
            Ok(context) => report::report(&self.node, &context, request.into_inner()).await,
            Err(error) => error_response(error),
        };
        self.node.metrics.count_report(response.result.as_ref().map_or(0, |result| result.code));
        Ok(Response::new(response))
    }

    async fn get_cluster(
        &self,
        _request: Request<GetClusterRequest>,
    ) -> Result<Response<GetClusterResponse>, Status> {
        let fresh = self.node.check_fresh().map(|()| false);
        let tables = self.node.state.read();
        let mut groups = Vec::new();
        if fresh.is_ok() {
            let leads = self.node.raft.leadership().borrow().me;
            let now = self.node.now_ms();
            groups.extend(tables.table.groups().map(|group| {
                let mut info = group.info(&self.node.cluster);
                info.heard_ms_ago =
                    leads.then(|| self.node.liveness.silent_ms(&info.broker_group, now)).flatten();
                info
            }));
        }
        Ok(Response::new(GetClusterResponse {
            result: Some(status::result(&fresh)),
            stamp: Some(tables.stamp()),
            cluster: self.node.cluster.clone(),
            groups,
            group_uuid: self.node.raft.uuid(),
            name_servers: self.node.name_servers(),
        }))
    }

    async fn get_topic_route(
        &self,
        request: Request<GetTopicRouteRequest>,
    ) -> Result<Response<GetTopicRouteResponse>, Status> {
        let context = RequestContext::from_metadata(request.metadata());
        let response = self.topic_route(context, request.into_inner()).await;
        let response = response.unwrap_or_else(|error| GetTopicRouteResponse {
            result: Some(status::result(&Err(error))),
            stamp: Some(self.node.state.read().stamp()),
            route: None,
        });
        self.node.metrics.count_route_query(response.result.as_ref().map_or(0, |result| result.code));
        Ok(Response::new(response))
    }

    async fn list_topic_routes(
        &self,
        request: Request<ListTopicRoutesRequest>,
    ) -> Result<Response<ListTopicRoutesResponse>, Status> {
        let fresh = self.node.check_fresh().map(|()| false);
        let page = match fresh {
            Ok(_) => list_routes(&self.node, &request.into_inner()),
            Err(_) => ListTopicRoutesResponse::default(),
        };
        let stamp = page.stamp.or_else(|| Some(self.node.state.read().stamp()));
        Ok(Response::new(ListTopicRoutesResponse { result: Some(status::result(&fresh)), stamp, ..page }))
    }

    async fn get_name_status(
        &self,
        _request: Request<GetNameStatusRequest>,
    ) -> Result<Response<GetNameStatusResponse>, Status> {
        let [warnings, failures] = mq_protocol::health::warnings_and_failures(&self.node.findings());
        Ok(Response::new(GetNameStatusResponse {
            result: Some(status::result(&Ok(false))),
            node: self.node.name.clone(),
            group: Some(self.node.raft.status().into_wire()),
            warnings,
            failures,
            disk_used_percent: self.node.disk.used_percent(),
        }))
    }

    async fn mark_name_digest(
        &self,
        request: Request<MarkDigestRequest>,
    ) -> Result<Response<MarkDigestResponse>, Status> {
        respond(self.mark(RequestContext::from_metadata(request.metadata())).await)
    }

    async fn read_name_digest(
        &self,
        request: Request<ReadDigestRequest>,
    ) -> Result<Response<ReadDigestResponse>, Status> {
        let mark = request.into_inner().mark;
        let node_id = self.node.raft.node_id();
        let digest = self.node.state.digests().report(mark);
        let missing = || NameError::NotFound(format!("this node has no digest for mark {mark}"));
        respond(digest.ok_or_else(missing).map(|digest| ReadDigestResponse {
            result: Some(status::result(&Ok(false))),
            node_id,
            index: digest.index,
            parts: digest.parts.into_iter().map(digest_part).collect(),
            computing: false,
        }))
    }
}

fn digest_part(part: mq_store::DigestPart) -> DigestPart {
    DigestPart { name: part.name, count: part.count, digest: part.digest.into() }
}

/// Returns a page of the changed routes if those are known, and of all routes otherwise.
fn list_routes(node: &Node, request: &ListTopicRoutesRequest) -> ListTopicRoutesResponse {
    let ListTopicRoutesRequest { start_after, limit, changed_after } = request;
    let limit = if *limit == 0 { ROUTES_MAX } else { ROUTES_MAX.min(*limit as usize) };
    let tables = node.state.read();
    let changed = (*changed_after > 0).then(|| tables.changes.since(*changed_after)).flatten();
    let partial = changed.is_some();
    let (routes, more) = match changed {
        None => tables.table.routes(start_after, limit),
        Some(keys) => {
            let start_after = key_from_cursor(start_after);
            let mut keys = keys.into_iter().filter(|key| *key > start_after.as_str());
            let routes = tables.table.routes_of(keys.by_ref().take(limit)).collect();
            (routes, keys.next().is_some())
        }
    };
    let routes_index = tables.changes.newest();
    ListTopicRoutesResponse { result: None, stamp: Some(tables.stamp()), routes, more, routes_index, partial }
}
