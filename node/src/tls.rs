//! TLS settings and certificates for client connections.
//!
//! A self-signed certificate is stored in `<data>/tls/private/generated.pem`:
//!
//! ```text
//! names: localhost,127.0.0.1,<host name>,<advertised host>
//! -----BEGIN CERTIFICATE----- … -----END CERTIFICATE-----
//! -----BEGIN PRIVATE KEY----- … -----END PRIVATE KEY-----
//! ```
//!
//! A copy without the key is written to `<data>/tls/certificate.pem`, for clients that verify the server.
//!
//! Invariants: both files are replaced atomically, only the owner can access `private`, and the certificate
//! covers every host name that clients use for this node. It is regenerated when those names change.

use std::io::IoSlice;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mq_store::fs::{OpenMode, create_dir_durably};
use mq_store::{FileSystem, StoreError};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use tokio_rustls::TlsAcceptor;

/// The only protocol offered through ALPN.
const ALPN: &[u8] = b"h2";
const KEY_HEADER: &str = "-----BEGIN PRIVATE KEY-----";
/// Maximum length of a certificate chain.
const CHAIN_MAX: usize = 16;

/// `[tls]`: encryption of remoting connections and of a broker's client port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// Connections to accept. `permissive` (default): plaintext and TLS on the same port, detected from the
    /// first byte. `required`: TLS only; needs `certificate` and `key`. `off`: plaintext only.
    pub mode: TlsMode,
    /// Path of a PEM file with the server certificate, followed by its intermediates. If unset in
    /// `permissive` mode, the server generates a self-signed certificate in `<data>/tls`.
    pub certificate: Option<PathBuf>,
    /// Path of a PEM file with the private key. Must be set together with `certificate`.
    pub key: Option<PathBuf>,
}

impl TlsSection {
    /// Checks that the settings fit together. The error is a key and its problem.
    pub fn validate(&self) -> Result<(), (&'static str, &'static str)> {
        Err(match (self.mode, &self.certificate, &self.key) {
            (_, Some(_), None) => ("tls.key", "is not set, but `tls.certificate` is; set both or neither"),
            (_, None, Some(_)) => ("tls.certificate", "is not set, but `tls.key` is; set both or neither"),
            (TlsMode::Required, None, None) => {
                ("tls.certificate", "is not set; `tls.mode = \"required\"` needs it and `tls.key`")
            }
            (TlsMode::Off, Some(_), Some(_)) => {
                ("tls.certificate", "is set, but `tls.mode = \"off\"` uses no certificate")
            }
            _ => return Ok(()),
        })
    }
}

/// The connections that clients may open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Plaintext and TLS.
    #[default]
    Permissive,
    /// TLS only.
    Required,
    /// Plaintext only.
    Off,
}

/// No usable certificate is available. There is no fallback to another certificate or to plaintext.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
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

/// The TLS configuration of a listener.
#[derive(Clone)]
pub struct Security {
    mode: TlsMode,
    acceptor: Option<TlsAcceptor>,
}

impl std::fmt::Debug for Security {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Security").field("mode", &self.mode).finish_non_exhaustive()
    }
}

impl Security {
    /// Returns a configuration that accepts only plaintext.
    pub fn off() -> Self {
        Self { mode: TlsMode::Off, acceptor: None }
    }

    /// Loads the configured certificate, or durably generates one for `hosts`, the names that clients use for
    /// this node.
    pub fn new(
        section: &TlsSection,
        fs: &dyn FileSystem,
        data: &Path,
        hosts: &[String],
    ) -> Result<Self, TlsError> {
        let identity = match (section.mode, &section.certificate, &section.key) {
            (TlsMode::Off, ..) => return Ok(Self::off()),
            (_, Some(certificate), Some(key)) => Identity::read(certificate, key)?,
            // Validation allows missing files only in `permissive` mode.
            _ => load_or_generate(fs, data, hosts)?,
        };
        Ok(Self { mode: section.mode, acceptor: Some(TlsAcceptor::from(identity.server_config()?)) })
    }

    /// Returns whether plaintext connections are accepted.
    pub fn allows_plaintext(&self) -> bool {
        self.mode != TlsMode::Required
    }

