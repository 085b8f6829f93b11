//! TLS for connections that present no certificate: clients, administrators and monitoring.

use std::path::Path;
use std::sync::Arc;

use mq_store::FileSystem;
use rustls::ServerConfig;
use rustls::crypto::ring;

use super::pem::{Identity, PemFile};
use super::reload::{Reload, Reloading};
use super::{NodeTls, NodeTlsMode, TlsError, TlsMode, TlsSection, generated};

/// One configuration per ALPN protocol. Remoting clients send none.
struct Configs {
    http2: Arc<ServerConfig>,
    http1: Arc<ServerConfig>,
}

/// The connections that a listener accepts. Clones share the certificate.
#[derive(Clone)]
pub struct Security {
    plaintext: bool,
    configs: Option<Arc<Reloading<Configs, 2>>>,
    /// Has the certificate from startup, for the deprecated `acceptor`.
    pub(crate) first_acceptor: Option<tokio_rustls::TlsAcceptor>,
    nodes: NodeTls,
}

impl std::fmt::Debug for Security {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { plaintext, configs, nodes, first_acceptor: _ } = self;
        let tls = configs.is_some();
        f.debug_struct("Security")
            .field("plaintext", plaintext)
            .field("tls", &tls)
            .field("nodes", nodes)
            .finish()
    }
}

impl Security {
    /// Returns a configuration that accepts only plaintext.
    pub fn off() -> Self {
        Self { plaintext: true, configs: None, first_acceptor: None, nodes: NodeTls::default() }
    }

    /// Loads the configured certificate, or durably generates one in `data` for `hosts`, the names that clients use
    /// for this node.
    pub fn new(
        section: &TlsSection,
        fs: &dyn FileSystem,
        data: &Path,
        hosts: &[String],
    ) -> Result<Self, TlsError> {
        let load = |certificate: &Path, key: &Path| {
            let paths = [("tls.certificate", certificate.to_owned()), ("tls.key", key.to_owned())];
            Reloading::load("tls", paths, Box::new(configs))
        };
        let configs = match (section.mode, &section.certificate, &section.key) {
            (TlsMode::Off, ..) => return Ok(Self::off()),
            (_, Some(certificate), Some(key)) => load(certificate, key)?,
            // Validation allows missing files only in `permissive` mode.
            _ => generated::load_or_generate(fs, data, hosts, |path| load(path, path))?,
        };
        Ok(Self {
            plaintext: section.mode != TlsMode::Required,
            first_acceptor: Some(Arc::clone(&configs.current().http2).into()),
            configs: Some(Arc::new(configs)),
            ..Self::off()
        })
    }

    /// Also accepts nodes, which may still connect in plaintext unless their mode is `required`.
    pub(super) fn with_nodes(&self, nodes: NodeTls) -> Self {
        let plaintext = self.plaintext || nodes.mode() != NodeTlsMode::Required;
        Self { plaintext, nodes, ..self.clone() }
    }

    /// Returns whether plaintext connections are accepted.
    pub fn allows_plaintext(&self) -> bool {
        self.plaintext
    }

    /// Returns the current configuration for gRPC and remoting, or `None` if TLS is off.
    pub(crate) fn config(&self) -> Option<Arc<ServerConfig>> {
        Some(Arc::clone(&self.configs.as_ref()?.current().http2))
    }

    /// Returns the current configuration for HTTP/1.1, or `None` if TLS is off.
    pub(crate) fn http1_config(&self) -> Option<Arc<ServerConfig>> {
        Some(Arc::clone(&self.configs.as_ref()?.current().http1))
    }

    pub(crate) fn nodes(&self) -> &NodeTls {
        &self.nodes
    }

    pub(super) fn files(&self) -> Option<Arc<dyn Reload>> {
        Some(self.configs.clone()?)
    }
}

fn configs(identity: &Identity, [certificate, _]: &[PemFile; 2]) -> Result<Configs, TlsError> {
    let config = |protocols: &[&[u8]]| {
        let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder =
            builder.with_safe_default_protocol_versions().map_err(|error| certificate.invalid(error))?;
        let mut config = builder.with_no_client_auth().with_cert_resolver(identity.resolver());
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(Arc::new(config))
    };
    Ok(Configs { http2: config(&[b"h2"])?, http1: config(&[b"http/1.1", b"http/1.0"])? })
}
