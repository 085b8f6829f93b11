//! Decides the namespaces of the topics and groups in a request. The guard must decide the same.

use mq_protocol::v2;
use mq_protocol::v2::settings::PubSub;
use tonic::Streaming;

/// What becomes of the namespaces in a client's requests.
pub(super) enum Namespaces {
    /// The header, which applies to the names without a namespace of their own. The Node.js client names its namespace only
    /// there, except when it sends.
    Header(String),
    /// All are removed. Holds the last one, which is that of the request's topic.
    Ignored(String),
}

impl Namespaces {
    pub(super) fn apply(&mut self, request: &mut impl Namespaced) {
        if !matches!(self, Self::Header(header) if header.is_empty()) {
            request.resolve(self);
        }
    }

    pub(super) fn resolve(&mut self, own: &mut String) {
        match self {
            Self::Header(header) if own.is_empty() => own.clone_from(header),
            Self::Header(_) => {}
            Self::Ignored(last) => *last = std::mem::take(own),
        }
    }
}

/// A request, or a part of one, that may name topics or consumer groups. It visits a group before a topic.
pub(super) trait Namespaced {
    fn resolve(&mut self, _namespaces: &mut Namespaces) {}
}

impl Namespaced for v2::Resource {
    fn resolve(&mut self, namespaces: &mut Namespaces) {
        if !self.name.is_empty() {
            namespaces.resolve(&mut self.resource_namespace);
        }
    }
}

impl<T: Namespaced> Namespaced for Option<T> {
    fn resolve(&mut self, namespaces: &mut Namespaces) {
        self.iter_mut().for_each(|part| part.resolve(namespaces));
    }
}

impl<T: Namespaced> Namespaced for Vec<T> {
    fn resolve(&mut self, namespaces: &mut Namespaces) {
        self.iter_mut().for_each(|part| part.resolve(namespaces));
    }
}

impl Namespaced for PubSub {
    fn resolve(&mut self, namespaces: &mut Namespaces) {
        match self {
            Self::Publishing(publishing) => publishing.topics.resolve(namespaces),
            Self::Subscription(subscription) => subscription.resolve(namespaces),
        }
    }
}

/// The session resolves each command as it arrives.
impl Namespaced for Streaming<v2::TelemetryCommand> {}

#[cfg(test)]
impl Namespaced for () {}

macro_rules! namespaced {
    ($($message:ident: $($field:ident),+;)+) => {$(
        impl Namespaced for v2::$message {
            fn resolve(&mut self, namespaces: &mut Namespaces) {
                $(self.$field.resolve(namespaces);)+
            }
        }
    )+};
}

namespaced! {
    Message: topic;
    MessageQueue: topic;
    Subscription: group, subscriptions;
    SubscriptionEntry: topic;
    AckMessageRequest: group, topic;
    ChangeInvisibleDurationRequest: group, topic;
    EndTransactionRequest: topic;
    ForwardMessageToDeadLetterQueueRequest: group, topic;
    GetOffsetRequest: group, message_queue;
    HeartbeatRequest: group;
    NotifyClientTerminationRequest: group;
    PullMessageRequest: group, message_queue;
    QueryAssignmentRequest: group, topic;
    QueryOffsetRequest: message_queue;
    QueryRouteRequest: topic;
    RecallMessageRequest: topic;
    ReceiveMessageRequest: group, message_queue;
    SendMessageRequest: messages;
    SyncLiteSubscriptionRequest: group, topic;
    UpdateOffsetRequest: group, message_queue;
}
