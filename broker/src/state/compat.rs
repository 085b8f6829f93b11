//! Deprecated aliases of renamed public items.

#[doc(hidden)]
pub use super::{
    DEDUP_TTL_MS as REPEAT_AGE_MS, DEFAULT_BACKOFF_MS as DEFAULT_PAUSES_MS,
    MAX_BACKOFF_STEPS as MAX_RETRY_PAUSES, MAX_DEDUP_ENTRIES as MAX_REPEATS,
};

#[doc(hidden)]
#[deprecated(note = "use `CorruptState`")]
pub type BadState = super::keys::CorruptState;
