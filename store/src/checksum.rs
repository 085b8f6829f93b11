//! CRC-32C of message data. `crc-fast` uses carry-less multiplication, which pays off from a few hundred bytes.

use crc_fast::{CrcAlgorithm, Digest};

/// Returns the CRC-32C of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the CRC-32C of the bytes that `crc` covers, followed by `bytes`.
pub(crate) fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn matches_the_reference_implementation(
            bytes in proptest::collection::vec(any::<u8>(), 0..5_000),
            start in 0..64_usize,
            crc: u32,
        ) {
            let bytes = &bytes[start.min(bytes.len())..];
            prop_assert_eq!(crc32c(bytes), ::crc32c::crc32c(bytes));
            prop_assert_eq!(crc32c_append(crc, bytes), ::crc32c::crc32c_append(crc, bytes));
        }
    }
}
