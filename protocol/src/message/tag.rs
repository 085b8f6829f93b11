//! Tag hashes of ConsumeQueue units.
//!
//! A hash has 32 bits and is sign-extended. The unit of a redriven dead letter has the id of its consumer group XORed
//! into the upper half, so that other groups skip it without reading the record.

/// Computes Java's `String.hashCode`.
#[must_use]
pub fn java_hash(text: &str) -> i32 {
    text.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)))
}

/// Returns the sign-extended Java hash of a tag, or 0 without a tag.
///
/// Tags may collide, so a reader must compare the tag itself after a hash match.
#[must_use]
pub fn tag_hash(tag: Option<&str>) -> i64 {
    tag.map_or(0, |tag| i64::from(java_hash(tag)))
}

/// Returns the hash of a unit that only the consumer group `group_id` may consume. Ids start at 1.
#[must_use]
pub fn addressed(hash: i64, group_id: u32) -> i64 {
    unaddressed(hash) ^ (u64::from(group_id) << 32).cast_signed()
}

/// Returns the [`tag_hash`] in a unit's hash.
#[must_use]
pub fn unaddressed(hash: i64) -> i64 {
    hash << 32 >> 32
}

/// Returns the id of the only consumer group that may consume a unit, or `None` if all may.
#[must_use]
pub fn addressee(hash: i64) -> Option<u32> {
    u32::try_from((hash ^ unaddressed(hash)).cast_unsigned() >> 32).ok().filter(|id| *id != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_as_java_does() {
        assert_eq!(java_hash(""), 0);
        assert_eq!(java_hash("hello"), 99_162_322);
        assert_eq!(java_hash("TagA"), 2_598_919);
        assert_eq!(java_hash("polygenelubricants"), i32::MIN);
        // One code point beyond the basic plane is two units.
        assert_eq!(java_hash("\u{1F600}"), 0xD83D * 31 + 0xDE00);
    }

    #[test]
    fn address_and_tag_hash_are_independent() {
        for hash in [0, 1, -1, i32::MIN, i32::MAX].map(i64::from) {
            assert_eq!(addressee(hash), None);
            for id in [1, 7, u32::MAX] {
                let unit = addressed(addressed(hash, 3), id);
                assert_eq!((unaddressed(unit), addressee(unit)), (hash, Some(id)));
            }
        }
        assert_eq!(addressed(5, 2), 0x2_0000_0005);
    }

    #[test]
    fn hash_is_sign_extended_and_zero_without_tag() {
        assert_eq!(tag_hash(Some("polygenelubricants")), -2_147_483_648);
        assert_eq!(tag_hash(None), 0);
    }
}
