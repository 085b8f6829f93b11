//! Protocol-neutral requests, responses and errors. This is the lowest layer of the broker.
//!
//! The request types are generated from `forward.proto`, so that any of them can be forwarded to a leader unchanged.

mod context;
mod error;
mod invalid;
mod message;
mod shares;
mod status;

pub use context::{ClientInfo, Forwarding, Principal, RequestContext, TermFence};
pub use error::BrokerError;
pub(crate) use error::HANDLE_EXPIRED;
pub use invalid::InvalidRequest;
pub(crate) use invalid::format_error;
pub(crate) use message::{
    content_type, is_derived, is_from_remoting, is_remoting_record, origin_topic, property, reconsume_times,
};
pub use mq_protocol::forward::push_request::{Command as PushCommand, Recipient};
pub use mq_protocol::forward::{
    AckRequest, ChangeInvisibleRequest, CheckTransactionRequest, CommitOffsetRequest, DeadLetterRequest,
    Delivery, EndTransactionRequest, FilterExpression, GetOffsetRequest, HeartbeatRequest,
    ListMembersRequest, ListProducersRequest, ListSessionsRequest, Message, OffsetsReset, PopRequest,
    ProducerSequence, PullRequest, PushRequest, Queue, RecallRequest, RemotingRequest, RemotingSend,
    Resource, Route, RouteRequest, SearchOffsetRequest, SendRequest, SendResult, SessionInfo,
    TerminateRequest,
};
pub use mq_protocol::{ClientType, ErrorCode, MessageType};
pub(crate) use shares::{Holder, Share, Shares};
pub use status::{Error, Outcome, Result};

/// Maximum number of messages that a consumer group may have in flight in one queue.
pub const MAX_IN_FLIGHT_PER_QUEUE: u64 = 10_000;

/// The client ids of a consumer group's remoting members in one broker group.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MemberList {
    /// They have sent a heartbeat to the current leader.
    pub confirmed: Vec<String>,
    /// The leader knows them only from the log, so they may have left while it had no leader.
    pub inherited: Vec<String>,
}

/// The result of a pull.
#[derive(Clone, Debug, PartialEq)]
pub struct PullResponse {
    /// Empty if no message arrived within the long-polling timeout.
    pub messages: Vec<Delivery>,
    /// The offset for the next pull.
    pub next_offset: u64,
    /// The queue does not contain the requested offset; `next_offset` is the nearest valid one.
    pub out_of_range: bool,
}

/// A command that the broker pushes to a client.
#[derive(Clone, Debug)]
pub enum ClientCommand {
    /// Asks a producer to commit or roll back a half message.
    CheckTransaction(CheckTransactionRequest),
}

/// Creates the name of a topic or consumer group.
pub fn resource(namespace: &str, name: &str) -> Resource {
    Resource { namespace: namespace.to_owned(), name: name.to_owned() }
}
