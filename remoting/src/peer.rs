//! A connection to a server that is opened on demand.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::{Client, Frame};

/// Secures a new connection to a host.
pub type Handshake = Arc<dyn Fn(String, TcpStream) -> BoxFuture<'static, io::Result<Client>> + Send + Sync>;

/// Sends one request at a time. A request that fails or is cancelled closes the connection, and is never repeated.
pub struct Peer {
    address: String,
    timeout: Duration,
    handshake: Option<Handshake>,
    open: Mutex<Option<Client>>,
}

impl std::fmt::Debug for Peer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peer").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Peer {
    /// `timeout` covers a whole request, including the wait for earlier ones and for a new connection.
    #[must_use]
    pub fn new(address: &str, timeout: Duration, handshake: Option<Handshake>) -> Self {
        Self { address: address.to_owned(), timeout, handshake, open: Mutex::new(None) }
    }

    /// Returns the server's `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Sends a request and returns its response, whatever the code.
    pub async fn call(&self, request: Frame) -> io::Result<Frame> {
        let exchange = async {
            let mut open = self.open.lock().await;
            let mut client = match open.take() {
                Some(client) => client,
                None => self.connect().await?,
            };
            client.timeout = self.timeout;
            let response = client.call_alone(request).await?;
            *open = Some(client);
            Ok(response)
        };
        let late =
            |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {:?}", self.timeout));
        tokio::time::timeout(self.timeout, exchange).await.map_err(late)?
    }

    async fn connect(&self) -> io::Result<Client> {
        let stream = TcpStream::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        let Some(handshake) = &self.handshake else { return Ok(Client::over(stream)) };
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
        handshake(host.to_owned(), stream).await
    }
}
