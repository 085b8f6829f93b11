//! An actor's sends.

use mq_protocol::headers::{self, ProducerSequence};
use mq_protocol::v2;
use mq_remoting::Frame;

use super::transport::{Call, decode};
use super::{Actor, OK, Retry, Step, Stop, same};
use crate::rpc::wire::Draft;
use crate::rpc::wire::producer::physical_offsets;

/// The kind of producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::workload) enum Sender {
    Remoting,
    /// An official gRPC client, which leaves the queue to the broker.
    Official,
    /// RaftMQ's client, with the sequence number of the first message.
    Native(ProducerSequence),
}

/// The result for one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::workload) struct Receipt {
    pub offset: u64,
    /// Recall handle, or gRPC transaction id.
    pub handle: String,
    /// Only remoting reports it.
    pub physical_offset: Option<u64>,
}

impl Actor {
    /// Chooses a producer of the run's protocol for `count` messages. An official one cannot choose the queue.
    pub(in crate::workload) fn sender(&mut self, count: usize, any_queue: bool) -> Sender {
        if self.wire.uses_remoting(&mut self.random) {
            Sender::Remoting
        } else if any_queue && self.coin() {
            Sender::Official
        } else {
            Sender::Native(self.sequence(count))
        }
    }

    /// Allocates `count` sequence numbers.
    pub(in crate::workload) fn sequence(&mut self, count: usize) -> ProducerSequence {
        let (producer_id, first_sequence) = self.producer;
        self.producer.1 += count as u64;
        ProducerSequence { producer_id, epoch: 1, floor: first_sequence, first_sequence }
    }

    /// Sends messages in one request. Adjusts the attributes that this form of send does not carry.
    pub(in crate::workload) async fn send(
        &mut self,
        sender: Sender,
        queue: u32,
        drafts: &mut [Draft],
    ) -> Step<Vec<Receipt>> {
        let first = &drafts[0];
        self.note(format_args!("{sender:?} sends {} from {}, {:?}", drafts.len(), first.mid, first.timing));
        let receipts = if sender == Sender::Remoting {
            let (born_ms, short_header) = (first.born_ms, self.coin());
            drafts.iter_mut().for_each(|draft| draft.born_ms = born_ms);
            let request = Draft::to_remoting(drafts, &self.topic, queue, short_header);
            Receipt::from_remoting(&self.remoting(Retry::Unsafe, request, &[]).await?)?
        } else {
            let receipts = self.send_over_grpc(sender, queue, drafts).await?;
            drafts.iter_mut().for_each(|draft| draft.flag = 0);
            receipts
        };
        same("results of a send", receipts.len(), drafts.len())?;
        Ok(receipts)
    }

    async fn send_over_grpc(&mut self, sender: Sender, queue: u32, drafts: &[Draft]) -> Step<Vec<Receipt>> {
        let topic = self.resource(&self.topic).unwrap_or_default();
        let messages = drafts.iter().map(|draft| draft.to_grpc(topic.clone(), queue)).collect();
        let mut call = Call::new("SendMessage", Retry::Safe, &v2::SendMessageRequest { messages });
        call.headers.push((headers::BROKER_GROUP, self.broker_group()));
        if let Sender::Native(sequence) = sender {
            call.headers.push((headers::PRODUCER, sequence.to_string()));
        }
        let response: v2::SendMessageResponse = decode(self.grpc(call, &[]).await?.1.swap_remove(0))?;
        let receipt = |(entry, draft): (v2::SendResultEntry, &Draft)| match entry.status.unwrap_or_default() {
            v2::Status { code: OK, .. } => {
                same("message id of a send result", &entry.message_id, &draft.mid)?;
                let handle = entry.recall_handle + &entry.transaction_id;
                Ok(Receipt { offset: entry.offset.cast_unsigned(), handle, physical_offset: None })
            }
            v2::Status { code: 42_900 | 50_000.., message } => Err(Stop::Abandoned(message)),
            v2::Status { code, message } => {
                Err(Stop::Rejected(code, format!("{}: {code} {message}", draft.mid)))
            }
        };
        response.entries.into_iter().zip(drafts).map(receipt).collect()
    }
}

impl Receipt {
    pub(in crate::workload) fn from_remoting(response: &Frame) -> Step<Vec<Self>> {
        let handle = response.optional_text("recallHandle").unwrap_or_default();
        let offsets = (response.number("queueOffset")?..).zip(physical_offsets(response));
        Ok(offsets
            .map(|(offset, at)| Self { offset, handle: handle.to_owned(), physical_offset: Some(at) })
            .collect())
    }
}
