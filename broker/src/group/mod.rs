//! A broker group as seen by this process: its Raft member, a view of its state and its consume service.
//!
//! The leader serves requests. Before it reports a topic or consumer group as unknown, it repeats the lookup
//! after a read barrier, because a deposed leader may have stale state.

pub(crate) mod balance;
pub mod consume;
pub mod delay;
pub mod disk;
pub(crate) mod events;
mod lifecycle;
pub(crate) mod members;
pub(crate) mod outage;
pub mod produce;
pub(crate) mod rate;
pub mod ready;
pub mod retention;
pub(crate) mod send_back;
pub(crate) mod settings;
pub mod transaction;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mq_node::health::Task;
use mq_protocol::cluster::{
    ItemResult, SubscriptionGroupCommand, TopicCommand, item_result, subscription_group_command,
    topic_command,
};
use mq_protocol::{command, feature_level};
use mq_raft::{Leadership, MemberView, RaftGroup, Role};
use mq_store::item::EncodedItem;
use mq_store::{StoreError, Term};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;

use crate::config::BrokerConfig;
use crate::group::consume::ConsumeService;
use crate::group::disk::{DiskMonitor, QuorumCapacity};
use crate::group::outage::Outage;
use crate::model::{BrokerError, Resource};
use crate::state::{StateView, SubscriptionGroup, Topic};

/// Decides whether a request may use the topic of a message that it names by its offset.
pub(crate) type TopicCheck<'a> = &'a (dyn Fn(&Topic) -> Result<(), crate::model::Error> + Sync);

/// Commit timeout for proposals from background tasks.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A third of the shortest election timeout of any timer profile.
const CONFIRMATION_LIFETIME: Duration = Duration::from_millis(50);

/// The parts of a group that exist once it has formed and opened its state.
#[derive(Clone)]
pub struct OpenState {
    /// Read-only view of the state machine.
    pub view: StateView,
    /// Serves receives, pulls and acks.
    pub consumer: Arc<ConsumeService>,
}

#[doc(hidden)]
#[deprecated(note = "use `OpenState`")]
pub type Open = OpenState;

/// This process's member of a broker group.
pub struct BrokerGroup {
    /// RocketMQ's `brokerName`.
    pub name: String,
    /// The replicated log.
    pub raft: RaftGroup,
    settings: settings::SettingsCache,
    /// Shared by all groups of the process.
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) quorum_capacity: Arc<QuorumCapacity>,
    /// Whether this member has applied everything that its leader had applied a second earlier.
    caught_up: AtomicBool,
    /// Tracks failures to register with the name servers.
    pub(crate) registration: Outage,
    pub(crate) members: members::Liveness,
    pub(crate) events: events::Events,
    /// Whether the group has reached the feature level of the remoting protocol. Levels never fall.
    supports_remoting: AtomicBool,
    stopped: Arc<AtomicBool>,
    lifecycle: lifecycle::Lifecycle,
    last_leader: Mutex<Option<String>>,
    /// Round-robin counter for queue selection. Not replicated.
    next_queue: AtomicU32,
    /// The term and the start of the last barrier of [`Self::confirm_leadership`].
    confirmed: Mutex<Option<(Term, Instant)>>,
    open: OnceLock<OpenState>,
}

impl std::fmt::Debug for BrokerGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BrokerGroup").field("name", &self.name).finish_non_exhaustive()
    }
}

impl BrokerGroup {
    pub(crate) fn new(
        name: String,
        raft: RaftGroup,
        config: &BrokerConfig,
        disk: Arc<DiskMonitor>,
        stopped: Arc<AtomicBool>,
    ) -> Self {
        Self {
            lifecycle: lifecycle::Lifecycle::new(&name),
            name,
            raft,
            settings: settings::SettingsCache::new(config),
            disk,
            quorum_capacity: Arc::default(),
            caught_up: AtomicBool::new(false),
            registration: Outage::default(),
            members: members::Liveness::default(),
            events: events::Events::default(),
            supports_remoting: AtomicBool::new(false),
            stopped,
            last_leader: Mutex::new(None),
            next_queue: AtomicU32::new(0),
            confirmed: Mutex::default(),
            open: OnceLock::new(),
        }
    }

