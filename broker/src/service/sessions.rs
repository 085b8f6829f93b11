//! The remoting connections of this node, and commands for clients on any node. This is soft state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use super::BrokerService;
use super::transaction_check::rotation_start;
use crate::group::BrokerGroup;
use crate::model::{ListSessionsRequest, PushCommand, PushRequest, Recipient, SessionInfo};

/// How long another node may take to list its sessions or to queue a command.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client may take to respond to a request.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of producer groups, and of consumer groups, that a heartbeat has and a session records.
pub(crate) const GROUPS_MAX: usize = 4_096;

/// The way to a connected client.
pub(crate) trait Channel: Send + Sync {
    /// Returns whether the client may receive the command.
    fn accepts(&self, _command: &PushCommand) -> bool {
        true
    }

    /// Returns the client's encoded response, empty bytes for a one-way command, or `None` if the client is gone or
    /// is not reading. The command is about `broker_group`, which need not be that of the connection.
    fn push<'a>(&'a self, broker_group: &'a str, command: &'a PushCommand) -> BoxFuture<'a, Option<Bytes>>;
}

/// One remoting connection.
pub(crate) struct Session {
    /// Unique within the process.
    pub id: u64,
    /// The broker group of the port that the client connected to.
    pub broker_group: String,
    /// Until when the client gets no notice to rebalance, because it is starting a consumer and does that by itself.
    pub starting_until: Mutex<Option<Instant>>,
    /// The client id to which the replies to its requests go. A heartbeat overrides it.
    pub requester: Mutex<String>,
    info: Mutex<SessionInfo>,
    channel: Box<dyn Channel>,
}

impl Session {
    pub(crate) fn info(&self) -> SessionInfo {
        self.info.lock().clone()
    }

    /// Reads or changes what is known about the client. Only [`Sessions`] changes its consumer groups, which are sorted.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut SessionInfo) -> T) -> T {
        let mut info = self.info.lock();
        let result = change(&mut info);
        info.producer_groups.truncate(GROUPS_MAX);
        result
    }

    /// For a consumer group, the session must be one of [`Sessions::of_group`].
    fn is_recipient(&self, request: &PushRequest) -> bool {
        let is_starting = || self.starting_until.lock().is_some_and(|until| Instant::now() < until);
        if matches!(request.command, Some(PushCommand::ConsumersChanged(_))) && is_starting() {
            return false;
        }
        let (info, same_group) = (self.info.lock(), self.broker_group == request.broker_group);
        match &request.recipient {
            Some(Recipient::ClientId(id)) if info.client_id.is_empty() => {
                !id.is_empty() && *self.requester.lock() == *id
            }
            Some(Recipient::ClientId(id)) => info.client_id == *id,
            // A producer sends its decision to the address from which the check came.
            Some(Recipient::ProducerGroup(group)) => same_group && info.producer_groups.contains(group),
            Some(Recipient::ConsumerGroup(_)) => same_group,
            None => false,
        }
    }
}

/// The sessions of this node. The connection limit bounds their number.
#[derive(Default)]
pub(crate) struct Sessions {
    open: Mutex<BTreeMap<u64, Arc<Session>>>,
    /// The consumer groups of the open sessions, with their ids.
    consumers: Mutex<BTreeSet<(String, u64)>>,
    next_id: AtomicU64,
}

/// A session's entry in [`Sessions`]. Dropping it removes the session.
pub(crate) struct OpenSession {
    sessions: Arc<Sessions>,
    pub session: Arc<Session>,
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        self.sessions.open.lock().remove(&self.session.id);
        let (groups, mut consumers) = (self.session.info().consumer_groups, self.sessions.consumers.lock());
        groups.into_iter().for_each(|group| _ = consumers.remove(&(group, self.session.id)));
    }
}

impl Sessions {
    pub(crate) fn open(
        self: &Arc<Self>,
        broker_group: &str,
        info: SessionInfo,
        channel: Box<dyn Channel>,
    ) -> OpenSession {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let session = Arc::new(Session {
            id,
            broker_group: broker_group.to_owned(),
            starting_until: Mutex::default(),
            requester: Mutex::default(),
            info: Mutex::new(info),
            channel,
        });
        self.open.lock().insert(id, Arc::clone(&session));
        OpenSession { sessions: Arc::clone(self), session }
    }

