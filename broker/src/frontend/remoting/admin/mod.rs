//! Admin requests.

use mq_remoting::Frame;

use super::{Call, Leader, Result};

pub(super) async fn execute(call: &Call, _leader: Leader<'_>) -> Result<Frame> {
    Ok(Frame::error(3, format!("request code {} is not supported", call.request.code)))
}

pub(super) async fn receive(call: &Call) -> Result<Frame> {
    call.on_leader().await
}