    pub(crate) fn set_open(&self, open: OpenState) {
        let first = self.open.set(open).is_ok();
        debug_assert!(first, "group state was opened twice");
    }

    /// Returns the open state, or `NotLeader` until the group has formed.
    pub fn open(&self) -> Result<&OpenState, BrokerError> {
        self.open.get().ok_or(BrokerError::NotLeader { leader: None })
    }

    /// Returns whether this member has stopped permanently, usually because of corruption.
    pub fn has_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Fails unless the group's feature level supports remoting clients.
    pub(crate) fn require_remoting(&self) -> Result<(), BrokerError> {
        if !self.supports_remoting.load(Ordering::Relaxed) {
            self.require_level(feature_level::REMOTING, "the remoting protocol")?;
            self.supports_remoting.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Fails unless the group has the feature level that `feature` needs.
    pub(crate) fn require_level(&self, needed: u32, feature: &str) -> Result<(), BrokerError> {
        let (name, level) = (&self.name, self.raft.status().feature_level);
        if level < needed {
            let detail = format!(
                "{feature} needs feature level {needed}, and broker group {name:?} is at {level}; upgrade all nodes and \
                 run `mqadmin feature-level raise`"
            );
            return Err(BrokerError::Unsupported { detail });
        }
        Ok(())
    }

    /// Subscribes to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.raft.leadership()
    }

    /// Returns the client address of the current leader or, if there is none, of the last known one.
    pub fn leader_client_address(&self) -> Option<String> {
        let current =
            self.raft.leadership().borrow().leader.as_ref().map(|leader| leader.client_address.clone());
        let mut last = self.last_leader.lock();
        if let Some(current) = current.filter(|address| !address.is_empty()) {
            *last = Some(current);
        }
        last.clone()
    }

    /// Returns the client addresses of the data voters other than `leader`, ordered by member id.
    pub fn other_client_addresses(&self, leader: &str) -> Vec<String> {
        let members = self.raft.status().members;
        let serves = |member: &MemberView| {
            member.voter && member.role == Role::Data && !member.client_address.is_empty()
        };
        let addresses = members.into_iter().filter(serves).map(|member| member.client_address);
        addresses.filter(|address| address != leader).collect()
    }

    /// Returns whether this node is the leader and ready to serve.
    pub fn leads(&self) -> bool {
        let leadership = self.raft.leadership();
        let leadership = leadership.borrow();
        leadership.me && leadership.ready
    }

    /// Looks up a topic in the local state, which may be stale.
    pub fn topic(&self, namespace: &str, name: &str) -> Option<Arc<Topic>> {
        self.open.get()?.view.topic(namespace, name)
    }

    /// Looks up a consumer group in the local state, which may be stale.
    pub fn subscription_group(&self, namespace: &str, name: &str) -> Option<Arc<SubscriptionGroup>> {
        self.open.get()?.view.group(namespace, name)
    }

    /// Returns the topic, creating it if it is missing and `lookup.create` is set.
    pub async fn require_topic(&self, lookup: Lookup<'_>) -> Result<Arc<Topic>, BrokerError> {
        self.require_topic_with(lookup, self.settings().default_topic_queues, None).await
    }

    /// Like [`Self::require_topic`], with the number of queues for a new topic.
    pub(crate) async fn require_topic_with(
        &self,
        lookup: Lookup<'_>,
        queues: u32,
        retention_s: Option<u64>,
    ) -> Result<Arc<Topic>, BrokerError> {
        let view = &self.open()?.view;
        if let Some(topic) = view.topic(lookup.namespace, lookup.name) {
            return Ok(topic);
        }
        Box::pin(self.read_barrier(lookup.deadline)).await?;
        if let Some(topic) = view.topic(lookup.namespace, lookup.name) {
            return Ok(topic);
        }
        if lookup.create {
            let command = TopicCommand {
                action: topic_command::Action::Create as i32,
                namespace: lookup.namespace.to_owned(),
                name: lookup.name.to_owned(),
                queues: Some(queues),
                retention_s,
                ..TopicCommand::default()
            };
            Box::pin(self.put_topic(&command, lookup.term, lookup.deadline)).await?;
        }
        let topic = view.topic(lookup.namespace, lookup.name);
        topic.ok_or_else(|| BrokerError::UnknownTopic { topic: lookup.name.to_owned() })
    }

    /// Returns whether the consumer group exists. A negative result is linearizable.
    pub(crate) async fn has_subscription_group(
        &self,
        group: &Resource,
        deadline: Instant,
    ) -> Result<bool, BrokerError> {
        let view = &self.open()?.view;
        if view.group(&group.namespace, &group.name).is_some() {
            return Ok(true);
        }
        self.read_barrier(deadline).await?;
        Ok(view.group(&group.namespace, &group.name).is_some())
    }

    /// Returns the consumer group, creating it with the defaults if it is missing and `lookup.create` is set.
    #[deprecated(note = "ignores other broker groups; `BrokerService` creates consumer groups on first use")]
    pub async fn require_subscription_group(
        &self,
        lookup: Lookup<'_>,
    ) -> Result<Arc<SubscriptionGroup>, BrokerError> {
        let view = &self.open()?.view;
        if let Some(group) = view.group(lookup.namespace, lookup.name) {
            return Ok(group);
        }
        self.read_barrier(lookup.deadline).await?;
        if let Some(group) = view.group(lookup.namespace, lookup.name) {
            return Ok(group);
        }
        if lookup.create {
            let command = SubscriptionGroupCommand {
                action: subscription_group_command::Action::Create as i32,
                namespace: lookup.namespace.to_owned(),
                name: lookup.name.to_owned(),
                ..SubscriptionGroupCommand::default()
            };
            self.put_subscription_group(&command, lookup.term, lookup.deadline).await?;
        }
        let group = view.group(lookup.namespace, lookup.name);
        group.ok_or_else(|| BrokerError::UnknownGroup { group: lookup.name.to_owned() })
    }

    /// Proposes a topic command and waits until it is committed and applied locally.
    pub async fn put_topic(
        &self,
        command: &TopicCommand,
        term: Term,
        deadline: Instant,
    ) -> Result<ItemResult, BrokerError> {
        if command.name == mq_protocol::predefined::BENCHMARK_TOPIC {
            self.require_level(feature_level::BENCHMARK_TOPIC, "the topic BenchmarkTest")?;
        }
        let item = encode_command(command::TOPIC, command);
        if command.action() == mq_protocol::cluster::topic_command::Action::Delete {
            return self.propose_deletion(item, &command.name, term, deadline).await;
        }
        self.propose_one(item, &command.name, term, deadline).await
    }

    /// Proposes a consumer group command and waits until it is committed and applied locally.
    pub async fn put_subscription_group(
        &self,
        command: &SubscriptionGroupCommand,
        term: Term,
        deadline: Instant,
    ) -> Result<ItemResult, BrokerError> {
        let item = encode_command(command::SUBSCRIPTION_GROUP, command);
        if command.action() == subscription_group_command::Action::Delete {
            return self.propose_deletion(item, &command.name, term, deadline).await;
        }
        self.propose_one(item, &command.name, term, deadline).await
    }

    /// Proposes a deletion even on a full disk, because it lets retention free space.
    async fn propose_deletion(
        &self,
        item: EncodedItem,
        name: &str,
        term: Term,
        deadline: Instant,
    ) -> Result<ItemResult, BrokerError> {
        let proposed = self.raft.propose_ignoring_capacity(term, vec![item], deadline).await?;
        let result = decode_result(proposed.results.first())?;
        BrokerError::from_result(&result, name).map_or(Ok(result), Err)
    }

    /// Proposes one item and returns its result. `Exists` counts as success. Errors mention `name`.
    pub async fn propose_one(
        &self,
        item: EncodedItem,
        name: &str,
        term: Term,
        deadline: Instant,
    ) -> Result<ItemResult, BrokerError> {
        let proposed = self.raft.propose(term, vec![item], deadline).await?;
        let result = decode_result(proposed.results.first())?;
        if result.code() == item_result::Code::Exists {
            return Ok(result);
        }
        BrokerError::from_result(&result, name).map_or(Ok(result), Err)
    }

    /// Records an attempt of one of the leader's background tasks. Other health checks report a lost leadership or quorum.
    pub(crate) fn record_task<T>(&self, task: Task, term: Term, result: &Result<T, BrokerError>) {
        let is_outage = |error: &&BrokerError| {
            matches!(error, BrokerError::NotLeader { .. } | BrokerError::NoQuorum | BrokerError::Stopped)
        };
        self.raft.record_task(task, Some(term), result.as_ref().err().filter(|error| !is_outage(error)));
    }

    /// Waits until every write acknowledged before this call is visible locally.
    pub async fn read_barrier(&self, deadline: Instant) -> Result<(), BrokerError> {
        Ok(self.raft.read_barrier(deadline).await.map(drop)?)
    }

    /// A [`Self::read_barrier`] for the leader of `term`, unless a quorum has confirmed that leadership moments ago. No
    /// election follows so soon, so only a leadership transfer can have replaced it.
    pub(crate) async fn confirm_leadership(&self, term: Term, deadline: Instant) -> Result<(), BrokerError> {
        let (now, confirmed) = (Instant::now(), *self.confirmed.lock());
        let is_recent =
            confirmed.is_some_and(|(at_term, at)| at_term == term && now < at + CONFIRMATION_LIFETIME);
        if is_recent && !self.is_outgoing(term) {
            return Ok(());
        }
        self.read_barrier(deadline).await?;
        let mut confirmed = self.confirmed.lock();
        *confirmed = Some((term, now)).max(*confirmed);
        Ok(())
    }

    /// Returns whether this member has lost the leadership of `term`, or is transferring it.
    pub(crate) fn is_outgoing(&self, term: Term) -> bool {
        // A transfer ends after the new term has begun, so it is checked first.
        let is_transferring = self.raft.is_transferring_leadership();
        is_transferring || !self.leads() || self.leadership().borrow().term != term
    }
}

/// Parameters for resolving a topic or consumer group.
#[derive(Debug, Clone, Copy)]
pub struct Lookup<'a> {
    /// Tenant prefix, usually empty.
    pub namespace: &'a str,
    /// Name of the topic or group.
    pub name: &'a str,
    /// Whether to create it if it is missing.
    pub create: bool,
    /// The leader's term.
    pub term: Term,
    /// The request's deadline.
    pub deadline: Instant,
}

