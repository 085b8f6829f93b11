//! Consumers that settle single messages: gRPC's simple consumer and Java's in POP mode.

use mq_model::java::pop_backoff;
use mq_model::{Checked, Delivery, Millis, QueueId, violation};
use mq_protocol::message::properties;
use mq_protocol::token::ReceiptHandle;
use mq_protocol::v2;
use mq_remoting::{Frame, request};

use super::plan::Style;
use super::produce::message_id;
use super::pull::records;
use super::wire::{self, Failure, Reply, Stub, duration, frame, resource};
use super::{Patience, Run, servers, verify_body};

/// Java's default in POP mode.
const POP_INVISIBLE: Millis = 60_000;

/// A delivery that the application has not settled.
#[derive(Clone)]
pub struct Held {
    pub delivery: Delivery,
    handle: String,
    born: Millis,
}

async fn receive_messages(mut stub: Stub, request: v2::ReceiveMessageRequest) -> Reply<Vec<v2::Message>> {
    use v2::receive_message_response::Content;
    let mut stream = stub.receive_message(wire::request(request, 0)).await?.into_inner();
    let (mut status, mut messages, mut is_complete) = (None, Vec::new(), false);
    while let Some(item) = stream.message().await? {
        match item.content {
            Some(Content::Status(value)) => status = Some(value),
            Some(Content::Message(message)) => messages.push(message),
            _ => is_complete = true,
        }
    }
    match wire::accepted(status) {
        Err(Failure::Rejected(code, _)) if code == v2::Code::MessageNotFound as i32 && is_complete => {
            Ok(Vec::new())
        }
        Err(Failure::Rejected(code, text)) if code == v2::Code::MessageNotFound as i32 => {
            Err(Failure::Unknown(text))
        }
        result => result.map(|()| messages),
    }
}

impl Run {
    /// Settles earlier deliveries, and receives from the topic's broker groups. Returns the number of new messages.
    pub(super) async fn receive_topic(
        &mut self,
        consumer: usize,
        topic: &str,
        is_eager: bool,
    ) -> Checked<usize> {
        let copies =
            self.copies.keys().filter(|(name, _)| name == topic).map(|(_, broker_group)| *broker_group);
        let (mut broker_groups, mut count) = (self.dice.shuffled(copies), 0);
        broker_groups.truncate(if is_eager || self.dice.coin() { usize::MAX } else { 1 });
        self.settle(consumer, topic, is_eager).await?;
        for broker_group in broker_groups {
            loop {
                let batch = if is_eager { 32 } else { self.dice.scale(1, 32) as u32 };
                let received = self.receive(consumer, topic, broker_group, batch).await?;
                self.settle(consumer, topic, is_eager).await?;
                count += received;
                if received == 0 || !is_eager {
                    break;
                }
            }
        }
        Ok(count)
    }

    async fn receive(
        &mut self,
        consumer: usize,
        topic: &str,
        broker_group: &'static str,
        batch: u32,
    ) -> Checked<usize> {
        let (name, style, patience) = (
            self.consumers[consumer].plan.name.clone(),
            self.consumers[consumer].plan.style,
            Patience::new(),
        );
        let invisible =
            if style == Style::Pop { POP_INVISIBLE } else { self.dice.scale(10_000, 12 * 3_600_000) };
        let (time, mut received) = loop {
            let time = servers::now();
            let reply = match style {
                Style::Pop => self.pop(consumer, topic, broker_group, batch).await?,
                _ => self.receive_grpc(consumer, topic, broker_group, (batch, invisible)).await?,
            };
            if reply
                .as_ref()
                .map_or_else(|failure| matches!(failure, Failure::Unknown(_)), |_| self.faults.is_disturbed)
            {
                self.model.subscribed(&name, topic);
                self.model().receive_lost(&name, topic, invisible);
            }
            match reply {
                Ok(received) => break (time, received),
                Err(failure) => self.back_off(&patience, &failure).await?,
            }
        };
        self.model.subscribed(&name, topic);
        for held in &mut received {
            held.delivery.id = self.dice.below(u64::MAX);
            tracing::debug!(name, delivery = ?held.delivery, invisible);
            self.expect(|model| model.received(&name, &held.delivery, time, invisible)).await?;
        }
        let count = received.len();
        self.consumers[consumer].held.extend(received);
        Ok(count)
    }

