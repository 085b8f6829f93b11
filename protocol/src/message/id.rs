//! Message id formats.

use std::net::SocketAddr;

/// Formats a record's location as a remoting-protocol offset message id.
///
/// ```text
/// store host address 4 or 16 | port 4 | physical offset 8      (big-endian; 32 or 56 hex digits, upper case)
/// ```
#[must_use]
pub fn offset_message_id(store_host: SocketAddr, physical_offset: u64) -> String {
    let mut bytes = Vec::with_capacity(28);
    super::record::put_host(&mut bytes, store_host);
    bytes.extend_from_slice(&physical_offset.to_be_bytes());
    hex::encode_upper(bytes)
}

/// Extracts the physical offset from an [`offset_message_id`], ignoring its address.
#[must_use]
pub fn offset_of_message_id(id: &str) -> Option<u64> {
    let hex = matches!(id.len(), 32 | 56) && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    u64::from_str_radix(id.get(id.len().checked_sub(16)?..)?, 16).ok().filter(|_| hex)
}

/// Formats a RocketMQ 5 client message id: 34 upper-case hex digits.
///
/// ```text
/// version 1 (= 1) | MAC address 6 | process id 2 | seconds since 2021-01-01T00:00:00Z 4 | sequence 4
/// ```
#[must_use]
pub fn client_message_id(mac: [u8; 6], process: u16, seconds: u32, sequence: u32) -> String {
    let parts = [&[1][..], &mac, &process.to_be_bytes(), &seconds.to_be_bytes(), &sequence.to_be_bytes()];
    hex::encode_upper(parts.concat())
}

/// Epoch of [`client_message_id`], 2021-01-01T00:00:00Z, in Unix seconds.
pub const CLIENT_ID_EPOCH_S: u64 = 1_609_459_200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_the_offset_for_any_address() {
        for host in ["127.0.0.1:10911", "[::1]:8081"] {
            let id = offset_message_id(host.parse().expect("an address"), 0x0102_0304_0506);
            assert_eq!(offset_of_message_id(&id), Some(0x0102_0304_0506));
        }
        assert_eq!(offset_of_message_id("01".repeat(17).as_str()), None, "a client's id");
        assert_eq!(offset_of_message_id(&"G".repeat(32)), None);
        assert_eq!(offset_of_message_id(""), None);
    }

    #[test]
    fn offset_id_has_32_or_56_digits() {
        let four = offset_message_id("10.0.0.1:10911".parse().expect("an address"), 0x1234);
        assert_eq!(four, "0A00000100002A9F0000000000001234");
        let six = offset_message_id("[::1]:10911".parse().expect("an address"), 1);
        assert_eq!(six, "0000000000000000000000000000000100002A9F0000000000000001");
    }

    #[test]
    fn client_id_has_34_digits() {
        let id = client_message_id([0xAA, 0xBB, 0xCC, 0xDD, 0xEE, 0xFF], 1, 2, 3);
        assert_eq!(id, "01AABBCCDDEEFF00010000000200000003");
        assert_eq!(id.len(), 34);
    }
}
