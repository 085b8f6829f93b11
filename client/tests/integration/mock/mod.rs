//! An in-process mock of one broker group, driven by a script.
//!
//! The nodes share one log, deduplicate sends by producer id, epoch and sequence, and record every send.

mod acl;
mod admin;
pub mod clock;
pub mod layout;
pub mod messaging;
mod queue_sharing;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::Shutdown;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mq_client::{Client, ClientBuilder};
use mq_protocol::cluster::acl_admin_server::AclAdminServer;
use mq_protocol::cluster::broker_admin_server::BrokerAdminServer;
use mq_protocol::cluster::queue_sharing_server::QueueSharingServer;
use mq_protocol::headers::ProducerSequence;
use mq_protocol::v2::messaging_service_server::MessagingServiceServer;
use mq_timing::DEADLINE;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Handle, Runtime};

pub const GROUP: &str = "broker-a";
pub const TOPIC: &str = "demo";
/// The longest that the client accepts.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The leader's reaction to the next send.
#[derive(Debug, Clone)]
pub enum Step {
    /// Responds with this code and reason without storing.
    Reject(i32, Option<&'static str>),
    /// Stores the messages, then fails with a transport error.
    StoreAndDisconnect,
    /// Stores the messages, then responds with this code.
    StoreAndRespond(i32),
    /// Fails with a transport error without storing.
    Disconnect,
    /// Never responds and stores nothing.
    Hang,
    /// Returns this code for the second message of a batch and stores the others.
    RejectSecond(i32),
    /// Rejects the request with this code if it has more than one message.
    RejectBatch(i32),
    /// Stores the messages after this delay.
    Slow(Duration),
    /// Waits for [`MockCluster::release`], then stores.
    Block,
}

/// A send request received by a node.
#[derive(Debug, Clone)]
pub struct SendRecord {
    pub node: usize,
    pub producer_header: ProducerSequence,
    pub no_forward: bool,
    pub client_id: String,
    pub bodies: Vec<String>,
    pub queues: Vec<i32>,
}

impl SendRecord {
    pub fn sequences(&self) -> std::ops::Range<u64> {
        self.producer_header.first_sequence..self.producer_header.first_sequence + self.bodies.len() as u64
    }
}

#[derive(Debug, Default)]
pub struct State {
    pub group: &'static str,
    /// The copies of the topic, if other broker groups have some.
    pub layout: Option<Arc<Mutex<layout::Layout>>>,
    /// The addresses that the members advertise instead of their own.
    pub advertised: Vec<String>,
    pub no_quorum: bool,
    /// Responses allow several topics in one send.
    pub accepts_mixed: bool,
    /// Route queries find no topic.
    pub no_routes: bool,
    pub longest_poll: Duration,
    /// The body that admin queries find instead of a short one.
    pub queried_body: Option<&'static str>,
    pub leader: usize,
    pub term: u64,
    /// The node that followers redirect to; the leader by default.
    pub hint: Option<usize>,
    /// The node that routes point to; the leader by default.
    pub route: Option<usize>,
    pub script: VecDeque<Step>,
    pub released: bool,
    pub sends: Vec<SendRecord>,
    pub route_queries: usize,
    pub status_queries: usize,
    /// Bodies by offset.
    pub log: Vec<String>,
    results: HashMap<(u64, u32, u64), i64>,
    pub receive: VecDeque<messaging::ReceiveStep>,
    pub acks: VecDeque<i32>,
    /// Codes for the next changes of invisible duration; OK once exhausted.
    pub changes: VecDeque<i32>,
    /// The receipt handle and duration of each change of invisible duration.
    pub changed: Vec<(String, Duration)>,
    pub acked: Vec<String>,
    /// Codes for the next commits, rollbacks and recalls, where `None` is a transport error; OK once exhausted.
    pub settlements: VecDeque<Option<i32>>,
    /// The transaction id or recall handle of each of those requests.
    pub settled: Vec<String>,
    /// Every telemetry stream that was opened.
    pub streams: Vec<messaging::TelemetrySession>,
    /// Codes for the next admin requests; OK once exhausted.
    pub admin: VecDeque<i32>,
    pub topics: Vec<mq_protocol::cluster::TopicInfo>,
    pub groups: Vec<mq_protocol::cluster::SubscriptionGroupInfo>,
    /// The member whose digest differs from the others'.
    pub divergent_node: Option<usize>,
    /// How many of the next digest marks are outdated.
    pub outdated_marks: u32,
    /// The access key and secret that must sign every request.
    pub user: Option<(&'static str, &'static str)>,
    /// That user has no permissions.
    pub forbidden: bool,
    pub denials: usize,
    /// What every node reports in its status.
    pub warnings: Vec<String>,
    pub acl_requests: Vec<mq_protocol::cluster::ChangeAclRequest>,
    addresses: Vec<String>,
}

impl State {
    fn advertised(&self, node: usize) -> Option<String> {
        self.advertised.get(node).or(self.addresses.get(node)).cloned()
    }

    /// Differs between mock clusters.
    fn group_uuid(&self) -> String {
        format!("uuid-{}", self.addresses[0])
    }

