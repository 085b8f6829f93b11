//! Remoting: admin.
