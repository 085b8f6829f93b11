//! Subscriptions as cluster-wide objects. These methods run on the leader.
//!
//! Every broker group with a copy of the topic records the subscription. The one that gets its first request offers it to the
//! others before it responds, and `sync` repairs what a new or unreachable copy has missed.

mod sync;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use mq_protocol::cluster::{
    ExchangeSubscriptionsRequest, ExchangeSubscriptionsResponse, NamedSubscription, SubscriptionState,
};
use mq_protocol::command;
use mq_protocol::feature_level::START_BY_TIME;
use mq_protocol::names::{RETRY_PREFIX, resource_key};
use mq_protocol::topic_type::takes_fifo;
use mq_store::Term;
use parking_lot::Mutex;

pub(crate) use self::sync::run;
use super::{BrokerService, consumer_group};
use crate::group::{BrokerGroup, encode_command};
use crate::model::{BrokerError, ClientInfo, RequestContext, Resource, Result, resource};
use crate::state::delivery::subscriptions::merge;
use crate::state::dispatch::WaitTable;
use crate::state::{StateView, SubscriptionGroup, Topic};

/// How long to wait for another broker group. A client may be waiting meanwhile.
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(800);
const FIRST_HEARTBEAT_MS: u64 = 60_000;
/// Maximum subscriptions per request or response.
const PAGE: usize = 2_000;
pub(super) const CONCURRENT_SUBSCRIPTIONS: usize = 32;

/// The messages that a new subscription covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    /// All that are stored, unless the group was created with `from_latest`.
    Oldest,
    /// At least those from its first request on.
    FirstRequest,
    /// Those from its first request on, and the older ones that its consumers ask for.
    ByTime,
}

/// This node's soft state.
#[derive(Default)]
pub(super) struct Subscribing {
    /// Held by the one request that records a subscription, by broker group, consumer group id and topic id.
    turns: WaitTable<(String, u32, u32), tokio::sync::Mutex<()>>,
    /// The id and incarnation of the topics that each broker group had at its last complete synchronization.
    synchronized: Mutex<BTreeMap<String, BTreeSet<(u32, u32)>>>,
}

fn named(group: &SubscriptionGroup, topic: &Topic, state: SubscriptionState) -> NamedSubscription {
    NamedSubscription {
        group_namespace: group.namespace.clone(),
        consumer_group: group.name.clone(),
        topic_namespace: topic.namespace.clone(),
        topic: topic.name.clone(),
        state: Some(state),
    }
}

/// Returns the local state of the subscriptions that a request asks for.
fn list(view: &StateView, request: &ExchangeSubscriptionsRequest) -> ExchangeSubscriptionsResponse {
    if !request.offered.is_empty() {
        let stored = request.offered.iter().filter_map(|offered| {
            let group = view.group(&offered.group_namespace, &offered.consumer_group)?;
            let topic = view.topic(&offered.topic_namespace, &offered.topic)?;
            Some(named(&group, &topic, view.subscription(&group, &topic)?))
        });
        return ExchangeSubscriptionsResponse { subscriptions: stored.collect(), ..Default::default() };
    }
    let token = |(group, topic, _): &(Arc<SubscriptionGroup>, Arc<Topic>, _)| {
        u64::from(group.id) << 32 | u64::from(topic.id)
    };
    let mut rest = view.subscriptions().into_iter().skip_while(|entry| token(entry) < request.from);
    let subscriptions =
        rest.by_ref().take(PAGE).map(|(group, topic, state)| named(&group, &topic, state)).collect();
    ExchangeSubscriptionsResponse { result: None, subscriptions, next: rest.next().as_ref().map(token) }
}

/// Merges a state into the stored one. Returns whether that changed it.
pub(super) async fn record(
    broker: &BrokerGroup,
    (group, topic): (&SubscriptionGroup, &Topic),
    state: SubscriptionState,
    term: Term,
    deadline: Instant,
) -> Result<bool, BrokerError> {
    let open = broker.open()?;
    let known = open.view.subscription(group, topic);
    let by_time = state.by_time && broker.raft.status().feature_level >= START_BY_TIME;
    let merged = merge(known, SubscriptionState { by_time, ..state });
    if known == Some(merged) || !open.view.records_subscriptions() {
        return Ok(false);
    }
    let item = encode_command(
        command::SUBSCRIPTION,
        &open.consumer.subscription_command((group, topic), merged, deadline).await?,
    );
    // Cleaning a full disk waits for this. Apply rejects it only if the group or the topic was deleted.
    broker.raft.propose_ignoring_capacity(term, vec![item], deadline).await?;
    Ok(true)
}

