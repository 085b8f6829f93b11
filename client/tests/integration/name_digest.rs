//! Comparing the replicas of name servers that commit slowly.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mq_client::Client;
use mq_protocol::cluster;
use mq_protocol::cluster::registry_server::{Registry, RegistryServer};
use tokio::net::TcpListener;
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status};

use crate::mock::clock::simulate_time;

type RpcResult<T> = Result<Response<T>, Status>;

struct NameServers {
    commit_time: Duration,
    marks: AtomicU64,
}

fn ok() -> Option<cluster::AdminResult> {
    Some(cluster::AdminResult { code: 20_000, ..Default::default() })
}

#[tonic::async_trait]
impl Registry for NameServers {
    async fn mark_name_digest(
        &self,
        _: Request<cluster::MarkDigestRequest>,
    ) -> RpcResult<cluster::MarkDigestResponse> {
        let mark = self.marks.fetch_add(1, Ordering::Relaxed) + 1;
        tokio::time::sleep(self.commit_time).await;
        Ok(Response::new(cluster::MarkDigestResponse { result: ok(), mark, index: mark }))
    }

    async fn read_name_digest(
        &self,
        _: Request<cluster::ReadDigestRequest>,
    ) -> RpcResult<cluster::ReadDigestResponse> {
        let parts = vec![cluster::DigestPart::default()];
        Ok(Response::new(cluster::ReadDigestResponse { result: ok(), parts, ..Default::default() }))
    }

    async fn report(&self, _: Request<cluster::ReportRequest>) -> RpcResult<cluster::ReportResponse> {
        Err(Status::unimplemented("report"))
    }

    async fn get_cluster(
        &self,
        _: Request<cluster::GetClusterRequest>,
    ) -> RpcResult<cluster::GetClusterResponse> {
        Err(Status::unimplemented("get_cluster"))
    }

    async fn get_topic_route(
        &self,
        _: Request<cluster::GetTopicRouteRequest>,
    ) -> RpcResult<cluster::GetTopicRouteResponse> {
        Err(Status::unimplemented("get_topic_route"))
    }

    async fn list_topic_routes(
        &self,
        _: Request<cluster::ListTopicRoutesRequest>,
    ) -> RpcResult<cluster::ListTopicRoutesResponse> {
        Err(Status::unimplemented("list_topic_routes"))
    }

    async fn get_name_status(
        &self,
        _: Request<cluster::GetNameStatusRequest>,
    ) -> RpcResult<cluster::GetNameStatusResponse> {
        Err(Status::unimplemented("get_name_status"))
    }
}

async fn serve(servers: &Arc<NameServers>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let router = Server::builder().add_service(RegistryServer::from_arc(Arc::clone(servers)));
    let serving = router.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
    mq_runtime::tasks::spawn("name-server", async move { drop(serving.await) });
    address
}

/// A member keeps and computes the digests of only a few marks, so extra marks can displace the one that is read.
#[tokio::test]
async fn slow_mark_is_proposed_once() {
    simulate_time();
    // Longer than the hedging delay, and longer than the timeout of a read.
    for commit_time in [400, 1_200].map(Duration::from_millis) {
        let servers = Arc::new(NameServers { commit_time, marks: AtomicU64::new(0) });
        let addresses = [serve(&servers).await, serve(&servers).await, serve(&servers).await];
        let client = Client::builder().name_servers(addresses).build().expect("valid addresses");
        let report = client.admin().name_digest().await.expect("a report");
        assert_eq!(servers.marks.load(Ordering::Relaxed), 1, "{commit_time:?}");
        assert!(report.is_equal() && report.members.len() == 3, "{report:?}");
    }
}
