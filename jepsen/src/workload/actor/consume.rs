//! An actor's receives, pulls and commits.

use std::time::{Duration, Instant};

use mq_protocol::cluster::{QueueMember, QueuePosition, SyncQueuesRequest, SyncQueuesResponse};
use mq_protocol::{headers, v2};
use mq_remoting::{Frame, request, response};
use rand::Rng;
use serde_json::json;

use super::transport::{Call, decode, malformed};
use super::{Actor, Retry, Step, Stop, require, same};
use crate::rpc::duration;
use crate::rpc::wire::{Draft, Seen};

/// An invisible duration that does not end during a test.
pub(in crate::workload) const HOLD: Duration = Duration::from_secs(3_600);

/// A receive that overruns its poll by this much may have met an election or a timeout.
const SLOW: Duration = Duration::from_millis(250);

/// A subscription, and the messages that it must select.
#[derive(Debug, Clone, Copy)]
pub(in crate::workload) struct Filter {
    pub expression: &'static str,
    pub sql: bool,
    pub selects: fn(&Draft) -> bool,
}

fn amount(draft: &Draft) -> Option<u32> {
    draft.properties.get("amount")?.parse().ok()
}

fn has_tag(draft: &Draft, tags: &[&str]) -> bool {
    draft.tag.as_deref().is_some_and(|tag| tags.contains(&tag))
}

/// The first selects everything.
pub(in crate::workload) const FILTERS: [Filter; 8] = [
    Filter { expression: "*", sql: false, selects: |_| true },
    Filter { expression: "Aa", sql: false, selects: |draft| has_tag(draft, &["Aa"]) },
    Filter { expression: "BB || paid", sql: false, selects: |draft| has_tag(draft, &["BB", "paid"]) },
    Filter {
        expression: "已付||none ||Aa", sql: false, selects: |draft| has_tag(draft, &["已付", "Aa"])
    },
    Filter {
        expression: "amount BETWEEN 2 AND 6",
        sql: true,
        selects: |draft| matches!(amount(draft), Some(2..=6)),
    },
    Filter {
        expression: "NOT (amount >= 5)",
        sql: true,
        selects: |draft| matches!(amount(draft), Some(..5)),
    },
    Filter {
        expression: "amount IS NULL OR TAGS IN ('Aa', 'paid')",
        sql: true,
        selects: |draft| amount(draft).is_none() || has_tag(draft, &["Aa", "paid"]),
    },
    Filter {
        expression: "note STARTSWITH 'é' AND amount <> 3",
        sql: true,
        selects: |draft| {
            draft.properties.contains_key("note") && amount(draft).is_some_and(|amount| amount != 3)
        },
    },
];

impl Default for Filter {
    fn default() -> Self {
        FILTERS[0]
    }
}

