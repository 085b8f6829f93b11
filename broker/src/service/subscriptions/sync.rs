//! Fetches the subscriptions of other broker groups: after an election or a change of the topics, before a purge, and periodically.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use mq_node::health::Task;
use mq_protocol::cluster::ExchangeSubscriptionsRequest;
use mq_store::Term;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::group::BrokerGroup;
use crate::group::retention::SubscriptionSource;
use crate::model::{BrokerError, Error, ErrorCode, Outcome, Result};
use crate::service::BrokerService;
use crate::state::Topic;

const INTERVAL: Duration = Duration::from_secs(15);
/// The minimum time between two rounds, while topics change.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// That time is also this multiple of a round's duration.
const PAUSE_FACTOR: u32 = 9;
const TIMEOUT: Duration = Duration::from_secs(10);
const ADOPT: Task = Task::essential("record the subscriptions of other broker groups");

/// Runs whenever this node leads `broker`, until `stop` is cancelled.
pub(crate) async fn run(service: Arc<BrokerService>, broker: Arc<BrokerGroup>, stop: CancellationToken) {
    let mut leadership = broker.leadership();
    let rounds = async {
        while let Ok(term) = leadership.wait_for(|now| now.me && now.ready).await.map(|now| now.term) {
            let topics_changed = broker.open().map(|open| open.view.topics_changed());
            let started = Instant::now();
            service.fetch_subscriptions(&broker, term, started + TIMEOUT).await;
            let pause = (started.elapsed() * PAUSE_FACTOR).clamp(INTERVAL_MIN, INTERVAL);
            sleep(pause).await;
            let Ok(mut topics_changed) = topics_changed else { continue };
            tokio::select! {
                () = sleep(INTERVAL - pause) => {}
                _ = topics_changed.changed() => {}
                _ = leadership.changed() => {}
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
}

impl SubscriptionSource for BrokerService {
    fn synchronize<'a>(
        &'a self,
        group: &'a BrokerGroup,
        term: Term,
        deadline: Instant,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let now = Instant::now();
            let missing = self
                .fetch_subscriptions(group, term, now + deadline.saturating_duration_since(now) / 2)
                .await;
            if !missing.is_empty() {
                tracing::warn!(
                    group = group.name,
                    ?missing,
                    "failed to read the subscriptions of other broker groups; no segment counts as consumed"
                );
            }
            missing.is_empty()
        })
    }
}

impl BrokerService {
    /// Adopts the subscriptions of all broker groups that share a topic with `broker`. Returns the sources that failed.
    async fn fetch_subscriptions(&self, broker: &BrokerGroup, term: Term, deadline: Instant) -> Vec<String> {
        let Some(open) = broker.open().ok().filter(|open| open.view.records_subscriptions()) else {
            return Vec::new();
        };
        let (topics, routes) = (open.view.topics(), &self.cluster.routes);
        let has_routes = !routes.has_name_servers() || routes.is_filled();
        let mut others = BTreeSet::new();
        for topic in &topics {
            others.extend(self.other_copies(broker, topic));
            tokio::task::coop::consume_budget().await;
        }
        let fetch = |other: String| async move {
            let error = self.fetch_from(broker, &other, term, deadline).await.err()?;
            tracing::debug!(
                group = broker.name,
                other,
                error = error.message,
                "failed to fetch subscriptions"
            );
            Some((other, error))
        };
        let (mut missing, errors): (Vec<_>, Vec<_>) =
            join_all(others.into_iter().map(fetch)).await.into_iter().flatten().unzip();
        // Other health checks report an unreachable broker group.
        let is_own =
            |error: &Error| error.code != ErrorCode::HaNotAvailable && error.outcome != Outcome::NoLeader;
        broker.raft.record_task(
            ADOPT,
            Some(term),
            errors.into_iter().find(is_own).map(|error| error.message),
        );
        missing.extend((!has_routes).then(|| "the name servers".to_owned()));
        if missing.is_empty() {
            let ids = topics.iter().map(|topic| (topic.id, topic.incarnation)).collect();
            self.subscribing.synchronized.lock().insert(broker.name.clone(), ids);
        }
        missing
    }

    async fn fetch_from(
        &self,
        broker: &BrokerGroup,
        other: &str,
        term: Term,
        deadline: Instant,
    ) -> Result<()> {
        let mut next = Some(0);
        while let Some(from) = next {
            let request = ExchangeSubscriptionsRequest { group: other.to_owned(), offered: Vec::new(), from };
            let page =
                self.exchange(request, deadline).await.ok_or(BrokerError::NotLeader { leader: None })?;
            self.adopt_all(broker, page.subscriptions, term, deadline).await?;
            next = page.next.filter(|next| *next > from);
        }
        Ok(())
    }

    /// Returns whether this copy of a topic has fetched the subscriptions of all others.
    pub(super) fn is_synchronized(&self, broker: &BrokerGroup, topic: &Topic) -> bool {
        let synchronized = self.subscribing.synchronized.lock();
        synchronized.get(&broker.name).is_some_and(|topics| topics.contains(&(topic.id, topic.incarnation)))
    }
}
