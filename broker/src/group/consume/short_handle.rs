//! The receipt handles of remoting consumers.
//!
//! A client rebuilds its handle from a few numbers, of which one 31-bit *stamp* is the broker's to choose. It is the public
//! log index of the delivery, offset by the identity of the subscription. The leader compares it with the stamp of the
//! delivery in flight and so recovers the full [`ReceiptHandle`], which apply checks as usual.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use mq_protocol::token::ReceiptHandle;

use super::ack::progress_key;
use super::{ConsumeService, InvisibleChange, ResolvedSubscription, Subscription};
use crate::model::BrokerError;

/// Names a delivery, given its broker group, consumer group and topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShortHandle {
    pub queue: u32,
    pub offset: u64,
    pub stamp: u32,
}

/// Handles outlive upgrades, so this function must not change.
fn stamp(handle: &ReceiptHandle) -> u32 {
    let ids = [handle.group_id, handle.group_incarnation, handle.topic_id, handle.incarnation];
    let identity = ids.into_iter().fold(0, |hash: u32, id| hash.wrapping_add(id).wrapping_mul(0x9E37_79B1));
    identity.wrapping_add(handle.deliver_index as u32) & (u32::MAX >> 1)
}

/// Returns the stamp of an encoded handle that this broker has issued.
pub(super) fn stamp_of(handle: &str) -> Result<u32, BrokerError> {
    let malformed =
        |error| BrokerError::Internal { detail: format!("issued a malformed receipt handle: {error}") };
    Ok(stamp(&ReceiptHandle::decode(handle).map_err(malformed)?))
}

impl ConsumeService {
    /// Returns the handle of the delivery in flight at an offset. Without one, it has the index 0, which no delivery has.
    pub(super) fn current_handle(
        &self,
        resolved: &ResolvedSubscription,
        queue: u32,
        offset: u64,
    ) -> ReceiptHandle {
        let ResolvedSubscription { topic, group } = resolved;
        let mut handle = ReceiptHandle {
            broker_group: self.name.clone(),
            group_id: group.id,
            group_incarnation: group.incarnation,
            topic_id: topic.id,
            incarnation: topic.incarnation,
            queue,
            position: offset,
            deliver_index: 0,
        };
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        let entry =
            deliveries.progress(&progress_key(&handle)).and_then(|progress| progress.in_flight.get(&offset));
        handle.deliver_index = entry.map_or(0, |entry| self.view.epochs().public_index(entry.deliver_index));
        handle
    }

    /// A handle whose stamp does not match is not rejected here: this node may be deposed, and only apply knows whether
    /// the request is a duplicate.
    fn expand(&self, resolved: &ResolvedSubscription, short: ShortHandle) -> String {
        let current = self.current_handle(resolved, short.queue, short.offset);
        let deliver_index = if stamp(&current) == short.stamp { current.deliver_index } else { 0 };
        ReceiptHandle { deliver_index, ..current }.encode()
    }

    /// Like [`Self::ack`].
    pub(crate) async fn ack_short(
        &self,
        subscription: Subscription<'_>,
        handles: &[ShortHandle],
        deadline: Instant,
    ) -> Result<Vec<Result<(), BrokerError>>, BrokerError> {
        let resolved = self.resolve_consistent(subscription, deadline).await?;
        let handles = handles.iter().map(|short| self.expand(&resolved, *short)).collect();
        self.ack(subscription, handles, deadline).await
    }

    /// Like [`Self::change_invisible`]. Returns the new stamp.
    pub(crate) async fn change_short(
        &self,
        subscription: Subscription<'_>,
        short: ShortHandle,
        (duration, request_key): (Duration, Option<NonZeroU64>),
        deadline: Instant,
    ) -> Result<u32, BrokerError> {
        let resolved = self.resolve_consistent(subscription, deadline).await?;
        let change = InvisibleChange { duration, request_key, keep_handle: false };
        stamp_of(&self.change(subscription, &self.expand(&resolved, short), change, deadline).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_is_stable_and_separates_deliveries_subscriptions_and_epochs() {
        let handle = || ReceiptHandle {
            broker_group: "broker-a".into(),
            group_id: 1,
            group_incarnation: 1,
            topic_id: 1,
            incarnation: 1,
            queue: 0,
            position: 0,
            deliver_index: 7,
        };
        assert_eq!(stamp(&handle()), 161_032_939);
        for other in [
            ReceiptHandle { deliver_index: 8, ..handle() },
            ReceiptHandle { deliver_index: 7 + (1 << 52) + 0x5A_5A5A, ..handle() },
            ReceiptHandle { group_id: 2, ..handle() },
            ReceiptHandle { group_incarnation: 2, ..handle() },
            ReceiptHandle { topic_id: 2, ..handle() },
            ReceiptHandle { incarnation: 2, ..handle() },
        ] {
            assert_ne!(stamp(&other), stamp(&handle()), "{other:?}");
        }
    }
}
