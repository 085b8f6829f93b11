//! Remoting: sending.
