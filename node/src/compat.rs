//! Deprecated names.

use std::path::Path;
use std::sync::Arc;

use crate::listener::Connection;
use crate::tls::{Security, TlsError, TlsSection};

#[doc(hidden)]
impl Connection {
    #[deprecated(note = "use `new`")]
    pub fn of(close_requested: &Arc<tokio::sync::Notify>) -> Self {
        Self::new(close_requested)
    }

    #[deprecated(note = "use `is_open`")]
    pub fn stands(&self) -> bool {
        self.is_open()
    }
}

#[doc(hidden)]
impl Security {
    #[deprecated(note = "use `new`")]
    pub fn of(
        tls: &TlsSection,
        fs: &dyn mq_store::FileSystem,
        data: &Path,
        hosts: &[String],
    ) -> Result<Self, TlsError> {
        Self::new(tls, fs, data, hosts)
    }

    #[deprecated(note = "use `allows_plaintext`")]
    pub fn takes_plaintext(&self) -> bool {
        self.allows_plaintext()
    }

    #[deprecated(note = "does not follow certificate reloads; serve with `listener::Bound`")]
    pub fn acceptor(&self) -> Option<&tokio_rustls::TlsAcceptor> {
        self.first_acceptor.as_ref()
    }
}