    /// Returns the TLS acceptor, or `None` if TLS is off.
    pub fn acceptor(&self) -> Option<&TlsAcceptor> {
        self.acceptor.as_ref()
    }
}

/// A certificate chain and its private key.
struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    certificate_path: PathBuf,
}

impl Identity {
    fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let chain = read_pem("tls.certificate", certificate, |text| {
            CertificateDer::pem_slice_iter(text).take(CHAIN_MAX + 1).collect::<Result<Vec<_>, _>>()
        })?;
        if chain.is_empty() || chain.len() > CHAIN_MAX {
            let problem = format!("found {} certificates, expected 1 to {CHAIN_MAX}", chain.len());
            let (setting, path) = ("tls.certificate", certificate.to_owned());
            return Err(TlsError::Content { setting, path, problem });
        }
        let key = read_pem("tls.key", key, PrivateKeyDer::from_pem_slice)?;
        Ok(Self { chain, key, certificate_path: certificate.to_owned() })
    }

    /// Builds the rustls configuration. Fails if the key does not match the certificate.
    fn server_config(self) -> Result<Arc<ServerConfig>, TlsError> {
        let Self { chain, key, certificate_path: path } = self;
        let content = |problem: rustls::Error| TlsError::Content {
            setting: "tls.certificate",
            path: path.clone(),
            problem: problem.to_string(),
        };
        let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(content)?;
        let mut config = builder.with_no_client_auth().with_single_cert(chain, key).map_err(content)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        Ok(Arc::new(config))
    }
}

fn read_pem<T>(
    setting: &'static str,
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, rustls::pki_types::pem::Error>,
) -> Result<T, TlsError> {
    let text =
        std::fs::read(path).map_err(|source| TlsError::File { setting, path: path.to_owned(), source })?;
    parse(&text).map_err(|problem| TlsError::Content {
        setting,
        path: path.to_owned(),
        problem: problem.to_string(),
    })
}

/// Loads the self-signed certificate, generating it first if it is missing or covers other hosts.
fn load_or_generate(fs: &dyn FileSystem, data: &Path, hosts: &[String]) -> Result<Identity, TlsError> {
    let names = names(hosts);
    let header = format!("names: {}\n", names.join(","));
    let (public, private) = (data.join("tls"), data.join("tls/private"));
    let path = private.join("generated.pem");
    let failed = |source| TlsError::File { setting: "tls", path: path.clone(), source };
    let existing = match std::fs::read_to_string(&path) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(failed(error)),
    };
    let text = match existing {
        Some(text) if text.starts_with(&header) => text,
        _ => {
            let text = format!("{header}{}", generate(&names)?);
            create_dir_durably(fs, &private).map_err(write_error(&path))?;
            std::fs::set_permissions(&private, std::fs::Permissions::from_mode(0o700)).map_err(failed)?;
            write_atomically(fs, &private, &path, text.as_bytes())?;
            text
        }
    };
    let identity = Identity::read(&path, &path)?;
    let certificate = public.join("certificate.pem");
    let without_key = text[header.len()..].split(KEY_HEADER).next().unwrap_or_default();
    if std::fs::read(&certificate).ok().as_deref() != Some(without_key.as_bytes()) {
        write_atomically(fs, &public, &certificate, without_key.as_bytes())?;
        tracing::info!(path = %certificate.display(), names = %names.join(","), "generated a self-signed TLS certificate");
    }
    Ok(identity)
}

/// Returns all names that local or remote clients may use for this node.
fn names(hosts: &[String]) -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    for name in std::iter::once(&host_name).chain(hosts) {
        if !name.is_empty() && !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

/// Generates a self-signed certificate and its key, in PEM format.
fn generate(names: &[String]) -> Result<String, TlsError> {
    let failed =
        |error: rcgen::Error| TlsError::Generate { names: names.join(","), problem: error.to_string() };
    let mut params = CertificateParams::new(names).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "RaftMQ broker");
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = params.self_signed(&key).map_err(failed)?;
    Ok(format!("{}{}", certificate.pem(), key.serialize_pem()))
}

