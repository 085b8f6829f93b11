//! Messages in the wire format.

use super::{Call, Result};
use crate::model::Delivery;

pub(super) fn encode(delivery: &Delivery, _topic: &str, _call: &Call, buffer: &mut Vec<u8>) -> Result<()> {
    buffer.extend_from_slice(&delivery.record);
    Ok(())
}
