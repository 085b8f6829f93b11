//! Metrics of the certificates in use.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::Tls;
use super::reload::Status;

#[derive(Debug)]
pub(super) struct Certificates(pub Tls);

impl Collector for Certificates {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let sections: Vec<_> = self.0.sections().map(|section| section.status()).collect();
        let mut gauge = |name, help, value: fn(&Status) -> i64| {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            sections.iter().try_for_each(|status| {
                ConstGauge::new(value(status)).encode(family.encode_family(&[("section", status.section)])?)
            })
        };
        gauge(
            "raftmq_tls_certificate_expiry_timestamp_seconds",
            "Unix time at which the certificate in use, or one of its intermediates, expires.",
            |status| status.validity.not_after,
        )?;
        gauge(
            "raftmq_tls_reload_failed",
            "1 while the section's files cannot be loaded and the previous ones stay in use.",
            |status| status.failure.is_some().into(),
        )
    }
}
