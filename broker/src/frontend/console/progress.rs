//! Joins the consumer progress that the broker groups report.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use mq_protocol::cluster::{GetConsumerProgressRequest, GetConsumerProgressResponse, QueueLag};

use super::session::{Gathered, GroupRpc};
use crate::model::{RequestContext, Resource, Result, resource};
use crate::service::AdminService;

/// Maximum number of responses from one broker group.
const PAGES_MAX: usize = 16;

impl GroupRpc for GetConsumerProgressRequest {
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
            for _ in 0..PAGES_MAX {
                let page = admin.get_consumer_progress(cx, &self).await?;
                all.consumer_groups.extend(page.consumer_groups);
                (all.now, self.page_token) = (page.now, page.next_page_token);
                if self.page_token.is_empty() {
                    break;
                }
            }
            Ok(GetConsumerProgressResponse { next_page_token: self.page_token, ..all })
        };
        pages.boxed()
    }
}

/// The namespace and the name of a topic or consumer group.
pub(super) type Name = (String, String);

/// The progress of a consumer group in one queue.
pub(super) struct Queue {
    pub topic: Resource,
    pub broker_group: String,
    pub state: QueueLag,
    /// The age of the oldest message in the lag.
    pub age_ms: Option<u64>,
}

/// Sums over queues.
#[derive(Default)]
pub(super) struct Totals {
    pub lag: u64,
    pub in_flight: u64,
    /// The number of messages that have ever entered the queues.
    pub arrived: u64,
    pub age_ms: Option<u64>,
}

impl Totals {
    pub(super) fn of(queues: &[Queue]) -> Self {
        queues.iter().fold(Self::default(), |sum, queue| Self {
            lag: sum.lag + queue.state.lag,
            in_flight: sum.in_flight + queue.state.in_flight,
            arrived: sum.arrived + queue.state.broker_offset,
            age_ms: sum.age_ms.max(queue.age_ms),
        })
    }
}

pub(super) struct Progress {
    /// The queues of each consumer group.
    pub groups: BTreeMap<Name, Vec<Queue>>,
    /// The reasons why the result is incomplete.
    pub gaps: Vec<String>,
}

impl From<Gathered<GetConsumerProgressResponse>> for Progress {
    fn from(Gathered { found, mut gaps }: Gathered<GetConsumerProgressResponse>) -> Self {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (broker_group, response) in found {
            if !response.next_page_token.is_empty() {
                gaps.push(format!("{broker_group} has too many queues to show; open one consumer group."));
            }
            for consumer in response.consumer_groups {
                let queues = groups.entry((consumer.namespace, consumer.name)).or_default();
                for topic in consumer.topics {
                    queues.extend(topic.queues.into_iter().map(|state| Queue {
                        topic: resource(&topic.namespace, &topic.name),
                        broker_group: broker_group.clone(),
                        age_ms: state.oldest_store_time.map(|time| response.now.saturating_sub(time)),
                        state,
                    }));
                }
            }
        }
        groups.retain(|(_, name), _| !name.starts_with(mq_protocol::names::RETIRED_PREFIX));
        Self { groups, gaps }
    }
}
