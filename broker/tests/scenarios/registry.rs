//! A stand-in for the name servers: it lists broker groups, and says of every topic that it is in `broker-a`.

use std::path::Path;
use std::sync::Arc;

use mq_broker::Config;
use mq_protocol::cluster::registry_server::{Registry, RegistryServer};
use mq_protocol::cluster::{
    AdminResult, BrokerGroupInfo, GetClusterRequest, GetClusterResponse, GetNameStatusRequest,
    GetNameStatusResponse, GetTopicRouteRequest, GetTopicRouteResponse, ListTopicRoutesRequest,
    ListTopicRoutesResponse, MarkDigestRequest, MarkDigestResponse, MemberStatus, ReadDigestRequest,
    ReadDigestResponse, ReportRequest, ReportResponse, TopicRoute, TopicRouteGroup,
};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::support::{OK, cluster};

/// A name server that knows two broker groups, and nothing else.
#[derive(Clone)]
struct Names(Vec<Config>, ReportReply);

/// The response to every report; `None` leaves reports unserved.
pub type ReportReply = Arc<Mutex<Option<ReportResponse>>>;

impl Names {
    fn groups(&self) -> Vec<BrokerGroupInfo> {
        let group = |config: &Config| {
            let section = &config.broker.group[0];
            let member = |member: &mq_broker::config::MemberSection| MemberStatus {
                node: member.node.clone(),
                api_address: member.api.clone(),
                client_address: member.client.clone(),
                ..MemberStatus::default()
            };
            BrokerGroupInfo {
                broker_group: section.name.clone(),
                members: section.members.iter().map(member).collect(),
                ..BrokerGroupInfo::default()
            }
        };
        self.0.iter().map(group).collect()
    }
}

fn unserved<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("a stand-in"))
}

#[tonic::async_trait]
impl Registry for Names {
    async fn report(&self, _: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        self.1.lock().clone().map_or_else(unserved, |response| Ok(Response::new(response)))
    }

    async fn get_cluster(
        &self,
        _: Request<GetClusterRequest>,
    ) -> Result<Response<GetClusterResponse>, Status> {
        let result = Some(AdminResult { code: OK, ..AdminResult::default() });
        Ok(Response::new(GetClusterResponse { result, groups: self.groups(), ..Default::default() }))
    }

    async fn get_topic_route(
        &self,
        _: Request<GetTopicRouteRequest>,
    ) -> Result<Response<GetTopicRouteResponse>, Status> {
        let leader_client_address = self.0[0].client_listen.clone();
        let group = TopicRouteGroup {
            broker_group: "broker-a".into(),
            leader_client_address,
            queues: 4,
            permission: 6,
            message_type: 1,
        };
        let route = Some(TopicRoute { topic: None, groups: vec![group] });
        Ok(Response::new(GetTopicRouteResponse { route, ..Default::default() }))
    }

    async fn list_topic_routes(
        &self,
        _: Request<ListTopicRoutesRequest>,
    ) -> Result<Response<ListTopicRoutesResponse>, Status> {
        unserved()
    }

    async fn get_name_status(
        &self,
        _: Request<GetNameStatusRequest>,
    ) -> Result<Response<GetNameStatusResponse>, Status> {
        unserved()
    }

    async fn mark_name_digest(
        &self,
        _: Request<MarkDigestRequest>,
    ) -> Result<Response<MarkDigestResponse>, Status> {
        unserved()
    }

    async fn read_name_digest(
        &self,
        _: Request<ReadDigestRequest>,
    ) -> Result<Response<ReadDigestResponse>, Status> {
        unserved()
    }
}

/// Settings of the only member of `broker-a` and of the only one of `broker-b`, which know of each other by it.
pub async fn two_nodes_apart(folder: &Path) -> Vec<Config> {
    let mut configs = [cluster(&folder.join("a"), 1), cluster(&folder.join("b"), 1)].concat();
    configs[1].node = "other".into();
    configs[1].broker.group[0].name = "broker-b".into();
    configs[1].broker.group[0].members[0].node = "other".into();
    serve(&mut configs, ReportReply::default()).await;
    configs
}

/// Starts the stand-in and configures it as the name server of these brokers.
pub async fn serve(configs: &mut [Config], reply: ReportReply) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let names = listener.local_addr().expect("bound").to_string();
    configs.iter_mut().for_each(|config| config.name.members = vec![names.clone()]);
    let registry = RegistryServer::new(Names(configs.to_vec(), reply));
    let serving = tonic::transport::Server::builder().add_service(registry);
    let serving = serving.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener));
    mq_runtime::tasks::spawn("a name server", async move { drop(serving.await) });
}