    /// Changes the consumer groups of an open session. Returns those that were removed.
    pub(crate) fn regroup(
        &self,
        session: &Session,
        change: impl FnOnce(&mut BTreeSet<String>),
    ) -> Vec<String> {
        let mut info = session.info.lock();
        let old = BTreeSet::from_iter(std::mem::take(&mut info.consumer_groups));
        let mut new = old.clone();
        change(&mut new);
        let new = BTreeSet::from_iter(new.into_iter().take(GROUPS_MAX));
        let [added, removed] = [&new - &old, &old - &new].map(Vec::from_iter);
        info.consumer_groups = new.into_iter().collect();
        let mut consumers = self.consumers.lock();
        consumers.extend(added.iter().map(|group| (group.clone(), session.id)));
        removed.iter().for_each(|group| _ = consumers.remove(&(group.clone(), session.id)));
        removed
    }

    /// Adds a consumer group to a session that has had no heartbeat.
    pub(crate) fn observe_group(&self, session: &Session, group: &str) {
        let mut info = session.info.lock();
        if info.client_id.is_empty()
            && info.consumer_groups.len() < GROUPS_MAX
            && let Err(position) = info.consumer_groups.binary_search_by(|known| known.as_str().cmp(group))
            && mq_protocol::names::group(group).is_ok()
        {
            info.consumer_groups.insert(position, group.to_owned());
            self.consumers.lock().insert((group.to_owned(), session.id));
        }
    }

    /// Returns this node's sessions of a consumer group, oldest first.
    pub(crate) fn of_group(&self, group: &str) -> Vec<Arc<Session>> {
        let ids: Vec<_> = self
            .consumers
            .lock()
            .range((group.to_owned(), 0)..=(group.to_owned(), u64::MAX))
            .map(|(_, id)| *id)
            .collect();
        let open = self.open.lock();
        ids.iter().filter_map(|id| open.get(id).cloned()).collect()
    }

    /// Returns this node's sessions, oldest first.
    pub(crate) fn local(&self) -> Vec<Arc<Session>> {
        self.open.lock().values().cloned().collect()
    }

    /// Describes this node's connections to a broker group.
    pub(crate) fn list(&self, broker_group: &str) -> Vec<SessionInfo> {
        self.local()
            .iter()
            .filter(|session| session.broker_group == broker_group)
            .map(|session| session.info())
            .collect()
    }

    /// Sends a command to its recipients on this node. See [`Channel::push`] for the result.
    pub(crate) async fn push(&self, request: &PushRequest) -> Option<Bytes> {
        let mut sessions = match &request.recipient {
            Some(Recipient::ConsumerGroup(group)) => self.of_group(group),
            _ => self.local(),
        };
        sessions.retain(|session| session.is_recipient(request));
        let Some(command) = &request.command else { return sessions.first().map(|_| Bytes::new()) };
        sessions.retain(|session| session.channel.accepts(command));
        match request.recipient {
            Some(Recipient::ConsumerGroup(_)) => {
                let pushed = join_all(
                    sessions.iter().map(|session| session.channel.push(&request.broker_group, command)),
                )
                .await;
                pushed.into_iter().flatten().next()
            }
            Some(Recipient::ProducerGroup(_)) => {
                // RocketMQ's proxy sends on connections without heartbeats, and discards the checks that arrive on those.
                let has_heartbeat = |session: &Arc<Session>| !session.info.lock().client_id.is_empty();
                if sessions.iter().any(has_heartbeat) {
                    sessions.retain(has_heartbeat);
                }
                let turn = turn(request) % sessions.len().max(1);
                sessions.rotate_left(turn);
                for session in &sessions {
                    if let Some(response) = session.channel.push(&request.broker_group, command).await {
                        return Some(response);
                    }
                }
                None
            }
            _ => {
                let newest =
                    sessions.iter().max_by_key(|session| session.broker_group == request.broker_group)?;
                newest.channel.push(&request.broker_group, command).await
            }
        }
    }
}

