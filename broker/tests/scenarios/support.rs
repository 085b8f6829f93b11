//! Test helpers: in-process brokers on free ports and a raw gRPC client.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mq_broker::config::{GroupSection, MemberSection, TimerProfile};
use mq_broker::{Broker, Config, Deps};
use mq_namesrv::NameServer;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::{
    DigestPart, MarkDigestRequest, PutSubscriptionGroupRequest, PutTopicRequest, QueueOffsetsRequest,
    ReadDigestRequest, TransferLeadershipRequest,
};
use mq_protocol::v2;
use mq_protocol::v2::messaging_service_client::MessagingServiceClient;
use mq_protocol::v2::receive_message_response::Content;
pub use mq_raft::testkit::free_ports;
use mq_runtime::clock::{Clock, SystemClock};
use mq_runtime::random::Random;
use mq_runtime::shutdown::Shutdown;
use mq_store::{Backend, OsFileSystem};
use mq_timing::{DEADLINE, NEVER};
use tonic::transport::{Channel, Endpoint};

pub const OK: i32 = 20_000;

/// How long a broker waits for a leader or a commit. This is the largest leader wait that it accepts.
const BROKER_WAIT_MS: u64 = 10_000;
/// Longer than [`BROKER_WAIT_MS`], so that the broker's response arrives first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Limits how many scenarios run concurrently, because they measure time on a shared machine. Scenarios spend
/// about 90 % of their time waiting.
pub async fn test_permit() -> tokio::sync::SemaphorePermit<'static> {
    static PERMITS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(4);
    PERMITS.acquire().await.expect("never closed")
}

/// The concurrency permit and temporary directory that a scenario holds until it ends.
pub struct TestEnv {
    pub dir: tempfile::TempDir,
    _permit: tokio::sync::SemaphorePermit<'static>,
}

impl TestEnv {
    async fn new() -> Self {
        Self { _permit: test_permit().await, dir: tempfile::tempdir().expect("a directory") }
    }
}

/// The system clock with jumps forward.
#[derive(Debug, Default)]
struct JumpingClock {
    skipped_ms: AtomicU64,
    system: SystemClock,
}

impl Clock for JumpingClock {
    fn wall_ms(&self) -> u64 {
        self.system.wall_ms()
    }

    fn monotonic_ms(&self) -> u64 {
        self.system.monotonic_ms() + self.skipped_ms.load(Ordering::SeqCst)
    }
}

/// One broker group and any name servers. The lists of running nodes are in the order of their configs.
pub struct Cluster {
    pub configs: Vec<Config>,
    pub brokers: Vec<Broker>,
    pub name_configs: Vec<mq_namesrv::Config>,
    pub name_servers: Vec<NameServer>,
    clock: Arc<JumpingClock>,
    pub env: TestEnv,
}

impl Cluster {
    /// Creates the configs, and starts nothing.
    pub async fn plan(brokers: usize, name_servers: usize) -> Self {
        let env = TestEnv::new().await;
        let member = |number| {
            let [raft, api] = free_ports().map(|port| format!("127.0.0.1:{port}"));
            mq_namesrv::MemberSection { node: format!("n{number}"), raft, api }
        };
        let members: Vec<_> = (1..=name_servers).map(member).collect();
        let name_config = |member: &mq_namesrv::MemberSection| {
            let mut config = mq_namesrv::Config {
                cluster: "test".into(),
                node: member.node.clone(),
                data: env.dir.path().join(&member.node),
                api_listen: member.api.clone(),
                raft_listen: member.raft.clone(),
                ..Default::default()
            };
            config.timers.profile = mq_namesrv::TimerProfile::Test;
            config.name.members.clone_from(&members);
            config
        };
        let (name_configs, mut configs) =
            (members.iter().map(name_config).collect(), cluster(env.dir.path(), brokers));
        for config in &mut configs {
            config.name.members = members.iter().map(|member| member.api.clone()).collect();
        }
        Self {
            configs,
            brokers: Vec::new(),
            name_configs,
            name_servers: Vec::new(),
            clock: Arc::default(),
            env,
        }
    }

