//! The guard's metrics.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::DenialKind;

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    denials: Family<[(&'static str, &'static str); 1], Counter>,
    revision: Gauge,
    age: Age,
}

impl Metrics {
    pub(crate) fn denied(&self, kind: DenialKind) {
        self.denials.get_or_create(&label(kind)).inc();
    }

    pub(crate) fn installed(&self, revision: u64) {
        self.revision.set(revision.cast_signed());
    }

    pub(crate) fn confirmed(&self) {
        *self.age.0.lock() = Instant::now();
    }

    pub(crate) fn register(&self, registry: &mut Registry, has_age: bool) {
        for kind in [DenialKind::Unauthenticated, DenialKind::Forbidden, DenialKind::Unavailable] {
            drop(self.denials.get_or_create(&label(kind)));
        }
        let help = "Denied requests by reason, including those that permissive mode serves anyway";
        registry.register("raftmq_auth_denials", help, self.denials.clone());
        registry.register(
            "raftmq_acl_revision",
            "Revision of this node's users and rules",
            self.revision.clone(),
        );
        if has_age {
            registry.register(
                "raftmq_acl_age_seconds",
                "Time since the name servers last confirmed this node's users and rules, or since its start",
                self.age.clone(),
            );
        }
    }
}

fn label(kind: DenialKind) -> [(&'static str, &'static str); 1] {
    let reason = match kind {
        DenialKind::Unauthenticated => "unauthenticated",
        DenialKind::Forbidden => "forbidden",
        DenialKind::Unavailable => "unavailable",
    };
    [("reason", reason)]
}

/// A gauge of the time since an instant.
#[derive(Debug, Clone)]
struct Age(Arc<Mutex<Instant>>);

impl Default for Age {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl EncodeMetric for Age {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        encoder.encode_gauge(&self.0.lock().elapsed().as_secs_f64())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}
