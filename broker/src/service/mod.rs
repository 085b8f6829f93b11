//! The broker's logic, independent of any client protocol.
//!
//! A front end decodes a request, calls [`BrokerService`] or [`AdminService`], and encodes the result. The service
//! validates the request, opens its tracing span, finds the broker group and executes the request on the leader.
//! Remoting requests are forwarded as whole frames, so the methods for them take the `Leader` that `relay` has found.

mod access;
mod admin;
pub mod clients;
mod consumer_group;
pub(crate) mod data;
mod delivery_tracker;
pub(crate) mod handovers;
mod heartbeat;
pub(crate) mod members;
pub mod metrics;
mod offsets;
pub(crate) mod parked_pull;
mod placement;
mod pop;
mod predefined;
mod quotas;
mod relay;
pub(crate) mod remoting_pull;
mod routing;
mod send;
pub(crate) mod sessions;
mod settle;
mod store_host;
pub(crate) mod subscriptions;
mod transaction;
mod transaction_check;
pub(crate) mod validate;
pub(crate) mod wire;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, TryFutureExt as _};
use mq_auth::Guard;
use mq_node::tls::Tls;
use mq_runtime::clock::Clock;
use mq_runtime::tasks::Tasks;
use tokio::sync::Semaphore;
use tracing::Instrument as _;

pub use self::admin::AdminService;
pub(crate) use self::admin::{
    Consumers, Gathered, GroupRequest, MemberReport, ProgressScope, QueueProgress, Storage, TopicProgress,
    TopicSettings, Usage, browse, cluster_progress, reset_preview,
};
use self::clients::Clients;
use self::clients::producers::Producers;
use self::delivery_tracker::DeliveryTracker;
use self::metrics::Metrics;
pub(crate) use self::offsets::OffsetQuery;
use self::placement::ConfirmedTopics;
pub(crate) use self::relay::{Leader, Replica};
pub(crate) use self::routing::local::LocalGroup;
pub(crate) use self::store_host::StoreHost;
use crate::cluster::availability::Availability;
use crate::cluster::forward::{Forwarder, Operation};
use crate::cluster::migration::MigrationView;
use crate::cluster::other_brokers::OtherBrokers;
use crate::cluster::quotas::Quotas;
use crate::cluster::routes::{NameServers, Routes};
use crate::config::BrokerConfig;
use crate::group::Groups;
use crate::group::settings::SettingsCache;
use crate::model::{RequestContext, Result, Shares};

/// Maximum number of heartbeats that are being relayed to leaders.
const RELAYED_HEARTBEATS_MAX: usize = 2_048;

/// Serves producers and consumers on any node. A follower forwards requests to the leader.
pub struct BrokerService {
    /// The settings at startup. See [`Self::settings`] for those that can change.
    pub(crate) config: BrokerConfig,
    settings: SettingsCache,
    pub(crate) guard: Arc<Guard>,
    /// Private, so that no front end can reach a broker group. The start-up code has its own reference.
    cluster: Arc<ClusterView>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) producers: Arc<Producers>,
    pub(crate) sessions: Arc<sessions::Sessions>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) deliveries: DeliveryTracker,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tasks: Tasks,
    pub(crate) tls: Tls,
    /// The address at which clients reach this node.
    pub(crate) client_address: String,
    /// The store host in records that this node writes.
    store_host: StoreHost,
    relayed_heartbeats: Arc<Semaphore>,
    /// One per long poll, by consumer group.
    pub(crate) waiting_slots: Arc<Shares>,
    /// The sends that wait for a quota, by its subject.
    throttled_bytes: Arc<Shares>,
    directories: transaction_check::Directories,
    sources: pop::SourceTable,
    subscribing: subscriptions::Subscribing,
}

/// The broker groups of this process and the way to all others.
pub(crate) struct ClusterView {
    pub groups: Arc<Groups>,
    pub forwarder: Arc<Forwarder>,
    pub name_servers: Arc<NameServers>,
    pub routes: Arc<Routes>,
    pub availability: Arc<Availability>,
    pub migration: Arc<MigrationView>,
    pub quotas: Arc<Quotas>,
    other_brokers: OtherBrokers,
    confirmed: ConfirmedTopics,
}