    /// Starts all nodes, makes the first broker the leader, and creates a topic of four queues.
    pub async fn start(&mut self, topic: &str) {
        self.start_name_servers(self.name_configs.len()).await;
        self.start_stopped().await;
        for broker in &self.brokers {
            wait_until("a broker is ready", async || broker.readiness()().ready).await;
        }
        make_leader(&self.configs, &self.brokers, 0).await;
        put_topic(&self.configs[0], topic, v2::MessageType::Normal).await;
    }

    /// Starts the brokers that are missing at the end of `brokers`.
    pub async fn start_stopped(&mut self) {
        for index in self.brokers.len()..self.configs.len() {
            self.brokers.push(self.start_broker(index).await);
        }
        wait_for_leader(&self.brokers).await;
    }

    /// Starts a broker that the caller stops.
    pub async fn start_broker(&self, index: usize) -> Broker {
        let deps = Deps { clock: self.clock.clone(), ..deps() };
        Broker::start(self.configs[index].clone(), deps, Shutdown::new()).await.expect("starts")
    }

    /// Starts name servers until the first `count` run.
    pub async fn start_name_servers(&mut self, count: usize) {
        for config in &self.name_configs[self.name_servers.len()..count] {
            self.name_servers.push(NameServer::start(config, deps(), Shutdown::new()).await.expect("starts"));
        }
    }

    /// Advances the monotonic clock of the brokers.
    pub fn skip(&self, seconds: u64) {
        self.clock.skipped_ms.fetch_add(seconds * 1_000, Ordering::SeqCst);
    }

    pub async fn stop(&mut self) {
        stop(std::mem::take(&mut self.brokers)).await;
        futures::future::join_all(self.name_servers.drain(..).map(NameServer::stop)).await;
    }
}

/// Starts a broker group of `count` nodes in a temporary directory and waits for a leader.
pub async fn started(count: usize) -> (TestEnv, Vec<Config>, Vec<Broker>) {
    started_with(count, |_| {}).await
}

/// Like [`started`], with `edit` applied to every config.
pub async fn started_with(count: usize, edit: fn(&mut Config)) -> (TestEnv, Vec<Config>, Vec<Broker>) {
    let env = TestEnv::new().await;
    let mut configs = cluster(env.dir.path(), count);
    configs.iter_mut().for_each(edit);
    let brokers = start(&configs).await;
    (env, configs, brokers)
}

/// Selects the longest election timeout, for scenarios that an unplanned election would invalidate.
pub fn stable_leader(config: &mut Config) {
    config.timers.profile = TimerProfile::Wan;
}

/// Restores the default waits for a leader and a commit, for scenarios in which they expire.
pub fn default_waits(config: &mut Config) {
    let defaults = Config::default().limits;
    config.limits.leader_wait_ms_max = defaults.leader_wait_ms_max;
    config.limits.commit_wait_ms_max = defaults.commit_wait_ms_max;
}

pub async fn stop(brokers: Vec<Broker>) {
    for broker in brokers {
        broker.stop().await;
    }
}

pub fn deps() -> Deps {
    Deps {
        fs: Arc::new(OsFileSystem),
        clock: Arc::new(SystemClock::new()),
        random: Random::from_os(),
        backend: Backend::Memory,
    }
}

