//! Counters of what quotas have delayed and rejected. They restart when their quota changes.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::series::Series;
use super::{define_metrics, label_value};
use crate::cluster::quotas::Quotas;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct QuotaLabels {
    group: String,
    kind: &'static str,
    name: String,
}

define_metrics! {
    pub(super) struct QuotaMetrics {}
    fn register {
        delay: Series<QuotaLabels, Counter<f64, AtomicU64>> = "raftmq_quota_delay_seconds",
            "Time that requests have waited for the quota of a topic, user or consumer group",
        rejections: Series<QuotaLabels, Counter> = "raftmq_quota_rejections",
            "Send requests that the quota of a topic or user has rejected",
    }
}

impl QuotaMetrics {
    pub(super) fn refresh(&self, quotas: &Quotas) {
        let (mut delays, mut rejections) = (Vec::new(), Vec::new());
        quotas.visit(|group, subject, limiter| {
            let labels = QuotaLabels {
                group: group.to_owned(),
                kind: subject.kind.as_str(),
                name: label_value(&subject.name),
            };
            let (delay, rejected) = (Counter::<f64, AtomicU64>::default(), Counter::default());
            delay.inc_by(limiter.delay_us.load(Ordering::Relaxed) as f64 / 1e6);
            rejected.inc_by(limiter.rejections.load(Ordering::Relaxed));
            delays.push((labels.clone(), delay));
            rejections.push((labels, rejected));
        });
        self.delay.replace(delays);
        self.rejections.replace(rejections);
    }
}
