//! Which servers a client trusts, and the TLS handshake.

use std::fmt::Display;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, ConfigBuilder, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::error::{Cause, SecurityError};

/// Several times the size of an operating system's CA bundle.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// TLS settings. Cheap to clone.
///
/// A server's certificate must chain to a trusted CA and name the host that the client dials. That includes the addresses
/// that servers advertise. Files are read once.
#[derive(Clone)]
pub struct Tls {
    roots: Arc<RootCertStore>,
    config: Arc<ClientConfig>,
    /// Replaces the host as the server name if the client has a node certificate.
    node_name: Option<DnsName<'static>>,
}

// `ClientBuilder` has these traits. Only rustls's session cache is mutable, and it is behind a lock.
impl std::panic::UnwindSafe for Tls {}
impl std::panic::RefUnwindSafe for Tls {}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls")
            .field("roots", &self.roots.len())
            .field("node_name", &self.node_name)
            .finish_non_exhaustive()
    }
}

impl Tls {
    /// Trusts only the CA certificates in a PEM file.
    pub fn ca_file(path: impl AsRef<Path>) -> Result<Self, SecurityError> {
        let path = path.as_ref();
        Self::ca_pem(&read(path)?).map_err(|error| of_file(path, error))
    }

    /// Trusts only the CA certificates in `pem`.
    pub fn ca_pem(pem: &[u8]) -> Result<Self, SecurityError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(pem, "CA")? {
            roots
                .add(certificate)
                .map_err(|error| SecurityError::new(format!("invalid CA certificate: {error}")))?;
        }
        Self::trusting(roots)
    }

    /// Trusts the operating system's CA certificates, or those that `SSL_CERT_FILE` and `SSL_CERT_DIR` select.
    pub fn system_roots() -> Result<Self, SecurityError> {
        let (found, mut roots) = (rustls_native_certs::load_native_certs(), RootCertStore::empty());
        roots.add_parsable_certificates(found.certs);
        if roots.is_empty() {
            let reason = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
            return Err(SecurityError::new(format!(
                "the system has no CA certificates{reason}; specify a CA file"
            )));
        }
        Self::trusting(roots)
    }

    /// Like [`Self::node_certificate_pem`], with PEM files.
    pub fn node_certificate_files(
        self,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
        name: &str,
    ) -> Result<Self, SecurityError> {
        let (certificate, key) = (certificate.as_ref(), key.as_ref());
        self.node_certificate_pem(&read(certificate)?, &read(key)?, name).map_err(|error| {
            SecurityError::new(format!("{}, {}: {error}", certificate.display(), key.display()))
        })
    }

    /// Authenticates as a node of the cluster, which may do everything on the API ports (9876 and 10911).
    ///
    /// `name` is the servers' `node_tls.name`, by default [`NODE_CERTIFICATE_NAME`]. Their certificates are verified
    /// against it instead of the host. Applications should use [`Credentials`](crate::Credentials).
    ///
    /// [`NODE_CERTIFICATE_NAME`]: mq_protocol::names::NODE_CERTIFICATE_NAME
    pub fn node_certificate_pem(
        self,
        certificate: &[u8],
        key: &[u8],
        name: &str,
    ) -> Result<Self, SecurityError> {
        let node_name = DnsName::try_from(name.to_owned())
            .map_err(|_| SecurityError::new(format!("node name {name:?} is not a DNS name")))?;
        let chain = certificates(certificate, "node")?;
        // The parser's errors can quote their input.
        let key = PrivateKeyDer::from_pem_slice(without_bom(key))
            .map_err(|_| SecurityError::new("found no unencrypted private key in PEM format"))?;
        let config = builder(&self.roots)?.with_client_auth_cert(chain, key).map_err(|error| {
            SecurityError::new(format!("the key is not usable with the certificate: {error}"))
        })?;
        Ok(Self { config: Arc::new(config), node_name: Some(node_name), ..self })
    }

    fn trusting(roots: RootCertStore) -> Result<Self, SecurityError> {
        let roots = Arc::new(roots);
        Ok(Self { config: Arc::new(builder(&roots)?.with_no_client_auth()), roots, node_name: None })
    }

    pub(crate) fn is_node(&self) -> bool {
        self.node_name.is_some()
    }

    /// Performs the handshake and offers the application protocols in `alpn`.
    #[doc(hidden)]
    pub async fn handshake(
        &self,
        host: &str,
        stream: TcpStream,
        alpn: &[&[u8]],
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = match &self.node_name {
            Some(name) => ServerName::DnsName(name.clone()),
            None => ServerName::try_from(host.to_owned()).map_err(io::Error::other)?,
        };
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let connector = connector.with_alpn(alpn.iter().map(|protocol| protocol.to_vec()).collect());
        connector.connect(name, stream).await.map_err(|error| {
            io::Error::new(error.kind(), format!("{HANDSHAKE_FAILED}: {error}; {}", self.advice(&error)))
        })
    }

    fn advice(&self, error: &io::Error) -> &'static str {
        use CertificateError as Certificate;
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(problem)) => match problem {
                Certificate::NotValidForName | Certificate::NotValidForNameContext { .. }
                    if self.is_node() =>
                {
                    "a node certificate works only on the API ports of servers with [node_tls] and the same node name"
                }
                Certificate::NotValidForName | Certificate::NotValidForNameContext { .. } => {
                    "connect by a name in the server's certificate, or reissue the certificate for this host"
                }
                Certificate::Expired
                | Certificate::ExpiredContext { .. }
                | Certificate::NotValidYet
                | Certificate::NotValidYetContext { .. } => {
                    "check the clock, or renew the server's certificate"
                }
                _ => "trust the CA that signed the server's certificate (mqadmin: --tls-ca)",
            },
            None | Some(rustls::Error::InvalidMessage(_)) => {
                "the port may be plaintext; configure [tls] on the server, or connect without TLS"
            }
            Some(_) => "check the server's TLS settings",
        }
    }
}

/// Starts the text of every handshake error.
const HANDSHAKE_FAILED: &str = "TLS handshake failed";

/// Returns whether a connection failed in the TLS handshake.
pub(crate) fn is_handshake_failure(cause: &Cause) -> bool {
    matches!(cause, Cause::Connect { reason, .. } if reason.contains(HANDSHAKE_FAILED))
}

fn builder(
    roots: &Arc<RootCertStore>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, SecurityError> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(SecurityError::new)?;
    Ok(builder.with_root_certificates(Arc::clone(roots)))
}

fn certificates(pem: &[u8], kind: &str) -> Result<Vec<CertificateDer<'static>>, SecurityError> {
    match CertificateDer::pem_slice_iter(without_bom(pem)).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => {
            Err(SecurityError::new(format!("found no {kind} certificate in PEM format")))
        }
        Ok(found) => Ok(found),
        Err(_) => Err(SecurityError::new(format!("the {kind} certificate is not valid PEM"))),
    }
}

fn without_bom(pem: &[u8]) -> &[u8] {
    pem.strip_prefix("\u{FEFF}".as_bytes()).unwrap_or(pem)
}

fn read(path: &Path) -> Result<Vec<u8>, SecurityError> {
    let mut bytes = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| of_file(path, error))? as u64 > FILE_BYTES_MAX {
        return Err(of_file(path, format!("the file exceeds the limit of {FILE_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

fn of_file(path: &Path, error: impl Display) -> SecurityError {
    SecurityError::new(format!("{}: {error}", path.display()))
}
