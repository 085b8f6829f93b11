//! Three name servers in this process, over real sockets on loopback.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_namesrv::{
    Config, Deps, Limits, LogSection, MemberSection, NameSection, NameServer, TimerProfile, TimersSection,
};
use mq_protocol::cluster::registry_client::RegistryClient;
use mq_protocol::cluster::{
    FullReport, GetClusterRequest, GetClusterResponse, GetTopicRouteRequest, GetTopicRouteResponse,
    MemberStatus, ReportRequest, ReportResponse, TopicInfo,
};
pub use mq_raft::testkit::free_ports;
use mq_runtime::clock::{ManualClock, SystemClock};
use mq_runtime::shutdown::Shutdown;
use mq_timing::DEADLINE;
use tonic::transport::{Channel, Endpoint};

/// Three nodes, each running or stopped.
pub struct Cluster {
    dir: tempfile::TempDir,
    members: Vec<MemberSection>,
    pub limits: Limits,
    log: LogSection,
    /// Broker groups and routes age only when a test advances this clock. Elections use real time.
    pub clock: Arc<ManualClock>,
    pub nodes: Vec<Option<NameServer>>,
}

impl Cluster {
    /// Starts three nodes and waits until one leads.
    pub async fn start(limits: Limits) -> Self {
        Self::start_with(limits, LogSection::default()).await
    }

    /// Like [`Self::start`], with custom log settings.
    pub async fn start_with(limits: Limits, log: LogSection) -> Self {
        let member = |n: usize| {
            let [raft, api] = free_ports::<2>().map(|port| format!("127.0.0.1:{port}"));
            MemberSection { node: format!("n{}", n + 1), raft, api }
        };
        let members = (0..3).map(member).collect();
        let dir = tempfile::tempdir().expect("temp dir");
        let clock = Arc::new(ManualClock::new(SystemClock::wall_now_ms()));
        let mut cluster = Self { dir, members, limits, log, clock, nodes: vec![None, None, None] };
        for n in 0..3 {
            cluster.run(n).await;
        }
        cluster.leader().await;
        cluster
    }

    pub fn data(&self, n: usize) -> PathBuf {
        self.dir.path().join(&self.members[n].node)
    }

    pub fn config(&self, n: usize) -> Config {
        Config {
            cluster: "test".into(),
            node: self.members[n].node.clone(),
            data: self.data(n),
            api_listen: self.members[n].api.clone(),
            raft_listen: self.members[n].raft.clone(),
            name: NameSection { members: self.members.clone() },
            timers: TimersSection { profile: TimerProfile::Test },
            limits: self.limits.clone(),
            log: self.log.clone(),
            ..Config::default()
        }
    }

    /// Starts node `n` on its existing data directory.
    pub async fn run(&mut self, n: usize) {
        let config = self.config(n);
        config.validate().expect("usable settings");
        let deps = Deps { clock: self.clock.clone(), ..deps() };
        let started = NameServer::start(&config, deps, Shutdown::new()).await;
        self.nodes[n] = Some(started.expect("the node starts"));
    }

    pub async fn kill(&mut self, n: usize) {
        self.nodes[n].take().expect("node is running").kill().await;
    }

    pub async fn stop(&mut self, n: usize) {
        self.nodes[n].take().expect("node is running").stop().await;
    }

    pub fn running(&self) -> Vec<usize> {
        (0..3).filter(|n| self.nodes[*n].is_some()).collect()
    }

    /// Waits until the running nodes agree on a running leader, and returns it.
    pub async fn leader(&self) -> usize {
        let nodes = || self.nodes.iter().flatten();
        let started = Instant::now();
        loop {
            let seen: Vec<_> = nodes().map(|node| node.leader().map(|leader| leader.node)).collect();
            if let Some(Some(name)) = seen.first().filter(|first| seen.iter().all(|other| other == *first)) {
                let n = self.members.iter().position(|member| member.node == *name).expect("a member");
                if self.nodes[n].is_some() {
                    return n;
                }
            }
            assert!(started.elapsed() < DEADLINE, "no leader: {seen:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn channel(&self, n: usize) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.members[n].api)).expect("an address").connect_lazy()
    }

    pub fn registry(&self, n: usize) -> RegistryClient<Channel> {
        RegistryClient::new(self.channel(n))
    }

    /// Sends a report to node `n`, retrying until the outcome is known.
    pub async fn report(&self, n: usize, report: &ReportRequest) -> ReportResponse {
        let started = Instant::now();
        loop {
            let response = self
                .registry(n)
                .report(with_deadline(report.clone()))
                .await
                .expect("a response")
                .into_inner();
            let code = response.result.as_ref().expect("a result").code;
            if !matches!(code, 50_002 | 50_400) {
                return response;
            }
            assert!(started.elapsed() < DEADLINE, "no result: {response:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Reads a topic's route linearizably from node `n`.
    pub async fn route(&self, n: usize, name: &str) -> GetTopicRouteResponse {
        let request =
            GetTopicRouteRequest { namespace: String::new(), name: name.to_owned(), linearizable: true };
        let started = Instant::now();
        loop {
            let result = self.registry(n).get_topic_route(request.clone()).await;
            let response = result.expect("a response").into_inner();
            if response.result.as_ref().expect("a result").code != 50_002 {
                return response;
            }
            assert!(started.elapsed() < DEADLINE, "no route: {response:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn cluster(&self, n: usize) -> GetClusterResponse {
        self.registry(n).get_cluster(GetClusterRequest {}).await.expect("a response").into_inner()
    }
}

/// Returns a request that is not limited by the server's default timeout of a few seconds.
pub fn with_deadline<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(DEADLINE);
    request
}

pub fn deps() -> Deps {
    Deps::system()
}

/// Returns a heartbeat: a report without topic changes.
pub fn keep_alive(term: u64, applied: u64) -> ReportRequest {
    let member = |id: u64| MemberStatus {
        node_id: id,
        node: format!("b{id}"),
        client_address: format!("10.0.0.{id}:8081"),
        role: "data".into(),
        voter: true,
        // Changes with every report, but must not count as a membership change.
        matched_index: Some(applied),
        ..MemberStatus::default()
    };
    ReportRequest {
        cluster: "test".into(),
        broker_group: "broker-a".into(),
        group_uuid: "uuid-a".into(),
        term,
        applied_index: applied,
        leader_id: term % 3 + 1,
        members: (1..=3).map(member).collect(),
        ..ReportRequest::default()
    }
}

/// Returns a single-part full report.
pub fn full(term: u64, to: u64, topics: &[&str]) -> ReportRequest {
    let topic = |name: &&str| TopicInfo {
        name: (*name).into(),
        queues: 4,
        permission: 6,
        message_type: 1,
        ..TopicInfo::default()
    };
    let full = FullReport { to, part: 0, of: 1, topics: topics.iter().map(topic).collect() };
    ReportRequest { full: Some(full), ..keep_alive(term, to) }
}

/// Returns a route response's code and leader addresses.
pub fn code_and_leaders(response: &GetTopicRouteResponse) -> (i32, String) {
    let code = response.result.as_ref().map_or(0, |result| result.code);
    let groups = response.route.iter().flat_map(|route| &route.groups);
    (code, groups.map(|group| group.leader_client_address.clone()).collect::<Vec<_>>().join(" "))
}
