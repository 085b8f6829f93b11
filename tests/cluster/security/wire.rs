//! Sends raw gRPC, remoting and HTTP requests, and classifies the responses.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use futures::{StreamExt as _, stream};
use hyper_util::rt::TokioIo;
use mq_protocol::names::NODE_CERTIFICATE_NAME;
use mq_protocol::signature::SigningKey;
use mq_protocol::{headers, v2};
use mq_remoting::{Client, Frame, response};
use mq_tests::Cluster;
use mq_timing::DEADLINE;
use prost::Message as _;
use prost::bytes::{Buf as _, BufMut as _, Bytes};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::BinaryMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

/// The start of the secret of every user that a test creates.
pub const SECRET_PREFIX: &str = "not-for-any-log";

#[derive(Clone)]
pub struct User {
    pub name: String,
    pub secret: String,
}

impl User {
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), secret: format!("{SECRET_PREFIX}-{name}") }
    }

    pub fn admin(cluster: &Cluster) -> Self {
        Self { name: "admin".to_owned(), secret: cluster.admin_secret().expect("a secure cluster") }
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for S {}

/// How connections are opened.
#[derive(Clone)]
pub struct Transport {
    /// The TLS settings and the server name.
    tls: Option<(ClientConfig, &'static str)>,
    source: Ipv4Addr,
}

fn trusting(cluster: &Cluster) -> ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate(&cluster.security_file("ca.pem"))).expect("a valid CA");
    ClientConfig::builder().with_root_certificates(roots)
}

pub fn certificate(path: &Path) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(path).expect("a certificate")
}

impl Transport {
    pub const PLAINTEXT: Self = Self { tls: None, source: Ipv4Addr::LOCALHOST };

    pub fn tls(cluster: &Cluster) -> Self {
        Self { tls: Some((trusting(cluster).with_no_client_auth(), "localhost")), ..Self::PLAINTEXT }
    }

    /// Connects as a node does, with the certificate and key in `files` plus `.pem` and `.key`, or with none.
    pub fn as_node(cluster: &Cluster, files: Option<&Path>) -> Self {
        let config = files.map_or(trusting(cluster).with_no_client_auth(), |files| {
            let key = PrivateKeyDer::from_pem_file(files.with_extension("key")).expect("a key");
            let chain = vec![certificate(&files.with_extension("pem"))];
            trusting(cluster).with_client_auth_cert(chain, key).expect("a matching key")
        });
        Self { tls: Some((config, NODE_CERTIFICATE_NAME)), ..Self::PLAINTEXT }
    }

    /// Connects from another loopback address than the nodes do.
    pub fn with_source(self, source: Ipv4Addr) -> Self {
        Self { source, ..self }
    }

    async fn tcp(&self, address: &str) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.source, 0).into())?;
        socket.set_nodelay(true)?;
        socket.connect(address.parse().expect("an IP address and a port")).await
    }

    async fn handshake(&self, address: &str, alpn: Option<&str>) -> io::Result<TlsStream<TcpStream>> {
        let (mut config, name) = self.tls.clone().expect("a TLS transport");
        config.alpn_protocols.extend(alpn.map(Vec::from));
        // A resumed session would show the certificate of an earlier connection.
        config.resumption = rustls::client::Resumption::disabled();
        let (connector, name) = (TlsConnector::from(Arc::new(config)), name.try_into().expect("a name"));
        timeout(DEADLINE, connector.connect(name, self.tcp(address).await?)).await?
    }

    async fn connect(&self, address: &str, alpn: Option<&str>) -> io::Result<Box<dyn Stream>> {
        Ok(match self.tls {
            Some(_) => Box::new(self.handshake(address, alpn).await?),
            None => Box::new(self.tcp(address).await?),
        })
    }

    pub async fn remoting(&self, address: &str) -> io::Result<Client> {
        Ok(Client::over(self.connect(address, None).await?))
    }

    /// Returns the certificate that a new connection gets.
    pub async fn server_certificate(&self, address: &str) -> io::Result<CertificateDer<'static>> {
        let stream = self.handshake(address, None).await?;
        Ok(stream.get_ref().1.peer_certificates().expect("a certificate")[0].clone().into_owned())
    }

    /// Returns the status and the text of the response to an HTTP request, or `None` if there is none.
    pub async fn get(&self, address: &str, path: &str, user: Option<&User>) -> Option<(u16, String)> {
        self.http(address, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n"), user, "").await
    }

    /// Like [`Self::get`]. `head` is the request line and the headers.
    pub async fn http(
        &self,
        address: &str,
        head: &str,
        user: Option<&User>,
        body: &str,
    ) -> Option<(u16, String)> {
        let basic = |user: &User| {
            let encoded = base64::prelude::BASE64_STANDARD.encode(format!("{}:{}", user.name, user.secret));
            format!("Authorization: Basic {encoded}\r\n")
        };
        let header = user.map(basic).unwrap_or_default();
        let request = format!("{head}Connection: close\r\n{header}\r\n{body}");
        let (mut stream, mut response) = (self.connect(address, None).await.ok()?, Vec::new());
        stream.write_all(request.as_bytes()).await.ok()?;
        // An unclean end of the connection leaves what was read.
        let _ = timeout(DEADLINE, stream.read_to_end(&mut response)).await;
        let text = String::from_utf8_lossy(&response).into_owned();
        Some((text.split(' ').nth(1)?.parse().ok()?, text))
    }
}