impl BrokerService {
    /// Ends the subscriptions that a broadcasting pull consumer began before its first heartbeat, which Java sends within 30 s.
    pub(super) async fn retract_subscriptions(
        &self,
        broker: &BrokerGroup,
        group: &SubscriptionGroup,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let (view, recently) =
            (&broker.open()?.view, self.clock.wall_ms().saturating_sub(FIRST_HEARTBEAT_MS));
        for topic in view.topics() {
            let recent = view
                .subscription(group, &topic)
                .filter(|state| !state.from_oldest && state.since >= recently);
            let Some(ended) = recent.map(|state| SubscriptionState { ended: true, ..state }) else {
                continue;
            };
            if record(broker, (group, &topic), ended, term, deadline).await? {
                self.offer(broker, &topic, vec![named(group, &topic, ended)], deadline).await;
            }
        }
        Ok(())
    }

    /// Makes sure that an existing consumer group durably subscribes to a topic.
    pub(super) async fn subscribe(
        &self,
        broker: &BrokerGroup,
        (group, topic): (&Resource, &Topic),
        coverage: Coverage,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let view = &broker.open()?.view;
        let found = view.group(&group.namespace, &group.name);
        let group = &*found.ok_or_else(|| BrokerError::UnknownGroup { group: group.name.clone() })?;
        let from_oldest = coverage == Coverage::Oldest || topic.name.starts_with(RETRY_PREFIX);
        let is_recorded = || {
            view.subscription(group, topic)
                .is_some_and(|state| !state.ended && state.from_oldest >= from_oldest)
        };
        if is_recorded() || !view.records_subscriptions() {
            return Ok(());
        }
        let (since, by_time) = (self.clock.wall_ms(), coverage == Coverage::ByTime);
        let wanted = SubscriptionState { generation: 0, ended: false, since, from_oldest, by_time };
        let turn = self.subscribing.turns.entry((broker.name.clone(), group.id, topic.id));
        let _turn =
            tokio::time::timeout_at(deadline.into(), turn.lock()).await.map_err(|_| BrokerError::NoQuorum)?;
        if is_recorded() {
            return Ok(());
        }
        Box::pin(self.begin_subscription(broker, (group, topic), wanted, term, deadline)).await
    }

    async fn begin_subscription(
        &self,
        broker: &BrokerGroup,
        (group, topic): (&SubscriptionGroup, &Topic),
        wanted: SubscriptionState,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let renew = |known: SubscriptionState| {
            let generation = known.generation.saturating_add(known.ended.into());
            // Only the first subscription starts by time.
            let by_time = wanted.by_time && generation == 0;
            merge(Some(known), SubscriptionState { generation, by_time, ..wanted })
        };
        let mut state = broker.open()?.view.subscription(group, topic).map_or(wanted, renew);
        // The second round follows if the subscription has ended in another broker group.
        for _ in 0..2 {
            let (known, complete) =
                self.offer(broker, topic, vec![named(group, topic, state)], deadline).await;
            let merged = known.iter().fold(state, |state, known| merge(known.state, state));
            state = renew(merged);
            // An unreachable broker group may have recorded it long before this copy was created.
            state.from_oldest |= !complete && !self.is_synchronized(broker, topic);
            if !merged.ended {
                break;
            }
        }
        record(broker, (group, topic), state, term, deadline).await?;
        Ok(())
    }

    /// Offers the subscriptions of a topic to its other copies, best effort, before this one is deleted.
    pub(super) async fn offer_all(
        &self,
        broker: &BrokerGroup,
        topic: &Topic,
        deadline: Instant,
    ) -> Result<()> {
        let view = &broker.open()?.view;
        let groups = if view.records_subscriptions() { view.groups() } else { Vec::new() };
        let all: Vec<_> = groups
            .iter()
            .filter_map(|group| Some(named(group, topic, view.subscription(group, topic)?)))
            .collect();
        join_all(all.chunks(PAGE).map(|page| self.offer(broker, topic, page.to_vec(), deadline))).await;
        Ok(())
    }

