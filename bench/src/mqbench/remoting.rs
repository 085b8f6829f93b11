//! A pipelining producer for the remoting protocol. It sends the Java client's requests, to RaftMQ or RocketMQ.

use std::collections::HashMap;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use mq_bench::load::Sender;
use mq_bench::meter::Report;
use mq_client::raw::Connector;
use mq_protocol::signature::SigningKey;
use mq_remoting::{Frame, codec, request, response};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};

use crate::Options;
use crate::resources::{self, QUEUES, eventually};

const QUEUED_MAX: usize = 1024;

type Request = (Frame, oneshot::Sender<Frame>);

/// The access key and the signing key, if requests are signed.
type Signer = Option<(String, SigningKey)>;

struct Connection {
    requests: mpsc::Sender<Request>,
    signer: Signer,
}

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

impl Connection {
    async fn open(address: &str, connector: &Connector, signer: &Signer) -> Result<Self> {
        let (requests, queued) = mpsc::channel(QUEUED_MAX);
        tokio::spawn(exchange(connector.stream(address).await?, queued));
        Ok(Self { requests, signer: signer.clone() })
    }

    /// Returns the response if it is a success.
    async fn call(&self, mut request: Frame) -> Result<Frame> {
        if let Some((access_key, key)) = &self.signer {
            key.sign_fields(access_key, &mut request.fields, &request.body);
        }
        let (respond, response) = oneshot::channel();
        self.requests.send((request, respond)).await.ok();
        let frame = response.await.context("the connection is closed")?;
        ensure!(frame.code == response::SUCCESS, "response {}: {}", frame.code, frame.remark);
        Ok(frame)
    }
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
        let frame = Frame::request(request::SEND_MESSAGE_V2)
            .with("a", "mqbench")
            .with("b", &self.topic)
            .with("c", "TBW102")
            .with("d", 4)
            .with("e", number % u64::from(QUEUES))
            .with("f", 0)
            .with("g", SystemTime::UNIX_EPOCH.elapsed()?.as_millis())
            .with("h", 0)
            .with("i", format_args!("UNIQ_KEY\x01{:016X}{number:016X}\x02WAIT\x01true\x02", self.run_id))
            .with("j", 0)
            .with("k", false)
            .with("m", false)
            .with_body(body);
        self.connections[number as usize % self.connections.len()].call(frame).await.map(drop)
    }
}

async fn exchange(stream: impl AsyncRead + AsyncWrite, mut requests: mpsc::Receiver<Request>) -> Result<()> {
    let (mut input, mut output) = tokio::io::split(stream);
    let waiting = Mutex::new(HashMap::new());
    let write = async {
        let (mut opaque, mut batch, mut bytes) = (0i32, Vec::new(), Vec::new());
        while requests.recv_many(&mut batch, QUEUED_MAX).await > 0 {
            bytes.clear();
            for (frame, respond) in batch.drain(..) {
                opaque = opaque.wrapping_add(1);
                bytes.extend_from_slice(&codec::encode(&Frame { opaque, ..frame })?);
                waiting.lock().insert(opaque, respond);
            }
            output.write_all(&bytes).await?;
            output.flush().await?;
        }
        Ok(())
    };
    let read = async {
        let mut bytes = BytesMut::new();
        loop {
            bytes.reserve(64 << 10);
            ensure!(input.read_buf(&mut bytes).await? > 0, "the broker closed the connection");
            while let Some(prefix) = bytes.first_chunk()
                && let length = codec::frame_len(*prefix)?
                && length <= bytes.len()
            {
                let frame = codec::decode(bytes.split_to(length).freeze())?;
                if frame.is_response
                    && let Some(respond) = waiting.lock().remove(&frame.opaque)
                {
                    respond.send(frame).ok();
                }
            }
        }
    };
    tokio::select! {
        outcome = write => outcome,
        outcome = read => outcome,
    }
}
