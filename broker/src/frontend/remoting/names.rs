//! Route queries.

use mq_remoting::Frame;

use super::{Call, Result};
use crate::service::sessions::Session;

pub(super) async fn receive(call: &Call, _session: &Session) -> Result<Frame> {
    call.on_leader().await
}

pub(super) fn serves(_code: i32) -> bool {
    false
}
