//! Remoting: transport.