#[doc(hidden)]
pub fn encode_command(kind: u8, command: &impl prost::Message) -> EncodedItem {
    EncodedItem::new(kind, 0, command::VERSION, &[&command.encode_to_vec()])
}

#[doc(hidden)]
pub fn decode_result(result: Option<&Bytes>) -> Result<ItemResult, BrokerError> {
    let bytes = result.ok_or_else(|| internal("apply returned no result"))?;
    ItemResult::decode(bytes.clone()).map_err(|error| internal(format!("invalid apply result: {error}")))
}

fn decode_results(results: &[Bytes]) -> Result<Vec<ItemResult>, BrokerError> {
    results.iter().map(|result| decode_result(Some(result))).collect()
}

fn internal(detail: impl Into<String>) -> BrokerError {
    BrokerError::Internal { detail: detail.into() }
}

/// Runs a state read on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, BrokerError> {
    Ok(tokio::task::spawn_blocking(read).await??)
}

/// Waits until this node is a ready leader and returns its term, or `None` if Raft has stopped.
async fn wait_until_leader(leadership: &mut watch::Receiver<Leadership>) -> Option<Term> {
    leadership.wait_for(|state| state.me && state.ready).await.ok().map(|state| state.term)
}

/// The configured broker groups of this process. A group's slot is empty until it has started.
#[derive(Debug, Default)]
pub struct Groups {
    slots: Vec<GroupSlot>,
}

