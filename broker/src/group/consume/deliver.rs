//! Proposes a selection and builds deliveries from the messages that the state machine accepted.

use std::time::{Duration, Instant};

use bytes::Bytes;
use mq_protocol::cluster::{DeliverCommand, ItemResult, item_result::Code};
use mq_protocol::command;
use mq_protocol::token::ReceiptHandle;
use mq_raft::{Lost, ProposeError, RaftGroup};
use mq_runtime::tasks;
use mq_store::item::EncodedItem;
use mq_store::{LogOffset, QueueId};
use prost::Message;
use tokio::sync::oneshot;

use super::ack::{encode_item, queue_ref};
use super::read::{self, StoredMessage};
use super::reservation::ReservationGuard;
use super::selector::QueueSelection;
use super::{ConsumeService, READ_TIMEOUT, Receive, ResolvedSubscription};
use crate::model::{BrokerError, Delivery};
use crate::state::keys::{GroupRef, ProgressKey};

/// Backoff between attempts to fence a `deliver` command whose outcome is unknown.
const FENCE_BACKOFF: Duration = Duration::from_secs(1);
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The record of a selected message.
struct Loaded {
    queue: QueueId,
    offset: u64,
    /// `None` if the record was purged after the selection or cannot be read.
    stored: Option<StoredMessage>,
}

struct Location {
    queue: QueueId,
    offset: u64,
    physical_offset: LogOffset,
}

/// A delivery that the state machine accepted.
struct Accepted {
    queue: QueueId,
    offset: u64,
    attempt: u32,
    deliver_index: u64,
}

impl ConsumeService {
    /// Proposes the selection and returns the accepted messages in selection order.
    pub(super) async fn deliver(
        &self,
        request: &Receive,
        resolved: &ResolvedSubscription,
        mut guard: ReservationGuard,
    ) -> Result<Vec<Delivery>, BrokerError> {
        // Without a filter, propose before reading records: proposals that overtake each other are rejected.
        // While a kept file is unreadable, that would use up the attempts of its messages.
        let proposes_first = request.filter.is_all() && !self.view.shared().records.kept.has_repairs();
        let unread = proposes_first.then(|| locations(&guard.queues));
        let mut loaded = match unread {
            Some(_) => Vec::new(),
            None => self.load_and_filter(request, &mut guard).await?,
        };
        let invisible = if request.auto_renew { None } else { request.invisible };
        let invisible_ms = invisible.map_or(self.settings.renewed_invisible_ms, |duration| {
            duration.as_millis().try_into().unwrap_or(u64::MAX)
        });
        let (group, encode) = (resolved.key().group, |command| encode_item(command::DELIVER, &command));
        let items = guard
            .queues
            .iter()
            .map(|queue| encode(deliver_command(request, group, invisible_ms, queue)))
            .collect();
        let fence = guard.queues.first().map(|first| encode(empty_command(group, first.queue)));
        let (result_tx, outcome) = oneshot::channel();
        let proposal = Proposal { raft: self.raft.clone(), items, fence, deadline: request.deadline };
        let mut proposing = Box::pin(proposal.run(guard, result_tx));
        // The first poll enqueues the proposal. The rest must run even if the request is cancelled.
        if futures::poll!(&mut proposing).is_pending() {
            tasks::spawn("deliver", proposing);
        }
        if let Some(locations) = unread {
            // On timeout the proposal may already be in the log.
            let timed_out = |_| BrokerError::Unknown { reason: "deadline exceeded while reading messages" };
            let loading = tokio::time::timeout_at(request.deadline.into(), self.load(locations, true));
            loaded = loading.await.map_err(timed_out)??;
        }
        let accepted = match tokio::time::timeout_at(request.deadline.into(), outcome).await {
            Ok(Ok(outcome)) => outcome?,
            Ok(Err(_)) => return Err(BrokerError::Unknown { reason: "the node stopped" }),
            Err(_) => return Err(BrokerError::Unknown { reason: "deadline exceeded during delivery" }),
        };
        loaded.sort_unstable_by_key(|loaded| (loaded.queue, loaded.offset));
        let mut deliveries = Vec::with_capacity(accepted.len());
        let epochs = self.view.epochs();
        for Accepted { queue, offset, attempt, deliver_index } in accepted {
            let Ok(found) =
                loaded.binary_search_by_key(&(queue, offset), |loaded| (loaded.queue, loaded.offset))
            else {
                let detail = format!(
                    "state machine accepted offset {offset} of queue {queue}, which was not proposed"
                );
                return Err(BrokerError::Internal { detail });
            };
            let Some(stored) = &loaded[found].stored else { continue };
            let handle = ReceiptHandle {
                broker_group: self.name.clone(),
                group_id: group.id,
                group_incarnation: group.incarnation,
                topic_id: queue.topic_id,
                incarnation: queue.incarnation,
                queue: queue.queue,
                position: offset,
                deliver_index: epochs.public_index(deliver_index),
            };
            let delivery = stored.delivery(queue.queue, offset, attempt);
            deliveries.push(Delivery { receipt_handle: handle.encode(), invisible_ms, ..delivery });
        }
        Ok(deliveries)
    }

