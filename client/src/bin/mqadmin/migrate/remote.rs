//! Remoting requests to the servers of either cluster.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use mq_client::Tls;
use mq_client::admin::cluster::CONCURRENT_REQUESTS;
use mq_protocol::signature::SigningKey;
use mq_remoting::peer::{Handshake, Peer};
use mq_remoting::{Client, Frame, fastjson, response};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::printable;
use crate::security::{read_secret, variable};

const ACCESS_KEY_VARIABLE: &str = "MQADMIN_FROM_ACCESS_KEY";
const SECRET_KEY_VARIABLE: &str = "MQADMIN_FROM_SECRET_KEY";
const HEADING: &str = "RocketMQ's brokers";
const REMARK_BYTES_MAX: usize = 240;
/// RocketMQ closes a connection after 120 s without a request.
const IDLE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct SourceSecurity {
    /// Name of an administrator of RocketMQ [env: MQADMIN_FROM_ACCESS_KEY]
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    from_access_key: Option<String>,
    /// File that contains that user's password [default: the value of MQADMIN_FROM_SECRET_KEY]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    from_secret_key_file: Option<PathBuf>,
    /// Connect with TLS and trust the system's CA certificates
    #[arg(long, help_heading = HEADING)]
    from_tls: bool,
    /// Connect with TLS and trust only the CA certificates in this PEM file
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    from_tls_ca: Option<PathBuf>,
}

impl SourceSecurity {
    pub(super) fn pool(&self, options: &GlobalOptions) -> CliResult<Pool> {
        let secret = self.from_secret_key_file.as_deref().map(read_secret).transpose()?;
        let name = self.from_access_key.clone().or(variable(ACCESS_KEY_VARIABLE)?);
        let keys = match (name, secret.or(variable(SECRET_KEY_VARIABLE)?)) {
            (Some(name), Some(secret)) => Some((name, SigningKey::new(&secret))),
            (None, None) => None,
            _ => {
                return Err(CliError::usage(format!(
                    "RocketMQ's credentials need both {ACCESS_KEY_VARIABLE} and {SECRET_KEY_VARIABLE}, or their options"
                )));
            }
        };
        let tls =
            self.from_tls_ca.as_ref().map(Tls::ca_file).or_else(|| self.from_tls.then(Tls::system_roots));
        let advice =
            format!("set {ACCESS_KEY_VARIABLE} and {SECRET_KEY_VARIABLE} to an administrator of RocketMQ");
        Ok(Pool { advice, ..Pool::new(options, keys, tls.transpose().map_err(CliError::usage)?) })
    }
}

/// Awaits several tasks at a time, and returns their results in order.
pub(super) async fn concurrently<T>(
    tasks: impl Iterator<Item = impl Future<Output = CliResult<T>>>,
) -> CliResult<Vec<T>> {
    futures::stream::iter(tasks).buffered(CONCURRENT_REQUESTS).try_collect().await
}

/// The connections to one server. Each serves one request at a time.
struct Connections {
    address: String,
    timeout: Duration,
    handshake: Option<Handshake>,
    permits: Semaphore,
    /// With the time of their last response, in that order.
    idle: Mutex<Vec<(Peer, Instant)>>,
}

impl Connections {
    async fn call(&self, request: Frame) -> io::Result<Frame> {
        let exchange = async {
            let _permit = self.permits.acquire().await;
            let reused = self.idle.lock().pop().filter(|(_, since)| since.elapsed() < IDLE_MAX);
            let open = || Peer::new(&self.address, self.timeout, self.handshake.clone());
            let peer = reused.map_or_else(open, |(peer, _)| peer);
            // After a restart of the server, the other connections are closed too.
            let response = peer.call(request).await.inspect_err(|_| self.idle.lock().clear())?;
            self.idle.lock().push((peer, Instant::now()));
            Ok(response)
        };
        let late =
            |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {:?}", self.timeout));
        tokio::time::timeout(self.timeout, exchange).await.map_err(late)?
    }
}

