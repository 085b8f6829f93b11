//! Requests for delayed and transactional messages: recall, end and transaction check.

use std::time::Duration;

use mq_protocol::v2::settings::PubSub;
use mq_protocol::v2::telemetry_command::Command;
use mq_protocol::v2::{self, EndTransactionRequest, RecallMessageRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::wire::Seen;
use crate::rpc::{RequestError, Session, check, with_timeout};

/// Maximum time that one poll of the stream blocks.
const POLL_TIMEOUT: Duration = Duration::from_millis(300);

/// The condition under which a message becomes visible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VisibleAt {
    /// A due time, in Unix ms.
    Due(u64),
    /// The commit of its transaction.
    End,
}

/// A producer's telemetry stream, which carries transaction checks.
#[derive(Debug)]
pub struct CheckStream {
    commands: Streaming<v2::TelemetryCommand>,
    /// Keeps the stream open.
    _open: mpsc::Sender<v2::TelemetryCommand>,
}

/// A transaction check from the broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionCheck {
    /// Message id.
    pub mid: String,
    /// Id for ending the transaction.
    pub transaction_id: String,
}

impl Session {
    /// Recalls a delayed message.
    pub async fn recall(&mut self, handle: &str) -> Result<(), RequestError> {
        if let Some(producer) = self.remoting.as_ref().filter(|_| handle.contains(' ')) {
            return producer.recall(handle).await;
        }
        let recall_handle = handle.to_owned();
        let request = self.request(RecallMessageRequest { topic: Some(self.topic()), recall_handle });
        check(with_timeout(self.client.recall_message(request)).await?.status.as_ref())
    }

    /// Ends a transaction.
    pub async fn end(&mut self, mid: &str, transaction_id: &str, commit: bool) -> Result<(), RequestError> {
        let Some(producer) = self.remoting.as_ref().filter(|_| transaction_id.contains(' ')) else {
            return self.end_over_grpc(mid, transaction_id, commit).await;
        };
        // Only the response to a repetition over gRPC tells whether this outcome was the first.
        let transaction_id = producer.end(transaction_id, commit).await?;
        self.end_over_grpc(mid, &transaction_id, commit).await.map_err(|error| match error {
            RequestError::Fail(cause) if cause.code != "40008" => RequestError::Unknown(cause),
            error => error,
        })
    }

    async fn end_over_grpc(
        &mut self,
        mid: &str,
        transaction_id: &str,
        commit: bool,
    ) -> Result<(), RequestError> {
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
        check(with_timeout(self.client.end_transaction(request)).await?.status.as_ref())
    }

    /// Opens a producer telemetry stream for the topic.
    pub async fn open_check_stream(&mut self) -> Result<CheckStream, RequestError> {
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
        open.send(command).await.map_err(RequestError::connect)?;
        let commands = with_timeout(self.client.telemetry(request)).await?;
        Ok(CheckStream { commands, _open: open })
    }

    /// Returns the next remoting check of a broker group, or `None` if none arrives shortly. The first call registers the
    /// session as a producer.
    pub(crate) async fn remoting_check(
        &self,
        group: usize,
    ) -> Result<Option<TransactionCheck>, RequestError> {
        let Some(producer) = &self.remoting else {
            tokio::time::sleep(POLL_TIMEOUT).await;
            return Ok(None);
        };
        producer.check(group, POLL_TIMEOUT).await
    }
}

impl CheckStream {
    /// Returns the next check, or `None` if none arrives shortly. An error ends the stream.
    pub async fn next(&mut self) -> Result<Option<TransactionCheck>, RequestError> {
        let Ok(command) = tokio::time::timeout(POLL_TIMEOUT, self.commands.message()).await else {
            return Ok(None);
        };
        let ended = || RequestError::connect("the stream has ended");
        let command = command.map_err(|status| RequestError::broken(&status))?.ok_or_else(ended)?;
        let Some(Command::RecoverOrphanedTransactionCommand(check)) = command.command else {
            return Ok(None);
        };
        let (mid, _) = Seen::from_grpc(check.message.unwrap_or_default()).verify(false);
        Ok(Some(TransactionCheck { mid, transaction_id: check.transaction_id }))
    }
}
