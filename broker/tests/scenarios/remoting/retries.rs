//! Remoting: retries.
