//! A consumer of RocketMQ's remoting protocol without retries, so that one request is one operation.

use std::io;
use std::time::{Duration, Instant};

use anyhow::bail;
use mq_protocol::message::Record;
use mq_protocol::message::properties::{self, name};
use mq_protocol::message::record::total_size;
use mq_remoting::routes::{MEMBER_PORTS, MemberPort, member_key};
use mq_remoting::{Client, Frame, codec, request, response};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::consumers::PULL_POLL;
use super::{Connector, REQUEST_TIMEOUT, RequestError, Target};
use crate::body;
use crate::cluster::Cluster;
use crate::history::queues;
use crate::history::record::{Cause, Delivery};

/// Time for the brokers to publish their ports.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// RocketMQ's admin tools wait this long.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Pull flags: long polling, and a subscription in the request.
const PULL_FLAGS: u32 = 2 | 4;

/// Returns the remoting address of every broker that serves clients, by the index of the broker group and
/// then of the broker.
pub async fn addresses(cluster: &Cluster) -> anyhow::Result<Vec<Vec<String>>> {
    let end = Instant::now() + PUBLISH_TIMEOUT;
    let mut groups = Vec::new();
    for group in &cluster.broker_groups {
        let mut addresses = Vec::new();
        for (node, _) in &cluster.clients {
            for (_, name_server) in cluster.names.iter().cycle() {
                match published(&cluster.connectors.admin, name_server, &member_key(group, node)).await {
                    Ok(port) => {
                        addresses.push(port.address);
                        break;
                    }
                    Err(error) if Instant::now() > end => {
                        bail!("{node} has published no remoting port for {group}: {error:#}")
                    }
                    Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
                }
            }
        }
        groups.push(addresses);
    }
    Ok(groups)
}

async fn published(admin: &Connector, name_server: &str, key: &str) -> anyhow::Result<MemberPort> {
    let query = Frame::request(request::GET_KV_CONFIG).with("namespace", MEMBER_PORTS).with("key", key);
    let found = connect(admin, name_server).await?.call(admin.sign(query)).await?;
    anyhow::ensure!(found.code == response::SUCCESS, "{} {}", found.code, found.remark);
    Ok(serde_json::from_str(found.text("value")?)?)
}

async fn connect(connector: &Connector, address: &str) -> io::Result<Client> {
    let mut client = Client::over(connector.stream(address).await?);
    client.timeout = REQUEST_TIMEOUT;
    Ok(client)
}

/// A queue in a JSON body.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MessageQueue {
    topic: String,
    broker_name: String,
    queue_id: u32,
}

#[derive(Deserialize)]
struct Granted {
    #[serde(rename = "lockOKMQSet")]
    queues: Vec<MessageQueue>,
}

/// A member of one consumer group, connected to at most one port.
#[derive(Debug)]
pub struct RemotingConsumer {
    /// Client id.
    pub id: String,
    /// Whether it registers as a push consumer on each connection.
    pub push: bool,
    group: String,
    target: Target,
    address: String,
    connection: Option<Client>,
    /// Numbers requests across connections, as the official clients do. The broker orders lock requests by it.
    sequence: i32,
}

impl RemotingConsumer {
    /// Creates a consumer. [`Self::use_address`] must precede its first request.
    pub fn new(id: String, group: &str, target: &Target) -> Self {
        let (group, target) = (group.to_owned(), target.clone());
        Self { id, push: false, group, target, address: String::new(), connection: None, sequence: 0 }
    }

    /// Chooses the port for the following requests.
    pub fn use_address(&mut self, address: &str) {
        if self.address != address {
            (self.address, self.connection) = (address.to_owned(), None);
        }
    }

    /// Pulls up to `batch` messages. Returns them with the offset at which the broker says to continue.
    pub async fn pull(
        &mut self,
        queue: u32,
        from: u64,
        batch: u32,
    ) -> Result<(Vec<Delivery>, u64), RequestError> {
        let request = (self.request_for(request::PULL_MESSAGE, queue))
            .with("queueOffset", from)
            .with("maxMsgNums", batch)
            .with("sysFlag", PULL_FLAGS)
            .with("subscription", "*")
            .with("suspendTimeoutMillis", PULL_POLL.as_millis());
        let empty = [response::PULL_NOT_FOUND, response::PULL_RETRY_IMMEDIATELY, response::PULL_OFFSET_MOVED];
        let response = self.call(request, &empty).await?;
        // Without a leader, a pull finds nothing and has the error in its remark.
        if !response.remark.is_empty() {
            return Err(RequestError::Fail(Cause { code: "no-leader".into(), msg: response.remark }));
        }
        let (mut messages, mut rest) = (Vec::new(), &response.body[..]);
        while !rest.is_empty() {
            let size = total_size(rest).map_err(malformed)?;
            let (first, later) = rest.split_at_checked(size).ok_or_else(|| malformed("truncated record"))?;
            let record = Record::parse(first).map_err(malformed)?;
            let (mid, intact) = body::parse(record.body);
            let intact = intact && properties::find(record.properties, name::UNIQ_KEY) == Some(&mid);
            messages.push(Delivery { mid, queue, offset: record.queue_offset, attempt: 1, intact });
            rest = later;
        }
        Ok((messages, response.number("nextBeginOffset").map_err(malformed)?))
    }

    /// Returns the group's offset, if it has one.
    pub async fn query(&mut self, queue: u32) -> Result<Option<u64>, RequestError> {
        let request =
            self.request_for(request::QUERY_CONSUMER_OFFSET, queue).with("setZeroIfNotFound", false);
        let response = self.call(request, &[response::QUERY_NOT_FOUND]).await?;
        (response.code == response::SUCCESS).then(|| response.number("offset").map_err(malformed)).transpose()
    }