/// The connections to all servers of a cluster, with the same credentials.
pub(super) struct Pool {
    keys: Option<(String, SigningKey)>,
    pub tls: Option<Tls>,
    timeout: Duration,
    /// The remedy for a denied request.
    advice: String,
    servers: Mutex<BTreeMap<String, Arc<Connections>>>,
}

impl Pool {
    pub(super) fn new(options: &GlobalOptions, keys: Option<(String, SigningKey)>, tls: Option<Tls>) -> Self {
        let advice = "use the credentials of an administrator".to_owned();
        Self { keys, tls, timeout: options.message_timeout(), advice, servers: Mutex::default() }
    }

    /// `name` identifies the server in errors.
    pub(super) fn server(&self, name: &str, address: &str) -> Server {
        let handshake = |tls: Tls| -> Handshake {
            Arc::new(move |host, stream| {
                let tls = tls.clone();
                async move { tls.handshake(&host, stream, &[]).await.map(Client::over) }.boxed()
            })
        };
        let open = || {
            Arc::new(Connections {
                address: address.to_owned(),
                timeout: self.timeout,
                handshake: self.tls.clone().map(handshake),
                permits: Semaphore::new(CONCURRENT_REQUESTS),
                idle: Mutex::default(),
            })
        };
        let connections = Arc::clone(self.servers.lock().entry(address.to_owned()).or_insert_with(open));
        Server {
            label: format!("{name} at {address}"),
            connections,
            keys: self.keys.clone(),
            advice: self.advice.clone(),
        }
    }
}

pub(super) struct Server {
    pub label: String,
    connections: Arc<Connections>,
    keys: Option<(String, SigningKey)>,
    advice: String,
}

impl Server {
    pub(super) fn address(&self) -> &str {
        &self.connections.address
    }

    pub(super) fn unavailable(&self, reason: impl Display) -> CliError {
        CliError::unavailable(printable::text(format!("{}: {reason}", self.label)))
    }

    /// Returns the response if it is successful or has one of the `expected` codes.
    pub(super) async fn exchange(&self, mut request: Frame, expected: &[i32]) -> CliResult<Frame> {
        if let Some((access_key, key)) = &self.keys {
            key.sign_fields(access_key, &mut request.fields, &request.body);
        }
        let code = request.code;
        let frame = self.connections.call(request).await.map_err(|error| self.unavailable(error))?;
        if frame.code == response::SUCCESS || expected.contains(&frame.code) {
            return Ok(frame);
        }
        let remark = &frame.remark[..frame.remark.floor_char_boundary(REMARK_BYTES_MAX)];
        let error = self.unavailable(format!("request {code} failed with code {}: {remark}", frame.code));
        // RocketMQ 4 reports a denial as a system error.
        if frame.code == response::NO_PERMISSION || remark.contains("AclException") {
            return Err(CliError::rejected(error).with_note(&self.advice));
        }
        let is_final =
            [response::INVALID_PARAMETER, response::MESSAGE_ILLEGAL, response::REQUEST_CODE_NOT_SUPPORTED];
        Err(if is_final.contains(&frame.code) { CliError::failed(error) } else { error })
    }

    pub(super) async fn call(&self, request: Frame) -> CliResult<Frame> {
        self.exchange(request, &[]).await
    }

    pub(super) async fn query<T: DeserializeOwned>(&self, request: Frame) -> CliResult<T> {
        self.parse(&self.call(request).await?)
    }

    /// Like [`Self::query`], but returns `None` for the response code `absent`.
    pub(super) async fn find<T: DeserializeOwned>(
        &self,
        request: Frame,
        absent: i32,
    ) -> CliResult<Option<T>> {
        let frame = self.exchange(request, &[absent]).await?;
        (frame.code != absent).then(|| self.parse(&frame)).transpose()
    }

    pub(super) fn parse<T: DeserializeOwned>(&self, frame: &Frame) -> CliResult<T> {
        fastjson::parse(&String::from_utf8_lossy(&frame.body))
            .map_err(|error| CliError::failed(self.unavailable(error)))
    }
}
