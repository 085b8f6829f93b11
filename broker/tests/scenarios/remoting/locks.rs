//! Remoting: locks.
