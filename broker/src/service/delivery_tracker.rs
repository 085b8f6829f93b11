//! Which answers reached their push consumers. The node that talks with the client sees an answer written to its end; if
//! the connection still stands half a second later, the client has it, and the leader is told so: only then it renews
//! these deliveries, as every leader after it does. What a node did not see through comes again after its first invisible
//! time.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use mq_protocol::cluster::ConfirmDeliveriesRequest;
use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::token::ReceiptHandle;
use mq_protocol::v2;
use mq_protocol::v2::receive_message_response::Content;
use parking_lot::Mutex;

use super::context::Link;
use super::receive::ReceiveStream;
use super::{MessagingApi, Target};
use crate::api::admin::HANDLES_MAX;
use crate::model::BrokerError;
use crate::model::Error;

/// How often it is looked what there is to confirm.
const EVERY: Duration = Duration::from_millis(100);
/// So long a connection must stand after an answer; what is settled by then needs no confirmation.
const STANDS_FOR: Duration = Duration::from_millis(500);
/// Longest wait for one confirmation.
const CONFIRM_WITHIN: Duration = Duration::from_secs(2);
/// Answers that wait to be confirmed. Of more, the oldest are left to their first invisible time.
const WAITING_MAX: usize = 100_000;

/// An answer that was written to its end.
#[derive(Debug)]
struct Written {
    at: Instant,
    link: Link,
    handles: Vec<String>,
}

/// Answers that were written and not confirmed yet, oldest first.
#[derive(Debug)]
pub struct HandedOver {
    waiting: Mutex<VecDeque<Written>>,
    stands_for: Duration,
    /// Then the first invisible time has ended.
    give_up_after: Duration,
}

impl HandedOver {
    /// None yet; `renewed_invisible_ms` is the first invisible time of what the server renews.
    pub fn new(renewed_invisible_ms: u64) -> Self {
        let give_up_after = Duration::from_millis(renewed_invisible_ms);
        Self { waiting: Mutex::default(), stands_for: STANDS_FOR.min(give_up_after / 4), give_up_after }
    }

    /// The same stream; notes it when it was taken to its end.
    pub(super) fn watch(self: &std::sync::Arc<Self>, mut stream: ReceiveStream, link: Link) -> ReceiveStream {
        let (handed_over, mut handles) = (std::sync::Arc::clone(self), Vec::new());
        Box::pin(stream::poll_fn(move |context| {
            let item = ready!(stream.poll_next_unpin(context));
            match &item {
                Some(Ok(v2::ReceiveMessageResponse { content: Some(Content::Message(message)) })) => {
                    let system = message.system_properties.as_ref();
                    handles.extend(system.and_then(|system| system.receipt_handle.clone()));
                }
                None if !handles.is_empty() => {
                    handed_over.note(std::mem::take(&mut handles), link.clone());
                }
                _ => {}
            }
            Poll::Ready(item)
        }))
    }

    fn note(&self, handles: Vec<String>, link: Link) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            waiting.pop_front();
        }
        waiting.push_back(Written { at: Instant::now(), link, handles });
    }

    /// What is old enough, as far as its connection stands.
    fn due(&self) -> Vec<Written> {
        let mut waiting = self.waiting.lock();
        let due = waiting.iter().take_while(|written| written.at.elapsed() >= self.stands_for).count();
        waiting.drain(..due).filter(|written| written.link.stands()).collect()
    }
}

/// Handles by broker group, each with the time of its answer.
type ByGroup = BTreeMap<String, Vec<(Instant, ReceiptHandle)>>;

impl MessagingApi {
    /// Tells leaders which deliveries reached their clients, until the server stops.
    pub async fn confirm_deliveries(self) {
        let mut open = ByGroup::new();
        while tokio::time::timeout(EVERY, self.stopping.cancelled()).await.is_err() {
            for written in self.handed_over.due() {
                for handle in written.handles.iter().filter_map(|text| ReceiptHandle::decode(text).ok()) {
                    open.entry(handle.broker_group.clone()).or_default().push((written.at, handle));
                }
            }
            let give_up_after = self.handed_over.give_up_after;
            let confirming = std::mem::take(&mut open).into_iter().map(|(group, mut handles)| {
                handles.retain(|(at, _)| at.elapsed() < give_up_after);
                self.confirm(group, handles)
            });
            open = futures::future::join_all(confirming).await.into_iter().collect();
            open.retain(|_, handles| !handles.is_empty());
        }
    }

    /// Confirms as many as it can; gives back the rest.
    async fn confirm(
        &self,
        group: String,
        mut handles: Vec<(Instant, ReceiptHandle)>,
    ) -> (String, Vec<(Instant, ReceiptHandle)>) {
        while !handles.is_empty() {
            let part = handles.len().min(HANDLES_MAX);
            let confirmed: Vec<_> = handles[..part].iter().map(|(_, handle)| handle.clone()).collect();
            let outcome = tokio::time::timeout(CONFIRM_WITHIN, self.confirm_part(&group, &confirmed)).await;
            match outcome {
                Ok(Ok(())) => drop(handles.drain(..part)),
                Ok(Err(error)) => {
                    tracing::debug!(group, ?error, "deliveries were not confirmed");
                    break;
                }
                Err(_) => break,
            }
        }
        handles.truncate(WAITING_MAX);
        (group, handles)
    }

    async fn confirm_part(&self, group: &str, handles: &[ReceiptHandle]) -> Result<(), Error> {
        let target = self.target_of_broker(group)?;
        if let Target::Here(here) = &target
            && here.leads()
        {
            let consumer = &here.open()?.consumer;
            return Ok(consumer.confirm(handles, Instant::now() + CONFIRM_WITHIN).await?);
        }
        let leader = target.leadership().borrow().leader.clone();
        let leader = leader.ok_or(BrokerError::NotLeader { leader: None })?;
        let mut client = BrokerAdminClient::new(self.forward.channel(&leader.api_address)?);
        let request = ConfirmDeliveriesRequest {
            group: group.to_owned(),
            handles: handles.iter().map(ReceiptHandle::encode).collect(),
        };
        match client.confirm_deliveries(request).await {
            Ok(answer) if answer.get_ref().code == v2::Code::Ok as i32 => Ok(()),
            Ok(answer) => Err(BrokerError::Internal { detail: answer.into_inner().message }.into()),
            Err(status) => Err(BrokerError::Internal { detail: status.to_string() }.into()),
        }
    }
}
