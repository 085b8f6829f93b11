//! The dead-letter workload: the queue workload with few attempts and messages that always fail. At the end, it reads
//! every dead-letter queue.

use std::time::{Duration, Instant};

use anyhow::ensure;
use mq_protocol::names::DEAD_LETTER_PREFIX;

use super::{choose_node, record};
use crate::generator::ProcessNumber;
use crate::history::consumers::{ConsumerOp, DeadLetters, PutGroup};
use crate::history::record::Delivery;
use crate::rpc::consumers::set_max_attempts;
use crate::rpc::{RequestError, Target};
use crate::workload::client::WorkloadClient;
use crate::workload::driver::{Context, DRAIN_TIMEOUT, Driver, SCAN_PROCESS};
use crate::workload::queue::Variant;
use crate::workload::received::Queue;

/// Maximum attempts, in the order of the consumer groups.
const MAX_ATTEMPTS: &[u32] = &[3, 5];
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn driver(context: &Context) -> Box<dyn Driver> {
    let process = ProcessNumber::new(SCAN_PROCESS, 1);
    Box::new(DeadLetterDriver {
        load: Queue::new(context, Variant::DeadLetters { max_attempts: MAX_ATTEMPTS }),
        client: WorkloadClient::new(&context.recorder, &context.run, context.settings.seed, "dlq", process),
    })
}

struct DeadLetterDriver {
    load: Queue,
    client: WorkloadClient,
}

impl DeadLetterDriver {
    /// Reads a group's dead-letter queue in one broker group. Returns whether it reached the end in time.
    async fn scan(&mut self, context: &Context, group: &str, queue: u32, until: Instant) -> bool {
        let (origin, nodes) = (context.target(), &context.cluster.clients);
        let target = Target { topic: format!("{DEAD_LETTER_PREFIX}{group}"), ..origin.clone() };
        // A session belongs to one topic.
        self.client.renew();
        let (mut from, mut end, mut last_node) = (0, u64::MAX, None);
        while from < end && Instant::now() < until {
            let at = choose_node(&mut self.client, &mut last_node, nodes.len());
            let op = |messages: Option<&Vec<Delivery>>| {
                let messages = messages.cloned().unwrap_or_default();
                ConsumerOp::DeadLetters(DeadLetters { group: group.into(), queue, messages }).into()
            };
            let request = async |client: &mut WorkloadClient| {
                let session = client.session(at, &nodes[at].1, &target).await?;
                end = session.end_offset(queue).await.map_err(RequestError::into_definite)?;
                if from >= end {
                    return Ok(Vec::new());
                }
                session
                    .pull_dead_letters(group, queue, from, &origin.topic)
                    .await
                    .map_err(RequestError::into_definite)
            };
            match record(&mut self.client, &nodes[at].0, op, request).await {
                Some(messages) => from = messages.last().map_or(from, |last| last.offset.saturating_add(1)),
                None => last_node = None,
            }
        }
        from >= end
    }
}

#[tonic::async_trait(?Send)]
impl Driver for DeadLetterDriver {
    async fn set_up(&mut self, context: &Context) -> anyhow::Result<()> {
        context.create_topic_and_groups().await?;
        let (until, brokers) = (Instant::now() + SETUP_TIMEOUT, &context.cluster.brokers);
        for (&group, &max_attempts) in context.settings.workload.groups.iter().zip(MAX_ATTEMPTS) {
            for broker_group in &context.cluster.broker_groups {
                for (node, address) in brokers.iter().cycle() {
                    let op = |_: Option<&()>| {
                        ConsumerOp::PutGroup(PutGroup { group: group.into(), max_attempts }).into()
                    };
                    let request = async |_: &mut WorkloadClient| {
                        set_max_attempts(
                            &context.cluster.connectors.admin,
                            address,
                            broker_group,
                            group,
                            max_attempts,
                        )
                        .await
                    };
                    if record(&mut self.client, node, op, request).await.is_some() {
                        break;
                    }
                    ensure!(Instant::now() < until, "cannot set the attempts of {group} in {broker_group}");
                }
            }
        }
        Ok(())
    }

    fn start(&mut self, context: &Context) {
        self.load.start(context);
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        self.load.stop().await
    }

    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        self.load.finish(context).await?;
        let (until, mut complete) = (Instant::now() + DRAIN_TIMEOUT, true);
        for group in context.settings.workload.groups {
            for queue in context.target().queues(1) {
                complete &= self.scan(context, group, queue, until).await;
            }
        }
        if complete {
            context.phase("scanned");
        }
        Ok(())
    }
}
