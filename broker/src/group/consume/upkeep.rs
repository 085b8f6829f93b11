//! What the leader does for deliveries without being asked: it renews those whose clients are there, and makes dead letters
//! of those that have no attempt left.
//!
//! What always holds: a delivery is renewed only when its answer is known to have reached its client. That is said by the
//! first renewal, half a second after the answer (`Consumer::confirm`), so the next leader knows it as well. A delivery whose
//! answer died on its way, with a leader, a node that passed it on or a connection, ends with its first invisible time,
//! though its client lives.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_protocol::cluster::ChangeInvisibleCommand;
use mq_protocol::command;
use mq_protocol::token::ReceiptHandle;
use mq_store::Term;
use mq_store::item::EncodedItem;
use tokio_util::sync::CancellationToken;

use super::Consumer;
use super::ack::{item, queue_of, queue_ref};
use crate::group::BrokerGroup;
use crate::model::BrokerError;
use crate::state::delivery::InFlight;
use crate::state::keys::{GroupRef, ProgressKey};

/// How often it is looked what there is to do.
const EVERY: Duration = Duration::from_millis(200);
/// Deliveries in one proposal, at most.
const AT_ONCE: usize = 1_024;
/// Dead letters in one proposal, at most: each takes a look at a record.
const AT_ONCE_DEAD: usize = 256;
/// Proposals of one look, at most.
const ROUNDS: usize = 16;
/// Longest wait for a commit.
const COMMIT_WITHIN: Duration = Duration::from_secs(2);

/// Looks after the deliveries of a broker group while this node leads it.
pub(crate) async fn run(
    group: Arc<BrokerGroup>,
    seen_within: impl Fn(&str, Duration) -> bool,
    stopping: CancellationToken,
) {
    let mut leading: Option<(Term, Instant)> = None;
    while tokio::time::timeout(EVERY, stopping.cancelled()).await.is_err() {
        let Ok(open) = group.open() else { continue };
        let Ok(term) = open.consumer.leading() else { continue };
        let since = match leading {
            Some((same, since)) if same == term => since,
            _ => Instant::now(),
        };
        leading = Some((term, since));
        // The next look tries again. What cannot be renewed comes to others.
        if let Err(error) = open.consumer.renew(term, since, &seen_within).await {
            tracing::debug!(group = group.name, %error, "deliveries were not renewed");
        }
        if let Err(error) = open.consumer.bury(term).await {
            tracing::debug!(group = group.name, %error, "deliveries did not become dead letters");
        }
    }
}

impl Consumer {
    async fn bury(&self, term: Term) -> Result<(), BrokerError> {
        self.bury_the_unwanted(term, Instant::now() + COMMIT_WITHIN).await?;
        for _ in 0..ROUNDS {
            if self.bury_the_dead(term, AT_ONCE_DEAD, Instant::now() + COMMIT_WITHIN).await? < AT_ONCE_DEAD {
                break;
            }
        }
        Ok(())
    }

    /// Renews what ends soon and whose client was heard of lately; a leader that is new has heard of nobody yet and takes
    /// all to be there at first.
    async fn renew(
        &self,
        term: Term,
        leading_since: Instant,
        seen_within: &impl Fn(&str, Duration) -> bool,
    ) -> Result<(), BrokerError> {
        let silence = Duration::from_millis(self.settings.client_silence_ms);
        for _ in 0..ROUNDS {
            let now = self.raft.lease_now();
            let mut known: BTreeMap<Arc<str>, bool> = BTreeMap::new();
            let ending = self.view.shared().deliveries.lock().renewal_candidates(
                (now, self.settings.renew_ahead_ms),
                AT_ONCE,
                |entry| {
                    let young = now < entry.delivered_at.saturating_add(self.settings.renew_ms_max);
                    young
                        && entry.received
                        && *known.entry(Arc::clone(&entry.client)).or_insert_with(|| {
                            leading_since.elapsed() < silence || seen_within(&entry.client, silence)
                        })
                },
            );
            if ending.is_empty() {
                return Ok(());
            }
            let more = ending.len() == AT_ONCE;
            let items = ending.iter().map(|(key, position, entry)| self.renewal(*key, *position, entry, now));
            self.propose(term, items.collect(), Instant::now() + COMMIT_WITHIN).await?;
            if !more {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Notes of deliveries which the server renews that their clients have them: from now on any leader renews them. What is
    /// settled, handed out again or noted already is passed over.
    ///
    /// # Errors
    /// As of any proposal; whoever calls tries again.
    pub async fn confirm(&self, handles: &[ReceiptHandle], deadline: Instant) -> Result<(), BrokerError> {
        let term = self.leading()?;
        for handles in handles.chunks(AT_ONCE) {
            let items = self.confirmations(handles);
            if !items.is_empty() {
                self.propose(term, items, deadline).await?;
            }
        }
        Ok(())
    }

    fn confirmations(&self, handles: &[ReceiptHandle]) -> Vec<EncodedItem> {
        let now = self.raft.lease_now();
        let shared = self.view.shared();
        let deliveries = shared.deliveries.lock();
        let of_here = handles.iter().filter(|handle| handle.broker_group == self.name);
        let items = of_here.filter_map(|handle| {
            let key = ProgressKey {
                group: GroupRef { id: handle.group_id, incarnation: handle.group_incarnation },
                queue: queue_of(handle),
            };
            let entry = deliveries.progress(&key)?.in_flight.get(&handle.position)?;
            let meant = entry.deliver_index == handle.deliver_index && now < entry.invisible_end;
            let news = entry.auto_renew && !entry.received;
            (meant && news).then(|| self.renewal(key, handle.position, entry, now))
        });
        items.collect()
    }

    /// Moves the end of a delivery one step on from now, never back, and never beyond what is renewed at most.
    fn renewal(&self, key: ProgressKey, position: u64, entry: &InFlight, now: u64) -> EncodedItem {
        let last_end = entry.delivered_at.saturating_add(self.settings.renew_ms_max).max(entry.invisible_end);
        let end = now.saturating_add(self.settings.renew_step_ms).max(entry.invisible_end).min(last_end);
        let renewal = ChangeInvisibleCommand {
            group_id: key.group.id,
            group_incarnation: key.group.incarnation,
            queue: Some(queue_ref(key.queue)),
            position,
            deliver_index: entry.deliver_index,
            invisible_ms: end.saturating_sub(now),
            renewal: true,
            call_key: 0,
        };
        item(command::CHANGE_INVISIBLE, &renewal)
    }
}
