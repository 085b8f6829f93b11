//! The process's metrics registry, served at `/metrics`.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

/// Media type of [`Metrics::encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A shared metrics registry.
///
/// Each crate registers its metrics once at startup and keeps the handles, so updates do not take this lock.
/// Values that are cheaper to compute on demand use `Registry::register_collector`.
#[derive(Clone)]
pub struct Metrics {
    registry: Arc<Mutex<Registry>>,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl Metrics {
    /// Creates a registry that contains only `mq_build_info{program="…",version="…"} 1`.
    #[must_use]
    pub fn new(program: &str, version: &str) -> Self {
        let mut registry = Registry::default();
        let labels = vec![("program", program.to_owned()), ("version", version.to_owned())];
        registry.register("mq_build", "Program name and version", Info::new(labels));
        Self { registry: Arc::new(Mutex::new(registry)) }
    }

    /// Registers metrics. The caller must keep names unique: duplicates are exported twice.
    pub fn register<R>(&self, register: impl FnOnce(&mut Registry) -> R) -> R {
        register(&mut self.registry.lock())
    }

    /// Encodes all metrics as OpenMetrics text.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry.lock())?;
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;

    use super::*;

    #[test]
    fn registered_metrics_are_exported() {
        let metrics = Metrics::new("mqbroker", "0.1.0");
        let sent: Counter = Counter::default();
        metrics.register(|registry| registry.register("mq_sends", "Successful sends", sent.clone()));
        sent.inc_by(3);
        let text = metrics.clone().encode().expect("encode");
        assert!(text.contains("mq_sends_total 3\n"), "{text}");
        assert!(text.contains("mq_build_info{program=\"mqbroker\",version=\"0.1.0\"} 1\n"), "{text}");
        assert!(text.ends_with("# EOF\n"), "{text}");
    }
}
