//! A pipelining connection for the remoting protocol, to RaftMQ or RocketMQ.

use std::collections::HashMap;
use std::io::Write as _;
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use mq_client::raw::Connector;
use mq_protocol::signature::SigningKey;
use mq_remoting::{Frame, codec, response};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};

const QUEUED_MAX: usize = 1024;

/// Opaques have ten digits, so that one can replace another in an encoded request.
const OPAQUES: Range<i32> = 1_000_000_000..i32::MAX;

type Request = (Encoded, Option<oneshot::Sender<Frame>>);

/// The access key and the signing key, if requests are signed.
pub(crate) type Signer = Option<(String, SigningKey)>;

/// A request that can be sent many times.
#[derive(Clone)]
pub(crate) struct Encoded {
    bytes: Bytes,
    opaque_at: usize,
}

impl Encoded {
    pub(crate) fn new(mut request: Frame, signer: &Signer) -> Result<Self> {
        const FIELD: &[u8] = b"\"opaque\":";
        if let Some((access_key, key)) = signer {
            key.sign_fields(access_key, &mut request.fields, &request.body);
        }
        let bytes = codec::encode(&Frame { opaque: OPAQUES.start, ..request })?;
        let field = bytes.windows(FIELD.len()).position(|text| text == FIELD).context("no opaque")?;
        Ok(Self { bytes, opaque_at: field + FIELD.len() })
    }
}

#[derive(Clone)]
pub(crate) struct Connection {
    requests: mpsc::Sender<Request>,
    signer: Signer,
}

impl Connection {
    pub(crate) async fn open(address: &str, connector: &Connector, signer: &Signer) -> Result<Self> {
        Self::listening(address, connector, signer, drop).await
    }

    /// Passes the server's own requests to `on_request`.
    pub(crate) async fn listening(
        address: &str,
        connector: &Connector,
        signer: &Signer,
        on_request: impl Fn(Frame) + Send + Sync + 'static,
    ) -> Result<Self> {
        let (requests, queued) = mpsc::channel(QUEUED_MAX);
        tokio::spawn(exchange(connector.stream(address).await?, queued, on_request));
        Ok(Self { requests, signer: signer.clone() })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }

    /// Returns the response, whatever its code.
    pub(crate) async fn request(&self, request: Encoded) -> Result<Frame> {
        let (respond, response) = oneshot::channel();
        self.requests.send((request, Some(respond))).await.ok();
        response.await.context("the connection is closed")
    }

    pub(crate) async fn send_one_way(&self, request: Encoded) {
        self.requests.send((request, None)).await.ok();
    }

    /// Returns the response if it is a success.
    pub(crate) async fn call(&self, request: Frame) -> Result<Frame> {
        success(self.request(Encoded::new(request, &self.signer)?).await?)
    }
}

pub(crate) fn success(frame: Frame) -> Result<Frame> {
    ensure!(frame.code == response::SUCCESS, "response {}: {}", frame.code, frame.remark);
    Ok(frame)
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite,
    mut requests: mpsc::Receiver<Request>,
    on_request: impl Fn(Frame),
) -> Result<()> {
    let (mut input, mut output) = tokio::io::split(stream);
    let waiting = Mutex::new(HashMap::new());
    let write = async {
        let (mut opaques, mut batch, mut bytes) = (OPAQUES.cycle(), Vec::new(), Vec::new());
        while requests.recv_many(&mut batch, QUEUED_MAX).await > 0 {
            bytes.clear();
            for ((request, respond), opaque) in batch.drain(..).zip(&mut opaques) {
                let opaque_at = bytes.len() + request.opaque_at;
                bytes.extend_from_slice(&request.bytes);
                write!(&mut bytes[opaque_at..], "{opaque}")?;
                waiting.lock().extend(respond.map(|respond| (opaque, respond)));
            }
            output.write_all(&bytes).await?;
            output.flush().await?;
        }
        Ok(())
    };
    let read = async {
        let mut bytes = BytesMut::new();
        loop {
            if bytes.capacity() - bytes.len() < 4 << 10 {
                bytes.reserve(64 << 10);
            }
            ensure!(input.read_buf(&mut bytes).await? > 0, "the broker closed the connection");
            while let Some(prefix) = bytes.first_chunk()
                && let length = codec::frame_len(*prefix)?
                && length <= bytes.len()
            {
                let frame = codec::decode(bytes.split_to(length).freeze())?;
                if !frame.is_response {
                    on_request(frame);
                } else if let Some(respond) = waiting.lock().remove(&frame.opaque) {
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