    async fn receive_grpc(
        &mut self,
        index: usize,
        topic: &str,
        broker_group: &str,
        (batch, invisible): (u32, Millis),
    ) -> Checked<Reply<Vec<Held>>> {
        let consumer = &self.consumers[index];
        let receive = v2::ReceiveMessageRequest {
            group: resource(&consumer.plan.name),
            message_queue: wire::message_queue(topic, broker_group, 0),
            filter_expression: Some(v2::FilterExpression {
                r#type: v2::FilterType::Tag as i32,
                expression: consumer.expression(topic).to_owned(),
            }),
            batch_size: batch.cast_signed(),
            invisible_duration: duration(invisible),
            long_polling_timeout: duration(10),
            // Without one, any broker group may serve the request.
            attempt_id: self.dice.coin().then(|| self.dice.below(u64::MAX).to_string()),
            ..Default::default()
        };
        let messages = match self.grpc(receive, receive_messages).await {
            Ok(messages) => messages,
            Err(failure) => return Ok(Err(failure)),
        };
        let held = |message: v2::Message| {
            let system = message.system_properties.unwrap_or_default();
            let issuer =
                ReceiptHandle::decode(system.receipt_handle()).expect("a receipt handle").broker_group;
            let broker_group =
                *self.broker_groups.iter().find(|name| **name == issuer).expect("a broker group");
            let id =
                QueueId { topic: topic.to_owned(), broker_group, number: system.queue_id.cast_unsigned() };
            let (number, attempt) =
                (verify_body(&self.model, &message.body)?, system.delivery_attempt().cast_unsigned());
            let delivery = Delivery { id: 0, place: (id, system.queue_offset() as usize), number, attempt };
            Ok(Held { delivery, handle: system.receipt_handle().to_owned(), born: 0 })
        };
        messages.into_iter().map(held).collect::<Checked<_>>().map(Ok)
    }

