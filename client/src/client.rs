//! The [`Client`] entry point and its builder.

use std::sync::Arc;
use std::time::Duration;

use crate::admin::Admin;
use crate::connection::{Pool, check_address};
use crate::consumer::SimpleConsumerBuilder;
use crate::core::Core;
use crate::credentials::Credentials;
use crate::error::ConfigError;
use crate::identity::Identity;
use crate::interceptor::{Interceptor, Interceptors};
use crate::producer::ProducerBuilder;
use crate::raw::Connector;
use crate::tls::Tls;

/// A client of one cluster. Cheap to clone; all clones share connections and routes.
///
/// Building a client does no I/O. Requests must be made from within a Tokio runtime.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) core: Arc<Core>,
}

/// Builder for a [`Client`].
#[derive(Debug, Clone)]
pub struct ClientBuilder {
    name_servers: Vec<String>,
    brokers: Vec<String>,
    client_id: Option<String>,
    connect_timeout: Duration,
    connections_per_node: usize,
    connector: Connector,
    interceptors: Interceptors,
}

impl Client {
    /// Returns a builder with default settings. At least one name server or broker must be added.
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder {
            name_servers: Vec::new(),
            brokers: Vec::new(),
            client_id: None,
            connect_timeout: Duration::from_millis(200),
            connections_per_node: 3,
            connector: Connector::default(),
            interceptors: Interceptors::default(),
        }
    }

    /// Returns a builder for a producer with its own producer id.
    #[must_use]
    pub fn producer(&self) -> ProducerBuilder {
        ProducerBuilder::new(self.clone())
    }

    /// Returns a builder for a consumer that polls for messages as a member of a consumer group.
    #[must_use]
    pub fn simple_consumer(&self, subscription_group: impl Into<String>) -> SimpleConsumerBuilder {
        SimpleConsumerBuilder::new(self.clone(), subscription_group.into())
    }

    /// Returns a handle for administering the cluster.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// Returns the client id that is sent with requests. A transaction producer adds a suffix of its own.
    #[must_use]
    pub fn client_id(&self) -> &str {
        &self.core.identity.client_id
    }
}

impl ClientBuilder {
    /// Adds name servers as `host:port`. Their default port is 9876.
    #[must_use]
    pub fn name_servers<I: IntoIterator<Item = S>, S: Into<String>>(mut self, addresses: I) -> Self {
        self.name_servers.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Adds brokers as `host:port`, using either their client port (8081) or their API port (10911).
    #[must_use]
    pub fn brokers<I: IntoIterator<Item = S>, S: Into<String>>(mut self, addresses: I) -> Self {
        self.brokers.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Sets the client id. Defaults to the host name, the process id and a random number.
    #[must_use]
    pub fn client_id(mut self, id: impl Into<String>) -> Self {
        self.client_id = Some(id.into());
        self
    }

    /// Signs every request of the client's producers, consumers and admin handles.
    #[must_use]
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.connector.credentials = Some(credentials);
        self
    }

    /// Uses TLS for every connection to brokers and name servers. There is no fallback to plaintext.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.connector.tls = Some(tls);
        self
    }

    /// Sets the timeout for establishing a connection. Defaults to 200 ms. With TLS, four times as long is allowed.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the maximum connections per node, 3 by default. Extra connections are opened only under load.
    #[must_use]
    pub fn connections_per_node(mut self, count: usize) -> Self {
        self.connections_per_node = count;
        self
    }

    /// Adds an interceptor for all producers and consumers of the client.
    #[must_use]
    pub fn interceptor(mut self, interceptor: impl Interceptor) -> Self {
        self.interceptors.push(interceptor);
        self
    }

    /// Validates the settings and builds the client.
    pub fn build(self) -> Result<Client, ConfigError> {
        if self.name_servers.is_empty() && self.brokers.is_empty() {
            return Err(ConfigError::NoAddress);
        }
        self.name_servers.iter().chain(&self.brokers).try_for_each(|address| check_address(address))?;
        self.client_id.iter().try_for_each(|id| mq_protocol::names::client_id(id))?;
        in_range("connections per node", self.connections_per_node as u64, 1, 16)?;
        in_range("connect timeout in ms", millis(self.connect_timeout), 1, 60_000)?;
        let identity = Identity::new(self.client_id);
        let pool = Pool::new(self.connector, self.connect_timeout, self.connections_per_node);
        let core = Core::new(identity, pool, self.name_servers, self.brokers, self.interceptors);
        Ok(Client { core: Arc::new(core) })
    }
}

/// Maximum request timeout.
const TIMEOUT_MS_MAX: u64 = 24 * 3_600_000;

/// Validates a request timeout. A deadline computed from a valid timeout cannot overflow.
pub(crate) fn timeout_in_range(what: &'static str, timeout: Duration) -> Result<(), ConfigError> {
    in_range(what, millis(timeout), 1, TIMEOUT_MS_MAX)
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn in_range(what: &'static str, value: u64, min: u64, max: u64) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) { Ok(()) } else { Err(ConfigError::Range { what, value, min, max }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_rejected() {
        assert_eq!(Client::builder().build().err(), Some(ConfigError::NoAddress));
        let invalid = Client::builder().brokers(["localhost"]).build();
        assert_eq!(invalid.err(), Some(ConfigError::Address("localhost".into())));
        let invalid = Client::builder().brokers(["localhost:1"]).connections_per_node(0).build();
        assert!(matches!(invalid.err(), Some(ConfigError::Range { value: 0, min: 1, max: 16, .. })));
    }
}