impl Filter {
    fn to_grpc(self) -> Option<v2::FilterExpression> {
        let kind = if self.sql { v2::FilterType::Sql } else { v2::FilterType::Tag };
        Some(v2::FilterExpression { r#type: kind.into(), expression: self.expression.into() })
    }

    pub(in crate::workload) fn kind(self) -> &'static str {
        if self.sql { "SQL92" } else { "TAG" }
    }
}

#[derive(Debug, Clone)]
pub(in crate::workload) struct Receive {
    pub batch: usize,
    pub filter: Filter,
    /// `None` for a push consumer, whose deliveries are renewed.
    pub invisible: Option<Duration>,
    pub queue: Option<u32>,
    pub poll: Duration,
    pub attempt_id: Option<String>,
}

impl Default for Receive {
    fn default() -> Self {
        let poll = Duration::from_millis(100);
        Self {
            batch: 32,
            filter: Filter::default(),
            invisible: Some(HOLD),
            queue: None,
            poll,
            attempt_id: None,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(in crate::workload) struct Pull {
    pub remoting: bool,
    pub queue: u32,
    pub offset: u64,
    pub batch: usize,
    pub filter: Filter,
    pub poll: Duration,
    /// This and the following apply to remoting. With a version, the subscription of the heartbeat applies.
    pub version: Option<u64>,
    pub lite: bool,
    pub max_bytes: Option<u64>,
    pub commit: Option<u64>,
}

#[derive(Debug, Default)]
pub(in crate::workload) struct Pulled {
    pub messages: Vec<Seen>,
    pub next: u64,
    /// Whether the offset was out of range or reset.
    pub moved: bool,
}

/// What a remoting consumer announces in its heartbeat.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::workload) struct Member {
    pub filter: Filter,
    pub version: u64,
    pub pulls: bool,
    pub broadcasts: bool,
}

impl Actor {
    pub(in crate::workload) fn queue(&self, id: Option<u32>) -> Option<v2::MessageQueue> {
        Some(v2::MessageQueue {
            topic: self.resource(&self.topic),
            id: id.map_or(-1, u32::cast_signed),
            broker: Some(v2::Broker { name: self.broker_group(), ..Default::default() }),
            ..Default::default()
        })
    }

    /// Starts a remoting request about a queue.
    pub(in crate::workload) fn request(&self, code: i32, queue: u32) -> Frame {
        Frame::request(code)
            .with("consumerGroup", &self.group)
            .with("topic", &self.topic)
            .with("queueId", queue)
    }

    pub(in crate::workload) async fn receive(&mut self, receive: &Receive) -> Step<Vec<Seen>> {
        let request = v2::ReceiveMessageRequest {
            group: self.resource(&self.group),
            message_queue: self.queue(receive.queue),
            filter_expression: receive.filter.to_grpc(),
            batch_size: receive.batch as i32,
            invisible_duration: receive.invisible.map(duration),
            auto_renew: receive.invisible.is_none(),
            long_polling_timeout: Some(duration(receive.poll)),
            attempt_id: receive.attempt_id.clone(),
        };
        let (mut call, mut messages) = (Call::new("ReceiveMessage", Retry::Unsafe, &request), Vec::new());
        call.poll = receive.poll;
        let language = self.pick(&["JAVA", "GO", "PYTHON", "RUST"]);
        call.headers.push((headers::LANGUAGE, language.into()));
        let (began, changes) = (Instant::now(), self.context.cluster.timeline.changes());
        for bytes in self.grpc(call, &[]).await?.1 {
            if let Some(v2::receive_message_response::Content::Message(message)) =
                decode::<v2::ReceiveMessageResponse>(bytes)?.content
            {
                let is_gzip = message
                    .system_properties
                    .as_ref()
                    .is_some_and(|system| system.body_encoding() == v2::Encoding::Gzip);
                require!(
                    !is_gzip || language != "RUST",
                    "corrupt",
                    "the official Rust client got a compressed body"
                );
                messages.push(Seen::from_grpc(message));
            }
        }
        self.may_have_lost_deliveries |= !self.count_poll(receive.poll, began, changes, &messages);
        let limit = self.context.setting("limits.receive_batch_max").unwrap_or(256) as usize;
        self.check_batch(&messages, receive.batch.min(limit), receive.filter)?;
        Ok(messages)
    }

    /// Returns whether a poll was punctual and met no fault. If so, an empty one counts against the poll budget.
    fn count_poll(&mut self, poll: Duration, began: Instant, changes: u64, messages: &[Seen]) -> bool {
        let (timeline, took) = (&self.context.cluster.timeline, began.elapsed());
        let is_punctual = took < poll + SLOW && (took >= poll * 9 / 10 || !messages.is_empty());
        let is_regular = is_punctual && timeline.is_calm() && timeline.changes() == changes;
        let spent = if is_regular { took } else { Duration::ZERO };
        self.poll_budget =
            self.poll_budget.filter(|_| messages.is_empty()).map(|left| left.saturating_sub(spent));
        is_regular
    }

    fn check_batch(&self, messages: &[Seen], limit: usize, filter: Filter) -> Step {
        let listed =
            Vec::from_iter(messages.iter().map(|seen| (seen.mid(), seen.queue, seen.offset, seen.attempt)));
        self.note(format_args!("{} got {listed:?} with `{}`", self.group, filter.expression));
        require!(
            messages.len() <= limit,
            "over-limit",
            "a response has {} messages; the limit is {limit}",
            messages.len()
        );
        for seen in messages {
            same("topic of a delivery", &seen.topic, &self.topic)?;
            require!(
                (filter.selects)(&seen.content),
                "filter",
                "`{}` selected {}",
                filter.expression,
                seen.mid()
            );
        }
        Ok(())
    }

    /// Acknowledges deliveries, given as message id and handle, in one request. Returns the code of each.
    pub(in crate::workload) async fn ack(&mut self, deliveries: &[(String, String)]) -> Step<Vec<i32>> {
        let entry = |(message_id, receipt_handle)| v2::AckMessageEntry {
            message_id,
            receipt_handle,
            lite_topic: None,
        };
        let entries = deliveries.iter().cloned().map(entry).collect();
        let request = v2::AckMessageRequest {
            group: self.resource(&self.group),
            topic: self.resource(&self.topic),
            entries,
        };
        let (code, mut messages) =
            self.grpc(Call::new("AckMessage", Retry::Safe, &request), &[40_013]).await?;
        let entries = decode::<v2::AckMessageResponse>(messages.swap_remove(0))?.entries;
        let codes =
            Vec::from_iter(entries.iter().map(|entry| entry.status.as_ref().map_or(0, |status| status.code)));
        self.note(format_args!(
            "ack of {:?}: {codes:?}",
            Vec::from_iter(deliveries.iter().map(|(mid, _)| mid))
        ));
        let echoed =
            Vec::from_iter(entries.into_iter().map(|entry| (entry.message_id, entry.receipt_handle)));
        same("entries of an ack response", &echoed[..], deliveries)?;
        same("success of a whole ack", code == super::OK, codes.iter().all(|code| *code == super::OK))?;
        match codes.iter().find(|code| matches!(code, 42_900 | 50_000..)) {
            Some(code) => Err(Stop::Abandoned(format!("a part of an ack failed with {code}"))),
            None => Ok(codes),
        }
    }

    /// Returns the new receipt handle.
    pub(in crate::workload) async fn change_invisible(
        &mut self,
        mid: &str,
        handle: &str,
        invisible: Duration,
    ) -> Step<String> {
        let request = v2::ChangeInvisibleDurationRequest {
            group: self.resource(&self.group),
            topic: self.resource(&self.topic),
            receipt_handle: handle.to_owned(),
            invisible_duration: Some(duration(invisible)),
            message_id: mid.to_owned(),
            ..Default::default()
        };
        self.note(format_args!("{request:?}"));
        // With a key, a repetition returns the same handle for as long as the delivery lasts.
        let (key, mut handles) =
            ((invisible == HOLD && self.coin()).then(|| self.random.random_range(1..=u64::MAX)), Vec::new());
        for _ in 0..=usize::from(key.is_some()) {
            let mut call = Call::new(
                "ChangeInvisibleDuration",
                if key.is_some() { Retry::Safe } else { Retry::Unsafe },
                &request,
            );
            call.headers.extend(key.map(|key| (headers::CALL_KEY, key.to_string())));
            let (began, may_repeat) = (Instant::now(), self.context.cluster.timeline.expects_faults());
            let response: v2::ChangeInvisibleDurationResponse = match self.grpc(call, &[]).await {
                // A broker repeats a forwarded change, whose first attempt may have ended the delivery.
                Err(Stop::Rejected(40_013, reason)) if may_repeat && began.elapsed() >= invisible => {
                    return Err(Stop::Abandoned(reason));
                }
                result => decode(result?.1.swap_remove(0))?,
            };
            handles.push(response.receipt_handle);
        }
        same("handle of a repeated change", handles.last(), handles.first())?;
        Ok(handles.swap_remove(0))
    }

    /// Joins the consumer group over remoting, now and on every later connection to this broker group.
    pub(in crate::workload) async fn join(&mut self, member: Member) -> Step {
        let Member { filter, version, .. } = member;
        let consumer = json!({
            "groupName": self.group,
            "consumeType": if member.pulls { "CONSUME_ACTIVELY" } else { "CONSUME_PASSIVELY" },
            "messageModel": if member.broadcasts { "BROADCASTING" } else { "CLUSTERING" },
            "consumeFromWhere": self.pick(&["CONSUME_FROM_FIRST_OFFSET", "CONSUME_FROM_LAST_OFFSET"]),
            "subscriptionDataSet": [
                { "topic": self.topic, "subString": filter.expression, "expressionType": filter.kind(), "subVersion": version },
                { "topic": self.retry_topic(), "subString": "*", "subVersion": version },
            ],
        });
        let heartbeat = Frame::request(request::HEART_BEAT)
            .with_json(&json!({ "clientID": self.id, "consumerDataSet": [consumer] }));
        self.link().greeting = None;
        self.remoting(Retry::Unsafe, heartbeat.clone(), &[]).await?;
        self.link().greeting = Some(heartbeat);
        Ok(())
    }

    pub(in crate::workload) fn retry_topic(&self) -> String {
        format!("%RETRY%{}", self.group)
    }

    pub(in crate::workload) async fn pull(&mut self, pull: Pull) -> Step<Pulled> {
        let (began, changes) = (Instant::now(), self.context.cluster.timeline.changes());
        let pulled = if pull.remoting {
            self.pull_over_remoting(pull).await
        } else {
            self.pull_over_grpc(pull).await
        }?;
        self.count_poll(pull.poll, began, changes, &pulled.messages);
        if pulled.moved {
            self.unless_rewound()?;
        }
        self.check_batch(
            &pulled.messages,
            if pull.remoting { pull.batch.min(32) } else { pull.batch },
            pull.filter,
        )?;
        let mut least = if pulled.moved { 0 } else { pull.offset };
        for seen in &pulled.messages {
            same("queue of a pulled message", seen.queue, pull.queue)?;
            require!(
                seen.offset >= least,
                "order",
                "a pull returned offset {} after it was at {least}",
                seen.offset
            );
            least = seen.offset + 1;
        }
        require!(
            pulled.next >= least,
            "order",
            "a pull continues at {} after it was at {least}",
            pulled.next
        );
        Ok(pulled)
    }

    /// A member that has just reconnected is removed from its group if its node does not respond to the leader.
    /// Only a fault that keeps the connection open prevents another greeting.
    fn may_have_been_removed(&mut self) -> bool {
        let timeline = &self.context.cluster.timeline;
        self.reconnected_at.is_some_and(|changes| timeline.had_silent_fault_since(changes))
            && self.link().greeting.is_some()
    }

    async fn pull_over_remoting(&mut self, pull: Pull) -> Step<Pulled> {
        let flags = [pull.commit.is_some(), !pull.poll.is_zero(), pull.version.is_none(), false, pull.lite];
        let code = if pull.lite && self.coin() { request::LITE_PULL_MESSAGE } else { request::PULL_MESSAGE };
        let request = (self.request(code, pull.queue))
            .with("queueOffset", pull.offset)
            .with("maxMsgNums", pull.batch)
            .with("maxMsgBytes", pull.max_bytes.unwrap_or(i32::MAX as u64))
            .with("sysFlag", flags.into_iter().rfold(0, |flags, flag| 2 * flags + u32::from(flag)))
            // Without its flag, the offset must have no effect.
            .with("commitOffset", pull.commit.unwrap_or(pull.offset))
            .with("suspendTimeoutMillis", pull.poll.as_millis())
            .with("subscription", if pull.version.is_none() { pull.filter.expression } else { "" })
            .with("subVersion", pull.version.filter(|_| self.dialect.language != "GO").unwrap_or(0))
            .with("expressionType", pull.filter.kind());
        let empty = [response::PULL_NOT_FOUND, response::PULL_RETRY_IMMEDIATELY, response::PULL_OFFSET_MOVED];
        let response = match self.remoting(Retry::Safe, request, &empty).await {
            Err(Stop::Rejected(response::SUBSCRIPTION_NOT_EXIST, text)) if self.may_have_been_removed() => {
                return Err(Stop::Abandoned(text));
            }
            response => response?,
        };
        let mut messages = Seen::from_remoting(&response.body, self.dialect).map_err(malformed)?;
        same("whether a pull found messages", response.code == response::SUCCESS, !messages.is_empty())?;
        let range = response.number("minOffset")?..response.number("maxOffset")?;
        // Retention can raise the start during a pull.
        let range = if self.context.retention().is_some() { 0..range.end } else { range };
        require!(
            messages.iter().all(|seen| range.contains(&seen.offset)),
            "wrong-result",
            "a pull has messages outside {range:?}"
        );
        // A client checks tags itself, in case the broker does not have its subscription yet.
        messages
            .retain(|seen| pull.version.is_none() || pull.filter.sql || (pull.filter.selects)(&seen.content));
        let moved = response.code == response::PULL_OFFSET_MOVED;
        Ok(Pulled { messages, next: response.number("nextBeginOffset")?, moved })
    }

    async fn pull_over_grpc(&mut self, pull: Pull) -> Step<Pulled> {
        use v2::pull_message_response::Content;
        let request = v2::PullMessageRequest {
            group: self.resource(&self.group),
            message_queue: self.queue(Some(pull.queue)),
            offset: pull.offset.cast_signed(),
            batch_size: pull.batch as i32,
            filter_expression: pull.filter.to_grpc(),
            long_polling_timeout: Some(duration(pull.poll)),
        };
        let (mut call, illegal) =
            (Call::new("PullMessage", Retry::Safe, &request), v2::Code::IllegalOffset as i32);
        call.poll = pull.poll;
        let (code, messages) = self.grpc(call, &[illegal]).await?;
        let mut pulled = Pulled { messages: Vec::new(), next: pull.offset, moved: code == illegal };
        for bytes in messages {
            match decode::<v2::PullMessageResponse>(bytes)?.content {
                Some(Content::Message(message)) => pulled.messages.push(Seen::from_grpc(message)),
                Some(Content::NextOffset(next)) => pulled.next = next.cast_unsigned(),
                _ => {}
            }
        }
        self.note(format_args!(
            "pull of queue {} at {} continues at {}",
            pull.queue, pull.offset, pulled.next
        ));
        Ok(pulled)
    }

    /// Commits an offset and waits for the response.
    pub(in crate::workload) async fn commit(&mut self, remoting: bool, queue: u32, offset: u64) -> Step {
        let result = if remoting {
            let request = self.request(request::UPDATE_CONSUMER_OFFSET, queue).with("commitOffset", offset);
            self.remoting(Retry::Unsafe, request, &[]).await.map(drop)
        } else {
            let (group, message_queue) = (self.resource(&self.group), self.queue(Some(queue)));
            let request = v2::UpdateOffsetRequest { group, message_queue, offset: offset.cast_signed() };
            self.rpc("UpdateOffset", Retry::Unsafe, request).await
        };
        self.unless_rewound().and(result)
    }

    /// Commits and changes locks as the Rust pull consumer does.
    pub(in crate::workload) async fn sync_queues(
        &mut self,
        commit: Option<QueuePosition>,
        member: Option<QueueMember>,
    ) -> Step<SyncQueuesResponse> {
        let ((broker_group, namespace, topic), consumer_group) =
            (self.names(&self.topic), self.group.clone());
        let retry = if member.is_some() { Retry::Unsafe } else { Retry::Safe };
        let (commits, subscribe) = (commit.into_iter().collect(), commit.is_none());
        let request =
            SyncQueuesRequest { broker_group, namespace, consumer_group, topic, commits, member, subscribe };
        let response = self.rpc("QueueSharing/SyncQueues", retry, request).await;
        self.unless_rewound().and(response)
    }

    /// Returns the group's stored offset.
    pub(in crate::workload) async fn committed(&mut self, remoting: bool, queue: u32) -> Step<Option<u64>> {
        if remoting {
            let request =
                self.request(request::QUERY_CONSUMER_OFFSET, queue).with("setZeroIfNotFound", false);
            return Ok(self
                .remoting(Retry::Safe, request, &[response::QUERY_NOT_FOUND])
                .await?
                .optional("offset")?);
        }
        let request = v2::GetOffsetRequest {
            group: self.resource(&self.group),
            message_queue: self.queue(Some(queue)),
        };
        match self.rpc::<v2::GetOffsetResponse>("GetOffset", Retry::Safe, request).await {
            Err(Stop::Rejected(40_404, _)) => Ok(None),
            response => Ok(Some(response?.offset.cast_unsigned())),
        }
    }

    /// Returns where a remoting consumer starts, given that it would itself choose the end of the queue.
    pub(in crate::workload) async fn start_offset(&mut self, queue: u32) -> Step<u64> {
        let request = self.request(request::QUERY_CONSUMER_OFFSET, queue);
        match self.remoting(Retry::Safe, request, &[response::QUERY_NOT_FOUND]).await?.optional("offset")? {
            Some(offset) => Ok(offset),
            None => self.search(queue, v2::QueryOffsetPolicy::End, 0).await,
        }
    }

    /// Asks over either protocol for a queue's first offset, its end, or the first offset stored from `time_ms` on.
    pub(in crate::workload) async fn search(
        &mut self,
        queue: u32,
        policy: v2::QueryOffsetPolicy,
        time_ms: u64,
    ) -> Step<u64> {
        if self.namespace.is_empty() && self.coin() {
            let request = match policy {
                v2::QueryOffsetPolicy::Beginning => self.request(request::GET_MIN_OFFSET, queue),
                v2::QueryOffsetPolicy::End => self.request(request::GET_MAX_OFFSET, queue),
                v2::QueryOffsetPolicy::Timestamp => {
                    self.request(request::SEARCH_OFFSET_BY_TIMESTAMP, queue).with("timestamp", time_ms)
                }
            };
            return Ok(self.remoting(Retry::Safe, request, &[]).await?.number("offset")?);
        }
        let request = v2::QueryOffsetRequest {
            message_queue: self.queue(Some(queue)),
            query_offset_policy: policy.into(),
            timestamp: Some(crate::rpc::wire::timestamp(time_ms)),
        };
        Ok(self
            .rpc::<v2::QueryOffsetResponse>("QueryOffset", Retry::Safe, request)
            .await?
            .offset
            .cast_unsigned())
    }

    /// Asks for a retry at a delay level. Level 0 leaves it to the broker, and -1 asks for a dead letter.
    pub(in crate::workload) async fn send_back(&mut self, seen: &Seen, level: i32, retries_max: i32) -> Step {
        let request = Frame::request(request::CONSUMER_SEND_MSG_BACK)
            .with("group", &self.group)
            .with("offset", seen.physical_offset.unwrap_or_default())
            .with("delayLevel", level)
            .with("originTopic", seen.origin.as_ref().unwrap_or(&seen.topic))
            .with("maxReconsumeTimes", retries_max);
        self.remoting(Retry::Unsafe, request, &[]).await.map(drop)
    }
}