/// Returns the configs of `count` nodes that form one broker group, without name servers.
pub fn cluster(dir: &Path, count: usize) -> Vec<Config> {
    let members: Vec<_> = (1..=count)
        .map(|number| {
            let [raft, api, client] = free_ports::<3>().map(|port| format!("127.0.0.1:{port}"));
            MemberSection { node: format!("b{number}"), raft, api, client }
        })
        .collect();
    let config = |member: &MemberSection| {
        let mut config = Config {
            cluster: "test".into(),
            node: member.node.clone(),
            data: dir.join(&member.node),
            client_listen: member.client.clone(),
            api_listen: member.api.clone(),
            raft_listen: member.raft.clone(),
            balance_leaders: false,
            ..Config::default()
        };
        config.broker.group = vec![GroupSection { name: "broker-a".into(), members: members.clone() }];
        config.timers.profile = TimerProfile::Test;
        config.log.segment_size = 64 << 20;
        config.limits.commit_wait_ms_max = BROKER_WAIT_MS;
        if count > 1 {
            config.limits.leader_wait_ms_max = BROKER_WAIT_MS;
        }
        config
    };
    members.iter().map(config).collect()
}

/// Returns the config of a single node that hosts two broker groups, `broker-a` and `broker-b`.
pub fn two_groups(dir: &Path) -> Config {
    let mut config = cluster(dir, 1).remove(0);
    let second = GroupSection { name: "broker-b".into(), ..config.broker.group[0].clone() };
    config.broker.group.push(second);
    config
}

/// Returns the config of a single node that auto-creates topics and consumer groups.
pub fn dev_config(dir: &Path) -> Config {
    let mut config = cluster(dir, 1).remove(0);
    config.auto_create_topics = true;
    config.auto_create_groups = true;
    config
}

/// Starts the brokers of a group and waits until one of them leads.
pub async fn start(configs: &[Config]) -> Vec<Broker> {
    let brokers = join(configs).await;
    wait_for_leader(&brokers).await;
    brokers
}

/// Starts brokers and waits until all of them know a leader.
pub async fn join(configs: &[Config]) -> Vec<Broker> {
    let mut brokers = Vec::new();
    for config in configs {
        brokers.push(Broker::start(config.clone(), deps(), Shutdown::new()).await.expect("starts"));
    }
    for broker in &brokers {
        wait_until("a broker is ready", async || broker.readiness()().ready).await;
    }
    brokers
}

/// Returns the index of the leader in `brokers`.
pub fn leader(brokers: &[Broker]) -> Option<usize> {
    brokers.iter().position(|broker| broker.groups().iter().all(|group| group.leads()))
}

/// Returns the index of the leader in `brokers`, after waiting for any election in progress.
pub async fn wait_for_leader(brokers: &[Broker]) -> usize {
    let mut found = None;
    wait_until("a leader is ready", async || {
        found = leader(brokers);
        found.is_some()
    })
    .await;
    found.expect("a leader")
}

/// Transfers leadership until `brokers[index]` is the leader.
pub async fn make_leader(configs: &[Config], brokers: &[Broker], index: usize) {
    wait_until("the member leads", async || {
        let Some(current) = leader(brokers) else { return false };
        if current == index {
            return true;
        }
        let request = TransferLeadershipRequest { group: String::new(), target: index as u64 + 1 };
        let _ = admin(&configs[current]).transfer_leadership(request).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        leader(brokers) == Some(index)
    })
    .await;
}

/// Polls `condition` until it holds. Panics after [`DEADLINE`].
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start_time = Instant::now();
    while !condition().await {
        assert!(start_time.elapsed() < DEADLINE, "timed out waiting until {description}");
        // Long waits poll less often, which leaves the CPU to the brokers.
        let pause = (start_time.elapsed() / 20).clamp(Duration::from_millis(10), Duration::from_millis(50));
        tokio::time::sleep(pause).await;
    }
}

pub fn channel(address: &str) -> Channel {
    Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy()
}

pub fn admin(config: &Config) -> BrokerAdminClient<Channel> {
    BrokerAdminClient::new(channel(&config.api_listen)).max_decoding_message_size(64 << 20)
}

/// Builds an admin request with a deadline. Without one, the broker allows only 3 s.
pub fn admin_request<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    request
}

