//! Mutual TLS between nodes.
//!
//! In TLS 1.3 the client's handshake ends before the server has checked the client's certificate. Nodes therefore
//! negotiate [`CONFIRMED_HTTP2`], so that a rejection fails the connection attempt, with its reason, instead of leaving
//! the outcome of the first requests unknown.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use mq_runtime::dns_watch::DnsWatch;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{DnsName, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{AlertDescription, CertificateError, ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio_rustls::{StartHandshake, TlsConnector, client, server};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::pem::{Identity, PemFile};
use super::reload::{Reload, Reloading};
use super::verifier::{NodeVerifier, check_name};
use super::{NodeTlsMode, NodeTlsSection, TlsError};
use crate::listener::Io;
use crate::throttle::Throttle;

/// The ALPN name of HTTP/2 after one byte from the server, which says that it has accepted the client's certificate.
const CONFIRMED_HTTP2: &[u8] = b"raftmq-node/1";
/// Time for the two round trips that follow the TCP handshake, and for resolving the peer's name.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Lets the largest HTTP/2 frame leave in one system call. The default of rustls is 64 KiB.
const WRITE_BUFFER_BYTES: usize = 320 << 10;

/// Accepts and opens connections between nodes. The default value is `mode = "off"`. Clones share the certificates.
#[derive(Clone, Default)]
pub struct NodeTls {
    mode: NodeTlsMode,
    enabled: Option<Enabled>,
    warnings: Arc<Throttle>,
}

#[derive(Clone)]
struct Enabled {
    name: DnsName<'static>,
    configs: Arc<Reloading<Configs, 3>>,
}

struct Configs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl std::fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeTls").field("mode", &self.mode).finish_non_exhaustive()
    }
}

impl NodeTls {
    /// Size of the buffer below a connection that carries bulk data. rustls itself reads 4 KiB at a time.
    pub(crate) const READ_BUFFER_BYTES: usize = 128 << 10;

    /// Loads the files, and checks that nodes with the same settings would accept this node.
    pub fn new(section: &NodeTlsSection) -> Result<Self, TlsError> {
        section.validate().map_err(|(setting, problem)| TlsError::Setting { setting, problem })?;
        if section.mode == NodeTlsMode::Off {
            return Ok(Self::default());
        }
        let name = DnsName::try_from(section.name.clone())
            .map_err(|error| TlsError::Setting { setting: "node_tls.name", problem: error.to_string() })?;
        let paths =
            section.files().map(|(setting, path)| (setting, path.map(PathBuf::from).unwrap_or_default()));
        let node_name = name.clone();
        let build = move |identity: &Identity, files: &[PemFile; 3]| configs(identity, files, &node_name);
        let configs = Arc::new(Reloading::load("node_tls", paths, Box::new(build))?);
        Ok(Self { mode: section.mode, enabled: Some(Enabled { name, configs }), warnings: Arc::default() })
    }

    /// Returns the configured mode.
    pub fn mode(&self) -> NodeTlsMode {
        self.mode
    }

    /// Returns a channel to another node, which connects on first use and again after a failure.
    ///
    /// `connect_timeout` limits the TCP handshake. `endpoint` must not have one of its own, because tonic would apply
    /// it to the TLS handshake too, and would not report it as a failure to connect.
    pub fn channel(&self, endpoint: Endpoint, connect_timeout: Duration) -> Channel {
        let watch = DnsWatch::new(endpoint.uri().authority().map_or("", |authority| authority.as_str()));
        self.watched_channel(endpoint, connect_timeout, watch)
    }

