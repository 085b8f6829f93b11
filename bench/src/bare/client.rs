//! A pipelining client of the bare log.

use std::collections::VecDeque;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::CHUNK;
use crate::load::Sender;

const QUEUED_MAX: usize = 1024;

type Request = (Bytes, oneshot::Sender<()>);

/// Connections to the leader.
#[derive(Debug)]
pub struct Client(Vec<mpsc::Sender<Request>>);

impl Client {
    /// Opens `connections` connections.
    pub async fn connect(address: &str, connections: u32) -> Result<Self> {
        let mut queues = Vec::new();
        for _ in 0..connections {
            let stream =
                TcpStream::connect(address).await.with_context(|| format!("cannot reach {address}"))?;
            stream.set_nodelay(true)?;
            let (queue, requests) = mpsc::channel(QUEUED_MAX);
            tokio::spawn(exchange(stream, requests));
            queues.push(queue);
        }
        Ok(Self(queues))
    }
}

impl Sender for Client {
    async fn send(&self, number: u64, body: Bytes) -> Result<()> {
        let (done, committed) = oneshot::channel();
        self.0[number as usize % self.0.len()].send((body, done)).await.ok();
        committed.await.context("the connection to the leader is closed")
    }
}

async fn exchange(mut stream: TcpStream, mut requests: mpsc::Receiver<Request>) -> std::io::Result<()> {
    let (input, mut output) = stream.split();
    let waiting = Mutex::new(VecDeque::new());
    let write = async {
        let (mut batch, mut bytes) = (Vec::new(), Vec::new());
        while requests.recv_many(&mut batch, QUEUED_MAX).await > 0 {
            bytes.clear();
            for (body, done) in batch.drain(..) {
                bytes.extend_from_slice(&(body.len() as u32).to_be_bytes());
                bytes.extend_from_slice(&body);
                waiting.lock().push_back(done);
                if bytes.len() >= CHUNK {
                    output.write_all(&bytes).await?;
                    bytes.clear();
                }
            }
            output.write_all(&bytes).await?;
        }
        Ok(())
    };
    let read = async {
        let mut input = BufReader::new(input);
        loop {
            let count = input.read_u32().await? as usize;
            let mut waiting = waiting.lock();
            for done in std::iter::from_fn(|| waiting.pop_front()).take(count) {
                done.send(()).ok();
            }
        }
    };
    tokio::select! {
        outcome = write => outcome,
        outcome = read => outcome,
    }
}
