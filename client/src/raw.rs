//! Connections with the client's TLS and signatures, for RPCs that [`Client`](crate::Client) does not offer.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use mq_client::{Credentials, Tls, raw::Connector};
//! use mq_protocol::cluster::{GetClusterRequest, registry_client::RegistryClient};
//!
//! let connector = Connector::new(Some(Tls::ca_file("ca.pem")?), Some(Credentials::new("app", "secret")?));
//! let channel = connector.connect_lazy("127.0.0.1:9876", std::time::Duration::from_secs(1))?;
//! let cluster = RegistryClient::new(channel).get_cluster(GetClusterRequest {}).await?;
//! # Ok(())
//! # }
//! ```

use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use mq_runtime::dns_watch::DnsWatch;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Endpoint, Uri};
use tower::ServiceExt as _;

use crate::connection::{check_address, error_chain};
use crate::credentials::Credentials;
use crate::error::{Cause, ConfigError};
use crate::tls::Tls;

/// HTTP/2 flow-control window of one response.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;
const FRAME_BYTES_MAX: u32 = 256 * 1024;
/// Extends a connect timeout for TLS, which needs up to two more round trips and the attention of the server's process.
const TLS_TIMEOUT_FACTOR: u32 = 4;

/// A gRPC channel that signs every request if it has credentials.
pub type Channel = InterceptedService<tonic::transport::Channel, Signer>;

/// The interceptor of a [`Channel`].
#[derive(Debug, Clone)]
pub struct Signer(Option<Credentials>);

impl tonic::service::Interceptor for Signer {
    fn call(&mut self, request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        match &mut self.0 {
            Some(credentials) => credentials.call(request),
            None => Ok(request),
        }
    }
}

/// Opens connections. The default connects in plaintext and does not sign.
#[derive(Debug, Clone, Default)]
pub struct Connector {
    pub(crate) tls: Option<Tls>,
    pub(crate) credentials: Option<Credentials>,
}

impl Connector {
    /// Creates a connector.
    #[must_use]
    pub fn new(tls: Option<Tls>, credentials: Option<Credentials>) -> Self {
        Self { tls, credentials }
    }

    /// Connects to `host:port` within `timeout`, or four times as long with TLS.
    pub async fn connect(&self, address: &str, timeout: Duration) -> Result<Channel, Cause> {
        self.connect_watched(address, timeout, DnsWatch::new(address)).await
    }

    /// Like [`Self::connect`], for a pool that replaces the channel once `watch` is stale.
    pub(crate) async fn connect_watched(
        &self,
        address: &str,
        timeout: Duration,
        watch: DnsWatch,
    ) -> Result<Channel, Cause> {
        let failed = |reason| Cause::Connect { address: address.to_owned(), reason };
        let endpoint = self.endpoint(address, timeout).map_err(|error| failed(error.to_string()))?;
        let timeout = endpoint.get_connect_timeout().unwrap_or(timeout);
        let connecting = async {
            if let Some(tls) = &self.tls {
                let dialer = dialer(tls.clone()).map_response(move |io: TokioIo<TlsStream<TcpStream>>| {
                    TokioIo::new(watch.attach(io.inner().get_ref().0.peer_addr().ok(), io.into_inner()))
                });
                return with_https_scheme(endpoint).connect_with_connector(dialer).await;
            }
            let mut tcp = HttpConnector::new();
            tcp.set_nodelay(true);
            tcp.set_connect_timeout(Some(timeout));
            let attach = move |io: TokioIo<TcpStream>| {
                TokioIo::new(watch.attach(io.inner().peer_addr().ok(), io.into_inner()))
            };
            endpoint.connect_with_connector(tcp.map_response(attach)).await
        };
        let connected = tokio::time::timeout(timeout, connecting).await;
        let connected =
            connected.map_err(|_| failed(format!("timed out after {} ms", timeout.as_millis())))?;
        let channel = connected.map_err(|error| failed(error_chain(&error)))?;
        Ok(Channel::new(channel, Signer(self.credentials.clone())))
    }

