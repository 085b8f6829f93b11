//! Self-verifying message bodies: `<mid> <padding length> <16 hex digits of SHA-256> <padding>`.

use sha2::{Digest, Sha256};

/// Builds the body of message `mid` with `padding` bytes of padding.
pub fn encode(mid: &str, padding: usize) -> Vec<u8> {
    let times = padding.checked_div(mid.len()).map_or(0, |times| times + 1);
    let mut all = mid.repeat(times);
    all.truncate(all.floor_char_boundary(padding));
    let padding = all;
    let head = format!("{mid} {}", padding.len());
    format!("{head} {} {padding}", checksum(&head, &padding)).into_bytes()
}

/// Returns the message id and whether the body is intact. For an unrecognized body, the id is its prefix.
pub fn parse(body: &[u8]) -> (String, bool) {
    let text = String::from_utf8_lossy(body);
    let parts: Vec<&str> = text.splitn(4, ' ').collect();
    if let [mid, length, digest, padding] = parts[..] {
        let intact =
            length.parse() == Ok(padding.len()) && digest == checksum(&format!("{mid} {length}"), padding);
        return (mid.to_owned(), intact);
    }
    (text.chars().take(40).collect(), false)
}

fn checksum(head: &str, padding: &str) -> String {
    let digest = Sha256::new().chain_update(head).chain_update(padding).finalize();
    hex::encode(&digest[..8])
}

#[doc(hidden)]
pub use self::encode as make;

#[cfg(test)]
mod tests {
    use super::{encode, parse};

    #[test]
    fn detects_any_changed_or_missing_byte() {
        let body = encode("r1-2-3", 40);
        assert_eq!(parse(&body), ("r1-2-3".to_owned(), true));
        for at in 0..body.len() {
            let mut changed = body.clone();
            changed[at] ^= 1;
            assert!(!parse(&changed).1, "byte {at}");
            assert!(!parse(&body[..at]).1, "truncated at {at}");
        }
    }
}
