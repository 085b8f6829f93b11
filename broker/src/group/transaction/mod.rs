//! Commits and rolls back transactions, and sends transaction checks to producers. Runs on the leader, which
//! records every decision in the log.

mod backoff;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use mq_node::health::Task;
use mq_protocol::cluster::end_transaction_command::Resolution;
use mq_protocol::cluster::{CheckTransactionCommand, EndTransactionCommand, ItemRef, item_result::Code};
use mq_protocol::command;
use mq_protocol::message::pointer::Source;
use mq_protocol::message::properties::{self, name};
use mq_protocol::token::TransactionId;
use mq_store::Term;
use mq_store::item::EncodedItem;
use tokio_util::sync::CancellationToken;

use self::backoff::CheckBackoff;
use crate::group::consume::read;
use crate::group::delay::{sleep, time_until};
use crate::group::events::Event;
use crate::group::{
    BrokerGroup, COMMIT_TIMEOUT, TopicCheck, blocking, decode_result, encode_command, internal,
    wait_until_leader,
};
use crate::model::{BrokerError, CheckTransactionRequest, Error, is_from_remoting, resource};
use crate::state::Topic;
use crate::state::pointers::Outcome;
use crate::state::schedule::{Due, Entry};
use crate::state::transactions::HalfMessage;
use crate::state::types::ItemId;

const SCAN_BATCH: usize = 64;
/// Base delay after a failed scan. Doubles up to 64-fold, because each retry may send its checks again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Delay when the producers' command queues are full.
const BUSY_DELAY: Duration = Duration::from_millis(20);
/// Longest sleep while checks are postponed for lack of a producer.
const POSTPONED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A producer's decision on a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Make the message visible.
    Commit,
    /// Discard the message.
    Rollback,
}

/// A half message as a remoting producer names it: by its short public index and its public offset.
#[derive(Clone, Copy)]
pub(crate) struct HalfRef<'a> {
    pub message: ItemRef,
    pub physical_offset: u64,
    pub producer_group: &'a str,
    pub authorize: TopicCheck<'a>,
}

impl BrokerGroup {
    /// Ends a transaction if all parts of `named` match it. Does nothing if it has already ended.
    pub(crate) async fn end_remoting_transaction(
        &self,
        named: HalfRef<'_>,
        end: End,
        term: Term,
        deadline: Instant,
    ) -> Result<(), Error> {
        let real = self.open()?.view.epochs().item(named.message.index, named.physical_offset);
        let ((index, named_offset), item) = (real.ok_or_else(lost_transaction)?, named.message.item);
        let Some(half) = self.half(ItemId { index, item }).await? else {
            return Ok(());
        };
        let (view, offset) = (&self.open()?.view, half.target.unit.offset);
        let records = view.shared().records.clone();
        let stored = read::read(&records, vec![offset]).await?.pop().flatten();
        let Some((stored, topic)) = stored.zip(view.topic_by_id(half.target.queue.topic_id)) else {
            return Ok(());
        };
        (named.authorize)(&topic)?;
        if offset != named_offset
            || properties::find(&stored.properties()?, name::PRODUCER_GROUP) != Some(named.producer_group)
        {
            return Ok(already_ended("its offset or producer group does not match the half message")?);
        }
        Ok(self.end_transaction(&topic, ItemRef { index, item }, end, term, deadline).await?)
    }

    /// Ends a transaction. The first decision wins: repeating it succeeds, and the opposite one is rejected.
    pub async fn end_transaction(
        &self,
        topic: &Topic,
        message: ItemRef,
        end: End,
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let id = ItemId { index: message.index, item: message.item };
        let half = self.half(id).await?.filter(|half| half.target.queue.topic_id == topic.id);
        let resolution = match end {
            End::Commit => {
                if let Some(half) = half {
                    let item = pointer(&half, id)?;
                    let proposed = self.raft.propose(term, vec![item], deadline).await?;
                    let result = decode_result(proposed.results.first())?;
                    if result.code() == Code::Ok {
                        let age_ms = result.lease_time.saturating_sub(half.stored_at);
                        self.events.record(Event::Committed { topic: topic.id, age_ms });
                    }
                    // If another decision won the race, the query below returns it.
                    if result.code() != Code::SourceGone {
                        return BrokerError::from_result(&result, &topic.name).map_or(Ok(()), Err);
                    }
                }
                Resolution::Ask
            }
            End::Rollback => Resolution::Rollback,
        };
        let command = EndTransactionCommand {
            message: Some(message),
            topic_id: topic.id,
            incarnation: topic.incarnation,
            resolution: resolution as i32,
        };
        let item = encode_command(command::END_TRANSACTION, &command);
        let outcome = match self.propose_one(item, &topic.name, term, deadline).await {
            Err(BrokerError::SourceGone) => return already_ended("it is unknown or ended too long ago"),
            result => result?.outcome,
        };
        let requested = match end {
            End::Commit => Outcome::Committed,
            End::Rollback => Outcome::RolledBack,
        };
        match u8::try_from(outcome).ok().and_then(|outcome| Outcome::try_from(outcome).ok()) {
            Some(Outcome::RolledBack) if end == End::Rollback && half.is_some() => {
                self.events.record(Event::RolledBack { topic: topic.id });
                Ok(())
            }
            Some(outcome) if outcome == requested => Ok(()),
            Some(Outcome::Committed) => already_ended("it is already committed"),
            Some(Outcome::RolledBack) => already_ended("it is already rolled back"),
            Some(Outcome::Expired) => already_ended("it expired without a decision"),
            _ => already_ended("it is unknown"),
        }
    }

