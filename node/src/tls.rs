//! TLS towards clients ([`Security`]) and between nodes ([`NodeTls`]). A server holds both in a [`Tls`].

mod clients;
mod generated;
mod metrics;
mod nodes;
mod pem;
mod reload;
mod settings;
mod verifier;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mq_protocol::health::{Check, Finding};
use mq_runtime::{host_port, ticks};
use mq_store::{FileSystem, StoreError};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

pub use self::clients::Security;
pub use self::nodes::NodeTls;
use self::reload::Reload;
pub use self::settings::{NodeTlsMode, NodeTlsSection, TlsMode, TlsSection};

/// First byte of a TLS connection (a handshake record). It cannot start an HTTP request or a remoting frame.
pub(crate) const FIRST_BYTE: u8 = 22;
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// All TLS configuration of a server. Clones share the certificates.
#[derive(Debug, Clone)]
pub struct Tls {
    clients: Security,
    nodes: NodeTls,
    /// The advertised hosts, which a configured certificate must cover.
    hosts: Arc<BTreeSet<String>>,
}

impl Tls {
    /// Loads and checks the files of both sections. See [`Security::new`] for `data` and `hosts`.
    pub fn load(
        clients: &TlsSection,
        nodes: &NodeTlsSection,
        fs: &dyn FileSystem,
        data: &Path,
        hosts: &[String],
    ) -> Result<Self, TlsError> {
        let checked =
            hosts.iter().filter(|host| clients.certificate.is_some() && !host_port::is_wildcard(host));
        Ok(Self {
            nodes: NodeTls::new(nodes)?,
            clients: Security::new(clients, fs, data, hosts)?,
            hosts: Arc::new(checked.cloned().collect()),
        })
    }

    /// Returns the configuration of the client port, of remoting connections and of the HTTP ports.
    pub fn clients(&self) -> &Security {
        &self.clients
    }

    /// Returns the configuration of gRPC on the API port, which serves both clients and nodes.
    pub fn api(&self) -> Security {
        self.clients.with_nodes(self.nodes.clone())
    }

    /// Returns the configuration of the Raft port and of connections to other nodes.
    pub fn nodes(&self) -> &NodeTls {
        &self.nodes
    }

    /// Reads the files once, and loads those that have changed but are the same as at the previous call. Blocks.
    pub fn reload(&self) {
        self.sections().for_each(|section| section.reload());
    }

    /// Reloads the files every second until `stop`.
    pub async fn keep_reloading(self, stop: CancellationToken) {
        if let Some(finding) = self.missing_hosts() {
            tracing::warn!("{}", finding.text);
        }
        let polling = async {
            loop {
                ticks::next(RELOAD_INTERVAL).await;
                let tls = self.clone();
                if let Err(error) = tokio::task::spawn_blocking(move || tls.reload()).await {
                    tracing::debug!(%error, "failed to check the TLS files");
                }
            }
        };
        stop.run_until_cancelled(polling).await;
    }

    /// Returns the problems that need an operator: files that failed to reload, and certificates that are about to
    /// expire or lack an advertised host.
    pub fn warnings(&self) -> Vec<String> {
        self.findings().into_iter().map(|finding| finding.text).collect()
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.sections().flat_map(|section| section.status().findings()).chain(self.missing_hosts()).collect()
    }

    fn missing_hosts(&self) -> Option<Finding> {
        let certified = self.clients.files()?.status().certified;
        let certificate = certified.end_entity_cert().ok()?;
        let missing = self.hosts.iter().filter(|host| verifier::lacks_host(certificate, host));
        let missing = missing.cloned().reduce(|all, host| format!("{all}, {host}"))?;
        let text = format!("the certificate of [tls] does not cover {missing}, which this node advertises");
        Some(Check::CertificateNames.because(text))
    }

    /// Registers the metrics of the certificates.
    pub fn register_metrics(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(metrics::Certificates(self.clone())));
    }

    fn sections(&self) -> impl Iterator<Item = Arc<dyn Reload>> {
        self.clients.files().into_iter().chain(self.nodes.files())
    }
}

/// No usable certificate is available. There is no fallback to another certificate or to plaintext.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The settings do not fit together.
    #[error("setting `{setting}`: {problem}")]
    Setting {
        /// The dotted key.
        setting: &'static str,
        /// Description of the problem.
        problem: String,
    },
    /// A file cannot be read or written.
    #[error("{setting}: failed to access {}: {source}", path.display())]
    File {
        /// The setting that refers to the file.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{setting}: {}: {problem}", path.display())]
    Content {
        /// The setting that refers to the file.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// Description of the problem.
        problem: String,
    },
    /// A generated certificate cannot be written.
    #[error("tls: failed to write the generated certificate to {}: {source}", path.display())]
    Keep {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<StoreError>,
    },
    /// Generating a certificate failed.
    #[error("tls: failed to generate a certificate for {names}: {problem}")]
    Generate {
        /// The requested host names, separated by commas.
        names: String,
        /// Description of the problem.
        problem: String,
    },
}
