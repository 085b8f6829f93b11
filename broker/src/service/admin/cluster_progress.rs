//! Joins the consumer progress that the broker groups report.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use mq_protocol::cluster::{
    GetConsumerProgressRequest, GetConsumerProgressResponse, ListTopicsRequest, QueueLag,
};

use super::{AdminService, GroupRequest};
use crate::model::{RequestContext, Resource, Result, resource};

const CONCURRENT_REQUESTS: usize = 16;

impl GroupRequest for GetConsumerProgressRequest {
    type Response = GetConsumerProgressResponse;

    fn execute<'a>(
        mut self,
        admin: &'a AdminService,
        cx: &'a RequestContext,
        group: &'a str,
    ) -> BoxFuture<'a, Result<Self::Response>> {
        self.group = group.to_owned();
        let pages = async move {
            let mut all = GetConsumerProgressResponse::default();
            loop {
                let page = admin.get_consumer_progress(cx, &self).await?;
                all.consumer_groups.extend(page.consumer_groups);
                (all.now, self.page_token) = (page.now, page.next_page_token);
                if self.page_token.is_empty() {
                    return Ok(all);
                }
                cx.check_deadline()?;
            }
        };
        pages.boxed()
    }
}

/// The namespace and the name of a topic or consumer group.
pub(crate) type Name = (String, String);

/// The progress of a consumer group in one queue.
pub(crate) struct Queue {
    pub topic: Resource,
    pub broker_group: String,
    pub state: QueueLag,
    /// The age of the oldest message in the lag.
    pub age_ms: Option<u64>,
}

/// Sums over queues.
#[derive(Default)]
pub(crate) struct Totals {
    pub lag: u64,
    pub in_flight: u64,
    /// The number of messages that have ever entered the queues.
    pub arrived: u64,
    pub age_ms: Option<u64>,
}

impl Totals {
    pub(crate) fn of(queues: &[Queue]) -> Self {
        queues.iter().fold(Self::default(), |sum, queue| Self {
            lag: sum.lag + queue.state.lag,
            in_flight: sum.in_flight + queue.state.in_flight,
            arrived: sum.arrived + queue.state.broker_offset,
            age_ms: sum.age_ms.max(queue.age_ms),
        })
    }
}

pub(crate) struct Progress {
    /// The queues of each consumer group.
    pub groups: BTreeMap<Name, Vec<Queue>>,
    /// The descriptions of each consumer group's problems, by kind and topic.
    pub problems: BTreeMap<Name, BTreeMap<(String, String), String>>,
    /// The reasons why the result is incomplete.
    pub gaps: Vec<String>,
}

impl AdminService {
    /// Fetches the progress in all broker groups.
    pub(crate) async fn cluster_progress(
        &self,
        cx: &RequestContext,
        request: &GetConsumerProgressRequest,
    ) -> Result<Progress> {
        let gathered = self.gather(cx, Vec::from_iter(self.known_broker_groups()), request).await?;
        let mut progress =
            Progress { groups: BTreeMap::new(), problems: BTreeMap::new(), gaps: gathered.gaps };
        let mut complete = Vec::new();
        for (broker_group, response) in gathered.found {
            progress.add(&broker_group, response);
            complete.push(broker_group);
        }
        let is_alone = complete.len() == 1;
        complete.retain(|broker_group| !is_alone && !progress.unconsumed_in(broker_group).is_empty());
        progress.add_unconsumed(self, cx, complete, request).await;
        progress.groups.retain(|(_, name), _| !name.starts_with(mq_protocol::names::RETIRED_PREFIX));
        Ok(progress)
    }
}

impl Progress {
    fn add(&mut self, broker_group: &str, response: GetConsumerProgressResponse) {
        for consumer in response.consumer_groups {
            let name = (consumer.namespace, consumer.name);
            for problem in consumer.problems {
                let known = self.problems.entry(name.clone()).or_default();
                known.insert((problem.kind, problem.topic), problem.description);
            }
            let queues = self.groups.entry(name).or_default();
            for topic in consumer.topics {
                queues.extend(topic.queues.into_iter().map(|state| Queue {
                    topic: resource(&topic.namespace, &topic.name),
                    broker_group: broker_group.to_owned(),
                    age_ms: state.oldest_store_time.map(|time| response.now.saturating_sub(time)),
                    state,
                }));
            }
        }
    }

    /// Returns each consumer group with each topic that it has consumed only in other broker groups.
    fn unconsumed_in(&self, broker_group: &str) -> Vec<(&Name, &str)> {
        let mut pairs = Vec::new();
        for (name, queues) in &self.groups {
            let topics = |here: bool| {
                let own = queues.iter().filter(|queue| queue.topic.namespace == name.0);
                let own = own.filter(|queue| (queue.broker_group == broker_group) == here);
                BTreeSet::from_iter(own.map(|queue| queue.topic.name.as_str()))
            };
            pairs.extend(topics(false).difference(&topics(true)).map(|topic| (name, *topic)));
        }
        pairs
    }

    /// Adds the copies of topics from which a consumer group has not received yet. Their messages are lag too, but a
    /// broker group reports them only if the request names both.
    async fn add_unconsumed(
        &mut self,
        admin: &AdminService,
        cx: &RequestContext,
        broker_groups: Vec<String>,
        &GetConsumerProgressRequest { with_clients, totals, .. }: &GetConsumerProgressRequest,
    ) {
        let listed = match admin.gather(cx, broker_groups, &ListTopicsRequest::default()).await {
            Ok(listed) => listed,
            Err(error) => {
                self.gaps.push(format!("The lag may be incomplete: {error}."));
                return;
            }
        };
        let mut calls = Vec::new();
        for (broker_group, response) in &listed.found {
            let copies =
                BTreeSet::from_iter(response.topics.iter().map(|copy| (&*copy.namespace, &*copy.name)));
            for ((namespace, name), topic) in self.unconsumed_in(broker_group) {
                if copies.contains(&(namespace.as_str(), topic)) {
                    let request = GetConsumerProgressRequest {
                        namespace: namespace.clone(),
                        consumer_group: name.clone(),
                        topic: topic.to_owned(),
                        with_clients,
                        totals,
                        ..GetConsumerProgressRequest::default()
                    };
                    let (call, broker_group) =
                        (request.execute(admin, cx, broker_group), broker_group.clone());
                    calls.push(async move { (broker_group, call.await) }.boxed());
                }
            }
        }
        let results = stream::iter(calls).buffered(CONCURRENT_REQUESTS).collect::<Vec<_>>().boxed();
        let mut failures = BTreeMap::new();
        for (broker_group, result) in results.await {
            match result {
                Ok(response) => self.add(&broker_group, response),
                Err(error) => drop(failures.insert(broker_group, error)),
            }
        }
        self.gaps
            .extend(failures.iter().map(|(name, error)| format!("Incomplete result from {name}: {error}.")));
        self.gaps.extend(listed.gaps);
    }
}
