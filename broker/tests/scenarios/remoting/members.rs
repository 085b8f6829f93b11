//! Remoting: members.
