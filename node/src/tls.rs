//! TLS on the client port (D24): which connections it takes, and with whose certificate.
//!
//! A certificate that this broker made for itself lies in `<data>/tls/private/generated.pem`:
//!
//! ```text
//! names: localhost,127.0.0.1,<host name>,<advertised host>
//! -----BEGIN CERTIFICATE----- … -----END CERTIFICATE-----
//! -----BEGIN PRIVATE KEY----- … -----END PRIVATE KEY-----
//! ```
//!
//! and, without the key, in `<data>/tls/certificate.pem` for clients that want to know whom they trust.
//!
//! What always holds: both are whole or absent (written beside, synced, renamed), only their owner may enter `private`,
//! and the certificate names every host under which clients find this broker; for other names another one is made.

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

/// The protocol that clients have to speak inside of TLS.
const ALPN: &[u8] = b"h2";
/// How the key's part of a file begins.
const KEY_BEGINS: &str = "-----BEGIN PRIVATE KEY-----";
/// Certificates of one file; more is no chain of a server.
const CHAIN_MAX: usize = 16;

/// `[tls]`: the client port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// `permissive` (default): plaintext and TLS on the same port, told apart by the first byte. `required`: TLS only, with a
    /// certificate of yours. `off`: plaintext only.
    pub mode: TlsMode,
    /// PEM file with the certificate and those that lead to its root. Default: with `permissive`, one that this broker
    /// makes for itself in `<data>/tls`.
    pub certificate: Option<PathBuf>,
    /// PEM file with the certificate's private key. Set together with `certificate`.
    pub key: Option<PathBuf>,
}

/// What the client port takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Both.
    #[default]
    Permissive,
    /// TLS only.
    Required,
    /// Plaintext only.
    Off,
}

/// Why no certificate can be used. Nothing falls back to another one, or to plaintext (RB-120).
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read or written.
    #[error("{setting}: cannot use {}: {source}", path.display())]
    File {
        /// The setting that names it.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// A file does not hold what it should.
    #[error("{setting}: {}: {problem}", path.display())]
    Content {
        /// The setting that names it.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// What is wrong.
        problem: String,
    },
    /// A certificate that was made cannot be written.
    #[error("tls: cannot keep the certificate of this broker in {}: {source}", path.display())]
    Keep {
        /// The file.
        path: PathBuf,
        /// What the file layer said.
        source: Box<StoreError>,
    },
    /// No certificate could be made.
    #[error("tls: cannot make a certificate for {names}: {problem}")]
    Generate {
        /// For these hosts.
        names: String,
        /// What is wrong.
        problem: String,
    },
}

/// What a listener does with new connections.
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
    /// Plaintext only.
    pub fn off() -> Self {
        Self { mode: TlsMode::Off, acceptor: None }
    }

    /// By the settings; `hosts` are those under which clients reach this broker. A certificate that was made for itself is
    /// durable when this returns.
    pub fn of(
        section: &TlsSection,
        fs: &dyn FileSystem,
        data: &Path,
        hosts: &[String],
    ) -> Result<Self, TlsError> {
        let loaded = match (section.mode, &section.certificate, &section.key) {
            (TlsMode::Off, ..) => return Ok(Self::off()),
            (_, Some(certificate), Some(key)) => Loaded::read(certificate, key)?,
            // Without both files the settings allow `permissive` only.
            _ => generated(fs, data, hosts)?,
        };
        Ok(Self { mode: section.mode, acceptor: Some(TlsAcceptor::from(loaded.server_config()?)) })
    }

    /// Whether a plaintext connection is served.
    pub fn takes_plaintext(&self) -> bool {
        self.mode != TlsMode::Required
    }

    /// The way to serve a TLS connection, if they are served.
    pub fn acceptor(&self) -> Option<&TlsAcceptor> {
        self.acceptor.as_ref()
    }
}

/// Certificates and key, with where they came from.
struct Loaded {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    certificate_path: PathBuf,
}

impl Loaded {
    fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let chain = read_pem("tls.certificate", certificate, |text| {
            CertificateDer::pem_slice_iter(text).take(CHAIN_MAX + 1).collect::<Result<Vec<_>, _>>()
        })?;
        if chain.is_empty() || chain.len() > CHAIN_MAX {
            let problem = format!("{} certificates; 1 to {CHAIN_MAX} allowed", chain.len());
            let (setting, path) = ("tls.certificate", certificate.to_owned());
            return Err(TlsError::Content { setting, path, problem });
        }
        let key = read_pem("tls.key", key, PrivateKeyDer::from_pem_slice)?;
        Ok(Self { chain, key, certificate_path: certificate.to_owned() })
    }

    /// Refuses a key that is not the certificate's.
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

/// The certificate of this data folder, made when there is none for these hosts.
fn generated(fs: &dyn FileSystem, data: &Path, hosts: &[String]) -> Result<Loaded, TlsError> {
    let names = names(hosts);
    let head = format!("names: {}\n", names.join(","));
    let (public, private) = (data.join("tls"), data.join("tls/private"));
    let path = private.join("generated.pem");
    let failed = |source| TlsError::File { setting: "tls", path: path.clone(), source };
    let present = match std::fs::read_to_string(&path) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(failed(error)),
    };
    let text = match present {
        Some(text) if text.starts_with(&head) => text,
        _ => {
            let text = format!("{head}{}", make(&names)?);
            create_dir_durably(fs, &private).map_err(kept(&path))?;
            std::fs::set_permissions(&private, std::fs::Permissions::from_mode(0o700)).map_err(failed)?;
            replace(fs, &private, &path, text.as_bytes())?;
            text
        }
    };
    let loaded = Loaded::read(&path, &path)?;
    let certificate = public.join("certificate.pem");
    let without_key = text[head.len()..].split(KEY_BEGINS).next().unwrap_or_default();
    if std::fs::read(&certificate).ok().as_deref() != Some(without_key.as_bytes()) {
        replace(fs, &public, &certificate, without_key.as_bytes())?;
        tracing::info!(path = %certificate.display(), names = head.trim_end(), "made a TLS certificate for the client port");
    }
    Ok(loaded)
}

