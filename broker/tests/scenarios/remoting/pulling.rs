//! Remoting: pulling.