    async fn half(&self, id: ItemId) -> Result<Option<HalfMessage>, BrokerError> {
        let halves = Arc::clone(&self.open()?.view.shared().halves);
        let entry = blocking(move || halves.get(id)).await?;
        entry.map(|entry| decode_half(&entry)).transpose()
    }
}

pub(crate) fn lost_transaction() -> BrokerError {
    BrokerError::TransactionOver { how: "it was lost in a restore or forced recovery" }
}

fn already_ended(how: &'static str) -> Result<(), BrokerError> {
    Err(BrokerError::TransactionOver { how })
}

fn decode_half(entry: &Entry) -> Result<HalfMessage, BrokerError> {
    HalfMessage::decode(&entry.value).ok_or_else(|| internal("corrupt half message in the state"))
}

/// Encodes the pointer that commits a half message.
fn pointer(half: &HalfMessage, id: ItemId) -> Result<EncodedItem, BrokerError> {
    let body = half.target.pointer(Source::Transaction, &id.encode()).encode();
    let body = body.map_err(|error| internal(format!("failed to encode commit pointer: {error}")))?;
    Ok(EncodedItem::new(command::POINTER, 0, command::VERSION, &[&body]))
}

enum CheckOutcome {
    /// The item expires or rolls back the transaction.
    End(EncodedItem),
    /// A check was sent, and the item records it.
    Sent { item: EncodedItem, topic_id: u32 },
    /// The producer group of a remoting transaction is not connected, and the item reschedules the check.
    Unsent(EncodedItem),
    /// The transaction ended after the scan found it.
    AlreadyEnded,
    /// The check is postponed until the topic has a producer.
    NoProducer { topic_id: u32 },
}

/// Delivers transaction checks to producers.
pub trait CheckSender: Send + Sync {
    /// Sends the check to a producer on any broker, preferring the sender that it names. Returns false if there is none.
    fn send_check<'a>(
        &'a self,
        group: &'a BrokerGroup,
        check: CheckTransactionRequest,
    ) -> BoxFuture<'a, bool>;
}

/// Sends the transaction checks of one broker group.
pub(crate) struct TransactionChecker {
    pub group: Arc<BrokerGroup>,
    pub sender: Arc<dyn CheckSender>,
}

