//! A client of one consumer group's offsets, over gRPC or remoting.

use std::sync::Arc;

use super::super::{choose_node, record};
use super::Shared;
use crate::generator::ProcessNumber;
use crate::history::consumers::{ConsumerOp, Query, Update};
use crate::history::queues;
use crate::history::record::{Delivery, Payload, Receive};
use crate::rpc::consumers::reset_offset;
use crate::rpc::remoting::RemotingConsumer;
use crate::rpc::{RequestError, Session};
use crate::workload::client::WorkloadClient;

/// Sends requests to the broker that was chosen last.
struct Transport {
    shared: Arc<Shared>,
    group: &'static str,
    node: usize,
    /// Absent for gRPC.
    remoting: Option<RemotingConsumer>,
}

impl Transport {
    async fn session<'a>(&self, client: &'a mut WorkloadClient) -> Result<&'a mut Session, RequestError> {
        let plan = &self.shared.plan;
        client.session(self.node, &plan.members[self.node].client, &plan.target).await
    }

    async fn query(&mut self, client: &mut WorkloadClient, queue: u32) -> Result<Option<u64>, RequestError> {
        match &mut self.remoting {
            Some(consumer) => consumer.query(queue).await,
            None => self.session(client).await?.get_offset(self.group, queue).await,
        }
    }

    async fn commit(&mut self, client: &mut WorkloadClient, update: &Update) -> Result<(), RequestError> {
        match &mut self.remoting {
            Some(consumer) => consumer.commit(update.queue, update.offset, update.one_way).await,
            None => self.session(client).await?.update_offset(self.group, update.queue, update.offset).await,
        }
    }

    async fn reset(&mut self, update: &Update) -> Result<(), RequestError> {
        let (plan, Update { group, queue, offset, .. }) = (&self.shared.plan, update);
        match &mut self.remoting {
            Some(consumer) => consumer.reset(*queue, *offset).await,
            None => reset_offset(&plan.members[self.node].api, &plan.target, group, *queue, *offset).await,
        }
    }

    async fn pull(
        &mut self,
        client: &mut WorkloadClient,
        queue: u32,
        from: u64,
        batch: u32,
    ) -> Result<(Vec<Delivery>, u64), RequestError> {
        if let Some(consumer) = &mut self.remoting {
            return consumer.pull(queue, from, batch).await;
        }
        let messages = self.session(client).await?.pull(self.group, queue, from, batch).await?;
        let next = messages.last().map_or(from, |last| last.offset.saturating_add(1));
        Ok((messages, next))
    }
}

/// Records each request as an operation. Its methods return `None` after a failure.
pub(super) struct OffsetClient {
    pub(super) client: WorkloadClient,
    transport: Transport,
    last_node: Option<usize>,
}

impl OffsetClient {
    /// Creates a client. Over remoting, `push` makes it register as a push consumer.
    pub(super) fn new(shared: &Arc<Shared>, group: &'static str, process: ProcessNumber, push: bool) -> Self {
        let (plan, name) = (&shared.plan, format!("offset-{}", process.get()));
        let remoting = shared.remoting.is_some().then(|| {
            let mut consumer =
                RemotingConsumer::new(format!("jepsen-{}-{name}", plan.run), group, &plan.target);
            consumer.push = push;
            consumer
        });
        Self {
            client: WorkloadClient::new(&shared.recorder, &plan.run, plan.seed, &name, process),
            transport: Transport { shared: Arc::clone(shared), group, node: 0, remoting },
            last_node: None,
        }
    }

    /// Returns the stored offset, which is 0 before the first update.
    pub(super) async fn query(&mut self, queue: u32) -> Option<u64> {
        let (node, group) = (self.choose_node(queue), self.transport.group);
        let op = |found: Option<&Option<u64>>| {
            ConsumerOp::Query(Query { group: group.into(), queue, offset: found.copied().flatten() }).into()
        };
        let request = async |client: &mut WorkloadClient| {
            self.transport.query(client, queue).await.map_err(RequestError::into_definite)
        };
        let found = record(&mut self.client, &node, op, request).await;
        self.leave_node_unless(found).map(Option::unwrap_or_default)
    }

    /// Commits an offset. Only remoting has `one_way` requests.
    pub(super) async fn commit(&mut self, queue: u32, offset: u64, one_way: bool) -> Option<()> {
        let (node, remoting) = (self.choose_node(queue), self.transport.remoting.as_ref());
        let (one_way, push) = (one_way && remoting.is_some(), remoting.is_some_and(|consumer| consumer.push));
        let update = Update { group: self.transport.group.into(), queue, offset, one_way, push };
        let op = |_: Option<&()>| ConsumerOp::Commit(update.clone()).into();
        let request = async |client: &mut WorkloadClient| self.transport.commit(client, &update).await;
        let done = record(&mut self.client, &node, op, request).await;
        self.leave_node_unless(done)
    }

    pub(super) async fn reset(&mut self, queue: u32, offset: u64) -> Option<()> {
        let node = self.choose_node(queue);
        let update =
            Update { group: self.transport.group.into(), queue, offset, one_way: false, push: false };
        let op = |_: Option<&()>| ConsumerOp::Reset(update.clone()).into();
        let request = async |_: &mut WorkloadClient| self.transport.reset(&update).await;
        let done = record(&mut self.client, &node, op, request).await;
        self.leave_node_unless(done)
    }

    /// Pulls messages and returns the next offset. The history has a receive that hides nothing.
    pub(super) async fn pull(&mut self, queue: u32, from: u64, batch: u32) -> Option<u64> {
        let (node, group) = (self.choose_node(queue), self.transport.group);
        let op = |pulled: Option<&(Vec<Delivery>, u64)>| {
            let messages = pulled.map(|(messages, _)| messages.clone()).unwrap_or_default();
            Payload::Receive(Receive { group: group.into(), invisible_ms: 0, messages, truncated: false })
        };
        let request = async |client: &mut WorkloadClient| {
            self.transport.pull(client, queue, from, batch).await.map_err(RequestError::into_definite)
        };
        let pulled = record(&mut self.client, &node, op, request).await;
        self.leave_node_unless(pulled).map(|(_, next)| next)
    }

    fn choose_node(&mut self, queue: u32) -> String {
        let Transport { shared, node, remoting, .. } = &mut self.transport;
        *node = choose_node(&mut self.client, &mut self.last_node, shared.plan.members.len());
        if let Some((consumer, addresses)) = remoting.as_mut().zip(shared.remoting.as_ref()) {
            consumer.use_address(&addresses[queues::broker_group(queue)][*node]);
        }
        shared.plan.members[*node].node.clone()
    }

    fn leave_node_unless<T>(&mut self, result: Option<T>) -> Option<T> {
        self.last_node.take_if(|_| result.is_none());
        result
    }
}
