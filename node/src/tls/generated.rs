//! The certificate of a server that has none configured.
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

use std::fs::Permissions;
use std::io::IoSlice;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use mq_store::fs::{OpenMode, create_dir_durably, replace_file, replace_file_with};
use mq_store::{FileSystem, StoreError};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

use super::TlsError;

const KEY_HEADER: &str = "-----BEGIN PRIVATE KEY-----";
const KEY_MODE: u32 = 0o600;

/// Loads the self-signed certificate, generating it first if it is missing or covers other hosts.
pub(super) fn load_or_generate<T>(
    fs: &dyn FileSystem,
    data: &Path,
    hosts: &[String],
    load: impl FnOnce(&Path) -> Result<T, TlsError>,
) -> Result<T, TlsError> {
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
        Some(text) if text.starts_with(&header) => {
            // Earlier versions relied on the directory's mode alone. If this fails, loading warns about the mode.
            std::fs::set_permissions(&path, Permissions::from_mode(KEY_MODE)).ok();
            text
        }
        _ => {
            let text = format!("{header}{}", generate(&names)?);
            create_dir_durably(fs, &private).map_err(write_error(&path))?;
            std::fs::set_permissions(&private, Permissions::from_mode(0o700)).map_err(failed)?;
            save_key(fs, &path, &text).map_err(write_error(&path))?;
            text
        }
    };
    let loaded = load(&path)?;
    let certificate = public.join("certificate.pem");
    let without_key = text[header.len()..].split(KEY_HEADER).next().unwrap_or_default();
    if std::fs::read(&certificate).ok().as_deref() != Some(without_key.as_bytes()) {
        replace_file(fs, &certificate, without_key.as_bytes()).map_err(write_error(&certificate))?;
        tracing::info!(path = %certificate.display(), names = %names.join(","), "generated a self-signed TLS certificate");
    }
    Ok(loaded)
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

/// Replaces the file with the key. Its mode is set while the new file is still empty.
fn save_key(fs: &dyn FileSystem, path: &Path, text: &str) -> Result<(), StoreError> {
    let temporary = path.with_extension("tmp");
    replace_file_with(fs, path, &temporary, OpenMode::Create, |file| {
        std::fs::set_permissions(&temporary, Permissions::from_mode(KEY_MODE))
            .map_err(|source| StoreError::io("chmod", &temporary, source))?;
        file.write_at(&[IoSlice::new(text.as_bytes())], 0)
    })
}

fn write_error(path: &Path) -> impl FnOnce(StoreError) -> TlsError {
    move |source| TlsError::Keep { path: path.to_owned(), source: Box::new(source) }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write fixture files directly")]
mod tests {
    use mq_store::OsFileSystem;

    use super::*;
    use crate::tls::{Security, TlsMode, TlsSection};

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