/// Replaces `path` atomically and durably.
fn write_atomically(
    fs: &dyn FileSystem,
    directory: &Path,
    path: &Path,
    content: &[u8],
) -> Result<(), TlsError> {
    let write = || -> Result<(), StoreError> {
        let temporary = path.with_extension("tmp");
        let file = fs.open(&temporary, OpenMode::Create)?;
        file.set_len(0)?;
        file.write_at(&[IoSlice::new(content)], 0)?;
        file.sync_all()?;
        fs.rename(&temporary, path)?;
        fs.sync_dir(directory)
    };
    write().map_err(write_error(path))
}

fn write_error(path: &Path) -> impl FnOnce(StoreError) -> TlsError {
    move |source| TlsError::Keep { path: path.to_owned(), source: Box::new(source) }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write fixture files directly")]
mod tests {
    use mq_store::OsFileSystem;

    use super::*;

    fn hosts() -> Vec<String> {
        vec!["broker-1.example".into(), "10.0.0.7".into()]
    }

    #[test]
    fn certificate_is_regenerated_only_when_hosts_change() {
        let data = tempfile::tempdir().expect("directory");
        let path = data.path().join("tls/private/generated.pem");
        let read = || std::fs::read_to_string(&path).expect("file exists");
        Security::new(&TlsSection::default(), &OsFileSystem, data.path(), &hosts()).expect("generate");
        let first = read();
        assert!(first.starts_with("names: localhost,127.0.0.1,"), "{first}");
        assert!(first.lines().next().is_some_and(|line| line.contains("broker-1.example,10.0.0.7")));
        let directory = std::fs::metadata(path.parent().expect("directory")).expect("file exists");
        assert_eq!(directory.permissions().mode() & 0o777, 0o700);
        let public = std::fs::read_to_string(data.path().join("tls/certificate.pem")).expect("file exists");
        assert!(first.contains(&public) && public.contains("CERTIFICATE") && !public.contains("KEY"));
        Security::new(&TlsSection::default(), &OsFileSystem, data.path(), &hosts()).expect("reload");
        assert_eq!(read(), first);
        Security::new(&TlsSection::default(), &OsFileSystem, data.path(), &["other.example".into()])
            .expect("generate");
        assert_ne!(read(), first);
    }

    #[test]
    fn corrupt_file_is_reported_and_not_replaced() {
        let data = tempfile::tempdir().expect("directory");
        Security::new(&TlsSection::default(), &OsFileSystem, data.path(), &hosts()).expect("generate");
        let path = data.path().join("tls/private/generated.pem");
        let header = std::fs::read_to_string(&path).expect("file exists");
        let header = header.lines().next().expect("header line");
        std::fs::write(&path, format!("{header}\ngarbage")).expect("write");
        let error = Security::new(&TlsSection::default(), &OsFileSystem, data.path(), &hosts())
            .expect_err("must be rejected");
        assert!(error.to_string().contains("generated.pem"), "{error}");
        assert!(std::fs::read_to_string(&path).expect("file exists").contains("garbage"));
    }

    #[test]
    fn missing_empty_or_mismatched_files_are_rejected_by_name() {
        let data = tempfile::tempdir().expect("directory");
        let path_of = |name: &str| data.path().join(name);
        for name in ["a", "b"] {
            let pem = generate(&["localhost".into()]).expect("generate");
            let (certificate, key) = pem.split_at(pem.find(KEY_HEADER).expect("a key"));
            std::fs::write(path_of(&format!("{name}.crt")), certificate).expect("write");
            std::fs::write(path_of(&format!("{name}.key")), key).expect("write");
        }
        std::fs::write(path_of("empty"), "").expect("write");
        let load = |certificate: &str, key: &str| {
            let section = TlsSection {
                mode: TlsMode::Required,
                certificate: Some(path_of(certificate)),
                key: Some(path_of(key)),
            };
            Security::new(&section, &OsFileSystem, data.path(), &hosts())
        };
        load("a.crt", "a.key").expect("matching pair");
        for (certificate, key, expected) in [
            ("missing", "a.key", "missing"),
            ("a.crt", "missing", "missing"),
            ("empty", "a.key", "empty"),
            ("a.crt", "empty", "empty"),
            ("a.crt", "b.key", "a.crt"),
        ] {
            let error = load(certificate, key).expect_err("must be rejected").to_string();
            assert!(error.contains(expected) && error.contains("tls."), "{certificate} {key}: {error}");
        }
        assert!(!path_of("tls").exists(), "no fallback certificate may be generated");
    }
}
