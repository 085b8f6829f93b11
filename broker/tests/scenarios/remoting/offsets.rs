//! Remoting: offsets.
