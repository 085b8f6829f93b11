//! Ends of transactions, and the checks that ask producers for them. All of it on the leader; what it decides is in the log.

mod backoff;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use mq_protocol::cluster::end_transaction_command::Resolution;
use mq_protocol::cluster::{CheckTransactionCommand, EndTransactionCommand, ItemRef, item_result::Code};
use mq_protocol::command;
use mq_protocol::message::place::Source;
use mq_protocol::token::TransactionId;
use mq_store::item::EncodedItem;
use mq_store::{StoreError, Term};
use tokio_util::sync::CancellationToken;

use self::backoff::Silence;
use crate::group::consume::read;
use crate::group::{BrokerGroup, decode_result, encode_command};
use crate::model::{BrokerError, CheckTransactionRequest, resource};
use crate::state::Topic;
use crate::state::pointers::Outcome;
use crate::state::schedule::{Due, Entry};
use crate::state::transactions::HalfMessage;
use crate::state::types::ItemId;

/// Half messages that one look takes.
const CHECKS: usize = 64;
/// Longest wait for the commit of one frame.
const COMMIT_MAX: Duration = Duration::from_secs(5);
/// After a look that failed; doubles up to 64 times that while they fail, because producers may have been asked in vain.
const PAUSE: Duration = Duration::from_millis(200);
/// Pause for producers that have as many commands as they take.
const BUSY: Duration = Duration::from_millis(20);
/// Longest wait for the next look while half messages wait for a producer to ask.
const SILENCE: Duration = Duration::from_secs(1);
/// The time is looked at so often at least while something waits for it.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// How a producer ends a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The message is shown.
    Commit,
    /// It is never shown.
    Rollback,
}

