//! TLS over real sockets and files.
#![expect(clippy::disallowed_methods, reason = "tests write fixture files directly")]

mod files;
mod monitoring;
mod peers;
mod slow_clients;
mod support;
