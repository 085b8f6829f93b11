//! Certificates, a server on an API port, and clients for it.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use mq_node::ChannelPool;
use mq_node::listener::{Bound, Limits, Listener, NodeIdentity, Port};
use mq_node::tls::{NodeTlsMode, NodeTlsSection, Tls, TlsError, TlsMode, TlsSection};
pub use mq_protocol::names::NODE_CERTIFICATE_NAME as NODE;
use mq_store::OsFileSystem;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service as _;
use tonic::transport::{Channel, Endpoint};

pub struct Ca(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key in PEM format.
pub struct Pair {
    pub certificate: String,
    pub key: String,
}

impl Ca {
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a CA"))
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for `localhost` and `name`.
    pub fn issue_with(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Pair {
        let mut params = CertificateParams::new(["localhost".to_owned(), name.to_owned()]).expect("names");
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        Pair { certificate: params.signed_by(&key, &self.0).expect("signed").pem(), key: key.serialize_pem() }
    }

    pub fn issue(&self, name: &str) -> Pair {
        self.issue_with(name, |_| {})
    }

    pub fn issue_expired(&self) -> Pair {
        self.issue_with(NODE, |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1))
    }

    /// Returns the configuration of a client that trusts this authority.
    pub fn client(&self, identity: Option<&Pair>, protocols: &[&str]) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).expect("a CA");
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder =
            builder.with_safe_default_protocol_versions().expect("versions").with_root_certificates(roots);
        let mut config = match identity {
            Some(Pair { certificate, key }) => {
                let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).expect("PEM")];
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("PEM");
                builder.with_client_auth_cert(chain, key).expect("a pair")
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        Arc::new(config)
    }
}

/// The files of a node, which uses one certificate for both sections.
pub struct Files(pub tempfile::TempDir);

impl Files {
    pub fn new(ca: &Ca, pair: &Pair) -> Self {
        let files = Self(tempfile::tempdir().expect("a directory"));
        files.write("ca.pem", ca.pem());
        files.write_pair(pair);
        files
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), content).expect("written");
    }

    pub fn write_pair(&self, pair: &Pair) {
        self.write("node.pem", &pair.certificate);
        self.write("node.key", &pair.key);
    }

    pub fn try_load(&self, mode: TlsMode, node_mode: NodeTlsMode) -> Result<Tls, TlsError> {
        let [ca, certificate, key] = ["ca.pem", "node.pem", "node.key"].map(|name| Some(self.path(name)));
        let clients = TlsSection { mode, certificate: certificate.clone(), key: key.clone() };
        let nodes = match node_mode {
            NodeTlsMode::Off => NodeTlsSection::default(),
            mode => NodeTlsSection { mode, ca, certificate, key, ..NodeTlsSection::default() },
        };
        Tls::load(&clients, &nodes, &OsFileSystem, self.0.path(), &[])
    }

    pub fn load(&self) -> Tls {
        self.try_load(TlsMode::Required, NodeTlsMode::Required).expect("loads")
    }
}

/// Starts an API port whose responses say whether the request came from a node.
pub async fn serve(tls: &Tls) -> (Listener, SocketAddr) {
    let bound = Bound::bind("api_listen", "127.0.0.1:0", Port::Api).await.expect("a free port");
    let address = bound.address();
    let handler = |request: http::Request<_>| {
        let is_node = request.extensions().get::<NodeIdentity>().is_some();
        let response = http::Response::builder().header("node", is_node.to_string());
        std::future::ready(Ok(response.body(tonic::body::Body::empty()).expect("a response")))
    };
    (bound.serve_with(Limits::new(Port::Api, 64), tls.api(), handler), address)
}

/// Returns whether the server takes the request for a node's.
pub async fn is_node(mut channel: Channel) -> tonic::Result<bool> {
    let response = async {
        std::future::poll_fn(|context| channel.poll_ready(context)).await?;
        channel.call(http::Request::new(tonic::body::Body::empty())).await
    };
    Ok(response.await.map_err(|error| tonic::Status::from_error(error.into()))?.headers()["node"] == "true")
}

/// Returns a new channel from the node `from`.
pub fn dial(from: &Tls, to: SocketAddr) -> Channel {
    ChannelPool::new(from.nodes().clone()).get(&to.to_string()).expect("an address")
}

pub async fn connect(
    to: SocketAddr,
    name: &'static str,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(name).expect("a name");
    TlsConnector::from(config).connect(name, TcpStream::connect(to).await?).await
}

/// Returns a channel of an ordinary gRPC client that asks for the server `name`.
pub fn dial_as_client(to: SocketAddr, name: &'static str, config: &Arc<ClientConfig>) -> Channel {
    let config = Arc::clone(config);
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(move |_| {
        let config = Arc::clone(&config);
        async move { connect(to, name, config).await.map(TokioIo::new) }
    }))
}

/// Captures the log of the current thread.
#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    pub fn capture() -> (Self, tracing::subscriber::DefaultGuard) {
        let log = Self::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
        (log, tracing::subscriber::set_default(subscriber.finish()))
    }

    #[track_caller]
    pub fn assert_count(&self, text: &str, count: usize) {
        let log = String::from_utf8_lossy(&self.0.lock()).into_owned();
        assert_eq!(log.matches(text).count(), count, "{text:?} in:\n{log}");
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
