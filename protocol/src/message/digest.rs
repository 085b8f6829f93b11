//! Checksums of a message body.

use md5::{Digest, Md5};

/// Returns the MD5 of a body as 32 upper-case hex digits, the only digest that all clients support.
#[must_use]
pub fn md5_upper_hex(body: &[u8]) -> String {
    hex::encode_upper(Md5::digest(body))
}

/// Returns the SHA-1 of a body as 40 upper-case hex digits.
#[doc(hidden)]
#[must_use]
pub fn sha1_upper_hex(body: &[u8]) -> String {
    hex::encode_upper(<sha1::Sha1 as sha1::Digest>::digest(body))
}

/// Returns the CRC-32 of a body with the sign bit cleared, as stored in a record.
#[must_use]
pub fn body_crc(body: &[u8]) -> u32 {
    crc32fast::hash(body) & 0x7FFF_FFFF
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn md5_is_upper_case_hex() {
        assert_eq!(md5_upper_hex(b""), "D41D8CD98F00B204E9800998ECF8427E");
        assert_eq!(md5_upper_hex(b"abc"), "900150983CD24FB0D6963F7D28E17F72");
    }

    #[test]
    fn body_crc_has_no_sign_bit() {
        assert_eq!(body_crc(b"123456789"), 0xCBF4_3926 & 0x7FFF_FFFF);
        assert_eq!(body_crc(b""), 0);
    }
}
