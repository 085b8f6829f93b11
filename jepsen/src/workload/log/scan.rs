//! Final scans of every queue from min to max offset, through a leader or from a replica.

use std::time::{Duration, Instant};

use super::{Member, Plan};
use crate::generator::ProcessNumber;
use crate::history::Recorder;
use crate::history::record::{Kind, Payload, Pull, PullResult};
use crate::rpc::admin::{QueueReader, lead};
use crate::workload::client::WorkloadClient;

/// Time for a node to become leader.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Records per pull; 0 means as many as fit in a response.
const BATCH: u32 = 0;
/// Maximum pulls per scan that fail or are served by another leader.
const FAILURES_MAX: u32 = 20;

/// Transfers the leadership of each broker group to `member` and scans its queues through it.
pub async fn scan_as_leader(
    plan: &Plan,
    recorder: &Recorder,
    member: &Member,
    process: u64,
) -> Result<(), String> {
    scan_all(plan, recorder, member, process, true).await
}

/// Scans every queue from the local replica of `member`.
pub async fn scan_replica(
    plan: &Plan,
    recorder: &Recorder,
    member: &Member,
    process: u64,
) -> Result<(), String> {
    scan_all(plan, recorder, member, process, false).await
}

async fn scan_all(
    plan: &Plan,
    recorder: &Recorder,
    member: &Member,
    process: u64,
    as_leader: bool,
) -> Result<(), String> {
    let mut failures = 0;
    let mut scan = Scan::new(plan, recorder, member, process, as_leader);
    for queue in plan.queue_numbers() {
        let (mut from, mut seek) = (0, true);
        loop {
            let mut leader = None;
            if as_leader {
                let end = Instant::now() + TRANSFER_TIMEOUT;
                let led = lead(
                    &plan.target.connectors.admin,
                    &plan.members,
                    plan.target.broker_group_of(queue),
                    member,
                    end,
                )
                .await;
                leader = Some(
                    led.map_err(|problem| format!("{} did not become leader: {problem:#}", member.node))?,
                );
            }
            match scan.page(queue, from, seek, leader).await {
                Some(pulled) if next(&pulled, from) >= pulled.max => break,
                Some(pulled) => (from, seek) = (next(&pulled, from), false),
                None if failures >= FAILURES_MAX => {
                    return Err(format!("{}, queue {queue}: {failures} pulls failed", member.node));
                }
                // Another leader may have returned this page, so reading it again starts a new sequence.
                None => (failures, seek) = (failures + 1, true),
            }
        }
    }
    Ok(())
}

fn next(pulled: &PullResult, from: u64) -> u64 {
    pulled.records.last().map_or_else(|| from.max(pulled.min), |last| last.offset.saturating_add(1))
}

struct Scan<'a> {
    member: &'a Member,
    reader: QueueReader,
    client: WorkloadClient,
    as_leader: bool,
}

impl<'a> Scan<'a> {
    fn new(plan: &Plan, recorder: &Recorder, member: &'a Member, process: u64, as_leader: bool) -> Self {
        let name = format!("log-scan-{}-{as_leader}", member.node);
        let client =
            WorkloadClient::new(recorder, &plan.run, plan.seed, &name, ProcessNumber::new(process, 1));
        let reader = QueueReader::new(&member.api, &plan.target);
        Self { member, reader, client, as_leader }
    }

    /// Pulls one page. Returns `None` if that fails or `leader` did not serve it; the latter is recorded as
    /// an ordinary pull.
    async fn page(&mut self, queue: u32, from: u64, seek: bool, leader: Option<u64>) -> Option<PullResult> {
        let node = &self.member.node;
        let op = |scan: bool, seek, response| {
            Payload::Pull(Pull {
                queue,
                from,
                replica: (!self.as_leader).then(|| node.clone()),
                seek,
                scan: scan.then(|| node.clone()),
                response,
            })
        };
        let process = self.client.begin(op(self.as_leader, seek, None), node);
        match self.reader.pull(queue, from, BATCH, !self.as_leader).await {
            Ok(page) if leader.is_none_or(|leader| leader == page.node_id) => {
                let end = op(self.as_leader, seek, Some(page.pulled.clone()));
                self.client.end(process, Kind::Ok, end, node, None);
                Some(page.pulled)
            }
            Ok(page) => {
                let end = op(false, true, Some(page.pulled));
                self.client.end(process, Kind::Ok, end, node, None);
                None
            }
            Err(error) => {
                let end = op(self.as_leader, seek, None);
                self.client.record_failure(process, end, node, error.into_definite()).await;
                None
            }
        }
    }
}