pub async fn put_topic(config: &Config, name: &str, message_type: v2::MessageType) {
    let request = PutTopicRequest {
        name: name.into(),
        queues: Some(4),
        message_type: Some(message_type as u32),
        ..PutTopicRequest::default()
    };
    let result = admin(config).put_topic(admin_request(request)).await.expect("a response").into_inner();
    assert_eq!(result.code, OK, "{}", result.message);
}

pub async fn put_group(config: &Config, name: &str) {
    let request = PutSubscriptionGroupRequest { name: name.into(), ..Default::default() };
    let result =
        admin(config).put_subscription_group(admin_request(request)).await.expect("a response").into_inner();
    assert_eq!(result.code, OK, "{}", result.message);
}

/// Creates a consumer group with ordered consumption.
pub async fn put_ordered_group(config: &Config, name: &str) {
    let request =
        PutSubscriptionGroupRequest { name: name.into(), ordered: Some(true), ..Default::default() };
    let result =
        admin(config).put_subscription_group(admin_request(request)).await.expect("a response").into_inner();
    assert_eq!(result.code, OK, "{}", result.message);
}

/// Returns the sum of the topic's maximum queue offsets, queried through the given node.
pub async fn stored(config: &Config, topic: &str) -> u64 {
    queue_ranges(config, topic).await.map(|range| range.end).sum()
}

/// Returns the number of messages that retention has left in a topic's queues.
pub async fn retained(config: &Config, topic: &str) -> u64 {
    queue_ranges(config, topic).await.map(|range| range.end - range.start).sum()
}

async fn queue_ranges(config: &Config, topic: &str) -> impl Iterator<Item = std::ops::Range<u64>> {
    let request = QueueOffsetsRequest { topic: topic.into(), ..Default::default() };
    let response =
        admin(config).queue_offsets(admin_request(request)).await.expect("a response").into_inner();
    assert_eq!(response.result.map(|result| result.code), Some(OK));
    response.topic.expect("a topic").queue_info.into_iter().map(|queue| queue.min_offset..queue.max_offset)
}

/// Returns every member's digest at the same digest mark.
pub async fn digests(configs: &[Config]) -> Vec<BTreeMap<String, DigestPart>> {
    for _ in 0..10 {
        if let Some(all) = digests_at_new_mark(configs).await {
            return all;
        }
    }
    panic!("every mark was outdated");
}

