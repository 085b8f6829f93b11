//! Where a message goes, by rules that every node and every client of ours share. They never change: order (P7) and the
//! recognition of repeats (P15) depend on the same answer before and after an upgrade.

use sha2::{Digest, Sha256};

/// The queue of a message group among so many, at least one.
#[must_use]
pub fn queue_of_message_group(message_group: &str, queues: u32) -> u32 {
    crc32c::crc32c(message_group.as_bytes()) % queues.max(1)
}

/// Of a topic's broker groups, the one of the highest rank takes the messages with this key: a message group, else a message
/// id. When a broker group comes or goes, only its own keys move.
#[must_use]
pub fn rank(broker_group: &str, key: &str) -> [u8; 32] {
    Sha256::new().chain_update(broker_group).chain_update([0]).chain_update(key).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Check 31
    #[test]
    fn queue_of_a_message_group_never_changes() {
        let queues = ["a", "b", "order-1", "\u{e4}"].map(|group| queue_of_message_group(group, 8));
        assert_eq!(queues, ["a", "b", "order-1", "\u{e4}"].map(|group| crc32c::crc32c(group.as_bytes()) % 8));
        assert_eq!(queue_of_message_group("123456789", 1 << 31), 0xE306_9283 % (1 << 31), "CRC-32C");
    }

    #[test]
    fn rank_never_changes() {
        assert_eq!(rank("broker-a", "order-1")[..4], [37, 66, 127, 181]);
    }
}