    /// Stores the group's offset.
    pub async fn commit(&mut self, queue: u32, offset: u64, one_way: bool) -> Result<(), RequestError> {
        let request = self.request_for(request::UPDATE_CONSUMER_OFFSET, queue).with("commitOffset", offset);
        self.call(Frame { one_way, ..request }, &[]).await.map(drop)
    }

    /// Resets the group's offset, as `mqadmin` does.
    pub async fn reset(&mut self, queue: u32, offset: u64) -> Result<(), RequestError> {
        let request = self.request_for(request::INVOKE_BROKER_TO_RESET_OFFSET, queue);
        self.call(request.with("group", &self.group).with("offset", offset), &[]).await.map(drop)
    }

    /// Locks queues of one broker group. Returns those that the client now holds.
    pub async fn lock(&mut self, queues: &[u32]) -> Result<Vec<u32>, RequestError> {
        let response = self.call(self.lock_request(request::LOCK_BATCH_MQ, queues), &[]).await?;
        let granted = response.json::<Granted>().map_err(malformed)?.queues;
        Ok(granted.iter().map(|queue| self.target.queue_in(&queue.broker_name, queue.queue_id)).collect())
    }

    /// Unlocks queues of one broker group.
    pub async fn unlock(&mut self, queues: &[u32]) -> Result<(), RequestError> {
        self.call(self.lock_request(request::UNLOCK_BATCH_MQ, queues), &[]).await.map(drop)
    }

    fn request_for(&self, code: i32, queue: u32) -> Frame {
        let request = Frame::request(code).with("consumerGroup", &self.group);
        request.with("topic", &self.target.topic).with("queueId", queues::id(queue))
    }

    fn lock_request(&self, code: i32, queues: &[u32]) -> Frame {
        let describe = |queue: &u32| MessageQueue {
            topic: self.target.topic.clone(),
            broker_name: self.target.broker_group_of(*queue).to_owned(),
            queue_id: queues::id(*queue),
        };
        let queues: Vec<_> = queues.iter().map(describe).collect();
        Frame::request(code)
            .with_json(&json!({ "consumerGroup": self.group, "clientId": self.id, "mqSet": queues }))
    }

    fn heartbeat(&self) -> Frame {
        let consumer = json!({
            "groupName": self.group,
            "consumeType": "CONSUME_PASSIVELY",
            "messageModel": "CLUSTERING",
            "subscriptionDataSet": [{ "topic": self.target.topic, "subString": "*" }],
        });
        Frame::request(request::HEART_BEAT)
            .with_json(&json!({ "clientID": self.id, "consumerDataSet": [consumer] }))
    }

    /// Returns a response whose code is success or in `accepted`. Any error closes the connection.
    async fn call(&mut self, request: Frame, accepted: &[i32]) -> Result<Frame, RequestError> {
        let mut client = match self.connection.take() {
            Some(client) => client,
            None => {
                let mut client = connect(&self.target.connectors.user, &self.address)
                    .await
                    .map_err(RequestError::connect)?;
                if self.push {
                    let registered = self.exchange(&mut client, self.heartbeat(), &[]).await;
                    registered.map_err(RequestError::into_definite)?;
                }
                client
            }
        };
        let response = self.exchange(&mut client, request, accepted).await?;
        self.connection = Some(client);
        Ok(response)
    }

    async fn exchange(
        &mut self,
        client: &mut Client,
        request: Frame,
        accepted: &[i32],
    ) -> Result<Frame, RequestError> {
        self.sequence += 1;
        let is_admin = request.code == request::INVOKE_BROKER_TO_RESET_OFFSET;
        client.timeout = if is_admin { ADMIN_TIMEOUT } else { REQUEST_TIMEOUT };
        let connectors = &self.target.connectors;
        let signer = if is_admin { &connectors.admin } else { &connectors.user };
        let request = signer.sign(Frame { opaque: self.sequence, ..request });
        client.send_bytes(&codec::encode(&request).map_err(RequestError::connect)?).await.map_err(broken)?;
        if request.one_way {
            return Ok(Frame::ok());
        }
        match client.response(request.opaque).await.map_err(broken)? {
            frame if frame.code == response::SUCCESS || accepted.contains(&frame.code) => Ok(frame),
            frame => Err(classify(frame)),
        }
    }
}

/// Classifies an error response. Only a code that these requests must never get stays numeric, so that it is
/// reported as `unexpected-response` or `denied`.
fn classify(Frame { code, remark: msg, .. }: Frame) -> RequestError {
    let named = format!("remoting-{code}");
    match code {
        response::SYSTEM_BUSY | response::SERVICE_NOT_AVAILABLE => {
            RequestError::Fail(Cause { code: named, msg })
        }
        response::SYSTEM_ERROR => RequestError::Unknown(Cause { code: named, msg }),
        _ => RequestError::Unknown(Cause { code: code.to_string(), msg }),
    }
}

fn broken(error: io::Error) -> RequestError {
    let code = if error.kind() == io::ErrorKind::TimedOut { "deadline" } else { "closed" };
    RequestError::Unknown(Cause { code: code.into(), msg: error.to_string() })
}

/// Describes an unreadable successful response. Its numeric code makes it an `unexpected-response`.
fn malformed(problem: impl ToString) -> RequestError {
    RequestError::Unknown(Cause { code: response::SUCCESS.to_string(), msg: problem.to_string() })
}
