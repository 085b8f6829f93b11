//! Heartbeats.

use mq_remoting::Frame;

use super::{Call, Leader, Result};
use crate::service::sessions::Session;

pub(super) async fn receive(call: &Call, _session: &Session) -> Result<Frame> {
    call.on_leader().await
}

pub(super) async fn execute(call: &Call, _leader: Leader<'_>) -> Result<Frame> {
    Ok(Frame::error(3, format!("request code {} is not supported", call.request.code)))
}

pub(super) fn observe(_call: &Call, _session: &Session) {}

pub(super) async fn closed(_call: &Call, _session: &Session) {}
