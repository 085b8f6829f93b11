//! Driver of the workloads whose consumer groups receive all messages.

use std::time::Duration;

use mq_protocol::v2::MessageType;

use super::driver::{Context, DRAIN_PROCESS, DRAIN_TIMEOUT, Driver, FINAL_OPERATIONS, PROBE_PROCESS, QUEUES};
use super::queue::Variant;
use super::{Workload, queue};
use crate::speed;

pub(super) const WORKLOADS: &[Workload] = &[
    Workload {
        groups: &["jepsen-queue-g", "jepsen-queue-h"],
        receives: true,
        ..Workload::new("queue", "Send, receive and ack, with two consumer groups", |context| {
            Box::new(Queue::new(context, Variant::Queue))
        })
    },
    Workload {
        message_type: MessageType::Fifo,
        groups: &["jepsen-fifo-g", "jepsen-fifo-h"],
        receives: true,
        ..Workload::new("fifo", "Like queue, with message groups and ordered consumer groups", |context| {
            Box::new(Queue::new(context, Variant::Fifo))
        })
    },
];

/// Drives the queue workload or a variant of it.
pub(super) struct Queue {
    plan: queue::Plan,
    load: Option<queue::Load>,
}

impl Queue {
    pub(super) fn new(context: &Context, variant: Variant) -> Self {
        let settings = &context.settings;
        let plan = queue::Plan {
            run: context.run.clone(),
            seed: settings.seed,
            nodes: context.cluster.clients.clone(),
            target: context.target(),
            queues: QUEUES,
            variant,
            groups: settings.workload.groups.iter().map(ToString::to_string).collect(),
            rate: settings.rate,
            senders: 4,
            consumers: 3,
            invisible: settings.invisible,
        };
        Self { plan, load: None }
    }
}

#[tonic::async_trait(?Send)]
impl Driver for Queue {
    fn start(&mut self, context: &Context) {
        self.load = Some(queue::Load::main(&self.plan, &context.recorder));
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        let Some(load) = self.load.take() else { return Ok(()) };
        load.stop().await
    }

    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        let drain = queue::Load::drain(&self.plan, &context.recorder, DRAIN_PROCESS);
        let quiet = self.plan.invisible + Duration::from_secs(3);
        // Under speed bounds no final send may time out, so none competes with the backlog.
        let drained = !speed::enforced() || drain.await_quiet(quiet, DRAIN_TIMEOUT).await;
        context.phase("probe");
        let acknowledged = drain.send(FINAL_OPERATIONS, PROBE_PROCESS).await;
        let settled = drain.await_quiet(quiet, DRAIN_TIMEOUT).await;
        drain.stop().await?;
        if drained && settled {
            context.phase("drained");
        }
        context.expect_acknowledged(acknowledged, "sends");
        Ok(())
    }
}
