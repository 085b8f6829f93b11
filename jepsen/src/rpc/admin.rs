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

use crate::body;
use crate::history::queues;
use crate::history::record::{PullResult, PulledRecord, Range};
use crate::rpc::{Channel, Connector, OK, REQUEST_TIMEOUT, RequestError, Target, with_timeout};
use crate::workload::log::Member;

/// Longer than the 4 s after which a broker's keep-alive closes a dead connection.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response size. The broker stays within 3 MiB unless a single record is larger.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// One page of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The member that served the read.
    pub node_id: u64,
    /// Offset bounds and records.
    pub pulled: PullResult,
}

/// Reads queues through one member, connecting lazily.
#[derive(Debug, Clone)]
pub struct QueueReader {
    client: Result<BrokerAdminClient<Channel>, RequestError>,
    target: Target,
}

impl QueueReader {
    /// Creates a reader for the member at an API address.
    pub fn new(address: &str, target: &Target) -> Self {
        Self { client: client(&target.connectors.admin, address), target: target.clone() }
    }

    /// Pulls up to `max` records starting at `from`; 0 means as many as fit in a response.
    pub async fn pull(&mut self, queue: u32, from: u64, max: u32, local: bool) -> Result<Page, RequestError> {
        let request = with_deadline(ReadQueueRequest {
            group: self.target.broker_group_of(queue).to_owned(),
            topic: self.target.topic.clone(),
            queue: queues::id(queue),
            from,
            max,
            local,
            ..Default::default()
        });
        let response =
            with_timeout(self.client.as_mut().map_err(|error| error.clone())?.read_queue(request)).await?;
        check(response.result.as_ref())?;
        let (min, max) = (response.min_offset, response.max_offset);
        let records = response.records.iter().map(parse_record).collect();
        Ok(Page { node_id: response.node_id, pulled: PullResult { min, max, records } })
    }

    /// Returns the min and max offsets of a queue.
    pub async fn bounds(&mut self, queue: u32, local: bool) -> Result<Range, RequestError> {
        let request = with_deadline(QueueOffsetsRequest {
            group: self.target.broker_group_of(queue).to_owned(),
            topic: self.target.topic.clone(),
            local,
            ..Default::default()
        });
        let response =
            with_timeout(self.client.as_mut().map_err(|error| error.clone())?.queue_offsets(request)).await?;
        check(response.result.as_ref())?;
        let topic = response.topic.unwrap_or_default();
        let found = topic.queue_info.iter().find(|info| info.queue == queues::id(queue));
        found
            .map(|info| Range { min: info.min_offset, max: info.max_offset })
            .ok_or_else(|| RequestError::connect(format!("queue {queue} is missing from the response")))
    }
}

/// Waits until each member can reach every leader: after a partition, its connection may be waiting for a TCP
/// retransmission. A timeout is ignored, because the operations that follow must succeed anyway.
pub async fn await_forwarding(members: &[Member], target: &Target) {
    let end = Instant::now() + FORWARDING_TIMEOUT;
    for member in members {
        let mut reader = QueueReader::new(&member.api, target);
        for queue in target.queues(1) {
            while reader.bounds(queue, false).await.is_err() && Instant::now() < end {
                let group = target.broker_group_of(queue);
                println!("recovery {} cannot reach the leader of {group} yet", member.node);
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
}

/// Transfers leadership to `member` and waits until it is ready. Returns its node id.
pub async fn lead(
    admin: &Connector,
    members: &[Member],
    group: &str,
    member: &Member,
    end: Instant,
) -> anyhow::Result<u64> {
    let mut problem = anyhow::anyhow!("no attempt was made");
    for attempt in 0usize.. {
        if Instant::now() > end {
            return Err(problem.context("timed out"));
        }
        match status(admin, &member.api, group).await {
            Ok(status) if status.state == "leader" && status.leader_ready => return Ok(status.node_id),
            Ok(status) => {
                // Any live member forwards the request to the leader, so rotate through them.
                let via = &members[attempt % members.len()].api;
                if let Err(error) = transfer(admin, via, group, status.node_id).await {
                    problem = error;
                }
            }
            Err(error) => problem = error,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(problem)
}

async fn status(admin: &Connector, address: &str, group: &str) -> anyhow::Result<GroupStatus> {
    let mut client = client(admin, address)?;
    let request = with_deadline(GetStatusRequest { group: group.to_owned() });
    let response = client.get_status(request).await.context(address.to_owned())?.into_inner();
    response.groups.into_iter().next().with_context(|| format!("{address} is not a member of {group}"))
}

/// Requests a leadership transfer through the member at `address`.
pub async fn transfer(admin: &Connector, address: &str, group: &str, target: u64) -> anyhow::Result<()> {
    let mut client = client(admin, address)?;
    let mut request = Request::new(TransferLeadershipRequest { group: group.to_owned(), target });
    request.set_timeout(2 * REQUEST_TIMEOUT);
    let response = client.transfer_leadership(request).await.context(address.to_owned())?.into_inner();
    if response.code != OK {
        bail!("{address}: {} {}", response.code, response.message);
    }
    Ok(())
}

pub(super) fn client(admin: &Connector, address: &str) -> Result<BrokerAdminClient<Channel>, RequestError> {
    let client = BrokerAdminClient::new(admin.connect_lazy(address, None)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

pub(super) fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    request
}

pub(super) fn check(result: Option<&AdminResult>) -> Result<(), RequestError> {
    match result {
        Some(result) if result.code == OK => Ok(()),
        other => {
            let status =
                other.map(|result| v2::Status { code: result.code, message: result.message.clone() });
            Err(RequestError::from_status(status.as_ref()))
        }
    }
}

/// Accepts `code` as well as success, because it is a result of the request.
pub(super) fn check_or(result: Option<&AdminResult>, code: v2::Code) -> Result<(), RequestError> {
    if result.is_some_and(|result| result.code == code as i32) { Ok(()) } else { check(result) }
}

pub(crate) fn parse_record(record: &QueueRecord) -> PulledRecord {
    let (mid, intact) = body::parse(&record.body);
    // The id in the record must match the id in the body.
    let intact = intact && record.message_id == mid;
    PulledRecord { offset: record.offset, mid, store_time: record.store_time, intact }
}
