//! The bodies of route and cluster responses.
