//! The retain workload: the log workload with small segments that expire within seconds. One consumer group is
//! too slow to keep up, and another never consumes. Beside it, [`KeptCases`] use topics with a long retention of their own.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use futures::future::join_all;
use mq_protocol::feature_level::TOPIC_RETENTION;

use super::client::{Route, WorkloadClient};
use super::contract::KeptCases;
use super::driver::{Context, DRAIN_PROCESS, DRAIN_TIMEOUT, Driver, FINAL_OPERATIONS, PROBE_PROCESS};
use super::workers::{Worker, Workers};
use super::{Workload, log, scanned};
use crate::history::record::{Ack, Kind, Payload, Receive, Role};
use crate::history::topics::{Kept, Retention, TopicOp};
use crate::rpc::topics::TopicCopy;
use crate::rpc::{ReceivedMessage, RequestError, metrics};

const SLOW_GROUP: &str = "jepsen-retain-slow";
/// Its backlog also keeps a full disk from deleting messages early, which it does only once all have them.
const IDLE_GROUP: &str = "jepsen-retain-idle";
const RESERVED: &str = "retention.file_reserved_s=";
/// Process number of the slow consumer, beyond those of the senders and readers.
const CONSUMER_PROCESS: u64 = 500_000;
const BATCH: u32 = 4;
/// Time for retention to stop and for the metrics, which are sampled each second, to follow.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Sends per second up to which the size limit of the `clock` fault holds a whole retention period.
const RATE_WITHIN_LIMIT: u32 = 20;
const SET_UP_ATTEMPTS: usize = 60;

pub(super) const WORKLOAD: Workload = Workload {
    groups: &[SLOW_GROUP, IDLE_GROUP],
    settings: &[
        super::NO_STOP_GRACE,
        "log.segment_size=131072",
        "log.frame_limit=65536",
        "retention.file_reserved_s=3",
        "retention.delete_when=[]",
        "retention.clean_interval_ms=300",
        // A member that is down for longer finds that the log has moved on.
        "retention.wait_for_member_s=1",
    ],
    // After a step of a majority of the clocks, store times can stay minutes ahead, so that nothing would expire.
    clock_settings: &["retention.log_bytes_max=524288"],
    receives: true,
    scans: true,
    ..Workload::new(
        "retain",
        "Like log, while retention deletes messages that a slow consumer group has not received",
        |context| {
            Box::new(Retain {
                plan: log::Plan::new(context, 3),
                load: None,
                consumers: Workers::default(),
                keeps: false,
                cases: KeptCases::default(),
            })
        },
    )
};

struct Retain {
    plan: log::Plan,
    load: Option<log::Load>,
    consumers: Workers<Consumer>,
    /// Whether a topic's own retention protects its messages.
    keeps: bool,
    cases: KeptCases,
}

fn copies(context: &Context) -> Vec<TopicCopy> {
    let copy = |group: &String| TopicCopy { topic: context.target().topic, broker_group: group.clone() };
    context.cluster.broker_groups.iter().map(copy).collect()
}

#[tonic::async_trait(?Send)]
impl Driver for Retain {
    async fn set_up(&mut self, context: &Context) -> anyhow::Result<()> {
        context.create_topic_and_groups().await?;
        for group in WORKLOAD.groups {
            subscribe(context, group).await?;
        }
        let leader =
            context.observer.wait_for_leader(&context.cluster.broker_groups[0], SETTLE_TIMEOUT).await?;
        self.keeps = leader.group.feature_level >= TOPIC_RETENTION
            && context.retention().is_some()
            && context.setting("retention.log_bytes_max").unwrap_or(0) == 0;
        // Beside another workload's messages or at a high rate, the size limit deletes young ones.
        let is_limit = |setting: &String| WORKLOAD.clock_settings.contains(&setting.as_str());
        let is_busy = context.cluster.is_shared || context.settings.rate > RATE_WITHIN_LIMIT;
        if is_busy && context.settings.cluster.settings.iter().any(is_limit) {
            return Ok(());
        }
        let seconds = WORKLOAD.settings.iter().find_map(|setting| setting.strip_prefix(RESERVED));
        let reserved_ms = seconds.context("no retention period")?.parse::<u64>()? * 1_000;
        context
            .recorder
            .record_event(Role::Harness, Payload::Topic(TopicOp::Retention(Retention { reserved_ms })));
        Ok(())
    }

