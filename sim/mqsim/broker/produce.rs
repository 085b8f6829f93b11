//! The producers' operations: sends of all types, recalls, and the ends of transactions.

use std::time::Duration;

use mq_model::java::level_delay;
use mq_model::{Cause, Checked, Message, Millis, Promise, require, violation};
use mq_protocol::message::id::offset_of_message_id;
use mq_protocol::token::{RecallHandle, TransactionId};
use mq_protocol::{MessageType, v2};
use mq_remoting::{Frame, request};

use super::faults::DAY;
use super::plan::{Large, TopicPlan};
use super::wire::{self, Failure, Reply, Stub, frame, resource};
use super::{Outcome, Patience, Run, note, servers};

pub const TAG: &str = "wanted";
const CLIENT: &str = "producer";
/// The requests and the bytes that a producer has in flight.
const WINDOW: (u64, u64) = (64, 128 << 10);
/// The simulated network has no such limit, and the disks are small.
const BYTES_PER_MS: u64 = 8 << 10;
/// The default settings allow 15 checks, the first after 6 s and the others every 30 s.
const CHECK_INTERVAL: Millis = 30_000;
const EXPIRY_MIN: Millis = 14 * CHECK_INTERVAL;

#[derive(Clone, Default)]
pub struct Producer {
    pub last_number: u64,
    /// The delayed and half messages that it can still recall or end.
    pub pending: Vec<Pending>,
    floods: u32,
}

#[derive(Clone, Debug)]
pub struct Pending {
    number: u64,
    pub topic: &'static TopicPlan,
    handle: Handle,
    /// From then on, the message may have been delivered or have expired.
    pub valid_until: Millis,
}

impl Pending {
    fn broker_group(&self) -> String {
        match &self.handle {
            Handle::Recall(name, _) | Handle::Half(name, ..) => (*name).to_owned(),
            Handle::Grpc(id) if self.topic.kind == MessageType::Transaction => {
                TransactionId::decode(id).expect("a transaction id").broker_group
            }
            Handle::Grpc(handle) => RecallHandle::decode(handle).expect("a recall handle").broker_group,
        }
    }
}

