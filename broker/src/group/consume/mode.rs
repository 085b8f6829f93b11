//! Keeps a consumer group from pulling and popping one topic at the same time.
//!
//! Both move the same cursor, so each message would reach a consumer of either kind. The leader admits the kind that came
//! first. The table is not replicated; unacknowledged deliveries tell a new leader that the group pops.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_store::QueueId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::selector::SelectorKey;
use super::{ConsumeService, ResolvedSubscription, Subscription};
use crate::model::{Error, ErrorCode, Result};
use crate::state::keys::ProgressKey;

/// How long one kind must be idle before the other is admitted. Remoting consumers commit every 5 s.
const IDLE: Duration = Duration::from_secs(10);

/// How a consumer group reads a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// gRPC receives and remoting pops.
    Pop,
    /// Remoting pulls and commits.
    Pull,
}

/// Held for the duration of a request.
#[derive(Debug)]
pub(crate) struct Admission(Arc<Usage>);

impl Drop for Admission {
    fn drop(&mut self) {
        *self.0.last_used.lock() = Instant::now();
    }
}

#[derive(Debug)]
struct Usage {
    mode: Mode,
    last_used: Mutex<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Modes(Mutex<FxHashMap<SelectorKey, Arc<Usage>>>);

fn is_active(usage: &Arc<Usage>, now: Instant) -> bool {
    Arc::strong_count(usage) > 1 || now < *usage.last_used.lock() + IDLE
}

impl Modes {
    /// Returns `None` if the other mode is active. `may_begin` is asked only if neither is.
    fn admit(
        &self,
        key: SelectorKey,
        mode: Mode,
        now: Instant,
        may_begin: impl FnOnce() -> bool,
    ) -> Option<Admission> {
        let mut usages = self.0.lock();
        if let Some(usage) = usages.get(&key).filter(|usage| is_active(usage, now)) {
            return (usage.mode == mode).then(|| Admission(Arc::clone(usage)));
        }
        may_begin().then(|| {
            let usage = Arc::new(Usage { mode, last_used: Mutex::new(now) });
            usages.insert(key, Arc::clone(&usage));
            Admission(usage)
        })
    }

    pub(super) fn remove_idle(&self) {
        let now = Instant::now();
        self.0.lock().retain(|_, usage| is_active(usage, now));
    }
}

impl ConsumeService {
    /// Admits a request, unless the group is consuming the topic in the other mode.
    pub(crate) fn admit(&self, subscription: Subscription<'_>, mode: Mode) -> Result<Admission> {
        let resolved = self.resolve(subscription)?;
        let may_begin = || mode == Mode::Pop || !self.is_processing(&resolved);
        self.modes.admit(resolved.key(), mode, Instant::now(), may_begin).ok_or_else(|| {
            let (active, rejected, condition) = match mode {
                Mode::Pop => ("pull", "POP", ""),
                Mode::Pull => ("POP", "pull", " if no delivery is still awaiting its acknowledgement"),
            };
            let Subscription { group, topic, .. } = subscription;
            let text = format!(
                "consumer group {group:?} is consuming topic {topic:?} in {active} mode; {rejected} consumers can \
                 start {} s after the last {active} consumer has stopped{condition}, or use another group (gRPC consumers use POP)",
                IDLE.as_secs()
            );
            Error::new(ErrorCode::Forbidden, text)
        })
    }

    /// Extends the pull mode of a subscription that is in it.
    pub(crate) fn keep_pulling(&self, subscription: Subscription<'_>) -> Option<Admission> {
        self.modes.admit(self.resolve(subscription).ok()?.key(), Mode::Pull, Instant::now(), || false)
    }

    /// Returns whether this node has served a request for the subscription within the idle time.
    pub(crate) fn is_in_use(&self, subscription: Subscription<'_>) -> bool {
        let Ok(resolved) = self.resolve(subscription) else { return false };
        self.modes.0.lock().get(&resolved.key()).is_some_and(|usage| is_active(usage, Instant::now()))
    }

    /// Returns whether this node has served a pop or a receive for the subscription within the idle time.
    pub(super) fn is_popping(&self, subscription: Subscription<'_>) -> bool {
        let Ok(resolved) = self.resolve(subscription) else { return false };
        let usages = self.modes.0.lock();
        usages
            .get(&resolved.key())
            .is_some_and(|usage| usage.mode == Mode::Pop && is_active(usage, Instant::now()))
    }

    /// Returns whether a consumer may still acknowledge a delivery. A postponed retry can wait for hours and does not count.
    fn is_processing(&self, resolved: &ResolvedSubscription) -> bool {
        let (SelectorKey { group, topic_id, incarnation }, now) = (resolved.key(), self.raft.lease_now());
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        let key = |queue| ProgressKey { group, queue: QueueId::new(topic_id, incarnation, queue) };
        let queues = (0..resolved.topic.queues).filter_map(|queue| deliveries.progress(&key(queue)));
        queues
            .flat_map(|progress| progress.in_flight.values())
            .any(|delivery| now < delivery.invisible_end && !delivery.postponed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::keys::GroupRef;

    #[test]
    fn other_mode_is_admitted_only_after_the_first_is_idle() {
        let modes = Modes::default();
        let key =
            |topic_id| SelectorKey { group: GroupRef { id: 1, incarnation: 1 }, topic_id, incarnation: 1 };
        let admit = |topic, mode, after| modes.admit(key(topic), mode, Instant::now() + after, || true);
        let waiting = admit(1, Mode::Pull, Duration::ZERO).expect("the first request");
        assert!(admit(1, Mode::Pop, 2 * IDLE).is_none(), "a long poll is in progress");
        assert!(admit(2, Mode::Pop, Duration::ZERO).is_some(), "another topic");
        drop(waiting);
        assert!(admit(1, Mode::Pop, Duration::ZERO).is_none(), "between two pulls");
        assert!(admit(1, Mode::Pop, IDLE).is_some());
        assert!(admit(1, Mode::Pull, Duration::ZERO).is_none());
        assert!(modes.admit(key(1), Mode::Pull, Instant::now() + IDLE, || false).is_none());
    }
}
