//! A metric family whose series can be replaced in one step or pruned by label, which `Family` does not allow.

use std::fmt;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::RwLock;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use rustc_hash::FxHashMap;

use super::signed;

/// Clones share the series.
#[derive(Clone, Debug)]
pub(super) struct Series<L, M = Gauge> {
    series: Arc<RwLock<FxHashMap<L, M>>>,
    new: fn() -> M,
}

impl<L: Hash + Eq, M: Default> Default for Series<L, M> {
    fn default() -> Self {
        Self::new_with_constructor(M::default)
    }
}

impl<L: Hash + Eq, M> Series<L, M> {
    pub(super) fn new_with_constructor(new: fn() -> M) -> Self {
        Self { series: Arc::default(), new }
    }

    /// Returns a handle to a series, creating it if necessary.
    pub(super) fn get_or_create(&self, labels: L) -> M
    where
        M: Clone,
    {
        self.series.write().entry(labels).or_insert_with(self.new).clone()
    }

    /// Replaces all series. A scrape sees either the old ones or the new ones.
    pub(super) fn replace(&self, series: impl IntoIterator<Item = (L, M)>) {
        let series = series.into_iter().collect();
        *self.series.write() = series;
    }

    pub(super) fn retain(&self, keep: impl Fn(&L) -> bool) {
        self.series.write().retain(|labels, _| keep(labels));
    }
}

impl<L: Hash + Eq> Series<L> {
    /// Like [`Self::replace`], with the value of each gauge. Values with the same labels are summed.
    pub(super) fn set_all(&self, values: impl IntoIterator<Item = (L, u64)>) {
        let mut gauges = FxHashMap::<_, Gauge>::default();
        for (labels, value) in values {
            gauges.entry(labels).or_default().inc_by(signed(value));
        }
        let _old = std::mem::replace(&mut *self.series.write(), gauges);
    }
}

impl<L: EncodeLabelSet, M: EncodeMetric + TypedMetric> EncodeMetric for Series<L, M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.series
            .read()
            .iter()
            .try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }

    fn is_empty(&self) -> bool {
        self.series.read().is_empty()
    }
}
