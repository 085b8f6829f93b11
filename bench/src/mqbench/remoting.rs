//! A pipelining producer for the remoting protocol. It sends the Java client's requests, to RaftMQ or RocketMQ.

use std::time::SystemTime;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use mq_bench::load::Sender;
use mq_bench::meter::Report;
use mq_client::raw::Connector;
use mq_remoting::{Frame, request};

use crate::Options;
use crate::connection::{Connection, Signer};
use crate::resources::{self, QUEUES, eventually};

struct Producer {
    connections: Vec<Connection>,
    topic: String,
    run_id: u64,
}

pub(crate) async fn send(options: &Options) -> Result<Report> {
    let (connector, signer) = (options.security.connector()?, options.security.signer()?);
    // A new RocketMQ master rejects sends until enough replicas are in sync.
    let producer = eventually(async || {
        let producer = Producer::connect(options, &connector, &signer).await?;
        producer.send(u64::MAX, options.bodies(false).get(0)).await?;
        Ok(producer)
    });
    options.measure(producer.await?).await
}

/// Returns the address of broker 0 in the first broker group.
async fn find_master(name_server: Connection) -> Result<String> {
    let response = name_server.call(Frame::request(request::GET_BROKER_CLUSTER_INFO));
    let text = String::from_utf8(response.await?.body.into())?;
    // RocketMQ does not quote numeric keys, so this is not JSON.
    let members = text.split_once("\"brokerAddrs\":{").and_then(|(_, rest)| rest.split('}').next());
    let members = members.context("no broker is registered")?.replace('"', "");
    Ok(members.split(',').find_map(|member| member.strip_prefix("0:")).context("no master")?.to_owned())
}

impl Producer {
    async fn connect(options: &Options, connector: &Connector, signer: &Signer) -> Result<Self> {
        let open = async |address: &str| Connection::open(address, connector, signer).await;
        let (master, topic) =
            (find_master(open(&options.address[0]).await?).await?, resources::name(options, 0));
        let create = Frame::request(request::UPDATE_AND_CREATE_TOPIC)
            .with("topic", &topic)
            .with("defaultTopic", "TBW102")
            .with("readQueueNums", QUEUES)
            .with("writeQueueNums", QUEUES)
            .with("perm", 6)
            .with("topicFilterType", "SINGLE_TAG")
            .with("order", false);
        open(&master).await?.call(create).await.context("cannot create the topic")?;
        let mut connections = Vec::new();
        for _ in 0..options.connections {
            connections.push(open(&master).await?);
        }
        Ok(Self { connections, topic, run_id: resources::run_id() })
    }
}

impl Sender for Producer {
    async fn send(&self, number: u64, body: Bytes) -> Result<()> {
        let frame = send_request(&self.topic, number, (self.run_id, number), body)?;
        self.connections[number as usize % self.connections.len()].call(frame).await.map(drop)
    }
}

/// The queue is taken modulo their number. The message's id consists of the run's and its own number.
pub(crate) fn send_request(
    topic: &str,
    queue: u64,
    (run_id, number): (u64, u64),
    body: Bytes,
) -> Result<Frame> {
    Ok(Frame::request(request::SEND_MESSAGE_V2)
        .with("a", "mqbench")
        .with("b", topic)
        .with("c", "TBW102")
        .with("d", 4)
        .with("e", queue % u64::from(QUEUES))
        .with("f", 0)
        .with("g", SystemTime::UNIX_EPOCH.elapsed()?.as_millis())
        .with("h", 0)
        .with("i", format_args!("UNIQ_KEY\x01{run_id:016X}{number:016X}\x02WAIT\x01true\x02"))
        .with("j", 0)
        .with("k", false)
        .with("m", false)
        .with_body(body))
}