/// Rotates the checks of each transaction over the nodes, and over the producers on one. With a shared counter, two
/// transactions would each keep getting the same one of two producers.
fn turn(request: &PushRequest) -> usize {
    let Some(PushCommand::CheckTransaction(check)) = &request.command else { return 0 };
    rotation_start(check) + check.half_message.attempt as usize
}

impl BrokerService {
    /// Returns the API addresses of all other brokers and gateways.
    pub(super) async fn other_nodes(&self, group: &BrokerGroup) -> Vec<String> {
        let status = group.raft.status();
        let members: BTreeSet<_> = status.data_members().map(|member| member.api_address.as_str()).collect();
        let mut addresses = self.cluster.other_brokers.except(&members).await;
        let peers = status.data_members().filter(|member| member.id != status.node_id);
        addresses.extend(peers.map(|member| member.api_address.clone()));
        addresses
    }

    async fn nodes_around(&self, broker_group: &str) -> Vec<String> {
        match self.cluster.groups.named(broker_group) {
            Some(group) => self.other_nodes(group).await,
            None => self.cluster.other_brokers.except(&BTreeSet::new()).await,
        }
    }

    /// Describes the connections to a broker group on every node that responds.
    pub(crate) async fn list_sessions(&self, broker_group: &str) -> Vec<SessionInfo> {
        let request = ListSessionsRequest { broker_group: broker_group.to_owned() };
        let nodes = self.nodes_around(broker_group).await;
        let remote =
            nodes.iter().map(|node| self.cluster.forwarder.try_send(None, node, &request, NODE_TIMEOUT));
        let mut sessions = self.sessions.list(broker_group);
        sessions.extend(join_all(remote).await.into_iter().flatten().flatten());
        sessions
    }

    /// Sends a command to its recipients, on whichever nodes they are. See [`Channel::push`] for the result.
    pub(crate) async fn push(&self, request: PushRequest) -> Option<Bytes> {
        match &request.recipient {
            Some(Recipient::ConsumerGroup(_)) => {
                let local = self.sessions.push(&request).await;
                let nodes = self.nodes_around(&request.broker_group).await;
                let remote = join_all(nodes.iter().map(|node| self.push_through(node, &request))).await;
                local.or(remote.into_iter().flatten().next())
            }
            Some(Recipient::ProducerGroup(_)) => self.push_to_producer(&request).await,
            Some(Recipient::ClientId(id)) => self.push_to_client(id, &request).await,
            None => None,
        }
    }

    async fn push_through(&self, node: &str, request: &PushRequest) -> Option<Bytes> {
        let awaits_client = matches!(request.command, Some(PushCommand::Frame(_)));
        let timeout = if awaits_client { CLIENT_TIMEOUT + NODE_TIMEOUT } else { NODE_TIMEOUT };
        self.cluster.forwarder.try_send(None, node, request, timeout).await?
    }

    /// Tries the nodes in turn, so that a producer that hangs does not get every check.
    async fn push_to_producer(&self, request: &PushRequest) -> Option<Bytes> {
        let mut nodes: Vec<_> =
            self.nodes_around(&request.broker_group).await.into_iter().map(Some).collect();
        nodes.push(None);
        let turn = turn(request) % nodes.len();
        nodes.rotate_left(turn);
        for node in nodes {
            let pushed = match node {
                Some(node) => self.push_through(&node, request).await,
                None => self.sessions.push(request).await,
            };
            if pushed.is_some() {
                return pushed;
            }
        }
        None
    }

    /// Sends the command once, even if the client is connected to several nodes.
    async fn push_to_client(&self, client_id: &str, request: &PushRequest) -> Option<Bytes> {
        if self.sessions.open.lock().values().any(|session| session.is_recipient(request)) {
            return self.sessions.push(request).await;
        }
        // A request without a command asks only whether the client is there.
        let recipient = Some(Recipient::ClientId(client_id.to_owned()));
        let probe = &PushRequest { broker_group: request.broker_group.clone(), recipient, command: None };
        let nodes = self.nodes_around(&request.broker_group).await;
        let mut probes: FuturesUnordered<_> = nodes
            .iter()
            .map(|node| async move { self.push_through(node, probe).await.map(|_| node) })
            .collect();
        while let Some(found) = probes.next().await {
            if let Some(node) = found {
                return self.push_through(node, request).await;
            }
        }
        None
    }
}
