//! Deprecated aliases of renamed public types.

#[doc(hidden)]
#[deprecated(note = "use `CorruptState`")]
pub type BadState = super::keys::CorruptState;