    fn store(&mut self, producer_header: ProducerSequence, sequence: u64, body: String) -> i64 {
        let next = i64::try_from(self.log.len()).expect("a short log");
        let key = (producer_header.producer_id, producer_header.epoch, sequence);
        let offset = *self.results.entry(key).or_insert(next);
        if offset == next {
            self.log.push(body);
        }
        offset
    }
}

pub struct MockCluster {
    pub state: Arc<Mutex<State>>,
    nodes: Vec<Option<RunningNode>>,
    /// Reserved, so that another test's server cannot get the port of a killed node.
    _ports: Vec<TcpSocket>,
}

impl MockCluster {
    /// Starts three nodes, with node 0 as the leader in term 1.
    pub fn start() -> Self {
        Self::with_nodes(3)
    }

    pub fn with_nodes(count: usize) -> Self {
        let state = Arc::new(Mutex::new(State { group: GROUP, term: 1, ..State::default() }));
        let ports: Vec<_> = (0..count).map(|_| reserve_port()).collect();
        let nodes = (0..count).map(|node| Some(start_node(&state, node, &ports[node]))).collect();
        Self { state, nodes, _ports: ports }
    }

    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    pub fn address(&self, node: usize) -> String {
        self.state.lock().addresses[node].clone()
    }

    pub fn client(&self) -> Client {
        self.builder().build().expect("valid addresses")
    }

    pub fn builder(&self) -> ClientBuilder {
        let addresses = self.state.lock().addresses.clone();
        Client::builder().brokers(addresses).connect_timeout(CONNECT_TIMEOUT)
    }

    pub fn script(&self, steps: impl IntoIterator<Item = Step>) {
        self.state.lock().script.extend(steps);
    }

    pub fn set_leader(&self, node: usize, term: u64) {
        let mut state = self.state.lock();
        (state.leader, state.term) = (node, term);
    }

    /// Stops a node as SIGKILL would, closing its port and its connections.
    pub fn kill(&mut self, node: usize) {
        let Some(RunningNode { sockets, runtime }) = self.nodes[node].take() else { return };
        sockets.lock().close();
        if let Some(runtime) = runtime {
            // Waiting for a runtime is not allowed on the thread of an async test.
            let stop = std::thread::spawn(|| runtime.shutdown_timeout(DEADLINE));
            stop.join().expect("the node stops");
        }
    }

    /// Resumes the sends blocked by [`Step::Block`].
    pub fn release(&self) {
        self.state.lock().released = true;
    }

    /// Waits until this many sends have arrived.
    pub async fn wait_for_sends(&self, count: usize) {
        while self.state.lock().sends.len() < count {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    pub fn sends(&self) -> Vec<SendRecord> {
        self.state.lock().sends.clone()
    }

    pub fn log(&self) -> Vec<String> {
        self.state.lock().log.clone()
    }
}

impl Drop for MockCluster {
    fn drop(&mut self) {
        for node in 0..self.nodes.len() {
            self.kill(node);
        }
    }
}

/// Returns a bound socket, which keeps its port from being reused and refuses connections until it listens.
pub fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("set SO_REUSEADDR");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    socket
}

struct RunningNode {
    sockets: Arc<Mutex<Sockets>>,
    /// `None` in simulated time, where the node runs on the test's runtime.
    runtime: Option<Runtime>,
}

/// Lets a kill take effect without waiting for the node's tasks.
struct Sockets {
    listener: Option<TcpListener>,
    connections: Vec<std::net::TcpStream>,
}

impl Sockets {
    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<TcpStream>> {
        let Some(listener) = &self.listener else { return Poll::Pending };
        let stream = ready!(listener.poll_accept(context))?.0.into_std()?;
        stream.set_nodelay(true)?;
        // A node with its own runtime closes its connections when that stops.
        if clock::is_simulated() {
            self.connections.push(stream.try_clone()?);
        }
        Poll::Ready(TcpStream::from_std(stream))
    }

    fn close(&mut self) {
        self.listener = None;
        for connection in self.connections.drain(..) {
            // The client may have closed it already.
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

fn start_node(state: &Arc<Mutex<State>>, node: usize, port: &TcpSocket) -> RunningNode {
    let runtime = (!clock::is_simulated()).then(|| {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        runtime.expect("a runtime for a node")
    });
    let handle = runtime.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone());
    let _entered = handle.enter();
    let listener = std::net::TcpListener::bind(port.local_addr().expect("bound")).expect("a reserved port");
    state.lock().addresses.push(listener.local_addr().expect("bound").to_string());
    listener.set_nonblocking(true).expect("set non-blocking");
    let node = messaging::Node { id: node, state: Arc::clone(state) };
    let listener = Some(TcpListener::from_std(listener).expect("a listening socket"));
    let sockets = Arc::new(Mutex::new(Sockets { listener, connections: Vec::new() }));
    let accepting = Arc::clone(&sockets);
    let incoming = futures::stream::poll_fn(move |context| accepting.lock().poll_accept(context).map(Some));
    handle.spawn(async move {
        let messaging = MessagingServiceServer::new(node.clone()).max_decoding_message_size(16 << 20);
        tonic::transport::Server::builder()
            .layer(tonic::service::InterceptorLayer::new(node.clone()))
            .add_service(AclAdminServer::new(node.clone()))
            .add_service(messaging)
            .add_service(QueueSharingServer::new(node.clone()))
            .add_service(BrokerAdminServer::new(node))
            .serve_with_incoming(incoming)
            .await
    });
    RunningNode { sockets, runtime }
}
