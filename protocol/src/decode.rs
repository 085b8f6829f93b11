//! Decoding helpers that complement [`bytes::Buf`].

use bytes::TryGetError;

use crate::FormatError;

/// Returns a `map_err` adapter for a short read while decoding `what`.
pub fn truncated(what: &'static str) -> impl Fn(TryGetError) -> FormatError + Copy {
    move |error| FormatError::Truncated { what, need: error.requested, have: error.available }
}

/// Splits `len` bytes off the front of `buf` without copying.
pub fn take<'a>(buf: &mut &'a [u8], len: usize, what: &'static str) -> Result<&'a [u8], FormatError> {
    buf.split_off(..len).ok_or(FormatError::Truncated { what, need: len, have: buf.len() })
}

/// Splits a UTF-8 string of `len` bytes off the front of `buf`.
pub fn take_str<'a>(buf: &mut &'a [u8], len: usize, what: &'static str) -> Result<&'a str, FormatError> {
    std::str::from_utf8(take(buf, len, what)?).map_err(|_| FormatError::Text { what })
}

/// Fails if any bytes remain.
pub fn expect_end(buf: &[u8], what: &'static str) -> Result<(), FormatError> {
    if buf.is_empty() { Ok(()) } else { Err(FormatError::LeftOver { what, count: buf.len() }) }
}
