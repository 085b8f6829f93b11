//! Lets a pull at the end of a queue wait outside its execution, which takes several times the memory.
//!
//! The leader executes such a pull up to the point where it would wait, and reads again only if the queue changes.

use std::time::{Duration, Instant};

use mq_store::{QueueId, Term};

use super::BrokerService;
use super::remoting_pull::GroupQueue;
use super::settle::subscription;
use crate::group::OpenState;
use crate::group::consume::{Admission, ConsumeService, QueueWatch};
use crate::model::RequestContext;
use crate::state::StateView;

/// The part of a pull that an execution covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Whole,
    /// It returns nothing instead of waiting.
    BeforeWait,
    /// It only reads, unless the term has changed: its commit may date from before a reset by now.
    AfterWait { term: Term, queue: QueueId, members: u64 },
}

/// A pull's watch on its queue. It notices every change since its creation.
pub(crate) struct ParkedPull<'a> {
    service: &'a BrokerService,
    consumer: &'a ConsumeService,
    view: &'a StateView,
    watch: QueueWatch,
    /// The longest wait that the broker group allows.
    pub poll_max: Duration,
}

impl BrokerService {
    /// Returns `None` unless this node leads and `offset` is the end of the queue.
    pub(crate) fn watch_pull(
        &self,
        broker_group: &str,
        source: &GroupQueue,
        offset: u64,
    ) -> Option<ParkedPull<'_>> {
        let broker = self.cluster.groups.serving_named(broker_group)?;
        let OpenState { view, consumer } = broker.open().ok()?;
        let watch = consumer.watch_end(source.name(), offset)?;
        let poll_max = Duration::from_millis(broker.settings().limits.poll_ms_max);
        Some(ParkedPull { service: self, consumer, view, watch, poll_max })
    }
}

impl ParkedPull<'_> {
    /// Returns the queue's minimum offset.
    pub(crate) fn min(&self) -> u64 {
        self.watch.min
    }

    /// Returns false if the topic was recreated before the watch began.
    pub(crate) fn watches(&self, source: &GroupQueue) -> bool {
        self.consumer.queue_id(source.name()).is_ok_and(|queue| queue == self.watch.queue)
    }

    /// Keeps the group in pull mode, if the pull's execution has found or put it there. A broadcasting consumer must not
    /// prolong the mode of its clustering predecessors.
    pub(crate) fn keep_admission(&self, source: &GroupQueue, client_id: &str) -> Option<Admission> {
        if source.member(self.view, client_id, 0).is_some_and(|member| member.registration.broadcasting) {
            return None;
        }
        self.consumer.keep_pulling(subscription(&source.group, &source.topic))
    }

    /// Returns how to continue the pull, or `None` if nothing has happened until `until`.
    pub(crate) async fn changed(self, cx: &RequestContext, until: Instant) -> Option<Phase> {
        let QueueWatch { term, queue, members, .. } = self.watch;
        let stopping = self.service.tasks.token();
        tokio::select! {
            biased;
            () = self.consumer.changed(self.watch) => {}
            () = stopping.cancelled() => {}
            () = tokio::time::sleep_until(until.into()) => return None,
        }
        if self.consumer.leader_term().ok() != Some(term) {
            Box::pin(self.service.cluster.forwarder.await_turn(cx)).await;
            if until <= Instant::now() {
                return None;
            }
        }
        Some(Phase::AfterWait { term, queue, members })
    }
}