    /// Reads the records. If they were already `proposed` they may count as delivered, so an unreadable
    /// record is omitted rather than costing the others a delivery attempt.
    async fn load(&self, locations: Vec<Location>, proposed: bool) -> Result<Vec<Loaded>, BrokerError> {
        let entries = locations.iter().map(|location| (location.queue, location.physical_offset));
        let records = match proposed {
            true => {
                read::read_best_effort(
                    &self.view.shared().records,
                    entries.map(|(_, offset)| offset).collect(),
                )
                .await?
            }
            false => read::read_entries(&self.view, entries.collect()).await?,
        };
        let loaded = locations.into_iter().zip(records);
        Ok(loaded.map(|(Location { queue, offset, .. }, stored)| Loaded { queue, offset, stored }).collect())
    }

    /// Reads the records and removes candidates that matched only through a tag hash collision.
    async fn load_and_filter(
        &self,
        request: &Receive,
        guard: &mut ReservationGuard,
    ) -> Result<Vec<Loaded>, BrokerError> {
        let (group, now) = (guard.group, self.raft.lease_now());
        let loading = self.load(locations(&guard.queues), false);
        let records = tokio::time::timeout_at(request.deadline.into(), loading).await;
        let mut records = records.map_err(|_| READ_TIMEOUT)??.into_iter();
        let mut loaded = Vec::with_capacity(records.len());
        for selection in &mut guard.queues {
            let mut matching = Vec::with_capacity(selection.candidates.len());
            for candidate in selection.candidates.drain(..) {
                let Some(record) = records.next() else { break };
                let Some(stored) = &record.stored else { continue };
                if request.filter.matches(&stored.properties()?) {
                    loaded.push(record);
                    matching.push(candidate);
                } else if let Some(retry) = candidate.redelivery {
                    self.selector.skipped.record(
                        ProgressKey { group, queue: selection.queue },
                        retry,
                        0,
                        now,
                    );
                }
            }
            selection.candidates = matching;
        }
        Ok(loaded)
    }
}

fn deliver_command(
    request: &Receive,
    group: GroupRef,
    invisible_ms: u64,
    selection: &QueueSelection,
) -> DeliverCommand {
    let first = selection.candidates.iter().filter(|candidate| candidate.redelivery.is_none());
    let new = first.clone().filter(|candidate| !candidate.resumed);
    DeliverCommand {
        expected_cursor: selection.from,
        next_cursor: selection.to,
        taken: new.clone().map(|candidate| candidate.offset).collect(),
        message_groups: new.filter_map(|candidate| candidate.message_group).collect(),
        deferred: selection.deferred.clone(),
        resumed: first.filter(|candidate| candidate.resumed).map(|candidate| candidate.offset).collect(),
        discarded: selection.discarded.clone(),
        identified: selection.identified.clone(),
        again: selection.candidates.iter().filter_map(|candidate| candidate.redelivery).collect(),
        invisible_ms,
        auto_renew: request.auto_renew,
        client_id: request.client_id.clone(),
        attempt_id: request.attempt_id.clone(),
        ..empty_command(group, selection.queue)
    }
}

