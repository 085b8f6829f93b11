//! Deduplication key for sends without sequence numbers.
//!
//! ```text
//! first 16 bytes of SHA-256 over
//!   client id, message id, namespace, topic     each: length u32, bytes
//!   topic id u32 | incarnation u32 | body length u32 | crc32c of the body as sent u32      (all little-endian)
//! ```
//! A false duplicate would lose a message, so the key covers the content (client ids collide in containers)
//! and the topic incarnation (a recreated topic has never seen the message).

use sha2::{Digest, Sha256};

/// The inputs of a send key.
#[derive(Debug, Clone, Copy)]
pub struct SendIdentity<'a> {
    /// `x-mq-client-id` of the request.
    pub client_id: &'a str,
    /// Id that the client gave the message.
    pub message_id: &'a str,
    /// Namespace of the topic.
    pub namespace: &'a str,
    /// Name of the topic.
    pub topic: &'a str,
    /// Id of the topic.
    pub topic_id: u32,
    /// Incarnation of the topic.
    pub incarnation: u32,
    /// Body as sent.
    pub body: &'a [u8],
}

/// Computes the send key. The proposing leader does this once and stores the key in the trailer.
#[must_use]
pub fn send_key(send: &SendIdentity<'_>) -> [u8; 16] {
    let mut hash = Sha256::new();
    for text in [send.client_id, send.message_id, send.namespace, send.topic] {
        hash.update(length(text.as_bytes()));
        hash.update(text);
    }
    hash.update(send.topic_id.to_le_bytes());
    hash.update(send.incarnation.to_le_bytes());
    hash.update(length(send.body));
    hash.update(crc32c::crc32c(send.body).to_le_bytes());
    let digest: [u8; 32] = hash.finalize().into();
    let mut key = [0; 16];
    key.copy_from_slice(&digest[..16]);
    key
}

/// Encodes a length prefix. No request field reaches 4 GiB.
fn length(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEND: SendIdentity<'static> = SendIdentity {
        client_id: "host@1@0@abc",
        message_id: "01AABBCCDDEEFF00010000000200000003",
        namespace: "",
        topic: "orders",
        topic_id: 7,
        incarnation: 1,
        body: b"hello",
    };

    #[test]
    fn key_is_stable() {
        // Computed independently from the layout in the module docs.
        let expected = "5e7fa58bbae4f7889151df2ef910c4b8";
        assert_eq!(hex::encode(send_key(&SEND)), expected);
    }

    #[test]
    fn every_input_affects_the_key() {
        let others = [
            SendIdentity { client_id: "host@1@0@abd", ..SEND },
            SendIdentity { message_id: "01AABBCCDDEEFF00010000000200000004", ..SEND },
            SendIdentity { namespace: "n", ..SEND },
            SendIdentity { topic: "order", ..SEND },
            SendIdentity { topic_id: 8, ..SEND },
            SendIdentity { incarnation: 2, ..SEND },
            SendIdentity { body: b"hellp", ..SEND },
            SendIdentity { body: b"", ..SEND },
            // The boundary between two strings is part of the key.
            SendIdentity { namespace: "or", topic: "ders", ..SEND },
        ];
        for other in others {
            assert_ne!(send_key(&other), send_key(&SEND), "{other:?}");
        }
    }
}
