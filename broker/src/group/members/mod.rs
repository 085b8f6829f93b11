//! The members and queue locks of remoting consumer groups.

#[derive(Debug, Default)]
pub(crate) struct Liveness {}
