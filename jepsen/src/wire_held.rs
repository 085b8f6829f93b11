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

/// A producer's stream that says nothing for so long is looked at by its owner.
const LISTEN: Duration = Duration::from_millis(300);

/// What a message waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// A time, Unix ms.
    Due(u64),
    /// The end of its transaction.
    End,
}

/// A producer asks to be asked.
#[derive(Debug)]
pub struct Questions {
    commands: Streaming<v2::TelemetryCommand>,
    /// The stream stays open as long as these.
    _open: (mpsc::Sender<v2::TelemetryCommand>, Session),
}

/// The server asks for the outcome of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// Message.
    pub mid: String,
    /// By which it is ended.
    pub transaction_id: String,
}

impl Session {
    /// Sends one message that waits; gives its recall handle or transaction id.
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

    /// Takes a delayed message back.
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

    /// Opens a producer's stream of the topic.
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
    /// The next question; `None` = none within a moment. An error ends the stream.
    pub async fn next(&mut self) -> Result<Option<Question>, Miss> {
        let Ok(command) = tokio::time::timeout(LISTEN, self.commands.message()).await else {
            return Ok(None);
        };
        let ended = || Miss::connect("the stream has ended");
        let command = command.map_err(|status| Miss::broken(&status))?.ok_or_else(ended)?;
        let Some(Command::RecoverOrphanedTransactionCommand(asked)) = command.command else {
            return Ok(None);
        };
        let (mid, _) = body::parse(&asked.message.unwrap_or_default().body);
        Ok(Some(Question { mid, transaction_id: asked.transaction_id }))
    }
}