#[derive(Clone, Debug)]
enum Handle {
    /// A recall handle or a transaction id.
    Grpc(String),
    Recall(&'static str, String),
    Half(&'static str, u64, u64),
}

/// What the messages of one operation share.
struct Batch {
    topic: &'static TopicPlan,
    /// The broker group and queue of a remoting send.
    queue: Option<(&'static str, u32)>,
    bytes: u64,
    deliver_at: Millis,
    level: Option<u32>,
}

struct Draft {
    number: u64,
    message: Message,
    unknown_attempts: u32,
    receipt: Option<(u64, Option<Handle>)>,
}

pub fn body(number: u64, bytes: u64) -> Vec<u8> {
    let mut body = format!("{number} ").into_bytes();
    body.resize(body.len().max(bytes as usize), number as u8);
    body
}

pub fn message_id(number: u64) -> String {
    format!("{number:032X}")
}

fn tag(message: &Message) -> &'static str {
    if message.matches { TAG } else { "other" }
}

impl Batch {
    fn remoting(&self, Draft { number, message, .. }: &Draft, queue: u32) -> Frame {
        let is_half = self.topic.kind == MessageType::Transaction;
        let timing = match self.level {
            _ if is_half => "TRAN_MSG\u{1}true\u{2}".to_owned(),
            _ if self.topic.kind != MessageType::Delay => String::new(),
            Some(level) => format!("DELAY\u{1}{level}\u{2}"),
            None => format!("TIMER_DELIVER_MS\u{1}{}\u{2}", self.deliver_at),
        };
        let properties = format!(
            "TAGS\u{1}{}\u{2}KEYS\u{1}{number}\u{2}UNIQ_KEY\u{1}{}\u{2}{timing}",
            tag(message),
            message_id(*number)
        );
        let header =
            frame(request::SEND_MESSAGE_V2).with("a", CLIENT).with("b", self.topic.name).with("e", queue);
        let header = header
            .with("f", if is_half { 4 } else { 0 })
            .with("g", servers::now())
            .with("h", 0)
            .with("i", properties);
        header.with_body(body(*number, message.bytes))
    }

    fn receipt(&self, broker_group: &'static str, response: &Frame) -> (u64, Option<Handle>) {
        let offset = response.number("queueOffset").unwrap_or(0);
        let handle = match self.topic.kind {
            MessageType::Transaction => response
                .optional_text("msgId")
                .and_then(offset_of_message_id)
                .map(|physical| Handle::Half(broker_group, offset, physical)),
            _ => response
                .optional_text("recallHandle")
                .map(|handle| Handle::Recall(broker_group, handle.to_owned())),
        };
        (offset, handle)
    }

    fn grpc(&self, Draft { number, message, .. }: &Draft) -> v2::SendMessageRequest {
        let due = prost_types::Timestamp {
            seconds: (self.deliver_at / 1_000).cast_signed(),
            nanos: (self.deliver_at % 1_000) as i32 * 1_000_000,
        };
        let system = v2::SystemProperties {
            tag: Some(tag(message).to_owned()),
            keys: vec![number.to_string()],
            message_id: message_id(*number),
            message_type: self.topic.kind as i32,
            message_group: message.key.map(|key| format!("key-{key}")),
            delivery_timestamp: (self.topic.kind == MessageType::Delay).then_some(due),
            queue_id: (number % 2) as i32,
            ..Default::default()
        };
        let (topic, body) = (resource(self.topic.name), body(*number, message.bytes).into());
        v2::SendMessageRequest {
            messages: vec![v2::Message {
                topic,
                system_properties: Some(system),
                body,
                ..Default::default()
            }],
        }
    }

    /// Returns the promise for a message whose first attempt was at `time`.
    fn promise(&self, draft: &Draft, time: Millis, is_deduplicated: bool) -> Promise {
        let (cause, earliest) = match self.topic.kind {
            MessageType::Delay => (
                Cause::Delay,
                self.level.map_or(self.deliver_at.max(time), |level| time + level_delay(level)),
            ),
            MessageType::Transaction => (Cause::Transaction, Millis::MAX),
            _ => (Cause::Send, time),
        };
        let receipt = draft.receipt.as_ref();
        Promise {
            due: receipt.filter(|_| earliest != Millis::MAX).map(|_| earliest + (servers::now() - time)),
            repeats: if is_deduplicated { 0 } else { draft.unknown_attempts - u32::from(receipt.is_none()) },
            broker_group: self.queue.map(|(broker_group, _)| broker_group),
            offset: receipt.filter(|_| cause == Cause::Send).map(|(offset, _)| *offset),
            ..Promise::optional(self.topic.name, cause, earliest)
        }
    }
}

async fn send_message(mut stub: Stub, request: v2::SendMessageRequest) -> Reply<(u64, Option<Handle>)> {
    let response = stub.send_message(wire::request(request, 0)).await?.into_inner();
    wire::accepted(response.status)?;
    let entry = response.entries.into_iter().next().unwrap_or_default();
    wire::accepted(entry.status)?;
    let handle = entry.transaction_id + &entry.recall_handle;
    Ok((entry.offset.cast_unsigned(), (!handle.is_empty()).then_some(Handle::Grpc(handle))))
}

impl Run {
    pub(super) async fn send(&mut self) -> Outcome {
        let topic = self.dice.choose(&self.plan.topics).expect("a topic");
        self.send_many(
            topic,
            self.dice.scale(1, 12),
            self.dice.scale(16, self.plan.frame_limit.min(32 << 10) / 2),
        )
        .await
    }

    /// Sends as much as the seed's large size says, at most twice.
    pub(super) async fn flood(&mut self) -> Outcome {
        let (topic, body_max) =
            (self.dice.choose(&self.plan.topics).expect("a topic"), self.plan.frame_limit.min(32 << 10) / 2);
        let (count, bytes) = match self.plan.large {
            _ if self.producer.floods == 2 => return Ok(None),
            Large::Segments(count) => (count * self.plan.segment_size / body_max, body_max),
            Large::Burst(count) => (count, 16),
            Large::Nothing => (self.dice.scale(10, 100), body_max),
            _ => (self.dice.scale(10, 800), body_max),
        };
        self.producer.floods += 1;
        // These take several requests per message, one after the other.
        let is_slow = matches!(topic.kind, MessageType::Fifo | MessageType::Transaction);
        self.send_many(topic, if is_slow { count.min(1_500) } else { count }, bytes).await
    }

    pub(super) async fn send_many(&mut self, topic: &'static TopicPlan, count: u64, bytes: u64) -> Outcome {
        let describe =
            |sent| if sent < count { format!("the disk is full after {sent}") } else { String::new() };
        Ok(self.send_until_full(topic, count, bytes).await?.map(describe))
    }

    /// Returns how many messages were sent before the disk was full, or `None` if the topic is not writable.
    pub(super) async fn send_until_full(
        &mut self,
        topic: &'static TopicPlan,
        count: u64,
        bytes: u64,
    ) -> Checked<Option<u64>> {
        let copies = self.copies.iter().filter(|((name, _), info)| name == topic.name && info.is_writable());
        let Some(((_, broker_group), info)) = self.dice.choose(copies) else { return Ok(None) };
        let queues = if info.write_queues == 0 { info.queues } else { info.write_queues };
        let is_remoting = topic.kind != MessageType::Fifo && self.dice.percent(60);
        let queue = is_remoting.then(|| (*broker_group, self.dice.below(queues.into()) as u32));
        let (delay, level) = (
            self.dice.scale(1_000, 39 * DAY),
            (is_remoting && self.dice.coin()).then(|| 1 + self.dice.below(18) as u32),
        );
        let batch = Batch { topic, queue, bytes, deliver_at: servers::now() + delay, level };
        let timing = (topic.kind == MessageType::Delay)
            .then(|| format!(" after {} ms", level.map_or(delay, level_delay)));
        let path = queue.map_or("gRPC".to_owned(), |queue| format!("{queue:?}"));
        note(&format!(
            "{count} messages of {bytes} bytes, numbered from {}, to {} by {path}{}",
            self.producer.last_number + 1,
            topic.name,
            timing.unwrap_or_default()
        ));
        let window = if topic.kind == MessageType::Fifo { 1 } else { (WINDOW.1 / bytes).min(WINDOW.0) };
        for first in (0..count).step_by(window as usize) {
            if !self.send_window(&batch, window.min(count - first)).await? {
                return Ok(Some(first));
            }
            if window > 1 || first % 16 == 15 {
                self.observe().await?;
            }
            tokio::time::sleep(Duration::from_millis(window * bytes / BYTES_PER_MS)).await;
        }
        Ok(Some(count))
    }

    /// Sends messages at the same time, and retries them as the official clients do. Returns false if the disk is full.
    async fn send_window(&mut self, batch: &Batch, count: u64) -> Checked<bool> {
        let (kind, time, patience) = (batch.topic.kind, servers::now(), Patience::new());
        let mut drafts = Vec::from_iter((1..=count).map(|at| {
            let key = (kind == MessageType::Fifo).then(|| self.dice.below(8) as u32);
            let message = Message { bytes: batch.bytes, matches: self.dice.percent(70), key };
            Draft { number: self.producer.last_number + at, message, unknown_attempts: 0, receipt: None }
        }));
        self.producer.last_number += count;
        // The duplicate of a delayed or half message would have a handle of its own.
        let is_open = |draft: &&mut Draft| {
            draft.receipt.is_none()
                && (draft.unknown_attempts == 0 || matches!(kind, MessageType::Normal | MessageType::Fifo))
        };
        let mut has_space = true;
        while has_space && drafts.iter_mut().any(|draft| is_open(&draft)) {
            let (open, mut failure) = (Vec::from_iter(drafts.iter_mut().filter(is_open)), None);
            let replies = self.attempt(batch, &open).await;
            for (draft, reply) in open.into_iter().zip(replies) {
                draft.unknown_attempts += u32::from(matches!(reply, Err(Failure::Unknown(_))));
                match reply {
                    Ok(receipt) => draft.receipt = Some(receipt),
                    Err(Failure::Busy(text))
                        if text.contains("disk") && self.retention.may_refuse(&self.cluster) =>
                    {
                        has_space = false
                    }
                    Err(other) => failure = Some(other),
                }
            }
            if let Some(failure) = failure {
                self.back_off(&patience, &failure).await?;
            }
        }
        let has_one_owner = kind == MessageType::Fifo
            || self.copies.keys().filter(|(name, _)| name == batch.topic.name).count() == 1;
        for draft in drafts.into_iter().filter(|draft| draft.receipt.is_some() || draft.unknown_attempts > 0)
        {
            let (number, promise) =
                (draft.number, batch.promise(&draft, time, batch.queue.is_none() && has_one_owner));
            let valid_until = if kind == MessageType::Delay { promise.earliest } else { time + EXPIRY_MIN };
            let handle = draft.receipt.and_then(|(_, handle)| handle);
            self.producer.pending.extend(handle.map(|handle| Pending {
                number,
                topic: batch.topic,
                handle,
                valid_until,
            }));
            self.model().sent(number, draft.message, promise);
        }
        Ok(has_space)
    }

    async fn attempt(&mut self, batch: &Batch, drafts: &[&mut Draft]) -> Vec<Reply<(u64, Option<Handle>)>> {
        let Some((broker_group, queue)) = batch.queue else {
            return self.grpc_all(drafts.iter().map(|draft| batch.grpc(draft)).collect(), send_message).await;
        };
        let replies = self
            .remoting_all(
                (CLIENT, broker_group),
                drafts.iter().map(|draft| batch.remoting(draft, queue)).collect(),
            )
            .await;
        replies.into_iter().map(|reply| Ok(batch.receipt(broker_group, &reply?))).collect()
    }

    /// Takes up to `count` random pending messages of a type.
    fn take_pending(&mut self, kind: MessageType, count: usize) -> Vec<Pending> {
        let (mut left, mut taken) = (count, Vec::new());
        for pending in self.dice.shuffled(std::mem::take(&mut self.producer.pending)) {
            // A retired broker group has no leader to respond.
            if pending.topic.kind == kind
                && left > 0
                && self.broker_groups.contains(&&*pending.broker_group())
            {
                left -= 1;
                taken.push(pending);
            } else {
                self.producer.pending.push(pending);
            }
        }
        taken
    }

    pub(super) async fn recall(&mut self) -> Outcome {
        let taken = self.take_pending(MessageType::Delay, self.dice.scale(1, 50) as usize);
        for Pending { number, topic, handle, valid_until } in taken.clone() {
            let reply = match handle {
                Handle::Recall(broker_group, handle) => {
                    let recall =
                        frame(request::RECALL_MESSAGE).with("topic", topic.name).with("recallHandle", handle);
                    self.remoting((CLIENT, broker_group), recall).await.map(drop)
                }
                Handle::Grpc(recall_handle) => {
                    let rpc = async |mut stub: Stub, recall| {
                        wire::accepted(
                            stub.recall_message(wire::request(recall, 0)).await?.into_inner().status,
                        )
                    };
                    self.grpc(v2::RecallMessageRequest { topic: resource(topic.name), recall_handle }, rpc)
                        .await
                }
                Handle::Half(..) => continue,
            };
            match reply {
                Ok(()) => self.model().withdrawn(number)?,
                Err(Failure::Unknown(_)) => self.model().doubted(number),
                Err(Failure::Rejected(_, text)) => {
                    require!(
                        Balance,
                        valid_until < servers::now() + 1_000,
                        "the recall of message {number} was rejected: {text}"
                    );
                }
                Err(_) => {}
            }
        }
        Ok((!taken.is_empty()).then(|| format!("{} messages", taken.len())))
    }

    pub(super) async fn end_transactions(&mut self) -> Outcome {
        self.end_some(self.dice.pick([1, 5, usize::MAX])).await
    }

    pub(super) async fn end_some(&mut self, count: usize) -> Outcome {
        let taken = self.take_pending(MessageType::Transaction, count);
        for pending in &taken {
            self.end(pending).await?;
        }
        Ok((!taken.is_empty()).then(|| format!("{} transactions", taken.len())))
    }

    /// Ends a transaction, and sometimes contradicts that.
    async fn end(&mut self, pending: &Pending) -> Checked {
        let (number, commits, time) = (pending.number, self.dice.percent(75), servers::now());
        let reply = self.resolve(pending, commits).await?;
        let may_have_expired = pending.valid_until < servers::now();
        match reply {
            // Remoting reports success for any outcome.
            Ok(()) if commits => {
                let is_certain = !may_have_expired || matches!(pending.handle, Handle::Grpc(_));
                self.model().transaction_committed(number, time, is_certain);
            }
            Ok(()) => self.model().withdrawn(number)?,
            Err(failure) => {
                require!(Balance, may_have_expired, "the end of {pending:?} was rejected: {failure:?}");
                self.model().withdrawn(number)?;
            }
        }
        if self.dice.percent(10) && !may_have_expired {
            self.resolve(pending, !commits).await?.ok();
        }
        Ok(())
    }

    async fn resolve(
        &mut self,
        Pending { number, topic, handle, .. }: &Pending,
        commits: bool,
    ) -> Checked<Reply<()>> {
        match handle {
            Handle::Half(broker_group, table, physical) => {
                let end =
                    frame(request::END_TRANSACTION).with("topic", topic.name).with("producerGroup", CLIENT);
                let end = end
                    .with("tranStateTableOffset", table)
                    .with("commitLogOffset", physical)
                    .with("commitOrRollback", if commits { 8 } else { 12 });
                // An unknown transaction gets the code of an unknown outcome.
                let patience = Patience::new();
                loop {
                    match self.remoting((CLIENT, broker_group), end.clone()).await {
                        Err(Failure::Unknown(text)) if text.contains("transaction") => {
                            return Ok(Err(Failure::Rejected(1, text)));
                        }
                        reply @ (Ok(_) | Err(Failure::Rejected(..))) => return Ok(reply.map(drop)),
                        Err(failure) => self.back_off(&patience, &failure).await?,
                    }
                }
            }
            Handle::Grpc(id) | Handle::Recall(_, id) => {
                let resolution = if commits {
                    v2::TransactionResolution::Commit
                } else {
                    v2::TransactionResolution::Rollback
                };
                let end = v2::EndTransactionRequest {
                    topic: resource(topic.name),
                    message_id: message_id(*number),
                    transaction_id: id.clone(),
                    resolution: resolution as i32,
                    ..Default::default()
                };
                self.grpc_until(end, async |mut stub, end| {
                    wire::accepted(stub.end_transaction(wire::request(end, 0)).await?.into_inner().status)
                })
                .await
            }
        }
    }

    /// Starts another producer, which must be asked about the open transactions of one broker group, and ends them.
    pub(super) async fn answer_checks(&mut self) -> Outcome {
        let broker_group = *self.dice.choose(&self.broker_groups).expect("a broker group");
        let soon = servers::now() + 4 * CHECK_INTERVAL;
        let is_open = |pending: &mut Pending| {
            matches!(pending.handle, Handle::Half(name, ..) if name == broker_group)
                && soon < pending.valid_until
        };
        let open = Vec::from_iter(self.producer.pending.extract_if(.., is_open));
        if open.is_empty() {
            return Ok(None);
        }
        self.wire.disconnect(CLIENT);
        self.faults.is_suspended = true;
        let (link, mut unasked) = (
            (CLIENT, broker_group),
            std::collections::BTreeSet::from_iter(open.iter().map(|pending| message_id(pending.number))),
        );
        let heartbeat =
            serde_json::json!({ "clientID": CLIENT, "producerDataSet": [{ "groupName": CLIENT }] });
        self.call(link, frame(request::HEART_BEAT).with_json(&heartbeat)).await?;
        self.skip_to(servers::now() + CHECK_INTERVAL).await?;
        let client = self.wire.link(link).expect("it is connected");
        client.timeout = super::PATIENCE;
        while let Some(first) = unasked.first() {
            let check = client.server_request(request::CHECK_TRANSACTION_STATE).await;
            let check = check.map_err(|error| {
                violation!(
                    Progress,
                    "{} transactions such as {first} are not checked: {error}",
                    unasked.len()
                )
            })?;
            unasked.remove(check.optional_text("msgId").unwrap_or_default());
        }
        self.faults.is_suspended = false;
        for pending in &open {
            self.end(pending).await?;
        }
        Ok(Some(format!("{} transactions in {broker_group}", open.len())))
    }
}