    async fn pop(
        &mut self,
        index: usize,
        topic: &str,
        broker_group: &'static str,
        batch: u32,
    ) -> Checked<Reply<Vec<Held>>> {
        let consumer = &self.consumers[index];
        let pop = frame(request::POP_MESSAGE)
            .with("consumerGroup", &consumer.plan.name)
            .with("topic", topic)
            .with("queueId", -1);
        let pop = pop
            .with("maxMsgNums", batch)
            .with("invisibleTime", POP_INVISIBLE)
            .with("pollTime", 10)
            .with("bornTime", servers::now());
        let pop = pop
            .with("initMode", u8::from(!consumer.plan.from_first))
            .with("exp", consumer.expression(topic))
            .with("expType", "TAG");
        let response = match self.remoting((&consumer.client_id(), broker_group), pop).await {
            Ok(response) => response,
            Err(failure) => return Ok(Err(failure)),
        };
        let held = |record: mq_protocol::message::Record<'_>| {
            let id = QueueId { topic: topic.to_owned(), broker_group, number: record.queue_id };
            let (number, attempt) =
                (verify_body(&self.model, record.body)?, record.reconsume_times.cast_unsigned() + 1);
            let handle = properties::find(record.properties, "POP_CK").unwrap_or_default().to_owned();
            let delivery = Delivery { id: 0, place: (id, record.queue_offset as usize), number, attempt };
            Ok(Held { delivery, handle, born: record.born_timestamp.cast_unsigned() })
        };
        records(&response.body).map(held).collect::<Checked<_>>().map(Ok)
    }

    /// Lets the application process what it holds. Unless it is eager, it leaves some for later.
    async fn settle(&mut self, consumer: usize, topic: &str, is_eager: bool) -> Checked {
        let is_ready =
            |held: &mut Held| held.delivery.place.0.topic == topic && (is_eager || self.dice.percent(70));
        let (ready, mut processed) =
            (Vec::from_iter(self.consumers[consumer].held.extract_if(.., is_ready)), Vec::new());
        for held in ready {
            if !self.broker_groups.contains(&held.delivery.place.0.broker_group) {
                continue;
            }
            match self.fails(consumer, held.delivery.number) {
                true => self.fail(consumer, held).await?,
                false => processed.push(held),
            }
        }
        for broker_group in self.broker_groups.clone() {
            let own = Vec::from_iter(
                processed.extract_if(.., |held| held.delivery.place.0.broker_group == broker_group),
            );
            if !own.is_empty() {
                self.acknowledge(consumer, &own).await?;
            }
        }
        Ok(())
    }

    fn pop_request(&self, code: i32, consumer: usize, Held { delivery, handle, .. }: &Held) -> Frame {
        let request = frame(code)
            .with("consumerGroup", &self.consumers[consumer].plan.name)
            .with("topic", &delivery.place.0.topic);
        request
            .with("extraInfo", handle)
            .with("queueId", delivery.place.0.number)
            .with("offset", delivery.place.1)
    }

    /// Acknowledges deliveries of one topic and broker group.
    async fn acknowledge(&mut self, consumer: usize, all: &[Held]) -> Checked {
        let (name, id) = (self.consumers[consumer].plan.name.clone(), &all[0].delivery.place.0);
        let accepted = if self.consumers[consumer].plan.style == Style::Pop {
            let acks =
                all.iter().map(|held| self.pop_request(request::ACK_MESSAGE, consumer, held)).collect();
            let replies =
                self.remoting_until((&self.consumers[consumer].client_id(), id.broker_group), acks).await?;
            Vec::from_iter(replies.iter().map(Result::is_ok))
        } else {
            let entry = |held: &Held| v2::AckMessageEntry {
                message_id: message_id(held.delivery.number),
                receipt_handle: held.handle.clone(),
                lite_topic: None,
            };
            let ack = v2::AckMessageRequest {
                group: resource(&name),
                topic: resource(&id.topic),
                entries: all.iter().map(entry).collect(),
            };
            let rpc = async |mut stub: Stub, ack| {
                let response = stub.ack_message(wire::request(ack, 0)).await?.into_inner();
                wire::accepted(response.status)?;
                let outcome = |entry: v2::AckMessageResultEntry| match wire::accepted(entry.status) {
                    Err(Failure::Rejected(..)) => Ok(false),
                    result => result.map(|()| true),
                };
                response.entries.into_iter().map(outcome).collect()
            };
            self.grpc_until(ack, rpc).await?.unwrap_or_else(|_| vec![false; all.len()])
        };
        // The ack of a dead letter succeeds too.
        if all.iter().any(|held| {
            self.model
                .lease(&name, &held.delivery)
                .is_some_and(|lease| lease.earliest < servers::now() + 1_000)
        }) {
            self.observe().await?;
        }
        // Once a retried batch has settled a message, its older handles succeed too.
        for (held, is_accepted) in all.iter().zip(accepted).rev() {
            tracing::debug!(name, delivery = ?held.delivery, is_accepted, "ack");
            self.expect(|model| model.acknowledged(&name, &held.delivery, is_accepted)).await?;
        }
        Ok(())
    }

    /// Reacts to a failure of the application.
    async fn fail(&mut self, consumer: usize, held: Held) -> Checked {
        let (name, delivery) = (self.consumers[consumer].plan.name.clone(), &held.delivery);
        let (group, topic, time) = (resource(&name), resource(&delivery.place.0.topic), servers::now());
        let (receipt_handle, message_id) = (held.handle.clone(), message_id(delivery.number));
        let (by, reply) = if self.consumers[consumer].plan.style == Style::Pop {
            let by = pop_backoff(delivery.attempt, time.saturating_sub(held.born));
            let by = by.ok_or_else(|| {
                violation!(Balance, "{name} drops {delivery:?}, which never becomes a dead letter")
            })?;
            let change = self
                .pop_request(request::CHANGE_MESSAGE_INVISIBLETIME, consumer, &held)
                .with("invisibleTime", by);
            (
                by,
                self.remoting((&self.consumers[consumer].client_id(), delivery.place.0.broker_group), change)
                    .await
                    .map(drop),
            )
        } else if self.dice.percent(70) {
            return Ok(());
        } else if self.dice.percent(70) {
            let by = self.dice.scale(1, 3_600_000) - 1;
            let change = v2::ChangeInvisibleDurationRequest {
                group,
                topic,
                receipt_handle,
                message_id,
                invisible_duration: duration(by),
                ..Default::default()
            };
            let rpc = async |mut stub: Stub, change| {
                wire::accepted(
                    stub.change_invisible_duration(wire::request(change, 0)).await?.into_inner().status,
                )
            };
            (by, self.grpc(change, rpc).await)
        } else {
            let forward = v2::ForwardMessageToDeadLetterQueueRequest {
                group,
                topic,
                receipt_handle,
                message_id,
                ..Default::default()
            };
            let rpc = async |mut stub: Stub, forward| {
                wire::accepted(
                    stub.forward_message_to_dead_letter_queue(wire::request(forward, 0))
                        .await?
                        .into_inner()
                        .status,
                )
            };
            self.model.forwarding(&name, delivery);
            let is_accepted = self.grpc_until(forward, rpc).await?.is_ok();
            tracing::debug!(name, ?delivery, is_accepted, "dead letter");
            return self.expect(|model| model.forwarded(&name, delivery, is_accepted)).await;
        };
        tracing::debug!(name, ?delivery, by, ?reply, "postponed");
        let is_accepted = match reply {
            Ok(()) => Some(true),
            Err(Failure::Rejected(..)) if !self.faults.is_disturbed => Some(false),
            Err(_) => None,
        };
        self.expect(|model| model.postponed(&name, delivery, (time, by), is_accepted)).await
    }
}
