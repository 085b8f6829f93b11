//! Rebalancing and offsets for gRPC pull consumers.

use mq_protocol::cluster::{QueueAssignment, QueueMember, SyncQueuesRequest, SyncQueuesResponse};
use mq_protocol::names;
use mq_store::Term;

use crate::group::BrokerGroup;
use crate::group::members::queue_sharing::SharedTopic;
use crate::model::{BrokerError, InvalidRequest, RequestContext, Resource, Result, resource};
use crate::service::routing::lookup;
use crate::service::subscriptions::Coverage;
use crate::service::{BrokerService, serve, validate};
use crate::state::{MAX_QUEUES, READ};

const SESSION_MS_MAX: u64 = 300_000;

impl BrokerService {
    /// Commits a pull consumer's offsets, changes its locks, and returns the state of one broker group's queues.
    pub(crate) async fn sync_queues(
        &self,
        cx: &RequestContext,
        request: SyncQueuesRequest,
    ) -> Result<SyncQueuesResponse> {
        serve::<SyncQueuesRequest>(cx, async {
            let group = &resource(&request.namespace, &request.consumer_group);
            let topic = &resource(&request.namespace, &request.topic);
            validate::topic(topic)?;
            validate::subscription(group, topic)?;
            check_limits(&request)?;
            let (target, request) = (self.cluster.named_target(&request.broker_group)?, &request);
            let local = |broker, term| self.sync_local(cx, request, (group, topic), broker, term);
            self.cluster.on_leader(cx, &target, request, local).await
        })
        .await
    }

    async fn sync_local(
        &self,
        cx: &RequestContext,
        request: &SyncQueuesRequest,
        (group_name, topic_name): (&Resource, &Resource),
        broker: &BrokerGroup,
        term: Term,
    ) -> Result<SyncQueuesResponse> {
        let deadline = self.commit_by(cx);
        let topic = broker.require_topic(lookup(topic_name, false, term, deadline)).await?;
        self.require_consumer_group(broker, group_name, &topic, term, deadline).await?;
        if request.subscribe || request.member.is_some() || !request.commits.is_empty() {
            self.subscribe(broker, (group_name, &topic), Coverage::Oldest, term, deadline).await?;
        }
        let group = broker.subscription_group(&group_name.namespace, &group_name.name);
        let group = group.ok_or_else(|| BrokerError::UnknownGroup { group: group_name.name.clone() })?;
        let shared = SharedTopic { broker, group: &group, topic: &topic, term, deadline };

        // In this order, so that the next holder of a queue starts at its final offset.
        let rejected_commits = shared.commit(&request.commits).await?;
        let mut response = SyncQueuesResponse { rejected_commits, ..SyncQueuesResponse::default() };
        if let Some(member) = &request.member {
            response.locked = shared.change_locks(member).await?;
            response.assignment = shared.heartbeat(member)?.map(|(rank, members)| {
                let first = self.first_queue_number(topic_name, &broker.name);
                let queues = (0..topic.queues).filter(|queue| (first + u64::from(*queue)) % members == rank);
                QueueAssignment { queues: queues.collect() }
            });
        }
        response.positions = shared.positions().await?;
        Ok(response)
    }

    /// Numbers the queues in a topic's routes across its broker groups, so that their leaders together deal them out evenly. The
    /// topic's name shifts the numbers, or the first member would get every topic's first queue.
    fn first_queue_number(&self, topic: &Resource, broker_group: &str) -> u64 {
        let copies = self.cluster.copies(topic).into_iter();
        let earlier =
            copies.filter(|copy| copy.permission & READ != 0 && copy.broker_group.as_str() < broker_group);
        (mq_store::key_hash(0, &topic.name) >> 32) + earlier.map(|copy| u64::from(copy.queues)).sum::<u64>()
    }
}

fn check_limits(request: &SyncQueuesRequest) -> Result<(), InvalidRequest> {
    let at_most = |what: &str, value: u64, limit: u64| match value <= limit {
        true => Ok(()),
        false => Err(InvalidRequest::BadRequest(format!("{what} is {value}, the limit is {limit}"))),
    };
    at_most("the number of commits", request.commits.len() as u64, MAX_QUEUES.into())?;
    let Some(QueueMember { id, session_ms, lock, unlock, .. }) = &request.member else { return Ok(()) };
    names::client_id(id)?;
    at_most("the session timeout in ms", *session_ms, SESSION_MS_MAX)?;
    at_most("the number of locks", lock.len().max(unlock.len()) as u64, MAX_QUEUES.into())
}