/// Returns `None` if retention or a topic deletion made the mark outdated.
async fn digests_at_new_mark(configs: &[Config]) -> Option<Vec<BTreeMap<String, DigestPart>>> {
    let marked = admin(&configs[0])
        .mark_digest(admin_request(MarkDigestRequest::default()))
        .await
        .expect("a response")
        .into_inner();
    assert_eq!(marked.result.as_ref().map(|result| result.code), Some(OK), "{:?}", marked.result);
    let mut all: Vec<BTreeMap<String, DigestPart>> = Vec::new();
    for config in configs {
        let start_time = Instant::now();
        loop {
            let request = ReadDigestRequest { mark: marked.mark, ..Default::default() };
            let read =
                admin(config).read_digest(admin_request(request)).await.expect("a response").into_inner();
            if read.result.as_ref().is_some_and(|result| result.code == OK) {
                all.push(read.parts.into_iter().map(|part| (part.name.clone(), part)).collect());
                break;
            }
            if read.result.as_ref().is_some_and(|result| result.code == v2::Code::PreconditionFailed as i32) {
                return None;
            }
            assert!(start_time.elapsed() < DEADLINE, "no digest from {}: {:?}", config.node, read.result);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    // Members purge log segments independently, so compare only the segments that all of them have.
    let first_segment =
        |parts: &BTreeMap<String, DigestPart>| parts.keys().find(|name| name.starts_with("log/")).cloned();
    let latest = all.iter().filter_map(first_segment).max().unwrap_or_default();
    for parts in &mut all {
        parts.retain(|name, _| !name.starts_with("log/") || *name >= latest);
    }
    Some(all)
}

pub fn resource(name: &str) -> Option<v2::Resource> {
    Some(v2::Resource { resource_namespace: String::new(), name: name.into() })
}

/// Returns a normal message with a random id.
pub fn message(topic: &str, body: impl Into<bytes::Bytes>) -> v2::Message {
    let id = format!("01{:032X}", u128::from(mq_runtime::random::u64()));
    let system = v2::SystemProperties {
        message_id: id,
        message_type: v2::MessageType::Normal as i32,
        born_host: "test".into(),
        ..v2::SystemProperties::default()
    };
    v2::Message {
        topic: resource(topic),
        system_properties: Some(system),
        body: body.into(),
        ..v2::Message::default()
    }
}

/// A raw gRPC client without routing or retries.
#[derive(Clone)]
pub struct Client {
    pub stub: MessagingServiceClient<Channel>,
    pub id: String,
    pub headers: Vec<(&'static str, String)>,
    pub timeout: Duration,
}

impl Client {
    pub fn new(address: &str) -> Self {
        let stub = MessagingServiceClient::new(channel(address))
            .max_decoding_message_size(64 << 20)
            .max_encoding_message_size(64 << 20);
        let id = format!("test@1@{address}");
        Self { stub, id, headers: Vec::new(), timeout: REQUEST_TIMEOUT }
    }

    pub fn for_node(config: &Config) -> Self {
        Self::new(&config.client_listen)
    }

    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if !self.id.is_empty() {
            request.metadata_mut().insert("x-mq-client-id", self.id.parse().expect("ASCII"));
        }
        for (name, value) in &self.headers {
            request.metadata_mut().insert(*name, value.parse().expect("ASCII"));
        }
        if !self.headers.iter().any(|(name, _)| *name == "grpc-timeout") {
            request.set_timeout(self.timeout);
        }
        request
    }

    pub async fn send(&self, message: v2::Message) -> v2::SendMessageResponse {
        self.send_all(vec![message]).await.into_inner()
    }

    pub async fn send_all(&self, messages: Vec<v2::Message>) -> tonic::Response<v2::SendMessageResponse> {
        let request = self.request(v2::SendMessageRequest { messages });
        self.stub.clone().send_message(request).await.expect("a response")
    }

    /// Sends a message, asserts success and returns its queue offset.
    pub async fn store(&self, message: v2::Message) -> i64 {
        let response = self.send(message).await;
        assert_eq!(code(&response.status), OK, "{:?}", response.status);
        assert_eq!(response.entries.len(), 1);
        response.entries[0].offset
    }

    /// Performs one receive and returns the status code and the messages.
    pub async fn receive(&self, receive: v2::ReceiveMessageRequest) -> (i32, Vec<v2::Message>) {
        let mut stream =
            self.stub.clone().receive_message(self.request(receive)).await.expect("a response").into_inner();
        let first = stream.message().await.expect("a stream").expect("a status");
        let Some(Content::Status(status)) = first.content else { panic!("the first item is {first:?}") };
        let mut messages = Vec::new();
        let mut ended = false;
        while let Some(item) = stream.message().await.expect("a stream") {
            assert!(!ended, "the delivery timestamp must be the last item");
            match item.content {
                Some(Content::Message(message)) => messages.push(message),
                Some(Content::DeliveryTimestamp(_)) => ended = true,
                other => panic!("unexpected {other:?}"),
            }
        }
        assert!(ended, "the delivery timestamp is missing");
        (status.code, messages)
    }

    pub async fn ack(&self, group: &str, message: &v2::Message) -> v2::AckMessageResponse {
        self.try_ack(group, message).await.expect("a response")
    }

    pub async fn try_ack(&self, group: &str, message: &v2::Message) -> tonic::Result<v2::AckMessageResponse> {
        let system = message.system_properties.clone().unwrap_or_default();
        let entry = v2::AckMessageEntry {
            message_id: system.message_id,
            receipt_handle: system.receipt_handle.unwrap_or_default(),
            lite_topic: None,
        };
        let request = v2::AckMessageRequest {
            group: resource(group),
            topic: message.topic.clone(),
            entries: vec![entry],
        };
        self.stub.clone().ack_message(self.request(request)).await.map(tonic::Response::into_inner)
    }

    pub async fn change(
        &self,
        group: &str,
        message: &v2::Message,
        handle: &str,
        seconds: i64,
    ) -> v2::ChangeInvisibleDurationResponse {
        let request = v2::ChangeInvisibleDurationRequest {
            group: resource(group),
            topic: message.topic.clone(),
            receipt_handle: handle.into(),
            invisible_duration: Some(prost_types::Duration { seconds, nanos: 0 }),
            message_id: message.system_properties.clone().unwrap_or_default().message_id,
            ..Default::default()
        };
        self.stub
            .clone()
            .change_invisible_duration(self.request(request))
            .await
            .expect("a response")
            .into_inner()
    }

    pub async fn route(&self, topic: &str) -> v2::QueryRouteResponse {
        let request = v2::QueryRouteRequest { topic: resource(topic), endpoints: None };
        self.stub.clone().query_route(self.request(request)).await.expect("a response").into_inner()
    }
}

pub fn code(status: &Option<v2::Status>) -> i32 {
    status.as_ref().map_or(0, |status| status.code)
}

pub fn handle(message: &v2::Message) -> String {
    message.system_properties.clone().unwrap_or_default().receipt_handle.unwrap_or_default()
}

pub fn attempt(message: &v2::Message) -> i32 {
    message.system_properties.clone().unwrap_or_default().delivery_attempt.unwrap_or_default()
}

/// Builds a simple-consumer receive request with an invisible duration of 10 s.
pub fn receive(group: &str, topic: &str, poll_ms: u64) -> v2::ReceiveMessageRequest {
    v2::ReceiveMessageRequest {
        group: resource(group),
        message_queue: Some(v2::MessageQueue { topic: resource(topic), id: -1, ..Default::default() }),
        batch_size: 32,
        invisible_duration: Some(prost_types::Duration { seconds: 10, nanos: 0 }),
        long_polling_timeout: Some(prost_types::Duration {
            seconds: i64::try_from(poll_ms / 1_000).expect("in range"),
            nanos: i32::try_from(poll_ms % 1_000 * 1_000_000).expect("in range"),
        }),
        ..Default::default()
    }
}

/// Like [`receive`], with an invisible duration that does not expire during a test.
pub fn receive_and_hold(group: &str, topic: &str, poll_ms: u64) -> v2::ReceiveMessageRequest {
    v2::ReceiveMessageRequest { invisible_duration: NEVER.try_into().ok(), ..receive(group, topic, poll_ms) }
}

/// A connection that passes `grpc-timeout` through. A tonic channel would enforce it on the client side.
#[derive(Clone)]
pub struct RawConnection(hyper::client::conn::http2::SendRequest<tonic::body::Body>);

impl RawConnection {
    pub async fn open(address: &str) -> Self {
        let stream = tokio::net::TcpStream::connect(address).await.expect("listens");
        let executor = hyper_util::rt::TokioExecutor::new();
        let io = hyper_util::rt::TokioIo::new(stream);
        let (sender, connection) =
            hyper::client::conn::http2::handshake(executor, io).await.expect("speaks HTTP/2");
        mq_runtime::tasks::spawn("raw connection", async move {
            let _ = connection.await;
        });
        Self(sender)
    }
}

impl tonic::codegen::Service<http::Request<tonic::body::Body>> for RawConnection {
    type Response = http::Response<hyper::body::Incoming>;
    type Error = hyper::Error;
    type Future = futures::future::BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(
        &mut self,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<tonic::body::Body>) -> Self::Future {
        let path = request.uri().path().to_owned();
        *request.uri_mut() = format!("http://raw{path}").parse().expect("a URI");
        Box::pin(self.0.send_request(request))
    }
}