    fn start(&mut self, context: &Context) {
        self.load = Some(log::Load::start(&self.plan, &context.recorder, 0));
        self.consumers = Workers::start([Consumer::new(context, CONSUMER_PROCESS)]);
        if self.keeps {
            self.cases = KeptCases::start(context);
        }
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        self.cases.request_stop();
        let Some(load) = self.load.take() else { return Ok(()) };
        tokio::try_join!(load.stop(), self.consumers.stop()).map(drop)
    }

    async fn finish(&mut self, context: &Context) -> anyhow::Result<()> {
        self.cases.finish().await?;
        let acknowledged = log::probe(&self.plan, &context.recorder, PROBE_PROCESS, FINAL_OPERATIONS).await;
        let drain = |turn| async move {
            Consumer { turn, ..Consumer::new(context, DRAIN_PROCESS + turn as u64) }.drain().await
        };
        let drained = join_all((0..context.cluster.broker_groups.len()).map(drain));
        // The scans transfer leadership, which would disturb the drain.
        if !drained.await.contains(&false) {
            context.phase("drained");
        }
        for kept in settle(context).await? {
            context.recorder.record_event(Role::Harness, Payload::Topic(TopicOp::Kept(kept)));
        }
        scanned::scan(context, &self.plan).await;
        context.expect_acknowledged(acknowledged, "sends");
        Ok(())
    }
}

