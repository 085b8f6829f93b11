//! A minimal client that exchanges raw frames.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use mq_protocol::signature::SigningKey;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::{Frame, codec};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for S {}

/// One connection to a server. It keeps every frame until it is asked for.
pub struct Client {
    stream: Box<dyn Stream>,
    credentials: Option<(String, SigningKey)>,
    input: BytesMut,
    unclaimed: VecDeque<Frame>,
    last_opaque: i32,
    /// How long an operation may take before it fails with [`io::ErrorKind::TimedOut`].
    pub timeout: Duration,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("last_opaque", &self.last_opaque).finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to `host:port` in plaintext.
    pub async fn connect(address: &str) -> io::Result<Self> {
        let stream = timeout(DEFAULT_TIMEOUT, TcpStream::connect(address)).await??;
        stream.set_nodelay(true)?;
        Ok(Self::over(stream))
    }

    /// Uses an open connection, such as a TLS stream.
    pub fn over(stream: impl AsyncRead + AsyncWrite + Unpin + Send + Sync + 'static) -> Self {
        Self {
            stream: Box::new(stream),
            credentials: None,
            input: BytesMut::new(),
            unclaimed: VecDeque::new(),
            last_opaque: 0,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Signs every later request with these credentials.
    #[must_use]
    pub fn signed(self, access_key: &str, secret: &str) -> Self {
        Self { credentials: Some((access_key.to_owned(), SigningKey::new(secret))), ..self }
    }

    /// Sends a request and returns its response.
    pub async fn call(&mut self, request: Frame) -> io::Result<Frame> {
        let opaque = self.send(request).await?;
        self.response(opaque).await
    }

    /// Like [`Self::call`], but discards all other frames. The caller must bound the total time.
    pub(crate) async fn call_alone(&mut self, request: Frame) -> io::Result<Frame> {
        let opaque = self.send(request).await?;
        loop {
            let frame = self.find(|_| true).await?;
            if frame.is_response && frame.opaque == opaque {
                return Ok(frame);
            }
        }
    }

    /// Sends a frame without waiting, and returns its opaque. A response keeps the one that it has.
    pub async fn send(&mut self, mut frame: Frame) -> io::Result<i32> {
        if !frame.is_response {
            self.last_opaque += 1;
            frame.opaque = self.last_opaque;
            if let Some((access_key, key)) = &self.credentials {
                key.sign_fields(access_key, &mut frame.fields, &frame.body);
            }
        }
        self.send_bytes(&codec::encode(&frame).map_err(io::Error::other)?).await?;
        Ok(frame.opaque)
    }

    /// Writes bytes that need not be a valid frame.
    pub async fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        timeout(self.timeout, self.stream.write_all(bytes)).await??;
        // A TLS stream buffers what the socket did not take.
        timeout(self.timeout, self.stream.flush()).await?
    }

    /// Waits for the response to an earlier request.
    pub async fn response(&mut self, opaque: i32) -> io::Result<Frame> {
        self.find(|frame| frame.is_response && frame.opaque == opaque).await
    }

    /// Waits for a request from the server.
    pub async fn server_request(&mut self, code: i32) -> io::Result<Frame> {
        self.find(|frame| !frame.is_response && frame.code == code).await
    }

    async fn find(&mut self, wanted: impl Fn(&Frame) -> bool) -> io::Result<Frame> {
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Some(frame) =
                self.unclaimed.iter().position(&wanted).and_then(|at| self.unclaimed.remove(at))
            {
                return Ok(frame);
            }
            let len = self.input.first_chunk().map(|prefix| codec::frame_len(*prefix));
            if let Some(len) =
                len.transpose().map_err(io::Error::other)?.filter(|len| *len <= self.input.len())
            {
                self.unclaimed.push_back(
                    codec::decode_from_server(self.input.split_to(len).freeze()).map_err(io::Error::other)?,
                );
            } else {
                self.input.reserve(64 << 10);
                if timeout_at(deadline, self.stream.read_buf(&mut self.input)).await?? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
        }
    }
}
