//! Collects the latencies and errors of one run.

use std::fmt::Display;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;

/// The result of a run. The NATS and Kafka drivers print the same fields.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Messages acknowledged in the measured interval.
    pub messages: u64,
    /// Length of the measured interval.
    pub seconds: f64,
    /// Failed, missing and duplicate messages, including those of the warm-up.
    pub errors: u64,
    /// The first error.
    pub error: Option<String>,
    /// Median latency, unless the workload has no latencies.
    pub p50_ms: Option<f64>,
    /// 99th percentile of the latency.
    pub p99_ms: Option<f64>,
    /// Highest latency.
    pub max_ms: Option<f64>,
}

/// Latencies and errors, shared by the tasks of a run.
#[derive(Debug)]
pub struct Meter {
    micros: Mutex<Histogram<u64>>,
    errors: Mutex<(u64, Option<String>)>,
}

impl Meter {
    /// Creates a meter for latencies of up to an hour.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self { micros: Mutex::new(Histogram::new_with_max(3_600_000_000, 3)?), errors: Mutex::default() })
    }

    /// Counts a message and its latency.
    pub fn record(&self, latency: Duration) {
        self.micros.lock().saturating_record(latency.as_micros() as u64);
    }

    /// Counts errors with one cause.
    pub fn fail(&self, count: u64, cause: impl Display) {
        if count > 0 {
            let mut errors = self.errors.lock();
            errors.0 += count;
            errors.1.get_or_insert_with(|| format!("{cause:#}"));
        }
    }

    /// Summarizes an interval of the given length.
    pub fn report(&self, interval: Duration) -> Report {
        let (micros, (errors, error)) = (self.micros.lock(), self.errors.lock().clone());
        let ms = |quantile| (!micros.is_empty()).then(|| micros.value_at_quantile(quantile) as f64 / 1000.0);
        Report {
            messages: micros.len(),
            seconds: interval.as_secs_f64(),
            errors,
            error,
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
            max_ms: ms(1.0),
        }
    }
}

/// Marks the start of the measured interval. The orchestrator reads CPU times when it sees this line.
pub fn mark_begin() {
    println!("begin");
}

/// Marks the end of the measured interval.
pub fn mark_end() {
    println!("end");
}
