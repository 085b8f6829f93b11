//! Keeps the consumers of one group from using up the budget for responses that clients have not read.

use bytes::Bytes;
use mq_node::health::Limit;
use mq_remoting::Frame;
use mq_remoting::server::Exhausted;

use super::slots::holder;
use super::{Call, RemotingFrontend};
use crate::frontend::pending::unread_error;
use crate::model::{BrokerError, Share};

/// A body that counts for its consumer group until it is written.
struct Unread {
    body: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl RemotingFrontend {
    /// Fails if the consumer group has as many unread bytes as remain free.
    pub(super) fn check_unread(&self, call: &Call) -> Result<(), BrokerError> {
        let group = || call.request.optional_text("consumerGroup").unwrap_or_default();
        self.unread.excess(holder(call)).map_or(Ok(()), |held| Err(unread_error(group(), held)))
    }

    pub(super) fn track_unread(&self, call: &Call, mut response: Frame) -> Frame {
        if !response.body.is_empty() {
            let _share = self.unread.take(holder(call), response.body.len() as u64);
            response.body = Bytes::from_owner(Unread { body: response.body, _share });
        }
        response
    }
}

pub(super) fn report(limit: Exhausted) {
    match limit {
        Exhausted::Responses => Limit::UnreadBytes.reached("disconnected a remoting client"),
        Exhausted::Requests(count) => Limit::ConnectionRequests
            .reached(format_args!("paused reading from a remoting client with {count} requests in progress")),
    }
}
