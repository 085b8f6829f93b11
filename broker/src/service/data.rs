//! The plain data and limits of the lower layers that appear in requests and responses. Nothing here can read or change
//! a broker group.

pub(crate) use crate::group::consume::{MAX_BATCH, Popped, ResetTo, ShortHandle};
pub(crate) use crate::group::members::LockRequest;
pub(crate) use crate::group::members::contacts::{MemberId, RECONNECT_MS, SILENCE_MS};
pub(crate) use crate::group::send_back::SendBack;
pub(crate) use crate::group::transaction::{End, HalfRef};
pub(crate) use crate::state::epochs::SHORT_INDEX_BITS;
pub(crate) use crate::state::request_modes::RequestMode;
pub(crate) use crate::state::{
    DEFAULT_BACKOFF_MS, DEFAULT_MAX_ATTEMPTS, Exponential, FAMILIES, MAX_BACKOFF_STEPS, MAX_QUEUES,
    SubscriptionGroup, Topic,
};