/// Everything that clients on this machine or elsewhere may call this broker.
fn names(hosts: &[String]) -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let own = rustix::system::uname().nodename().to_string_lossy().into_owned();
    for name in std::iter::once(&own).chain(hosts) {
        if !name.is_empty() && !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

/// Certificate and key as PEM.
fn make(names: &[String]) -> Result<String, TlsError> {
    let failed =
        |error: rcgen::Error| TlsError::Generate { names: names.join(","), problem: error.to_string() };
    let mut params = CertificateParams::new(names).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "RaftMQ broker");
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = params.self_signed(&key).map_err(failed)?;
    Ok(format!("{}{}", certificate.pem(), key.serialize_pem()))
}

/// Durable on return.
fn replace(fs: &dyn FileSystem, folder: &Path, path: &Path, content: &[u8]) -> Result<(), TlsError> {
    let written = || -> Result<(), StoreError> {
        let beside = path.with_extension("tmp");
        let file = fs.open(&beside, OpenMode::Create)?;
        file.set_len(0)?;
        file.write_at(&[IoSlice::new(content)], 0)?;
        file.sync_all()?;
        fs.rename(&beside, path)?;
        fs.sync_dir(folder)
    };
    written().map_err(kept(path))
}

fn kept(path: &Path) -> impl FnOnce(StoreError) -> TlsError {
    move |source| TlsError::Keep { path: path.to_owned(), source: Box::new(source) }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests prepare what the broker finds")]
mod tests {
    use mq_store::OsFileSystem;

    use super::*;

    fn hosts() -> Vec<String> {
        vec!["broker-1.example".into(), "10.0.0.7".into()]
    }

    #[test]
    fn a_certificate_is_made_once_and_again_only_for_other_hosts() {
        let data = tempfile::tempdir().expect("a folder");
        let path = data.path().join("tls/private/generated.pem");
        let read = || std::fs::read_to_string(&path).expect("there");
        Security::of(&TlsSection::default(), &OsFileSystem, data.path(), &hosts()).expect("made");
        let first = read();
        assert!(first.starts_with("names: localhost,127.0.0.1,"), "{first}");
        assert!(first.lines().next().is_some_and(|line| line.contains("broker-1.example,10.0.0.7")));
        let folder = std::fs::metadata(path.parent().expect("a folder")).expect("there");
        assert_eq!(folder.permissions().mode() & 0o777, 0o700);
        let public = std::fs::read_to_string(data.path().join("tls/certificate.pem")).expect("there");
        assert!(first.contains(&public) && public.contains("CERTIFICATE") && !public.contains("KEY"));
        Security::of(&TlsSection::default(), &OsFileSystem, data.path(), &hosts()).expect("kept");
        assert_eq!(read(), first);
        Security::of(&TlsSection::default(), &OsFileSystem, data.path(), &["other.example".into()])
            .expect("made");
        assert_ne!(read(), first);
    }

    #[test]
    fn a_spoilt_file_is_named_and_not_replaced() {
        let data = tempfile::tempdir().expect("a folder");
        Security::of(&TlsSection::default(), &OsFileSystem, data.path(), &hosts()).expect("made");
        let path = data.path().join("tls/private/generated.pem");
        let head = std::fs::read_to_string(&path).expect("there");
        let head = head.lines().next().expect("a line");
        std::fs::write(&path, format!("{head}\nrubbish")).expect("written");
        let error =
            Security::of(&TlsSection::default(), &OsFileSystem, data.path(), &hosts()).expect_err("refused");
        assert!(error.to_string().contains("generated.pem"), "{error}");
        assert!(std::fs::read_to_string(&path).expect("there").contains("rubbish"));
    }

    /// RB-120
    #[test]
    fn missing_unreadable_or_mismatched_files_are_refused_by_name() {
        let data = tempfile::tempdir().expect("a folder");
        let at = |name: &str| data.path().join(name);
        for name in ["a", "b"] {
            let made = make(&["localhost".into()]).expect("made");
            let (certificate, key) = made.split_at(made.find(KEY_BEGINS).expect("a key"));
            std::fs::write(at(&format!("{name}.crt")), certificate).expect("written");
            std::fs::write(at(&format!("{name}.key")), key).expect("written");
        }
        std::fs::write(at("empty"), "").expect("written");
        let of = |certificate: &str, key: &str| {
            let section = TlsSection {
                mode: TlsMode::Required,
                certificate: Some(at(certificate)),
                key: Some(at(key)),
            };
            Security::of(&section, &OsFileSystem, data.path(), &hosts())
        };
        of("a.crt", "a.key").expect("they belong together");
        for (certificate, key, named) in [
            ("missing", "a.key", "missing"),
            ("a.crt", "missing", "missing"),
            ("empty", "a.key", "empty"),
            ("a.crt", "empty", "empty"),
            ("a.crt", "b.key", "a.crt"),
        ] {
            let error = of(certificate, key).expect_err("refused").to_string();
            assert!(error.contains(named) && error.contains("tls."), "{certificate} {key}: {error}");
        }
        assert!(!at("tls").exists(), "nothing was made instead");
    }
}
