//! Reads queues by offset over a broker's API port, from the leader behind a read barrier or from one
//! replica.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::{
    AdminResult, GetStatusRequest, GroupStatus, QueueOffsetsRequest, QueueRecord, ReadQueueRequest,
    TransferLeadershipRequest,
};
use mq_protocol::v2;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::body;
use crate::history::record::{Pulled, Range, Seen};
use crate::wire::{Miss, REQUEST_TIMEOUT, Target, in_time};
use crate::workload::log::Member;

const OK: i32 = 20_000;
const CONNECT_LIMIT: Duration = Duration::from_millis(500);
/// A broker's keep-alive gives a silent connection up after 4 s.
const FORWARDING_LIMIT: Duration = Duration::from_secs(5);
/// Longest answer: the broker keeps to 3 MiB unless one record alone is longer.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// One page of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The member that answered.
    pub node_id: u64,
    /// What it has.
    pub pulled: Pulled,
}

/// A way to one member; connects at the first call.
#[derive(Debug, Clone)]
pub struct QueueReader {
    client: Result<BrokerAdminClient<Channel>, Miss>,
    target: Target,
}

impl QueueReader {
    /// For the member at an API address.
    pub fn new(address: &str, target: &Target) -> Self {
        Self { client: client(address), target: target.clone() }
    }

    /// Records from an offset on, at most so many (0: as many as one answer holds).
    pub async fn pull(&mut self, queue: u32, from: u64, max: u32, local: bool) -> Result<Page, Miss> {
        let request = timed(ReadQueueRequest {
            group: self.target.broker_group.clone(),
            topic: self.target.topic.clone(),
            queue,
            from,
            max,
            local,
            ..Default::default()
        });
        let answer = in_time(self.client.as_mut().map_err(|miss| miss.clone())?.read_queue(request)).await?;
        check(answer.result.as_ref())?;
        let (min, max) = (answer.min_offset, answer.max_offset);
        let records = answer.records.iter().map(seen).collect();
        Ok(Page { node_id: answer.node_id, pulled: Pulled { min, max, records } })
    }

    /// Least and next offset of a queue.
    pub async fn bounds(&mut self, queue: u32, local: bool) -> Result<Range, Miss> {
        let request = timed(QueueOffsetsRequest {
            group: self.target.broker_group.clone(),
            topic: self.target.topic.clone(),
            local,
            ..Default::default()
        });
        let answer =
            in_time(self.client.as_mut().map_err(|miss| miss.clone())?.queue_offsets(request)).await?;
        check(answer.result.as_ref())?;
        let topic = answer.topic.unwrap_or_default();
        let found = topic.queue_info.iter().find(|info| info.queue == queue);
        found
            .map(|info| Range { min: info.min_offset, max: info.max_offset })
            .ok_or_else(|| Miss::connect(format!("the answer lacks queue {queue}")))
    }
}

/// Waits until each member reaches the leader: after a cut its connection there may still wait for TCP's next
/// retransmission. One that does not in time is left to the calls that follow, which must succeed.
pub async fn await_forwarding(members: &[Member], target: &Target) {
    let end = Instant::now() + FORWARDING_LIMIT;
    for member in members {
        let mut reader = QueueReader::new(&member.api, target);
        while reader.bounds(0, false).await.is_err() && Instant::now() < end {
            println!("recovery {} does not reach the leader yet", member.node);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Sees to it that a member leads, ready to serve; returns its node id.
pub async fn lead(members: &[Member], group: &str, member: &Member, end: Instant) -> anyhow::Result<u64> {
    let mut problem = anyhow::anyhow!("not asked");
    for attempt in 0usize.. {
        if Instant::now() > end {
            return Err(problem.context("in time"));
        }
        match status(&member.api, group).await {
            Ok(status) if status.state == "leader" && status.leader_ready => return Ok(status.node_id),
            Ok(status) => {
                // Any member passes the command on to the leader; a dead one does not.
                let via = &members[attempt % members.len()].api;
                if let Err(error) = transfer(via, group, status.node_id).await {
                    problem = error;
                }
            }
            Err(error) => problem = error,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(problem)
}

async fn status(address: &str, group: &str) -> anyhow::Result<GroupStatus> {
    let mut client = client(address).map_err(|_| anyhow::anyhow!("{address} is no address"))?;
    let request = timed(GetStatusRequest { group: group.to_owned() });
    let answer = client.get_status(request).await.context(address.to_owned())?.into_inner();
    answer.groups.into_iter().next().with_context(|| format!("{address} is no member of {group}"))
}

/// Asks a member for a change of the leader.
pub async fn transfer(address: &str, group: &str, target: u64) -> anyhow::Result<()> {
    let mut client = client(address).map_err(|_| anyhow::anyhow!("{address} is no address"))?;
    let mut request = Request::new(TransferLeadershipRequest { group: group.to_owned(), target });
    request.set_timeout(2 * REQUEST_TIMEOUT);
    let answer = client.transfer_leadership(request).await.context(address.to_owned())?.into_inner();
    if answer.code != OK {
        bail!("{address}: {} {}", answer.code, answer.message);
    }
    Ok(())
}

fn client(address: &str) -> Result<BrokerAdminClient<Channel>, Miss> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(Miss::connect)?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_LIMIT)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(2));
    let client = BrokerAdminClient::new(endpoint.connect_lazy());
    Ok(client.max_decoding_message_size(ANSWER_BYTES_MAX))
}

fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    request
}

fn check(result: Option<&AdminResult>) -> Result<(), Miss> {
    match result {
        Some(result) if result.code == OK => Ok(()),
        other => {
            let status =
                other.map(|result| v2::Status { code: result.code, message: result.message.clone() });
            Err(Miss::refused(status.as_ref()))
        }
    }
}

fn seen(record: &QueueRecord) -> Seen {
    let (mid, intact) = body::parse(&record.body);
    // The id beside the body must be the one inside it.
    let intact = intact && record.message_id == mid;
    Seen { offset: record.offset, mid, store_time: record.store_time, intact }
}
