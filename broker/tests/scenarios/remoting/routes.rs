//! Remoting: routes.
