//! Pulls and offsets of remoting consumers.
