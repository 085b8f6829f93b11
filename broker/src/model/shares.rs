//! Divides a limit so that nobody takes more than they leave free.

use std::hash::{BuildHasher as _, Hash};
use std::sync::Arc;

use parking_lot::Mutex;
use rustc_hash::{FxBuildHasher, FxHashMap};

/// Identifies a consumer group or a producer by the hash of its name. A collision only makes two share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Holder(pub u64);

impl Holder {
    pub(crate) fn of(name: impl Hash) -> Self {
        Self(FxBuildHasher.hash_one(name))
    }

    pub(crate) fn of_group(group: &super::Resource) -> Self {
        Self::of((group.namespace.as_str(), group.name.as_str()))
    }
}

#[derive(Debug)]
pub(crate) struct Shares {
    pub limit: u64,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: u64,
    held: FxHashMap<Holder, u64>,
}

impl Usage {
    fn held(&self, holder: Holder) -> u64 {
        self.held.get(&holder).copied().unwrap_or(0)
    }
}

/// An amount that is held until this is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    shares: Arc<Shares>,
    holder: Holder,
    amount: u64,
}

impl Shares {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, usage: Mutex::default() })
    }

    pub(crate) fn total(&self) -> u64 {
        self.usage.lock().total
    }

    /// Returns what `holder` has, if that is something and at least as much as is free.
    pub(crate) fn excess(&self, holder: Holder) -> Option<u64> {
        let usage = self.usage.lock();
        Some(usage.held(holder)).filter(|held| *held >= self.limit.saturating_sub(usage.total).max(1))
    }

    /// Takes `amount` if `holder` has less than is free.
    pub(crate) fn try_take(self: &Arc<Self>, holder: Holder, amount: u64) -> Option<Share> {
        let mut usage = self.usage.lock();
        (usage.held(holder) < self.limit.saturating_sub(usage.total))
            .then(|| self.add(&mut usage, holder, amount))
    }

    /// Counts an amount that is already in use.
    pub(crate) fn take(self: &Arc<Self>, holder: Holder, amount: u64) -> Share {
        self.add(&mut self.usage.lock(), holder, amount)
    }

    fn add(self: &Arc<Self>, usage: &mut Usage, holder: Holder, amount: u64) -> Share {
        usage.total += amount;
        *usage.held.entry(holder).or_default() += amount;
        Share { shares: Arc::clone(self), holder, amount }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut usage = self.shares.usage.lock();
        usage.total -= self.amount;
        match usage.held(self.holder) - self.amount {
            0 => usage.held.remove(&self.holder),
            rest => usage.held.insert(self.holder, rest),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_holder_leaves_as_much_as_it_takes() {
        let shares = Shares::new(100);
        let take_all = |holder| Vec::from_iter(std::iter::from_fn(|| shares.try_take(Holder(holder), 1)));
        let held = [1, 2, 3].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [50, 25, 13]);
        assert_eq!([1, 3, 4].map(|holder| shares.excess(Holder(holder))), [Some(50), Some(13), None]);
        let rest = shares.take(Holder(4), 50);
        assert!(shares.try_take(Holder(5), 1).is_none() && shares.excess(Holder(5)).is_none());
        drop((held, rest));
        assert!(shares.total() == 0 && shares.usage.lock().held.is_empty());
    }
}
