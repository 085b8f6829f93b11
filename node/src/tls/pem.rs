//! Reads certificates and keys from PEM files. Errors never quote a file's content, which may be a key.

use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use x509_parser::time::ASN1Time;

use super::TlsError;

const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum length of a certificate chain.
const CHAIN_MAX: usize = 16;
/// A certificate is reported in the last fifth of its lifetime, but for no longer than this.
const EXPIRY_NOTICE_S: i64 = 14 * 86_400;

/// A file and the setting that names it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PemFile {
    pub setting: &'static str,
    pub path: PathBuf,
    text: Vec<u8>,
}

impl PemFile {
    pub(super) fn read(setting: &'static str, path: &Path) -> Result<Self, TlsError> {
        let read = || {
            // Opening a named pipe would block.
            if !std::fs::metadata(path)?.is_file() {
                return Err(io::Error::other("not a regular file"));
            }
            let mut text = Vec::new();
            std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut text)?;
            if text.len() as u64 > FILE_BYTES_MAX {
                return Err(io::Error::other(format!("larger than the limit of {FILE_BYTES_MAX} bytes")));
            }
            Ok(text)
        };
        let mut text = read().map_err(|source| TlsError::File { setting, path: path.to_owned(), source })?;
        // PEM is ASCII. This decodes UTF-16 and drops byte order marks, also those between concatenated files.
        text.retain(|byte| (1..128).contains(byte));
        Ok(Self { setting, path: path.to_owned(), text })
    }

    pub(super) fn invalid(&self, problem: impl ToString) -> TlsError {
        TlsError::Content { setting: self.setting, path: self.path.clone(), problem: problem.to_string() }
    }

    /// Returns at least one certificate.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        match CertificateDer::pem_slice_iter(&self.text).collect::<Result<Vec<_>, _>>() {
            Ok(certificates) if certificates.is_empty() => {
                Err(self.invalid("found no certificate in PEM format"))
            }
            Ok(certificates) => Ok(certificates),
            Err(_) => Err(self.invalid("a PEM section is malformed or cut off")),
        }
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(&self.text)
            .map_err(|_| self.invalid("found no complete, unencrypted private key in PEM format"))
    }

    pub(super) fn warn_if_others_can_read(&self) {
        let mode = std::fs::metadata(&self.path).map_or(0, |metadata| metadata.permissions().mode() & 0o777);
        if mode & 0o044 != 0 {
            let (setting, path) = (self.setting, self.path.display());
            tracing::warn!(
                "{setting}: {path} has mode {mode:04o}, so other users can read the key; use 0600"
            );
        }
    }
}

/// A certificate chain and its private key.
pub(super) struct Identity {
    pub certified: Arc<CertifiedKey>,
    pub validity: Validity,
}

impl Identity {
    /// Fails if the key does not match the certificate.
    pub(super) fn parse(certificate: &PemFile, key: &PemFile) -> Result<Self, TlsError> {
        let chain = certificate.certificates()?;
        if chain.len() > CHAIN_MAX {
            let problem = format!("found {} certificates, expected 1 to {CHAIN_MAX}", chain.len());
            return Err(certificate.invalid(problem));
        }
        let validity =
            Validity::of(&chain).ok_or_else(|| certificate.invalid("not a valid X.509 certificate"))?;
        let provider = ring::default_provider();
        let signer =
            provider.key_provider.load_private_key(key.key()?).map_err(|error| key.invalid(error))?;
        let certified = CertifiedKey::new(chain, signer);
        match certified.keys_match() {
            Ok(()) => Ok(Self { certified: Arc::new(certified), validity }),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err(certificate.invalid(format!("does not match the key in {}", key.path.display())))
            }
            Err(error) => Err(certificate.invalid(error)),
        }
    }

    pub(super) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(Arc::clone(&self.certified).into())
    }
}

/// The time in which a chain is valid, in Unix seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Validity {
    not_before: i64,
    pub not_after: i64,
}

impl Validity {
    fn of(chain: &[CertificateDer<'_>]) -> Option<Self> {
        let parse = |der: &CertificateDer<'_>| {
            let validity = x509_parser::parse_x509_certificate(der).ok()?.1.validity().clone();
            Some(Self {
                not_before: validity.not_before.timestamp(),
                not_after: validity.not_after.timestamp(),
            })
        };
        let leaf = parse(chain.first()?)?;
        // Bundles often keep an expired cross-signed certificate that verifiers do without.
        let ends = chain.iter().filter_map(parse).map(|each| each.not_after).filter(|end| *end >= now());
        Some(Self { not_after: ends.fold(leaf.not_after, i64::min), ..leaf })
    }

    /// Returns why the chain is not valid now.
    pub(super) fn problem(self) -> Option<String> {
        match now() {
            now if now > self.not_after => Some(format!("expired on {}", date(self.not_after))),
            now if now < self.not_before => Some(format!("is not valid before {}", date(self.not_before))),
            _ => None,
        }
    }

    /// Returns why the chain is not valid now or will not be soon.
    pub(super) fn warning(self) -> Option<String> {
        let notice = EXPIRY_NOTICE_S.min((self.not_after - self.not_before) / 5);
        let soon = || format!("expires on {}", date(self.not_after));
        self.problem().or_else(|| (self.not_after - now() < notice).then(soon))
    }
}

/// Reads the clock that rustls verifies certificates with.
fn now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

pub(super) fn date(unix_s: i64) -> String {
    ASN1Time::from_timestamp(unix_s).map_or_else(|_| unix_s.to_string(), |time| time.to_string())
}
