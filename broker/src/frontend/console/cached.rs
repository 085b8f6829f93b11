//! Shares a costly listing between the pages that reload every second.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::model::Result;

/// A listing that takes less is always read again.
const CHEAP: Duration = Duration::from_millis(50);
/// A listing is reused for this many times as long as it took.
const REUSE_FACTOR: u32 = 20;
const REUSE_MAX: Duration = Duration::from_secs(10);

/// A complete listing.
pub(super) struct Reading<T> {
    pub value: T,
    pub time: Instant,
    pub cost: Duration,
}

pub(super) struct Cached<T>(tokio::sync::Mutex<Option<Arc<Reading<T>>>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self(tokio::sync::Mutex::default())
    }
}

impl<T> Cached<T> {
    /// Returns a recent listing, or else reads one. Only one for which `is_large` holds is kept, so that a slow response
    /// in a small cluster does not delay later ones.
    pub(super) async fn get(
        &self,
        read: impl Future<Output = Result<T>>,
        is_large: impl Fn(&T) -> bool,
    ) -> Result<Arc<Reading<T>>> {
        let mut last = Some(self.0.lock().await).filter(|last| last.is_some());
        let is_recent =
            |last: &&Arc<Reading<T>>| last.time.elapsed() < (last.cost * REUSE_FACTOR).min(REUSE_MAX);
        if let Some(recent) = last.as_ref().and_then(|last| last.as_ref().filter(is_recent)) {
            return Ok(Arc::clone(recent));
        }
        // While a listing is kept, the other requests wait for its successor.
        let (started, result) = (Instant::now(), read.await);
        let result =
            result.map(|value| Arc::new(Reading { value, time: Instant::now(), cost: started.elapsed() }));
        let kept = result.as_ref().ok().filter(|new| new.cost >= CHEAP && is_large(&new.value)).cloned();
        match &mut last {
            Some(last) => **last = kept,
            None => self.0.try_lock().into_iter().for_each(|mut last| last.clone_from(&kept)),
        }
        result
    }

    pub(super) fn clear(&self) {
        self.0.try_lock().into_iter().for_each(|mut last| *last = None);
    }
}
