//! Redelivery backoff: its limits and RocketMQ's `GroupRetryPolicy`.

use mq_protocol::cluster::ExponentialPolicy;

use super::fastjson::{self, Fields};

// The brokers' default and limits, repeated here so that a file is rejected before anything is created.
pub(super) const DEFAULT_MS: [u64; 18] = [
    1_000, 5_000, 10_000, 30_000, 60_000, 120_000, 180_000, 240_000, 300_000, 360_000, 420_000, 480_000,
    540_000, 600_000, 1_200_000, 1_800_000, 3_600_000, 7_200_000,
];
const STEPS_MAX: usize = 128;
const DELAY_MAX_MS: u64 = 24 * 3_600_000;

/// Either a list of delays in milliseconds, or an exponential policy.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Backoff {
    pub(crate) delays_ms: Vec<u64>,
    pub(crate) exponential: Option<ExponentialPolicy>,
}

impl Backoff {
    /// Spells out the default list, because a request cannot otherwise return to it.
    pub(super) fn new(delays_ms: &[u64], exponential: Option<ExponentialPolicy>) -> Self {
        let is_unset = delays_ms.is_empty() && exponential.is_none();
        Self { delays_ms: if is_unset { &DEFAULT_MS[..] } else { delays_ms }.to_vec(), exponential }
    }

    /// Parses a `GroupRetryPolicy` in JSON.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let root = fastjson::parse(text)?;
        Self::from_policy(Fields::new(&root, &root)?)?.checked()
    }

    /// As in RocketMQ, a policy without the parameters of its type is the default list.
    pub(super) fn from_policy(mut policy: Fields<'_>) -> Result<Self, String> {
        let kind = policy.text("type")?.unwrap_or("CUSTOMIZED").to_ascii_uppercase();
        let parameters = (policy.object("customizedRetryPolicy")?, policy.object("exponentialRetryPolicy")?);
        if let Some((key, _)) = policy.rest().next() {
            return Err(format!("unknown key {key:?} in the retry policy"));
        }
        match (kind.as_str(), parameters) {
            ("CUSTOMIZED", (Some(mut list), _)) => Ok(Self::new(&list.numbers("next")?, None)),
            ("EXPONENTIAL", (_, Some(mut growth))) => {
                let multiplier: u32 = growth.number("multiplier")?.unwrap_or(2);
                let exponential = ExponentialPolicy {
                    initial_ms: growth.number("initial")?.unwrap_or(5_000),
                    max_ms: growth.number("max")?.unwrap_or(7_200_000),
                    multiplier_percent: multiplier.saturating_mul(100),
                };
                Ok(Self::new(&[], Some(exponential)))
            }
            ("CUSTOMIZED" | "EXPONENTIAL", _) => Ok(Self::new(&[], None)),
            _ => Err(format!("the retry policy's type must be CUSTOMIZED or EXPONENTIAL, got {kind:?}")),
        }
    }

    pub(super) fn checked(self) -> Result<Self, String> {
        let steps = self.delays_ms.len();
        let longest =
            self.delays_ms.iter().copied().chain(self.exponential.map(|policy| policy.max_ms)).max();
        if steps > STEPS_MAX {
            return Err(format!("the backoff list has {steps} entries, the limit is {STEPS_MAX}"));
        }
        if let Some(longest) = longest.filter(|longest| *longest > DELAY_MAX_MS) {
            return Err(format!("a backoff of {longest} ms exceeds the limit of {DELAY_MAX_MS} ms"));
        }
        match self.exponential {
            Some(_) if steps > 0 => Err("it has both a backoff list and exponential backoff".to_owned()),
            Some(ExponentialPolicy { initial_ms, max_ms, .. }) if !(1..=max_ms).contains(&initial_ms) => {
                Err(format!("the initial backoff must be 1 to {max_ms} ms, got {initial_ms}"))
            }
            Some(ExponentialPolicy { multiplier_percent: percent @ (..100 | 100_001..), .. }) => {
                Err(format!("the backoff multiplier must be 1 to 1000, got {}", f64::from(percent) / 100.0))
            }
            _ => Ok(self),
        }
    }
}