    /// Like [`Self::connect`], but connects when the first request is made.
    pub fn connect_lazy(&self, address: &str, timeout: Duration) -> Result<Channel, ConfigError> {
        Ok(self.connect_endpoint_lazy(self.endpoint(address, timeout)?))
    }

    /// Connects with the caller's timeouts and HTTP/2 settings. The URI is `http://host:port`, even with TLS.
    pub async fn connect_endpoint(&self, endpoint: Endpoint) -> Result<Channel, Cause> {
        let address = authority(endpoint.uri()).to_owned();
        let connected = match &self.tls {
            Some(tls) => with_https_scheme(endpoint).connect_with_connector(dialer(tls.clone())).await,
            None => endpoint.connect().await,
        };
        let channel = connected.map_err(|error| Cause::Connect { address, reason: error_chain(&error) })?;
        Ok(Channel::new(channel, Signer(self.credentials.clone())))
    }

    /// Like [`Self::connect_endpoint`], but connects when the first request is made.
    #[must_use]
    pub fn connect_endpoint_lazy(&self, endpoint: Endpoint) -> Channel {
        let channel = match &self.tls {
            Some(tls) => with_https_scheme(endpoint).connect_with_connector_lazy(dialer(tls.clone())),
            None => endpoint.connect_lazy(),
        };
        Channel::new(channel, Signer(self.credentials.clone()))
    }

    /// Opens a byte stream to `host:port` for a protocol other than gRPC. The caller sets the deadline and authenticates.
    pub async fn stream(
        &self,
        address: &str,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + 'static + use<>> {
        Ok(match &self.tls {
            Some(tls) => Either::Left(tls_stream(tls, address, &[]).await?),
            None => Either::Right(tcp_stream(address).await?),
        })
    }

    /// Returns what to check if a server closes a new connection without a response.
    pub(crate) fn advice(&self) -> Option<&'static str> {
        match &self.tls {
            None => Some("if the port requires TLS, enable it in the client (mqadmin: --tls or --tls-ca)"),
            Some(tls) if tls.is_node() => Some(
                "check that the node certificate is current, has the node name and is signed by node_tls.ca",
            ),
            Some(_) => None,
        }
    }

    fn endpoint(&self, address: &str, timeout: Duration) -> Result<Endpoint, ConfigError> {
        check_address(address)?;
        Ok(Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| ConfigError::Address(address.to_owned()))?
            .tcp_nodelay(true)
            .connect_timeout(timeout.saturating_mul(if self.tls.is_some() { TLS_TIMEOUT_FACTOR } else { 1 }))
            .max_frame_size(FRAME_BYTES_MAX)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW))
    }
}

fn authority(uri: &Uri) -> &str {
    uri.authority().map_or("", |authority| authority.as_str())
}

/// Sets the scheme of requests, which proxies check. With `https` in the endpoint's own URI, tonic would attempt TLS too.
fn with_https_scheme(endpoint: Endpoint) -> Endpoint {
    match format!("https://{}", authority(endpoint.uri())).parse() {
        Ok(origin) => endpoint.origin(origin),
        Err(_) => endpoint,
    }
}

type Dialing = BoxFuture<'static, io::Result<TokioIo<TlsStream<TcpStream>>>>;

fn dialer(tls: Tls) -> tower::util::ServiceFn<impl FnMut(Uri) -> Dialing + Send> {
    tower::service_fn(move |uri: Uri| -> Dialing {
        let tls = tls.clone();
        Box::pin(async move { tls_stream(&tls, authority(&uri), &[b"h2"]).await.map(TokioIo::new) })
    })
}

async fn tls_stream(tls: &Tls, address: &str, alpn: &[&[u8]]) -> io::Result<TlsStream<TcpStream>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    tls.handshake(host, tcp_stream(address).await?, alpn).await
}

async fn tcp_stream(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