#[derive(Clone)]
pub enum Request {
    Grpc(Rpc),
    Remoting(Frame),
}

#[derive(Clone)]
pub struct Rpc {
    pub path: String,
    pub messages: Vec<Bytes>,
    pub headers: Vec<(&'static str, String)>,
}

impl Rpc {
    fn is_rocketmq(&self) -> bool {
        self.path.starts_with("/apache.")
    }

    fn is_telemetry(&self) -> bool {
        self.path.ends_with("/Telemetry")
    }
}

impl From<Frame> for Request {
    fn from(frame: Frame) -> Self {
        Self::Remoting(frame)
    }
}

impl Request {
    /// Returns the path of the RPC or the name of the request code.
    pub fn name(&self) -> String {
        match self {
            Self::Grpc(rpc) => rpc.path.clone(),
            Self::Remoting(frame) => {
                let known = mq_remoting::request::ALL.iter().find(|(code, _)| *code == frame.code);
                known.map_or_else(|| frame.code.to_string(), |(_, name)| (*name).to_owned())
            }
        }
    }

    /// Sets a gRPC header or a remoting field.
    pub fn with(self, name: &'static str, value: impl ToString) -> Self {
        match self {
            Self::Remoting(frame) => frame.with(name, value).into(),
            Self::Grpc(mut rpc) => {
                rpc.headers.push((name, value.to_string()));
                Self::Grpc(rpc)
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Succeeded,
    /// Any error but those below.
    Failed,
    /// RocketMQ 5's status for an RPC that the port knows but does not serve.
    NotImplemented,
    Unsupported,
    Unauthenticated,
    /// Remoting reports failed authentication in this way too.
    Forbidden,
    /// A RocketMQ 5 RPC was denied with a gRPC error, which the official clients do not understand.
    DeniedWithoutStatus,
    /// The server closed the connection or rejected the handshake.
    Closed,
    NoResponse,
}

impl Verdict {
    pub fn is_rejection(self) -> bool {
        self > Self::Unsupported
    }
}

#[derive(Debug)]
pub struct Reply {
    pub verdict: Verdict,
    pub detail: String,
    pub fields: BTreeMap<String, String>,
    /// The messages of a gRPC response, or the body of a remoting one.
    pub parts: Vec<Bytes>,
}

impl Reply {
    fn new(verdict: Verdict, detail: impl ToString) -> Self {
        Self { verdict, detail: detail.to_string(), fields: BTreeMap::new(), parts: Vec::new() }
    }

    pub fn decode<T: prost::Message + Default>(&self) -> impl Iterator<Item = T> {
        self.parts.iter().map(|part| T::decode(part.clone()).expect("a valid response"))
    }

    pub fn contains(&self, text: &str) -> bool {
        self.parts.iter().any(|part| String::from_utf8_lossy(part).contains(text))
    }

    pub fn of_frame(result: io::Result<Frame>) -> Self {
        let frame = match result {
            Ok(frame) => frame,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                return Self::new(Verdict::NoResponse, "");
            }
            Err(error) => return Self::new(Verdict::Closed, error),
        };
        let verdict = match frame.code {
            response::SUCCESS => Verdict::Succeeded,
            response::NO_PERMISSION => Verdict::Forbidden,
            response::REQUEST_CODE_NOT_SUPPORTED => Verdict::Unsupported,
            _ => Verdict::Failed,
        };
        let detail = format!("{} {}", frame.code, frame.remark);
        Self { verdict, detail, fields: frame.fields, parts: vec![frame.body] }
    }

    fn of_error(rpc: &Rpc, status: &Status) -> Self {
        // The official clients miss a denial in the status of this RPC.
        let needs_status = rpc.is_rocketmq() && !rpc.path.ends_with("/ChangeInvisibleDuration");
        let verdict = match status.code() {
            _ if status.source().is_some() => Verdict::Closed,
            Code::Unauthenticated | Code::PermissionDenied if needs_status => Verdict::DeniedWithoutStatus,
            Code::Unauthenticated => Verdict::Unauthenticated,
            Code::PermissionDenied => Verdict::Forbidden,
            Code::Unimplemented => Verdict::Unsupported,
            _ => Verdict::Failed,
        };
        Self::new(verdict, format!("{:?} {}", status.code(), status.message()))
    }

    fn add(&mut self, rpc: &Rpc, part: Bytes) {
        // Every response of RocketMQ 5 has its status in field 1.
        let response = v2::HeartbeatResponse::decode(part.clone()).ok().filter(|_| rpc.is_rocketmq());
        if let Some(status) = response.and_then(|response| response.status) {
            self.verdict = match status.code() {
                v2::Code::Ok => Verdict::Succeeded,
                v2::Code::Unauthorized => Verdict::Unauthenticated,
                v2::Code::Forbidden => Verdict::Forbidden,
                v2::Code::NotImplemented => Verdict::NotImplemented,
                _ => Verdict::Failed,
            };
            self.detail = format!("{} {}", status.code, status.message);
        }
        self.parts.push(part);
    }
}

/// One connection per protocol to a port. Each request is signed separately, so users can take turns on it.
pub struct Connection {
    transport: Transport,
    address: String,
    channel: Channel,
    remoting: Option<Client>,
}

impl Connection {
    pub fn new(transport: &Transport, address: &str) -> Self {
        let (transport, address) = (transport.clone(), address.to_owned());
        let target = (transport.clone(), address.clone());
        let connector = tower::service_fn(move |_| {
            let (transport, address) = target.clone();
            Box::pin(async move { transport.connect(&address, Some("h2")).await.map(TokioIo::new) })
        });
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a valid address");
        Self { transport, address, channel: endpoint.connect_with_connector_lazy(connector), remoting: None }
    }

    /// Returns the response. Of an endless stream it reads one message per request message.
    pub async fn call(&mut self, user: Option<&User>, request: &Request) -> Reply {
        let is_endless = |rpc: &&Rpc| rpc.is_telemetry() || rpc.path.ends_with("/WatchKv");
        let rpc = if let Request::Grpc(rpc) = request { Some(rpc) } else { None };
        self.exchange(user, request, rpc.filter(is_endless).map_or(usize::MAX, |rpc| rpc.messages.len()))
            .await
    }

    /// Returns the response once the server ends it.
    pub async fn call_to_end(&mut self, user: Option<&User>, request: &Request) -> Reply {
        self.exchange(user, request, usize::MAX).await
    }

    async fn exchange(&mut self, user: Option<&User>, request: &Request, parts: usize) -> Reply {
        let exchange = async {
            match request {
                Request::Remoting(frame) => Reply::of_frame(self.call_remoting(user, frame.clone()).await),
                Request::Grpc(rpc) => self
                    .call_grpc(user, rpc, parts)
                    .await
                    .unwrap_or_else(|error| Reply::of_error(rpc, &error)),
            }
        };
        timeout(DEADLINE, exchange).await.unwrap_or_else(|_| Reply::new(Verdict::NoResponse, ""))
    }

    async fn call_remoting(&mut self, user: Option<&User>, mut frame: Frame) -> io::Result<Frame> {
        if let Some(User { name, secret }) = user {
            SigningKey::new(secret).sign_fields(name, &mut frame.fields, &frame.body);
        }
        let mut client = match self.remoting.take() {
            Some(client) => client,
            None => self.transport.remoting(&self.address).await?,
        };
        let response = client.call(frame).await?;
        self.remoting = Some(client);
        Ok(response)
    }

    async fn call_grpc(&self, user: Option<&User>, rpc: &Rpc, parts: usize) -> Result<Reply, Status> {
        let (mut stream, mut reply) = (self.open(user, rpc).await?, Reply::new(Verdict::Succeeded, ""));
        while reply.parts.len() < parts
            && !reply.verdict.is_rejection()
            && let Some(part) = stream.message().await?
        {
            reply.add(rpc, part);
        }
        Ok(reply)
    }

    async fn open(&self, user: Option<&User>, rpc: &Rpc) -> Result<Streaming<Bytes>, Status> {
        const DATE: &str = "20270101T000000Z";
        let keep_open = stream::pending().take(usize::from(rpc.is_telemetry()));
        let mut request = tonic::Request::new(stream::iter(rpc.messages.clone()).chain(keep_open));
        let mut all = vec![(headers::CLIENT_ID, "tester".to_owned())];
        if let Some(User { name, secret }) = user {
            all.push((headers::DATE_TIME, DATE.to_owned()));
            all.push((headers::AUTHORIZATION, SigningKey::new(secret).authorization(name, DATE)));
        }
        for (name, value) in all.iter().chain(&rpc.headers) {
            if name.ends_with("-bin") {
                request.metadata_mut().insert_bin(*name, BinaryMetadataValue::from_bytes(value.as_bytes()));
            } else {
                request.metadata_mut().insert(*name, value.parse().expect("a valid header"));
            }
        }
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(client.streaming(request, rpc.path.parse().expect("a valid path"), Encoded).await?.into_inner())
    }
}

/// Passes encoded messages through.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