impl BrokerGroup {
    /// Ends a transaction of the topic: the first end counts, the same one repeated is OK, another one is refused.
    pub async fn end_transaction(
        &self,
        topic: &Topic,
        message: ItemRef,
        end: End,
        term: Term,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let at = ItemId { index: message.index, item: message.item };
        let resolution = match end {
            End::Commit => {
                if let Some(half) = self.half(at).await?.filter(|half| half.target.queue.topic_id == topic.id)
                {
                    let item = pointer(&half, at)?;
                    let proposed = self.raft.propose(term, vec![item], deadline).await?;
                    let result = decode_result(proposed.results.first())?;
                    // Another end may have come first: the log says which.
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
        let result = self.propose_one(item, &topic.name, term, deadline).await;
        let outcome = match result {
            Err(BrokerError::SourceGone) => return Err(over("it is not known, or was ended too long ago")),
            result => result?.outcome,
        };
        let wanted = match end {
            End::Commit => Outcome::Committed,
            End::Rollback => Outcome::RolledBack,
        };
        match u8::try_from(outcome).ok().and_then(|outcome| Outcome::try_from(outcome).ok()) {
            Some(outcome) if outcome == wanted => Ok(()),
            Some(Outcome::Committed) => Err(over("it was committed before")),
            Some(Outcome::RolledBack) => Err(over("it was rolled back before")),
            Some(Outcome::Expired) => Err(over("it was given up, after all checks")),
            _ => Err(over("it is not known")),
        }
    }

    async fn half(&self, at: ItemId) -> Result<Option<HalfMessage>, BrokerError> {
        let halves = Arc::clone(&self.open()?.view.shared().halves);
        let entry = blocking(move || halves.get(at)).await?;
        entry.map(|entry| half_of(&entry)).transpose()
    }
}

fn over(how: &'static str) -> BrokerError {
    BrokerError::TransactionOver { how }
}

fn half_of(entry: &Entry) -> Result<HalfMessage, BrokerError> {
    let damaged = || BrokerError::Internal { detail: "a half message of another shape".to_owned() };
    HalfMessage::decode(&entry.value).ok_or_else(damaged)
}

async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, BrokerError> {
    let reading = tokio::task::spawn_blocking(read).await;
    Ok(reading??)
}

/// The pointer that commits.
fn pointer(half: &HalfMessage, at: ItemId) -> Result<EncodedItem, BrokerError> {
    let key = at.encode();
    let body = half.target.pointer(Source::Transaction, &key).encode();
    let body = body.map_err(|error| BrokerError::Internal { detail: format!("a half message: {error}") })?;
    Ok(EncodedItem::new(command::PLACE, 0, command::VERSION, &[&body]))
}

/// What is to be done with a half message whose time has come.
enum Check {
    /// It is given up, or rolled back.
    End(EncodedItem),
    /// Its producer was asked; the item counts it.
    Asked { item: EncodedItem, topic_id: u32 },
    /// It has ended meanwhile.
    Over,
    /// Its next check waits for a producer of the topic.
    NobodyToAsk { topic_id: u32 },
}

/// Delivers transaction checks to producers.
pub trait CheckSender: Send + Sync {
    /// Sends the check to a producer of its topic on any broker. Returns false if there is none.
    fn send_check<'a>(
        &'a self,
        group: &'a BrokerGroup,
        check: CheckTransactionRequest,
    ) -> BoxFuture<'a, bool>;
}

/// Asks the producers of one group's half messages.
pub struct Checks {
    /// The broker group.
    pub group: Arc<BrokerGroup>,
    /// Delivers the checks.
    pub sender: Arc<dyn CheckSender>,
    /// Pause between two checks of a transaction.
    pub interval_ms: u64,
    /// Checks, after which it is given up.
    pub checks_max: u32,
    /// Age at which it is given up, however few producers there were to ask.
    pub age_ms_max: u64,
}

impl Checks {
    /// Checks until stopped.
    pub async fn run(self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.lead() => {}
        }
    }

    async fn lead(&self) {
        let mut leadership = self.group.leadership();
        let (mut silence, mut failures, mut term) = (Silence::default(), 0, None);
        loop {
            let Ok(now) = leadership.wait_for(|now| now.me && now.ready).await.map(|now| now.clone()) else {
                return;
            };
            if term.replace(now.term) != Some(now.term) {
                silence = Silence::default();
            }
            let Ok(bell) = self.group.open().map(|open| Arc::clone(&open.view.shared().halves.notifier))
            else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            let pause = match self.look(now.term, &mut silence).await {
                Ok(pause) => {
                    failures = 0;
                    pause
                }
                Err(error) => {
                    tracing::debug!(group = self.group.name, %error, "half messages were not checked; tried again");
                    failures = 6.min(failures + 1);
                    Some(PAUSE * (1 << failures))
                }
            };
            // A look that failed may have asked in vain: not with every message.
            let new = async {
                match failures == 0 {
                    true => bell.notified().await,
                    false => std::future::pending().await,
                }
            };
            tokio::select! {
                () = super::delay::sleep(pause) => {}
                () = new => {}
                _ = leadership.changed() => {}
            }
        }
    }

    /// Checks what is due; gives the time until the next look, `None` = when something comes. What nobody is there to ask
    /// for stays due and costs nothing in the log: it is looked at again when the silence of its topic is over.
    async fn look(&self, term: Term, silence: &mut Silence) -> Result<Option<Duration>, BrokerError> {
        loop {
            let now = self.group.raft.lease_now();
            let Due { entries, next } = self.due(now, silence).await?;
            if entries.is_empty() {
                let left = |next: u64| Duration::from_millis(next.saturating_sub(now));
                let next = next.map(|next| left(next).clamp(Duration::from_millis(1), LOOK_AGAIN));
                let again = silence.until().map(|until| until.saturating_duration_since(Instant::now()));
                return Ok([next, again.map(|again| again.min(SILENCE))].into_iter().flatten().min());
            }
            let checks = join_all(entries.iter().map(|entry| self.check(entry, now))).await;
            let (mut items, mut asked, mut waiting) =
                (Vec::with_capacity(checks.len()), BTreeSet::new(), BTreeSet::new());
            for check in checks {
                match check? {
                    Check::End(item) => items.push(item),
                    Check::Asked { item, topic_id } => {
                        items.push(item);
                        asked.insert(topic_id);
                    }
                    Check::NobodyToAsk { topic_id } => drop(waiting.insert(topic_id)),
                    Check::Over => {}
                }
            }
            if !items.is_empty() {
                self.group.raft.propose(term, items, Instant::now() + COMMIT_MAX).await?;
            }
            let until = Instant::now() + Duration::from_millis(self.interval_ms);
            waiting.difference(&asked).for_each(|topic_id| silence.add(*topic_id, until));
            if !waiting.is_disjoint(&asked) {
                // Their producers have as many commands as they take at the moment.
                tokio::time::sleep(BUSY).await;
            }
        }
    }

    /// Half messages whose time has come. An error leaves nothing known: then the next look sees all of them.
    async fn due(&self, now: u64, silence: &mut Silence) -> Result<Due, BrokerError> {
        let halves = Arc::clone(&self.group.open()?.view.shared().halves);
        let (mut known, times) = (std::mem::take(silence), (now, self.age_ms_max));
        let looking = blocking(move || {
            if let Some(time) = known.begin(Instant::now(), now) {
                halves.rewind(time);
            }
            let due = halves.due_matching(now, CHECKS, |entry| {
                HalfMessage::decode(&entry.value).is_none_or(|half| known.wants(&half, entry.time, times))
            })?;
            Ok((due, known))
        });
        let (due, known) = looking.await?;
        *silence = known;
        Ok(due)
    }

    /// What is to be done with one half message whose time has come; asks its producer.
    async fn check(&self, entry: &Entry, now: u64) -> Result<Check, BrokerError> {
        let half = half_of(entry)?;
        let message = Some(ItemRef { index: entry.id.index, item: entry.id.item });
        let queue = half.target.queue;
        let end = |resolution| {
            let command = EndTransactionCommand {
                message,
                topic_id: queue.topic_id,
                incarnation: queue.incarnation,
                resolution,
            };
            Ok(Check::End(encode_command(command::END_TRANSACTION, &command)))
        };
        let view = &self.group.open()?.view;
        let topic = view.topic_by_id(queue.topic_id).filter(|topic| topic.incarnation == queue.incarnation);
        let Some(topic) = topic else { return end(Resolution::Rollback as i32) };
        let age_ms = now.saturating_sub(half.stored_at);
        if half.checks >= self.checks_max || age_ms >= self.age_ms_max {
            let (topic, checks) = (&topic.name, half.checks);
            tracing::warn!(topic, checks, age_ms, "a transaction is given up: nobody knows its outcome");
            return end(Resolution::GiveUp as i32);
        }
        // It may have ended since the look: then nobody is asked.
        if self.group.half(entry.id).await? != Some(half) {
            return Ok(Check::Over);
        }
        if !self.ask(&topic, &half, entry.id).await? {
            return Ok(Check::NobodyToAsk { topic_id: topic.id });
        }
        let (checks, pause_ms) = (half.checks, self.interval_ms);
        let command = CheckTransactionCommand { message, checks, pause_ms, asked: true };
        let item = encode_command(command::CHECK_TRANSACTION, &command);
        Ok(Check::Asked { item, topic_id: topic.id })
    }

    /// Sends a check to a producer of the topic, at this node, another member or any broker of the cluster; false when there
    /// is none.
    async fn ask(&self, topic: &Topic, half: &HalfMessage, at: ItemId) -> Result<bool, BrokerError> {
        let records = self.group.open()?.view.shared().records.clone();
        let stored = read::read(&records, vec![half.target.unit.offset]).await?.pop().flatten();
        let Some(stored) = stored else { return Ok(false) };
        let check = CheckTransactionRequest {
            topic: resource(&topic.namespace, &topic.name),
            transaction_id: TransactionId {
                broker_group: self.group.name.clone(),
                index: at.index,
                item: at.item,
            }
            .encode(),
            half_message: stored.delivery(half.target.queue.queue, 0, half.checks + 1),
        };
        Ok(self.sender.send_check(&self.group, check).await)
    }
}
