//! The consumers, and the settings and state that they have in common.

mod ack;
mod ack_queue;
mod call;
mod fetch;
mod interceptors;
mod lease;
mod policy;
mod pull;
mod push;
mod receive;
mod simple;
mod sources;
mod stream;
mod sweep;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures::future::join_all;
use mq_protocol::{names, v2};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

pub use self::ack::Settled;
use self::ack_queue::AckQueues;
pub use self::lease::Delivery;
pub use self::pull::{PullConsumer, PullConsumerBuilder, PullError, SeekTo};
pub use self::push::{PushConsumer, PushConsumerBuilder, ShutdownTimeout};
pub use self::simple::{RECEIVE_BATCH_MAX, SimpleConsumer, SimpleConsumerBuilder};
use self::sources::Rejections;
pub use self::stream::{MessageStream, StreamConsumerBuilder};
use self::sweep::Sweep;
use crate::client::{Client, timeout_in_range};
use crate::core::Core;
use crate::error::ConfigError;
use crate::message::{FilterExpression, MessageView};
use crate::route::RouteGroup;

/// Upper bound of the brokers' configurable limit on the invisible duration. Brokers enforce their own limit.
const INVISIBLE_MS_MAX: u64 = 7 * 86_400_000;

/// The settings of every consumer builder.
#[derive(Debug, Clone)]
struct Settings {
    client: Client,
    namespace: String,
    group: String,
    subscriptions: Vec<(String, FilterExpression)>,
    timeout: Duration,
}

/// Expands to the methods of a builder that change its `settings`.
macro_rules! common_options {
    () => {
        /// Sets the namespace of the consumer group and its topics.
        #[must_use]
        pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
            self.settings.namespace = namespace.into();
            self
        }

        /// Subscribes to a topic. Call it once for each topic.
        #[must_use]
        pub fn subscribe(mut self, topic: impl Into<String>, filter: $crate::FilterExpression) -> Self {
            self.settings.subscriptions.push((topic.into(), filter));
            self
        }

        /// Sets the timeout of an ack or any other request that does not wait for messages, including retries.
        /// Defaults to 10 s.
        #[must_use]
        pub fn timeout(mut self, timeout: std::time::Duration) -> Self {
            self.settings.timeout = timeout;
            self
        }
    };
}
use common_options;

impl Settings {
    fn new(client: Client, group: String) -> Self {
        Self {
            client,
            namespace: String::new(),
            group,
            subscriptions: Vec::new(),
            timeout: Duration::from_secs(10),
        }
    }

    fn build(self) -> Result<Arc<Shared>, ConfigError> {
        names::namespace(&self.namespace)?;
        names::group(&self.group)?;
        if self.subscriptions.is_empty() {
            return Err(ConfigError::NoSubscription);
        }
        timeout_in_range("timeout in ms", self.timeout)?;
        let mut subscriptions = Vec::with_capacity(self.subscriptions.len());
        for (topic, filter) in self.subscriptions {
            names::topic(&topic)?;
            let topic = v2::Resource { resource_namespace: self.namespace.clone(), name: topic };
            subscriptions.push((topic, filter));
        }
        Ok(Arc::new(Shared {
            core: self.client.core,
            group: v2::Resource { resource_namespace: self.namespace, name: self.group },
            subscriptions,
            timeout: self.timeout,
            acks: AckQueues::default(),
            settling: TaskTracker::new(),
            cursor: AtomicUsize::new(0),
            sweep: Sweep::default(),
            rejections: Rejections::default(),
        }))
    }

    /// Like [`Self::build`], for a consumer that runs one poller per topic and so cannot apply two filters to one.
    fn build_with_distinct_topics(self) -> Result<Arc<Shared>, ConfigError> {
        let mut topics = BTreeSet::new();
        if !self.subscriptions.iter().all(|(topic, _)| topics.insert(topic)) {
            return Err(ConfigError::Range { what: "subscriptions to one topic", value: 2, min: 1, max: 1 });
        }
        self.build()
    }
}

/// The state of one consumer.
#[derive(Debug)]
struct Shared {
    core: Arc<Core>,
    group: v2::Resource,
    subscriptions: Vec<(v2::Resource, FilterExpression)>,
    timeout: Duration,
    acks: AckQueues,
    /// Counts the acks and other settlements that have no result yet.
    settling: TaskTracker,
    cursor: AtomicUsize,
    sweep: Sweep,
    rejections: Rejections,
}

/// The topic and broker group that a message came from.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Origin {
    topic: v2::Resource,
    broker_group: String,
}

impl Origin {
    fn of(message: &MessageView) -> Self {
        let topic = message.resource().cloned().unwrap_or_default();
        Self { topic, broker_group: message.broker_group().to_owned() }
    }
}

impl Shared {
    /// Returns the deadline of a request that starts now.
    fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// Tells the leaders, best effort, that this consumer is leaving.
    async fn leave(&self) {
        let timeout = Duration::from_secs(1);
        let (mut addresses, deadline) = (BTreeSet::new(), Instant::now() + timeout);
        for (topic, _) in &self.subscriptions {
            let Ok(route) = self.core.route(topic, deadline).await else { continue };
            for RouteGroup { group, .. } in &route.groups {
                let Some(leader) = group.leader() else { continue };
                let gateway = self.core.gateway(&group.name, &leader.address).await;
                addresses.insert(gateway.map_or(leader.address, str::to_owned));
            }
        }
        let notify = |channel, request| async move {
            self.core.messaging(channel).notify_client_termination(request).await
        };
        let body = v2::NotifyClientTerminationRequest { group: Some(self.group.clone()) };
        join_all(addresses.iter().map(|address| self.core.unary(address, timeout, body.clone(), notify)))
            .await;
    }
}

fn duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(duration.subsec_nanos()).unwrap_or(0),
    }
}
