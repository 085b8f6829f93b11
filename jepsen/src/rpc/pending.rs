//! Requests for delayed and transactional messages: send, recall, end and transaction check.

use std::time::Duration;

use mq_protocol::v2::settings::PubSub;
use mq_protocol::v2::telemetry_command::Command;
use mq_protocol::v2::{self, EndTransactionRequest, RecallMessageRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::body;
use crate::history::record::Cause;
use crate::wire::{Miss, Session, check, in_time};

/// Maximum time that one poll of the stream blocks.
const POLL_TIMEOUT: Duration = Duration::from_millis(300);

/// The condition under which a message becomes visible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// A due time, in Unix ms.
    Due(u64),
    /// The commit of its transaction.
    End,
}

/// A producer's telemetry stream, which carries transaction checks.
#[derive(Debug)]
pub struct Questions {
    commands: Streaming<v2::TelemetryCommand>,
    /// Keeps the stream open.
    _open: (mpsc::Sender<v2::TelemetryCommand>, Session),
}

/// A transaction check from the broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// Message id.
    pub mid: String,
    /// Id for ending the transaction.
    pub transaction_id: String,
}

impl Session {
    /// Sends a delayed or half message and returns its recall handle or transaction id.
    pub async fn hold(&mut self, mid: &str, body: Vec<u8>, until: Until) -> Result<String, Miss> {
        let mut request = self.send_request(mid, body, 0);
        let message = request.get_mut().messages.first_mut();
        if let Some(system) = message.and_then(|message| message.system_properties.as_mut()) {
            match until {
                Until::Due(ms) => {
                    system.message_type = v2::MessageType::Delay.into();
                    system.delivery_timestamp = Some(prost_types::Timestamp {
                        seconds: i64::try_from(ms / 1_000).unwrap_or(i64::MAX),
                        nanos: i32::try_from(ms % 1_000).unwrap_or(0) * 1_000_000,
                    });
                }
                Until::End => system.message_type = v2::MessageType::Transaction.into(),
            }
        }
        let answer = in_time(self.client.send_message(request)).await?;
        check(answer.status.as_ref())?;
        let [entry] = answer.entries.as_slice() else {
            let msg = format!("OK with {} entries for one message", answer.entries.len());
            return Err(Miss::Unknown(Cause { code: "entries".into(), msg }));
        };
        check(entry.status.as_ref())?;
        Ok(match until {
            Until::Due(_) => entry.recall_handle.clone(),
            Until::End => entry.transaction_id.clone(),
        })
    }

    /// Recalls a delayed message.
    pub async fn recall(&mut self, handle: &str) -> Result<(), Miss> {
        let recall_handle = handle.to_owned();
        let request = self.request(RecallMessageRequest { topic: Some(self.topic()), recall_handle });
        check(in_time(self.client.recall_message(request)).await?.status.as_ref())
    }

    /// Ends a transaction.
    pub async fn end(&mut self, mid: &str, transaction_id: &str, commit: bool) -> Result<(), Miss> {
        let resolution = match commit {
            true => v2::TransactionResolution::Commit,
            false => v2::TransactionResolution::Rollback,
        };
        let request = self.request(EndTransactionRequest {
            topic: Some(self.topic()),
            message_id: mid.to_owned(),
            transaction_id: transaction_id.to_owned(),
            resolution: resolution.into(),
            ..Default::default()
        });
        check(in_time(self.client.end_transaction(request)).await?.status.as_ref())
    }

    /// Opens a producer telemetry stream for the topic.
    pub async fn questions(&mut self) -> Result<Questions, Miss> {
        let (open, out) = mpsc::channel(4);
        let mut request = self.request(ReceiverStream::new(out));
        request.metadata_mut().remove("grpc-timeout");
        let publishing = v2::Publishing { topics: vec![self.topic()], ..Default::default() };
        let settings = v2::Settings {
            client_type: Some(v2::ClientType::Producer.into()),
            pub_sub: Some(PubSub::Publishing(publishing)),
            ..v2::Settings::default()
        };
        let command = v2::TelemetryCommand { status: None, command: Some(Command::Settings(settings)) };
        open.send(command).await.map_err(Miss::connect)?;
        let commands = in_time(self.client.telemetry(request)).await?;
        Ok(Questions { commands, _open: (open, self.clone()) })
    }
}

impl Questions {
    /// Returns the next check, or `None` if none arrives shortly. An error ends the stream.
    pub async fn next(&mut self) -> Result<Option<Question>, Miss> {
        let Ok(command) = tokio::time::timeout(POLL_TIMEOUT, self.commands.message()).await else {
            return Ok(None);
        };
        let ended = || Miss::connect("the stream has ended");
        let command = command.map_err(|status| Miss::broken(&status))?.ok_or_else(ended)?;
        let Some(Command::RecoverOrphanedTransactionCommand(check)) = command.command else {
            return Ok(None);
        };
        let (mid, _) = body::parse(&check.message.unwrap_or_default().body);
        Ok(Some(Question { mid, transaction_id: check.transaction_id }))
    }
}