/// Makes one empty receive in one broker group, which must subscribe the consumer group in all of them.
async fn subscribe(context: &Context, group: &str) -> anyhow::Result<()> {
    let (mut client, target) = (context.client(CONSUMER_PROCESS), context.target());
    for (attempt, (at, (_, address))) in (1..).zip(context.cluster.clients.iter().enumerate().cycle()) {
        let receive = async {
            let session = client.session(at, address, &target).await?;
            session.receive(group, &target.broker_groups[0], 1, context.settings.invisible).await
        };
        match receive.await {
            Ok(_) => break,
            Err(error) => ensure!(attempt < SET_UP_ATTEMPTS, "cannot subscribe {group}: {error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    Ok(())
}

/// Returns what the members keep once that is stable and consistent, or else at the deadline.
async fn settle(context: &Context) -> anyhow::Result<Vec<Kept>> {
    let end = Instant::now() + SETTLE_TIMEOUT;
    let mut previous = Vec::new();
    loop {
        let observed = observe(context).await;
        if Instant::now() > end {
            return observed;
        }
        let all = observed.unwrap_or_default();
        let is_consistent = |kept: &Kept| {
            let mut peers = all.iter().filter(|peer| peer.broker_group == kept.broker_group);
            peers.all(|peer| (&peer.min, &peer.skipped) == (&kept.min, &kept.skipped))
                && kept.skipped.get(IDLE_GROUP) == Some(&kept.min.iter().sum())
        };
        if !all.is_empty() && all == previous && all.iter().all(is_consistent) {
            return Ok(all);
        }
        previous = all;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn observe(context: &Context) -> anyhow::Result<Vec<Kept>> {
    let mut all = Vec::new();
    for (node, address) in &context.cluster.brokers {
        let failed = |error: RequestError| anyhow!("cannot read the offsets of {node}: {error:?}");
        let channel = context.cluster.connectors.admin.connect(address).await.map_err(failed)?;
        let text = metrics::scrape(&context.cluster.connectors.admin, address)
            .await
            .with_context(|| format!("metrics of {node}"))?;
        for (broker_group, copy) in copies(context).into_iter().enumerate() {
            let info = copy.info(channel.clone(), true).await.map_err(failed)?.unwrap_or_default();
            let skipped = WORKLOAD.groups.iter().map(|group| {
                let labels =
                    [("group", &*copy.broker_group), ("topic", &copy.topic), ("consumer_group", group)];
                ((*group).to_owned(), metrics::sample(&text, "raftmq_skipped_messages", &labels).unwrap_or(0))
            });
            let min = info.queue_info.iter().map(|queue| queue.min_offset).collect();
            all.push(Kept { node: node.clone(), broker_group, min, skipped: skipped.collect() });
        }
    }
    Ok(all)
}

/// Receives for the slow group and acknowledges every delivery.
struct Consumer {
    client: WorkloadClient,
    route: Route,
    invisible: Duration,
    /// Pause after a batch, which limits the consumer to a quarter of the send rate.
    pause: Duration,
    /// Index of the broker group to poll.
    turn: usize,
}

impl Consumer {
    fn new(context: &Context, process: u64) -> Self {
        Self {
            client: context.client(process),
            route: Route { nodes: context.cluster.clients.clone(), target: context.target() },
            invisible: context.settings.invisible,
            pause: Duration::from_secs(4) * BATCH / context.settings.rate.max(1),
            turn: 0,
        }
    }

    /// Returns whether the response showed that nothing is there.
    async fn consume(&mut self, batch: u32) -> bool {
        let at = self.client.choose(self.route.nodes.len());
        let (Route { nodes, target }, invisible) = (&self.route, self.invisible);
        let (node, address) = &nodes[at];
        let invisible_ms = u64::try_from(invisible.as_millis()).unwrap_or(u64::MAX);
        let op = |messages, truncated| {
            Payload::Receive(Receive { group: SLOW_GROUP.into(), invisible_ms, messages, truncated })
        };
        let process = self.client.begin(op(Vec::new(), false), node);
        let result = match self.client.session(at, address, target).await {
            Ok(session) => {
                session.receive(SLOW_GROUP, &target.broker_groups[self.turn], batch, invisible).await
            }
            Err(error) => Err(error),
        };
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                self.client.record_failure(process, op(Vec::new(), false), node, error).await;
                return false;
            }
        };
        let deliveries = response.messages.iter().map(|message| message.delivery.clone()).collect();
        self.client.end(process, Kind::Ok, op(deliveries, response.truncated), node, None);
        for message in &response.messages {
            self.ack(message).await;
        }
        response.messages.is_empty() && !response.truncated
    }

    async fn ack(&mut self, message: &ReceivedMessage) {
        let at = self.client.choose(self.route.nodes.len());
        let (node, address) = &self.route.nodes[at];
        let (mid, attempt, queue) =
            (message.delivery.mid.clone(), message.delivery.attempt, message.delivery.queue);
        let op = Payload::Ack(Ack { group: SLOW_GROUP.into(), mid, attempt, queue: Some(queue) });
        let process = self.client.begin(op.clone(), node);
        let result = match self.client.session(at, address, &self.route.target).await {
            Ok(session) => session.ack(SLOW_GROUP, message).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => self.client.end(process, Kind::Ok, op, node, None),
            Err(error) => self.client.record_failure(process, op, node, error).await,
        }
    }

    /// Consumes until nothing has arrived for longer than the invisible duration. Returns `false` on timeout.
    async fn drain(&mut self) -> bool {
        let (end, mut busy) = (Instant::now() + DRAIN_TIMEOUT + self.invisible, Instant::now());
        while Instant::now() < end {
            let began = Instant::now();
            if !self.consume(8 * BATCH).await {
                busy = Instant::now();
            } else if began > busy + self.invisible + Duration::from_secs(1) {
                return true;
            }
        }
        false
    }
}

impl Worker for Consumer {
    async fn step(&mut self) {
        self.consume(BATCH).await;
        self.turn = (self.turn + 1) % self.route.target.broker_groups.len();
        tokio::time::sleep(self.pause).await;
    }
}
