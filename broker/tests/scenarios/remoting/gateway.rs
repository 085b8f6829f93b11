//! Remoting: gateway.
