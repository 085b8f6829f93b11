//! Consumer offsets and offset searches, for pull consumers.

mod remoting;

use super::settle::subscription;
use super::{BrokerService, serve, validate};
use crate::group::consume::{QueueName, SearchBy};
use crate::model::{
    BrokerError, CommitOffsetRequest, Error, ErrorCode, GetOffsetRequest, RequestContext, Result,
    SearchOffsetRequest,
};

impl BrokerService {
    /// Stores a consumer group's offset in a queue.
    pub async fn commit_offset(&self, cx: &RequestContext, request: CommitOffsetRequest) -> Result<()> {
        serve::<CommitOffsetRequest>(cx, async {
            let CommitOffsetRequest { group, queue, offset } = &request;
            validate::topic(&queue.topic)?;
            validate::subscription(group, &queue.topic)?;
            let target = self.cluster.topic_target(cx, &queue.topic, queue.broker_group.as_deref()).await?;
            let result = self.cluster.on_leader(cx, &target, &request, |broker, term| async move {
                self.subscribe_consumer(cx, broker, group, &queue.topic, term).await?;
                let names = subscription(group, &queue.topic);
                Ok(broker
                    .open()?
                    .consumer
                    .commit_offset(names, queue.id, *offset, self.commit_by(cx))
                    .await?)
            });
            result.await
        })
        .await
    }

    /// Returns a consumer group's offset in a queue, or fails with `OffsetNotFound`.
    pub async fn get_offset(&self, cx: &RequestContext, request: GetOffsetRequest) -> Result<u64> {
        serve::<GetOffsetRequest>(cx, async {
            let GetOffsetRequest { group, queue } = &request;
            validate::topic(&queue.topic)?;
            validate::subscription(group, &queue.topic)?;
            let target = self.cluster.topic_target(cx, &queue.topic, queue.broker_group.as_deref()).await?;
            let result = self.cluster.on_leader(cx, &target, &request, |broker, term| async move {
                self.require_subscription(cx, broker, group, &queue.topic, term).await?;
                // A deposed leader would return a stale offset.
                broker.read_barrier(self.commit_by(cx)).await?;
                let offset =
                    broker.open()?.consumer.committed(subscription(group, &queue.topic), queue.id)?;
                offset.ok_or_else(|| {
                    Error::new(ErrorCode::OffsetNotFound, "the group has no offset in this queue yet".into())
                })
            });
            result.await
        })
        .await
    }

    /// Returns a queue's first offset, its end, or the offset for a store time.
    pub async fn search_offset(&self, cx: &RequestContext, request: SearchOffsetRequest) -> Result<u64> {
        serve::<SearchOffsetRequest>(cx, async {
            let queue = &request.queue;
            validate::topic(&queue.topic)?;
            let by = match request.store_time_ms {
                Some(ms) => SearchBy::Time(ms),
                None if request.end => SearchBy::End,
                None => SearchBy::First,
            };
            let target = self.cluster.topic_target(cx, &queue.topic, queue.broker_group.as_deref()).await?;
            let result = self.cluster.on_leader(cx, &target, &request, |broker, _| async move {
                broker.read_barrier(self.commit_by(cx)).await?;
                let name = QueueName {
                    namespace: &queue.topic.namespace,
                    topic: &queue.topic.name,
                    queue: queue.id,
                };
                let found =
                    tokio::time::timeout_at(cx.respond_by().into(), broker.open()?.consumer.search(name, by))
                        .await;
                Ok(found.unwrap_or(Err(BrokerError::ReadTimeout { operation: "offset search" }))?)
            });
            result.await
        })
        .await
    }
}