    /// Offers subscriptions to the other copies of their topic. Returns the states there, and whether all copies responded.
    async fn offer(
        &self,
        broker: &BrokerGroup,
        topic: &Topic,
        offered: Vec<NamedSubscription>,
        deadline: Instant,
    ) -> (Vec<NamedSubscription>, bool) {
        let requests = self.other_copies(broker, topic).map(|group| ExchangeSubscriptionsRequest {
            group,
            offered: offered.clone(),
            from: 0,
        });
        let responses = join_all(requests.map(|request| self.exchange(request, deadline))).await;
        let complete = responses.iter().all(Option::is_some);
        (responses.into_iter().flatten().flat_map(|response| response.subscriptions).collect(), complete)
    }

    fn other_copies(&self, broker: &BrokerGroup, topic: &Topic) -> impl Iterator<Item = String> {
        let copies = self.cluster.copies(&resource(&topic.namespace, &topic.name)).into_iter();
        copies.map(|copy| copy.broker_group).filter(|name| *name != broker.name)
    }

    /// Sends a request to the leader of its broker group. If that fails, this node's member of that group responds, if any.
    async fn exchange(
        &self,
        request: ExchangeSubscriptionsRequest,
        deadline: Instant,
    ) -> Option<ExchangeSubscriptionsResponse> {
        // Leaves most of the time for the caller.
        let timeout = EXCHANGE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 3);
        let (cx, request) = (&RequestContext::new(ClientInfo::default(), Some(timeout)), &request);
        if !self.cluster.availability.is_down(&request.group)
            && let Ok(target) = self.cluster.named_target(&request.group)
        {
            let sending = self.cluster.on_leader(cx, &target, request, |broker, term| async move {
                broker.read_barrier(cx.respond_by()).await?;
                self.serve_exchange(broker, request, term, cx.respond_by()).await
            });
            if let Ok(Ok(response)) = tokio::time::timeout(timeout, sending).await {
                return Some(response);
            }
        }
        Some(list(&self.cluster.groups.serving_named(&request.group)?.open().ok()?.view, request))
    }

    pub(super) async fn serve_exchange(
        &self,
        broker: &BrokerGroup,
        request: &ExchangeSubscriptionsRequest,
        term: Term,
        deadline: Instant,
    ) -> Result<ExchangeSubscriptionsResponse> {
        self.adopt_all(broker, request.offered.clone(), term, deadline).await?;
        Ok(list(&broker.open()?.view, request))
    }

    /// Adopts as many subscriptions as possible, and returns the first failure.
    async fn adopt_all(
        &self,
        broker: &BrokerGroup,
        all: Vec<NamedSubscription>,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let adoptions = stream::iter(all).map(|offered| self.adopt(broker, offered, term, deadline));
        adoptions.buffer_unordered(CONCURRENT_SUBSCRIPTIONS).collect::<Vec<_>>().await.into_iter().collect()
    }

    /// Records another broker group's subscription if its topic is here, and copies its consumer group if necessary.
    async fn adopt(
        &self,
        broker: &BrokerGroup,
        offered: NamedSubscription,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let (view, state) = (&broker.open()?.view, offered.state.unwrap_or_default());
        let topic = view.topic(&offered.topic_namespace, &offered.topic);
        let Some(topic) = topic.filter(|_| view.records_subscriptions()) else { return Ok(()) };
        let name = &Resource { namespace: offered.group_namespace, name: offered.consumer_group };
        let deleted_at =
            view.shared().deliveries.lock().group_deleted_at(&resource_key(&name.namespace, &name.name));
        let was_deleted = |state: &SubscriptionState| deleted_at.is_some_and(|time| state.since <= time);
        if view.group(&name.namespace, &name.name).is_none() && !state.ended && !was_deleted(&state) {
            let search =
                self.cluster.search(name, &broker.name, takes_fifo(topic.message_type), deadline).await;
            match search.found {
                Some(_) => consumer_group::create(broker, name, search, term, deadline).await?,
                None => search.require_complete(name)?,
            }
        }
        let Some(group) = view.group(&name.namespace, &name.name) else { return Ok(()) };
        let state = match view.subscription(&group, &topic) {
            None if was_deleted(&state) => return Ok(()),
            // The other broker group has missed a deletion. The successor's subscription must prevail there too.
            Some(own) if was_deleted(&state) && !was_deleted(&own) => {
                SubscriptionState { generation: state.generation.saturating_add(1), ..own }
            }
            _ => state,
        };
        record(broker, (&group, &topic), state, term, deadline).await?;
        Ok(())
    }
}