impl ClusterView {
    pub(crate) fn new(config: &BrokerConfig, tls: &Tls) -> Self {
        let leader_wait = Duration::from_millis(config.limits.leader_wait_ms_max);
        let forwarder =
            Arc::new(Forwarder::new(config.node.clone(), leader_wait).with_tls(tls.nodes().clone()));
        let name_servers = Arc::new(NameServers::new(config.name.members.clone(), Arc::clone(&forwarder)));
        let groups = Arc::new(Groups::new(config.data_groups().map(|group| group.name.clone())));
        let local = Arc::clone(&groups);
        let routes = Routes::new(Arc::clone(&name_servers), Box::new(move |name| local.is_caught_up(name)));
        let other_brokers = OtherBrokers::new(Arc::clone(&name_servers));
        let routes = Arc::new(routes);
        let availability =
            Arc::new(Availability::new(Arc::clone(&groups), Arc::clone(&routes), Arc::clone(&forwarder)));
        let (migration, quotas, confirmed) = Default::default();
        Self {
            groups,
            forwarder,
            name_servers,
            routes,
            availability,
            migration,
            quotas,
            other_brokers,
            confirmed,
        }
    }
}

impl BrokerService {
    pub(crate) fn new(
        config: &BrokerConfig,
        cluster: Arc<ClusterView>,
        client_address: String,
        store_host: StoreHost,
        clock: Arc<dyn Clock>,
        tasks: Tasks,
        tls: Tls,
    ) -> Self {
        Self {
            config: config.clone(),
            settings: SettingsCache::new(config),
            guard: Guard::with_anonymous(
                &config.cluster,
                &config.auth,
                config.node_tls.mode,
                config.allow_anonymous,
            ),
            cluster,
            clients: Arc::new(Clients::new(config.limits.clients_max as usize)),
            producers: Arc::default(),
            sessions: Arc::default(),
            metrics: Arc::new(Metrics::for_broker(config)),
            deliveries: DeliveryTracker::new(config.consume.renewed_invisible_ms),
            clock,
            tasks,
            tls,
            client_address,
            store_host,
            relayed_heartbeats: Arc::new(Semaphore::new(RELAYED_HEARTBEATS_MAX)),
            directories: Default::default(),
            waiting_slots: Shares::new(config.limits.waiting_receives_max.into()),
            throttled_bytes: Shares::new(config.limits.in_flight_bytes_max),
            sources: pop::SourceTable::default(),
            subscribing: subscriptions::Subscribing::default(),
        }
    }

    /// Returns the settings in effect for a request that has no broker group yet.
    pub(crate) fn settings(&self) -> Arc<BrokerConfig> {
        self.settings.of_node(&self.cluster.groups)
    }

    /// Returns the settings in effect for a broker group, as far as this node knows them.
    pub(crate) fn settings_of(&self, broker_group: &str) -> Arc<BrokerConfig> {
        self.cluster.groups.named(broker_group).map_or_else(|| self.settings(), |group| group.settings())
    }

    /// Returns how long to wait for a commit.
    fn commit_by(&self, cx: &RequestContext) -> Instant {
        cx.respond_by().min(Instant::now() + Duration::from_millis(self.config.limits.commit_wait_ms_max))
    }
}

/// Returns how long a request may wait for one round of lookups on other nodes. That leaves most of its time for the rest.
fn lookup_time(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()) / 3
}

/// Runs a client's request in its span, after checking the context.
fn serve<'a, R: Operation<Response: 'a>>(
    cx: &RequestContext,
    request: impl Future<Output = Result<R::Response>> + Send + 'a,
) -> BoxFuture<'a, Result<R::Response>> {
    match validate::context(cx) {
        Ok(()) => traced(cx, R::NAME, request),
        Err(error) => traced(cx, R::NAME, async { Err(error.into()) }),
    }
}

/// Runs a request in a span that identifies it and its client. Boxing keeps the callers' futures small and shallow.
fn traced<'a, T>(
    cx: &RequestContext,
    operation: &str,
    request: impl Future<Output = Result<T>> + Send + 'a,
) -> BoxFuture<'a, Result<T>> {
    let span = tracing::info_span!(
        "request",
        operation,
        client_id = &cx.client.id[..cx.client.id.floor_char_boundary(255)],
        client_address = cx.client.address.map(tracing::field::display),
        principal = ?cx.principal,
        forwarded_by = cx.forwarded_by(),
    );
    let request = request.inspect_err(|error| {
        tracing::debug!(code = error.code as i32, error = error.message, "request failed")
    });
    Box::pin(request.instrument(span))
}
