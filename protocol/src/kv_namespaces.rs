//! The namespaces of the name servers' key-value store that `mqadmin` writes and remoting routes read.

/// A broker group's name maps to the `host:port` that replaces its members' addresses in routes.
pub const STABLE_ADDRESSES: &str = "CLASSIC_ADDRESS";
/// The broker groups whose write permission is masked in routes.
pub const READ_ONLY_GROUPS: &str = "REMOTING_READ_ONLY";
