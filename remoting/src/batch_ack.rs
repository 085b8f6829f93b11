//! The body of `BATCH_ACK_MESSAGE`, which the guard and the broker must read alike.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use crate::Rejection;

/// Acks for one broker group.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BatchAck {
    /// The broker group that delivered the messages.
    pub broker_name: Option<String>,
    /// The acks.
    pub acks: Vec<QueueAcks>,
}

/// Acks of messages that one pop took from one queue.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QueueAcks {
    /// The consumer group.
    #[serde(alias = "c")]
    pub consumer_group: String,
    /// The topic.
    #[serde(alias = "t")]
    pub topic: String,
    /// The queue.
    #[serde(alias = "q")]
    pub queue_id: u32,
    /// The `reviveQid` of the pop.
    #[serde(alias = "rq")]
    pub revive_queue_id: u32,
    #[serde(alias = "so")]
    start_offset: u64,
    /// Base64. Bit n, counted from the lowest of the first byte, stands for `start_offset` + n.
    #[serde(alias = "b")]
    bit_set: String,
}

impl QueueAcks {
    /// Returns the queue offsets in ascending order.
    pub fn offsets(&self) -> Result<impl Iterator<Item = u64> + use<>, Rejection> {
        let malformed = |error| Rejection::invalid(format!("the bit set of an ack is not Base64: {error}"));
        let (bytes, start) = (STANDARD.decode(&self.bit_set).map_err(malformed)?, self.start_offset);
        let bits = (0..8 * bytes.len()).filter(move |bit| bytes[bit / 8] >> (bit % 8) & 1 == 1);
        Ok(bits.map(move |bit| start.saturating_add(bit as u64)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_count_from_the_start_offset() {
        let body = r#"{"acks":[{"b":"BQI=","c":"g","it":1,"pt":2,"q":3,"r":"0","rq":4,"so":10,"t":"t"}],"brokerName":"a"}"#;
        let batch: BatchAck = crate::Frame::request(0).with_body(body).bounded_json().expect("valid");
        assert_eq!(Vec::from_iter(batch.acks[0].offsets().expect("Base64")), [10, 12, 19]);
    }
}