    /// Like [`Self::channel`], for a pool that replaces the channel once `watch` is stale.
    #[doc(hidden)]
    pub fn watched_channel(&self, endpoint: Endpoint, connect_timeout: Duration, watch: DnsWatch) -> Channel {
        let Some(enabled) = self.enabled.clone().filter(|_| self.mode >= NodeTlsMode::Preferred) else {
            let mut tcp = HttpConnector::new();
            tcp.enforce_http(false);
            tcp.set_nodelay(true);
            tcp.set_connect_timeout(Some(connect_timeout));
            let attach = move |io: TokioIo<TcpStream>| {
                TokioIo::new(watch.attach(io.inner().peer_addr().ok(), io.into_inner()))
            };
            return endpoint.connect_with_connector_lazy(tcp.map_response(attach));
        };
        let warnings = Arc::clone(&self.warnings);
        endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: http::Uri| {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            let (enabled, warnings, watch) = (enabled.clone(), Arc::clone(&warnings), watch.clone());
            // A channel polls its connector only while a request waits, and a request may time out sooner than
            // the handshakes take.
            let (sender, connected) = oneshot::channel();
            mq_runtime::tasks::spawn("connect to a node", async move {
                drop(sender.send(enabled.connect(&address, connect_timeout, &warnings).await));
            });
            async move {
                let stream = connected.await.map_err(io::Error::other)??;
                io::Result::Ok(TokioIo::new(
                    watch.attach(stream.get_ref().0.get_ref().peer_addr().ok(), stream),
                ))
            }
        }))
    }

    /// Opens a byte stream to another node, for a protocol other than gRPC.
    #[doc(hidden)]
    pub async fn connect(
        &self,
        address: &str,
        connect_timeout: Duration,
        watch: &DnsWatch,
    ) -> io::Result<Box<dyn Io>> {
        let Some(enabled) = self.enabled.as_ref().filter(|_| self.mode >= NodeTlsMode::Preferred) else {
            let stream = connect_tcp(address, connect_timeout).await?;
            return Ok(Box::new(watch.attach(stream.peer_addr().ok(), stream)));
        };
        let stream = enabled.connect(address, connect_timeout, &self.warnings).await?;
        Ok(Box::new(watch.attach(stream.get_ref().0.get_ref().peer_addr().ok(), stream)))
    }

    /// Returns whether a TLS server name asks for the node configuration.
    pub(crate) fn is_node_name(&self, server_name: Option<&str>) -> bool {
        let names = self.enabled.as_ref().zip(server_name);
        names.is_some_and(|(enabled, asked)| asked.eq_ignore_ascii_case(enabled.name.as_ref()))
    }

    /// Completes the handshake if the peer is a node, and otherwise logs why not.
    pub(crate) async fn accept<S: Io>(
        &self,
        started: StartHandshake<S>,
        peer: SocketAddr,
    ) -> Option<server::TlsStream<S>> {
        let accept = async {
            let off = || io::Error::other("it uses TLS, but node_tls.mode is `off` on this node");
            let config = Arc::clone(&self.enabled.as_ref().ok_or_else(off)?.configs.current().server);
            let mut stream = started.into_stream(config).await?;
            stream.get_mut().1.set_buffer_limit(Some(WRITE_BUFFER_BYTES));
            if stream.get_ref().1.alpn_protocol() == Some(CONFIRMED_HTTP2) {
                stream.write_u8(1).await?;
                stream.flush().await?;
            }
            io::Result::Ok(stream)
        };
        accept.await.inspect_err(|error| self.warn_rejected(peer, &explain(error))).ok()
    }

    /// Logs, at a limited rate, why a peer was not accepted.
    fn warn_rejected(&self, peer: SocketAddr, reason: &str) {
        // The end of a reason may contain the current time.
        if self.warnings.admit(&format!("{} {reason:.64}", peer.ip())) {
            tracing::warn!(%peer, reason, "rejected a connection to a port for nodes");
        }
    }

    pub(super) fn files(&self) -> Option<Arc<dyn Reload>> {
        Some(self.enabled.clone()?.configs)
    }
}

impl Enabled {
    async fn connect(
        &self,
        address: &str,
        connect_timeout: Duration,
        warnings: &Throttle,
    ) -> io::Result<client::TlsStream<BufReader<TcpStream>>> {
        let stream = connect_tcp(address, connect_timeout).await?;
        let handshake = async {
            let connector = TlsConnector::from(Arc::clone(&self.configs.current().client));
            let stream = BufReader::with_capacity(NodeTls::READ_BUFFER_BYTES, stream);
            let mut stream = connector.connect(ServerName::DnsName(self.name.clone()), stream).await?;
            let session = stream.get_mut().1;
            session.set_buffer_limit(Some(WRITE_BUFFER_BYTES));
            let certificate = session.peer_certificates().and_then(<[_]>::first);
            let certificate = certificate.ok_or(rustls::Error::NoCertificatesPresented);
            certificate
                .and_then(|certificate| check_name(certificate, &self.name))
                .map_err(io::Error::other)?;
            stream.read_u8().await?;
            Ok(stream)
        };
        within(HANDSHAKE_TIMEOUT, handshake).await.map_err(|error| {
            let reason = explain(&error);
            if warnings.admit(address) {
                tracing::warn!(address, reason, "TLS handshake with a node failed");
            }
            io::Error::new(error.kind(), format!("TLS handshake failed: {reason}"))
        })
    }
}