#[derive(Debug, Default)]
struct GroupSlot {
    name: String,
    group: OnceLock<Arc<BrokerGroup>>,
    start_error: OnceLock<String>,
}

impl Groups {
    /// Creates an empty slot for each name, in configuration order.
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        let slot = |name| GroupSlot { name, ..GroupSlot::default() };
        Self { slots: names.into_iter().map(slot).collect() }
    }

    fn slot(&self, name: &str) -> Option<&GroupSlot> {
        self.slots.iter().find(|slot| slot.name == name)
    }

    pub(crate) fn insert(&self, group: Arc<BrokerGroup>) {
        let first = self.slot(&group.name).is_some_and(|slot| slot.group.set(group).is_ok());
        debug_assert!(first, "group is not configured or was started twice");
    }

    pub(crate) fn set_start_error(&self, name: &str, reason: String) {
        if let Some(slot) = self.slot(name) {
            let _ = slot.start_error.set(reason);
        }
    }

    /// Iterates over the groups that have started.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<BrokerGroup>> {
        self.slots.iter().filter_map(|slot| slot.group.get())
    }

    /// Iterates over the names of the groups that have not started, with the error if startup failed.
    pub fn absent(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let absent = self.slots.iter().filter(|slot| slot.group.get().is_none());
        absent.map(|slot| (slot.name.as_str(), slot.start_error.get().map(String::as_str)))
    }

    /// Iterates over the groups that have started, are in service and have not stopped. Other members serve the rest.
    pub fn serving(&self) -> impl Iterator<Item = &Arc<BrokerGroup>> {
        self.iter().filter(|group| !group.has_stopped() && !group.is_out_of_service())
    }

    #[doc(hidden)]
    pub fn serving_named(&self, name: &str) -> Option<&Arc<BrokerGroup>> {
        self.named(name).filter(|group| !group.has_stopped() && !group.is_out_of_service())
    }

    /// Returns the named group if it has started.
    pub fn named(&self, name: &str) -> Option<&Arc<BrokerGroup>> {
        self.iter().find(|group| group.name == name)
    }

    /// Returns whether the named group is serving and caught up, so that a topic missing here does not exist.
    pub fn is_caught_up(&self, name: &str) -> bool {
        self.serving_named(name).is_some_and(|group| group.leads() || group.caught_up.load(Ordering::Relaxed))
    }

    pub(crate) fn is_configured(&self, name: &str) -> bool {
        self.slot(name).is_some()
    }

    /// Returns the group if exactly one is configured and it has started.
    pub fn only(&self) -> Option<&Arc<BrokerGroup>> {
        match self.slots.as_slice() {
            [only] => only.group.get(),
            _ => None,
        }
    }

    /// Returns a group that has the topic. Prefers one that this node leads, since a route sent the client
    /// here.
    pub fn with_topic(&self, namespace: &str, name: &str) -> Option<&Arc<BrokerGroup>> {
        let groups = || self.serving().filter(|group| group.topic(namespace, name).is_some());
        groups().find(|group| group.leads()).or_else(|| groups().next())
    }

    /// Returns the group to use for a topic that no local group has. Prefers one led by another node, whose
    /// state may be newer; otherwise the first group rejects the request or creates the topic.
    pub fn fallback(&self) -> Option<&Arc<BrokerGroup>> {
        self.serving().find(|group| !group.leads()).or_else(|| self.serving().next())
    }
}
