//! Follows the routes of a consumer that runs a task per source, and decides which of their errors it reports.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::receive::{Source, unreadable};
use super::{Origin, Shared};
use crate::broker_group::BrokerGroup;
use crate::error::ReceiveError;
use crate::response::concerns_one_copy;
use crate::route::ROUTE_TTL;

/// Interval between checks of the cached routes and of the leaders.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before a rejected request is retried.
const REJECTED_PAUSE: Duration = Duration::from_secs(1);

/// The current sources, each with a token that is cancelled when it leaves the route or the consumer stops.
pub(super) struct Sources {
    shared: Arc<Shared>,
    stop: CancellationToken,
    current: HashMap<Origin, (Arc<BrokerGroup>, CancellationToken)>,
}

/// The result of reading the routes.
#[derive(Default)]
pub(super) struct Update {
    pub(super) added: Vec<(Source, CancellationToken)>,
    /// The failure of a topic, which keeps the sources that it had.
    pub(super) error: Option<ReceiveError>,
}

impl Sources {
    pub(super) fn new(shared: Arc<Shared>, stop: CancellationToken) -> Self {
        Self { shared, stop, current: HashMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.current.len()
    }

    pub(super) async fn update(&mut self) -> Update {
        let (shared, mut update) = (&self.shared, Update::default());
        let mut next = HashMap::with_capacity(self.current.len());
        // Concurrent, so that unreachable servers cost one timeout and not one per topic.
        let routes = shared.subscriptions.iter().map(|(topic, filter)| async move {
            (topic, shared.sources_of(topic, filter, shared.deadline()).await)
        });
        for (topic, route) in join_all(routes).await {
            match route {
                Ok(sources) if sources.is_empty() => update.error = Some(unreadable(&topic.name)),
                Ok(sources) => next.extend(sources.into_iter().map(|source| {
                    let origin = source.origin();
                    let entry = self.current.remove(&origin).unwrap_or_else(|| {
                        let token = self.stop.child_token();
                        update.added.push((source.clone(), token.clone()));
                        (source.group, token)
                    });
                    (origin, entry)
                })),
                Err(error) => {
                    next.extend(self.current.extract_if(|origin, _| origin.topic == *topic));
                    update.error = Some(error);
                }
            }
        }
        std::mem::replace(&mut self.current, next).into_values().for_each(|(_, gone)| gone.cancel());
        update
    }

    /// Waits until the next check is due and makes it.
    ///
    /// A long poll cannot tell a quiet leader from one that hangs. One probe per broker group here ends all polls at a
    /// replaced leader, and spares each of them its own probes.
    pub(super) async fn next_update(&mut self) -> Update {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let core = &self.shared.core;
        let groups: HashMap<_, _> = self.current.values().map(|(group, _)| (&group.name, group)).collect();
        let probes = groups.into_values().map(|group| async move {
            if let Some(leader) = group.leader()
                && core.gateway(&group.name, &leader.address).await.is_none()
            {
                group.find_leader(core).await;
            }
        });
        join_all(probes).await;
        self.update().await
    }
}

/// When each source of a consumer last rejected a request for a reason that may concern only its copy of the topic.
#[derive(Debug, Default)]
pub(super) struct Rejections(Mutex<HashMap<Origin, Instant>>);

impl Rejections {
    /// Records a rejection, and returns whether all of the topic's broker `groups` are rejecting.
    fn record(&self, source: &Source, groups: &[&str]) -> bool {
        let mut recent = self.0.lock();
        recent.retain(|_, at| at.elapsed() < 2 * REJECTED_PAUSE);
        recent.insert(source.origin(), Instant::now());
        groups.iter().all(|group| {
            recent.contains_key(&Origin { broker_group: (*group).to_owned(), ..source.origin() })
        })
    }
}

/// Returns whether the error may only mean that the topic is leaving one broker group.
pub(super) fn is_of_one_copy(error: &ReceiveError) -> bool {
    matches!(error, ReceiveError::Refused(cause) if cause.code().is_some_and(concerns_one_copy))
}

/// The run of failures of one source.
#[derive(Debug, Default)]
pub(super) struct Failures {
    since: Option<Instant>,
}

impl Failures {
    pub(super) fn clear(&mut self) {
        self.since = None;
    }

    pub(super) fn any(&self) -> bool {
        self.since.is_some()
    }

    /// Records the failure of a request that began at `started`. Returns whether the application should see it: a
    /// failover or a topic that is leaving the broker group does not concern it, unless that takes too long.
    pub(super) fn record(
        &mut self,
        shared: &Shared,
        source: &Source,
        error: &ReceiveError,
        started: Instant,
    ) -> bool {
        let failing_for = self.since.get_or_insert(started).elapsed();
        tracing::debug!(topic = source.topic.name, broker_group = source.group.name, %error, "failed to consume");
        let route = shared.core.cached_route(&source.topic, REJECTED_PAUSE);
        let groups: Vec<_> =
            route.iter().flat_map(|route| route.readable()).map(|group| &*group.name).collect();
        match error {
            _ if !groups.is_empty() && !groups.contains(&&*source.group.name) => false,
            _ if is_of_one_copy(error) => {
                shared.rejections.record(source, &groups) || failing_for >= 2 * ROUTE_TTL
            }
            ReceiveError::Unavailable(_) => failing_for >= shared.timeout,
            _ => true,
        }
    }
}

/// Returns how long to wait before retrying. An unavailable source has already used up a timeout.
pub(super) fn pause_after(error: &ReceiveError) -> Duration {
    if matches!(error, ReceiveError::Unavailable(_)) { Duration::ZERO } else { REJECTED_PAUSE }
}
