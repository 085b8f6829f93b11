//! A consumer of RocketMQ's remoting protocol without retries, so that one request is one operation.

use std::io;
use std::time::{Duration, Instant};

use anyhow::bail;

use mq_remoting::routes::{MEMBER_PORTS, MemberPort, member_key};
use mq_remoting::{Client, Frame, request, response};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::consumers::PULL_POLL;
use super::wire::{Dialect, Link, Seen};
use super::{Connector, REQUEST_TIMEOUT, RequestError, Target};
use crate::cluster::Cluster;
use crate::history::queues;
use crate::history::record::{Cause, Delivery};

/// Time for the brokers to publish their ports.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);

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
    link: Link,
}

impl RemotingConsumer {
    /// Creates a consumer. [`Self::use_address`] must precede its first request.
    pub fn new(id: String, group: &str, target: &Target) -> Self {
        let link = Link::new(&target.connectors, Dialect::JAVA);
        Self { id, push: false, group: group.to_owned(), target: target.clone(), link }
    }

    /// Chooses the port for the following requests.
    pub fn use_address(&mut self, address: &str) {
        self.link.use_address(address);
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
        let delivery = |seen: &Seen| {
            let (mid, intact) = seen.verify(self.target.is_varied());
            Delivery { mid, queue, offset: seen.offset, attempt: 1, intact }
        };
        let messages = Seen::from_remoting(&response.body, self.link.dialect)
            .map_err(malformed)?
            .iter()
            .map(delivery)
            .collect();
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

    async fn call(&mut self, request: Frame, accepted: &[i32]) -> Result<Frame, RequestError> {
        self.link.greeting = self.push.then(|| self.heartbeat());
        self.link.call(request, accepted).await
    }
}

/// Classifies an error response. Only a code that these requests must never get stays numeric, so that it is
/// reported as `unexpected-response` or `denied`.
pub(crate) fn classify(Frame { code, remark: msg, .. }: Frame) -> RequestError {
    let named = format!("remoting-{code}");
    match code {
        response::SYSTEM_BUSY | response::SERVICE_NOT_AVAILABLE => {
            RequestError::Fail(Cause { code: named, msg })
        }
        // A recall that comes too late is an illegal operation.
        response::SYSTEM_ERROR | response::ILLEGAL_OPERATION => {
            RequestError::Unknown(Cause { code: named, msg })
        }
        _ => RequestError::Unknown(Cause { code: code.to_string(), msg }),
    }
}

/// Describes an unreadable successful response. Its numeric code makes it an `unexpected-response`.
pub(super) fn malformed(problem: impl ToString) -> RequestError {
    RequestError::Unknown(Cause { code: response::SUCCESS.to_string(), msg: problem.to_string() })
}