/// Tries each address of the host for `timeout`.
async fn connect_tcp(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut error = io::Error::other("the host has no address");
    for resolved in within(HANDSHAKE_TIMEOUT, tokio::net::lookup_host(address)).await? {
        match within(timeout, TcpStream::connect(resolved)).await {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(failed) => error = failed,
        }
    }
    Err(error)
}

async fn within<T>(timeout: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {timeout:?}"));
    tokio::time::timeout(timeout, step).await.map_err(timed_out)?
}

/// Describes a failed handshake in terms of the settings.
fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(problem)) => {
            format!("the peer's certificate {}", describe(problem))
        }
        Some(rustls::Error::NoCertificatesPresented) => "the peer sent no certificate".to_owned(),
        Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
            "the peer does not accept nodes on this port; check its node_tls.mode and node_tls.name"
                .to_owned()
        }
        Some(rustls::Error::AlertReceived(alert)) => {
            format!("the peer rejected this node's certificate or TLS parameters ({alert:?})")
        }
        None if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => {
            "the peer closed the connection; check its log and its node_tls.mode".to_owned()
        }
        _ => error.to_string(),
    }
}

fn describe(problem: &CertificateError) -> String {
    match problem {
        // The latter if another authority has the same name.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "does not chain to an authority in node_tls.ca".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!("does not have the DNS name {} (node_tls.name)", expected.to_str())
        }
        other => format!("is not valid for a node: {other}"),
    }
}

fn configs(identity: &Identity, files: &[PemFile; 3], name: &DnsName<'static>) -> Result<Configs, TlsError> {
    let [certificate, _, ca] = files;
    let mut roots = RootCertStore::empty();
    for authority in ca.certificates()? {
        roots.add(authority).map_err(|error| ca.invalid(format!("not a usable CA certificate: {error}")))?;
    }
    let (roots, provider) = (Arc::new(roots), Arc::new(provider()));
    let chain =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build();
    let clients =
        Arc::new(NodeVerifier { chain: chain.map_err(|error| ca.invalid(error))?, name: name.clone() });
    let servers = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider)).build();
    let servers = servers.map_err(|error| ca.invalid(error))?;

    let invalid = |error| match error {
        rustls::Error::InvalidCertificate(problem) => {
            certificate.invalid(identity.validity.problem().unwrap_or_else(|| describe(&problem)))
        }
        other => certificate.invalid(other),
    };
    let own = identity.certified.end_entity_cert().map_err(invalid)?;
    let (intermediates, now) = (&identity.certified.cert[1..], UnixTime::now());
    clients.verify_client_cert(own, intermediates, now).map_err(invalid)?;
    servers
        .verify_server_cert(own, intermediates, &ServerName::DnsName(name.clone()), &[], now)
        .map_err(invalid)?;

    let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13]);
    let server = server.map_err(invalid)?.with_client_cert_verifier(clients);
    let mut server = server.with_cert_resolver(identity.resolver());
    server.alpn_protocols = vec![CONFIRMED_HTTP2.to_vec(), b"h2".to_vec()];
    let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
    let client = client.map_err(invalid)?.with_webpki_verifier(servers);
    let mut client = client.with_client_cert_resolver(identity.resolver());
    client.alpn_protocols = vec![CONFIRMED_HTTP2.to_vec()];
    // A resumed session skips the certificate checks, so it would outlive a certificate's expiry.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    client.resumption = Resumption::disabled();
    Ok(Configs { server: Arc::new(server), client: Arc::new(client) })
}

/// Prefers AES-128-GCM, the fastest suite on processors with AES instructions.
fn provider() -> CryptoProvider {
    use ring::cipher_suite::{
        TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
    };
    let cipher_suites =
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    CryptoProvider { cipher_suites, ..ring::default_provider() }
}
