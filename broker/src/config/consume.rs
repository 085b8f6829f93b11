//! How long deliveries stay with consumers that the server renews them for.

use serde::{Deserialize, Serialize};

/// `[consume]`. Deliveries that the server renews (push consumers) come to others at the latest `client_silence_ms` +
/// `renew_step_ms` after the last sign of life of their client: with the shipped values within 55 s.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConsumeSection {
    /// Invisible time of a delivery that the server renews, in ms; so late comes again what did not reach its client. Default
    /// 30,000; 500 – 600,000.
    pub renewed_invisible_ms: u64,
    /// A renewal moves its end so far from now, in ms. Default 30,000; 500 – 600,000.
    pub renew_step_ms: u64,
    /// It is renewed so long before its end, in ms. Default 10,000; 200 ms up to half of the step.
    pub renew_ahead_ms: u64,
    /// Nothing is renewed for a client that was not heard of for so long, in ms; clients send heartbeats every 10 s. Default
    /// 25,000; 500 – 600,000.
    pub client_silence_ms: u64,
    /// Nothing is renewed so long after its delivery, in ms. Default 3 h; 1,000 – 12 h.
    pub renew_ms_max: u64,
    /// A retry that the filters of all receives of its group pass over for so long becomes a dead letter, in ms. Default
    /// 60,000; 1,000 – 12 h.
    pub unwanted_retry_ms: u64,
}

impl Default for ConsumeSection {
    fn default() -> Self {
        Self {
            renewed_invisible_ms: 30_000,
            renew_step_ms: 30_000,
            renew_ahead_ms: 10_000,
            client_silence_ms: 25_000,
            renew_ms_max: 3 * 3_600_000,
            unwanted_retry_ms: 60_000,
        }
    }
}
