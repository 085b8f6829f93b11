//! Opens every connection of the suite: in plaintext, or with TLS and the identity of a user or node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub use mq_client::raw::Channel;
use mq_client::{ClientBuilder, Credentials, Tls, raw};
use mq_protocol::signature::SigningKey;
use mq_remoting::Frame;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::Endpoint;

use super::wire::Wire;
use super::{CONNECT_TIMEOUT, REQUEST_TIMEOUT, RequestError};

const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// The identities that a run uses. The defaults are anonymous and use plaintext.
#[derive(Debug, Clone, Default)]
pub struct Connectors {
    /// An ordinary user, who may only publish and subscribe.
    pub user: Connector,
    /// A super user.
    pub admin: Connector,
    /// A node, for the requests that only nodes may send.
    pub node: Connector,
}

/// Connects with one identity.
#[derive(Debug, Clone, Default)]
pub struct Connector {
    tls: Option<Tls>,
    account: Option<Arc<Account>>,
    /// Set if the sessions of this connector vary their requests.
    pub(crate) wire: Option<Arc<Wire>>,
}

/// A user's credentials, in the form that each protocol needs.
struct Account {
    name: String,
    grpc: Credentials,
    remoting: SigningKey,
    http: String,
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl Connector {
    /// Creates a connector whose only identity is the certificate in `tls`, if it has one.
    pub fn with_tls(tls: Tls) -> Self {
        Self { tls: Some(tls), ..Self::default() }
    }

    /// Returns a connector that signs its requests as a user.
    pub fn as_user(&self, name: &str, secret: &str) -> anyhow::Result<Self> {
        let account = Account {
            name: name.to_owned(),
            grpc: Credentials::new(name, secret)?,
            remoting: SigningKey::new(secret),
            http: format!("Authorization: Basic {}\r\n", STANDARD.encode(format!("{name}:{secret}"))),
        };
        Ok(Self { account: Some(Arc::new(account)), ..self.clone() })
    }

    /// Connects to any gRPC port. A failure means that nothing was sent.
    pub async fn connect(&self, address: &str) -> Result<Channel, RequestError> {
        self.connect_within(address, self.connect_timeout()).await
    }

    /// Like [`Self::connect`], with a given timeout.
    pub async fn connect_within(&self, address: &str, timeout: Duration) -> Result<Channel, RequestError> {
        let endpoint = endpoint(address)?.connect_timeout(timeout);
        tokio::time::timeout(2 * timeout, self.raw().connect_endpoint(endpoint))
            .await
            .map_err(|_| RequestError::connect("connect timed out"))?
            .map_err(RequestError::connect)
    }

    /// Returns a channel that connects on demand and notices a dead peer. `timeout` applies to each request.
    pub fn connect_lazy(&self, address: &str, timeout: Option<Duration>) -> Result<Channel, RequestError> {
        let mut endpoint = endpoint(address)?
            .connect_timeout(self.connect_timeout())
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        if let Some(timeout) = timeout {
            endpoint = endpoint.timeout(timeout);
        }
        Ok(self.raw().connect_endpoint_lazy(endpoint))
    }

    /// Connects to a remoting or HTTP port.
    pub async fn stream(
        &self,
        address: &str,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + Sync + use<>> {
        tokio::time::timeout(self.connect_timeout(), self.raw().stream(address)).await?
    }

    /// Signs a remoting request.
    pub fn sign(&self, mut request: Frame) -> Frame {
        if let Some(account) = &self.account {
            account.remoting.sign_fields(&account.name, &mut request.fields, &request.body);
        }
        request
    }

    /// Returns the header lines that authenticate an HTTP request.
    pub fn http_headers(&self) -> &str {
        self.account.as_ref().map_or("", |account| &account.http)
    }

    /// Returns a builder of a Rust client with this identity.
    pub fn client_builder(&self) -> ClientBuilder {
        let mut builder = mq_client::Client::builder();
        if let Some(tls) = &self.tls {
            builder = builder.tls(tls.clone());
        }
        if let Some(account) = &self.account {
            builder = builder.credentials(account.grpc.clone());
        }
        builder
    }

    /// The kernel accepts a TCP connection, but a TLS handshake waits for the node's process, as a request does.
    fn connect_timeout(&self) -> Duration {
        if self.tls.is_some() { REQUEST_TIMEOUT } else { CONNECT_TIMEOUT }
    }

    fn raw(&self) -> raw::Connector {
        raw::Connector::new(self.tls.clone(), self.account.as_ref().map(|account| account.grpc.clone()))
    }
}

fn endpoint(address: &str) -> Result<Endpoint, RequestError> {
    Endpoint::from_shared(format!("http://{address}")).map_err(RequestError::connect)
}