/// Returns a command that is rejected without effect. It serves as a fence: earlier proposals are applied
/// first.
fn empty_command(group: GroupRef, queue: QueueId) -> DeliverCommand {
    let queue = Some(queue_ref(queue));
    DeliverCommand { group_id: group.id, group_incarnation: group.incarnation, queue, ..Default::default() }
}

fn locations(queues: &[QueueSelection]) -> Vec<Location> {
    let locations = queues.iter().flat_map(|&QueueSelection { queue, ref candidates, .. }| {
        candidates.iter().map(move |c| Location { queue, offset: c.offset, physical_offset: c.unit.offset })
    });
    locations.collect()
}

/// The `deliver` commands of one selection.
struct Proposal {
    raft: RaftGroup,
    items: Vec<EncodedItem>,
    fence: Option<EncodedItem>,
    deadline: Instant,
}

impl Proposal {
    /// Proposes the commands and releases the reservations, whether or not the receive is still waiting.
    async fn run(
        self,
        guard: ReservationGuard,
        result_tx: oneshot::Sender<Result<Vec<Accepted>, BrokerError>>,
    ) {
        let Self { raft, items, fence, deadline } = self;
        let outcome = match raft.propose_each(guard.term, items, deadline).await {
            Ok(results) => accepted(&results, guard),
            Err(error) if error.certainly_not_stored() => {
                drop(guard);
                Err(error.into())
            }
            Err(error) => {
                // Losing leadership ends the poll without messages.
                let outcome = match error {
                    ProposeError::Unknown(Lost::Discarded) => Ok(Vec::new()),
                    error => Err(error.into()),
                };
                drop(result_tx.send(outcome));
                return fence_and_release(&raft, fence, guard).await;
            }
        };
        // If the receive was cancelled, its messages are redelivered after their invisible duration.
        drop(result_tx.send(outcome));
    }
}

/// Releases the reservations of an entry with unknown outcome once it has been applied, can no longer be
/// applied, or its term has ended.
async fn fence_and_release(raft: &RaftGroup, fence: Option<EncodedItem>, guard: ReservationGuard) {
    let Some(fence) = fence else { return guard.keep_until_term_ends() };
    let leadership = raft.leadership();
    // A rejected fence proves nothing: after a failed leadership transfer the leader continues in its term.
    while leadership.borrow().term == guard.term {
        tokio::time::sleep(FENCE_BACKOFF).await;
        match raft.propose(guard.term, vec![fence.clone()], Instant::now() + FENCE_TIMEOUT).await {
            // Once the chain has drained, selection resumes from the applied cursor.
            Ok(_) => return drop(guard),
            Err(ProposeError::Stopped | ProposeError::Unknown(Lost::Stopped)) => break,
            Err(_) => {}
        }
    }
    guard.keep_until_term_ends();
}

fn accepted(results: &[Bytes], guard: ReservationGuard) -> Result<Vec<Accepted>, BrokerError> {
    let results: Vec<ItemResult> =
        results.iter().map(|bytes| ItemResult::decode(bytes.clone()).unwrap_or_default()).collect();
    let delivered = |i: usize| results.get(i).and_then(|result| result.deliver.as_ref());
    let queues = guard.release_applied(|i| delivered(i).is_some_and(|deliver| deliver.moved));
    let mut accepted = Vec::new();
    for (i, selection) in queues.iter().enumerate() {
        let Some(deliver) = delivered(i) else { continue };
        let deliver_index = results[i].index;
        let accept = |offset, attempt| Accepted { queue: selection.queue, offset, attempt, deliver_index };
        accepted.extend(deliver.again.iter().map(|retry| accept(retry.position, retry.attempt)));
        accepted.extend(deliver.taken.iter().map(|offset| accept(*offset, 1)));
    }
    if accepted.is_empty() && results.iter().any(|result| result.code() == Code::InFlightLimit) {
        return Err(BrokerError::in_flight_limit());
    }
    Ok(accepted)
}
