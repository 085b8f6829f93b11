//! Settings for auto-renewed deliveries and skipped retries.

use serde::{Deserialize, Serialize};

/// `[consume]`. An auto-renewed (push consumer) delivery is redelivered at most `client_silence_ms` +
/// `renew_step_ms` after its client's last heartbeat: 55 s with the defaults.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConsumeSection {
    /// Initial invisible duration of an auto-renewed delivery, in ms. A message that never reached its client
    /// is redelivered after this time. Default 30,000; 500 – 600,000.
    pub renewed_invisible_ms: u64,
    /// A renewal extends the invisible duration to this long from now, in ms. Default 30,000; 500 – 600,000.
    pub renew_step_ms: u64,
    /// How long before expiry a delivery is renewed, in ms. Default 10,000; 200 up to half of
    /// `renew_step_ms`.
    pub renew_ahead_ms: u64,
    /// Renewal stops when a client has not been seen for this long, in ms. Clients send a heartbeat every 10
    /// s. Default 25,000; 500 – 600,000.
    pub client_silence_ms: u64,
    /// Renewal stops this long after the delivery, in ms. Default 3 h; 1,000 – 12 h.
    pub renew_ms_max: u64,
    /// A retry that every receive of its group filters out for this long is dead-lettered, in ms. Default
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