impl TransactionChecker {
    pub(crate) async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.lead()).await;
    }

    async fn lead(&self) {
        let mut leadership = self.group.leadership();
        let (mut backoff, mut failures, mut last_term) = (CheckBackoff::default(), 0, None);
        while let Some(term) = wait_until_leader(&mut leadership).await {
            if last_term.replace(term) != Some(term) {
                backoff = CheckBackoff::default();
            }
            let Ok(notifier) = self.group.open().map(|open| Arc::clone(&open.view.shared().halves.notifier))
            else {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            let result = self.check_due(term, &mut backoff).await;
            failures = if result.is_ok() { 0 } else { 6.min(failures + 1) };
            self.group.record_task(Task::essential("check transactions"), term, &result);
            let wait = result.unwrap_or(Some(RETRY_DELAY * (1 << failures)));
            tokio::select! {
                () = sleep(wait) => {}
                // A new half message must not cut the retry delay short.
                () = notifier.notified(), if failures == 0 => {}
                _ = leadership.changed() => {}
            }
        }
    }

    /// Checks all due half messages. Returns the time until the next scan, or `None` if nothing is scheduled.
    /// Messages without a producer stay due, write nothing to the log and are rescanned after the backoff.
    async fn check_due(
        &self,
        term: Term,
        backoff: &mut CheckBackoff,
    ) -> Result<Option<Duration>, BrokerError> {
        loop {
            let now = self.group.raft.lease_now();
            let Due { entries, next } = self.due(now, backoff).await?;
            if entries.is_empty() {
                let retry = backoff.until().map(|until| until.saturating_duration_since(Instant::now()));
                let retry = retry.map(|retry| retry.min(POSTPONED_POLL_INTERVAL));
                return Ok(next.map(|next| time_until(next, now)).into_iter().chain(retry).min());
            }
            let checks = join_all(entries.iter().map(|entry| self.check(entry, now))).await;
            let (mut items, mut sent, mut unsent) = (Vec::new(), BTreeSet::new(), Vec::new());
            for (entry, check) in entries.iter().zip(checks) {
                match check? {
                    CheckOutcome::End(item) | CheckOutcome::Unsent(item) => items.push(item),
                    CheckOutcome::Sent { item, topic_id } => {
                        items.push(item);
                        sent.insert(topic_id);
                    }
                    CheckOutcome::NoProducer { topic_id } => unsent.push((topic_id, (entry.time, entry.id))),
                    CheckOutcome::AlreadyEnded => {}
                }
            }
            if !items.is_empty() {
                self.group.raft.propose_each(term, items, Instant::now() + COMMIT_TIMEOUT).await?;
            }
            let until = Instant::now()
                + Duration::from_millis(self.group.settings().limits.transaction_check_interval_ms);
            for (topic_id, position) in unsent.extract_if(.., |(topic_id, _)| !sent.contains(topic_id)) {
                backoff.add(topic_id, position, until);
            }
            if !unsent.is_empty() {
                // These topics have producers, but their command queues are full.
                tokio::time::sleep(BUSY_DELAY).await;
            }
        }
    }

    /// Returns the next batch of due half messages. An error resets `backoff`, forcing a full scan.
    async fn due(&self, now: u64, backoff: &mut CheckBackoff) -> Result<Due, BrokerError> {
        let halves = Arc::clone(&self.group.open()?.view.shared().halves);
        let (mut state, age_ms_max) =
            (std::mem::take(backoff), self.group.settings().limits.transaction_age_ms_max);
        let scan = blocking(move || {
            if let Some(time) = state.begin_scan(Instant::now(), now) {
                halves.rewind(time);
            }
            let due = halves.due_matching(now, SCAN_BATCH, |entry| {
                let half = HalfMessage::decode(&entry.value);
                half.is_none_or(|half| state.should_check(&half, (entry.time, entry.id), now, age_ms_max))
            })?;
            Ok((due, state))
        });
        let (due, state) = scan.await?;
        *backoff = state;
        Ok(due)
    }

    /// Sends a check for a due half message, or ends it if it has expired or its topic was deleted.
    async fn check(&self, entry: &Entry, now: u64) -> Result<CheckOutcome, BrokerError> {
        let half = decode_half(entry)?;
        let message = Some(ItemRef { index: entry.id.index, item: entry.id.item });
        let queue = half.target.queue;
        let (topic_id, incarnation) = (queue.topic_id, queue.incarnation);
        let end = |resolution| {
            let command = EndTransactionCommand { message, topic_id, incarnation, resolution };
            Ok(CheckOutcome::End(encode_command(command::END_TRANSACTION, &command)))
        };
        let view = &self.group.open()?.view;
        let topic = view.topic_by_id(topic_id).filter(|topic| topic.incarnation == incarnation);
        let Some(topic) = topic else { return end(Resolution::Rollback as i32) };
        let age_ms = now.saturating_sub(half.stored_at);
        let settings = self.group.settings();
        if half.checks >= settings.limits.transaction_checks_max
            || age_ms >= settings.limits.transaction_age_ms_max
        {
            let (topic, checks) = (&topic.name, half.checks);
            tracing::warn!(topic, checks, age_ms, "transaction expired without a decision");
            return end(Resolution::GiveUp as i32);
        }
        // The transaction may have ended since the scan.
        if self.group.half(entry.id).await? != Some(half) {
            return Ok(CheckOutcome::AlreadyEnded);
        }
        let Some(check) = self.check_request(&topic, &half, entry.id).await? else {
            return Ok(CheckOutcome::NoProducer { topic_id });
        };
        let is_remoting = is_from_remoting(&check.half_message);
        let asked = self.sender.send_check(&self.group, check).await;
        let command = CheckTransactionCommand {
            message,
            checks: half.checks,
            pause_ms: settings.limits.transaction_check_interval_ms,
            asked,
        };
        let item = encode_command(command::CHECK_TRANSACTION, &command);
        Ok(match asked {
            true => CheckOutcome::Sent { item, topic_id },
            // Postponing the whole topic would starve its other producer groups.
            false if is_remoting => CheckOutcome::Unsent(item),
            false => CheckOutcome::NoProducer { topic_id },
        })
    }

    /// Builds the check, or returns `None` if the record was purged.
    async fn check_request(
        &self,
        topic: &Topic,
        half: &HalfMessage,
        id: ItemId,
    ) -> Result<Option<CheckTransactionRequest>, BrokerError> {
        let records = self.group.open()?.view.shared().records.clone();
        let stored = read::read(&records, vec![half.target.unit.offset]).await?.pop().flatten();
        let Some(stored) = stored else { return Ok(None) };
        let (broker_group, index) = (self.group.name.clone(), records.epochs.public_index(id.index));
        let properties = stored.properties()?;
        Ok(Some(CheckTransactionRequest {
            topic: resource(&topic.namespace, &topic.name),
            transaction_id: TransactionId { broker_group, index, item: id.item }.encode(),
            half_message: stored.delivery(half.target.queue.queue, 0, half.checks + 1),
            client_id: properties::find(&properties, name::PRODUCER_GROUP).map(str::to_owned),
        }))
    }
}
