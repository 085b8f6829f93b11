//! Keeps a TLS configuration in step with its files.
//!
//! Files are compared by content, so it does not matter how they are replaced. A change is loaded only when two polls in
//! a row have seen it, which skips a half-written file and a pair of which one half is still to be replaced.

use std::path::PathBuf;
use std::sync::Arc;

use mq_protocol::health::{Check, Finding};
use parking_lot::{Mutex, RwLock};
use rustls::sign::CertifiedKey;

use super::TlsError;
use super::pem::{Identity, PemFile, Validity, date};

/// Builds a configuration from the certificate and key, and from all files of the section.
type Build<T, const N: usize> = Box<dyn Fn(&Identity, &[PemFile; N]) -> Result<T, TlsError> + Send + Sync>;

/// A section whose files can change.
pub(super) trait Reload {
    /// Polls the files once. Blocks.
    fn reload(&self);

    fn status(&self) -> Status;
}

#[derive(Clone)]
pub(super) struct Status {
    pub section: &'static str,
    /// Of the certificate in use.
    pub validity: Validity,
    pub certified: Arc<CertifiedKey>,
    /// Why the files on disk are not in use.
    pub failure: Option<String>,
}

impl Status {
    pub(super) fn findings(self) -> impl Iterator<Item = Finding> {
        let failure = |error| {
            format!("failed to reload [{}], so the previous files stay in use: {error}", self.section)
        };
        let failure = self.failure.as_ref().map(failure).map(|text| Check::CertificateFiles.because(text));
        let check =
            if self.validity.problem().is_some() { Check::Certificate } else { Check::CertificateExpiry };
        failure.into_iter().chain(self.expiry_warning().map(|text| check.because(text)))
    }

    fn expiry_warning(&self) -> Option<String> {
        self.validity.warning().map(|problem| format!("the certificate of [{}] {problem}", self.section))
    }
}

/// A configuration and the `N` files that it comes from: the certificate, the key and any others.
pub(super) struct Reloading<T, const N: usize> {
    paths: [(&'static str, PathBuf); N],
    build: Build<T, N>,
    current: RwLock<Arc<T>>,
    status: Mutex<Status>,
    /// Held across file access, so only [`Reload::reload`] takes it.
    polls: Mutex<Polls<N>>,
}

struct Polls<const N: usize> {
    loaded: [PemFile; N],
    /// What the previous poll read, or `None` if it failed to.
    previous: Option<[PemFile; N]>,
    /// Whether the failure to load `previous` has been logged.
    failure_logged: bool,
    expiry_logged: Option<String>,
}

impl<T, const N: usize> Reloading<T, N> {
    pub(super) fn load(
        section: &'static str,
        paths: [(&'static str, PathBuf); N],
        build: Build<T, N>,
    ) -> Result<Self, TlsError> {
        let files = read(&paths)?;
        let identity = Identity::parse(&files[0], &files[1])?;
        let current = RwLock::new(Arc::new(build(&identity, &files)?));
        files[1].warn_if_others_can_read();
        let Identity { validity, certified } = identity;
        let status = Mutex::new(Status { section, validity, certified, failure: None });
        let previous = Some(files.clone());
        let polls = Mutex::new(Polls { loaded: files, previous, failure_logged: false, expiry_logged: None });
        Ok(Self { paths, build, current, status, polls })
    }

    /// Returns the configuration for a new connection.
    pub(super) fn current(&self) -> Arc<T> {
        Arc::clone(&self.current.read())
    }

    fn replace(&self, files: [PemFile; N], polls: &mut Polls<N>) -> Result<(), TlsError> {
        if files == polls.loaded {
            return Ok(());
        }
        let identity = Identity::parse(&files[0], &files[1])?;
        if let Some(problem) = identity.validity.problem() {
            return Err(files[0].invalid(problem));
        }
        let config = Arc::new((self.build)(&identity, &files)?);
        *self.current.write() = config;
        self.status.lock().validity = identity.validity;
        self.status.lock().certified = identity.certified;
        let (section, expires) = (self.status().section, date(identity.validity.not_after));
        tracing::info!(section, expires, "reloaded the TLS files");
        polls.loaded = files;
        Ok(())
    }
}

impl<T, const N: usize> Reload for Reloading<T, N> {
    fn reload(&self) {
        let mut polls = self.polls.lock();
        let files = read(&self.paths);
        if files.as_ref().ok() != polls.previous.as_ref() {
            (polls.previous, polls.failure_logged) = (files.ok(), false);
            return;
        }
        // Rejected files are tried again, because a certificate may not have been valid yet.
        let failure = files.and_then(|files| self.replace(files, &mut polls)).err();
        if let Some(error) = &failure
            && !std::mem::replace(&mut polls.failure_logged, true)
        {
            tracing::error!(%error, "failed to reload the TLS files; the previous ones stay in use");
        }
        self.status.lock().failure = failure.map(|error| error.to_string());
        let expiry = self.status().expiry_warning();
        if let Some(warning) = expiry.as_ref().filter(|_| expiry != polls.expiry_logged) {
            tracing::warn!("{warning}");
        }
        polls.expiry_logged = expiry;
    }

    fn status(&self) -> Status {
        self.status.lock().clone()
    }
}

fn read<const N: usize>(paths: &[(&'static str, PathBuf); N]) -> Result<[PemFile; N], TlsError> {
    let files = paths.iter().map(|(setting, path)| PemFile::read(setting, path));
    let files = files.collect::<Result<Vec<_>, _>>()?;
    Ok(std::array::from_fn(|index| files[index].clone()))
}
