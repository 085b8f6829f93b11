//! Decides which request each broker group gets when a topic or consumer group changes.
//!
//! Every function is pure. An executor reads an [`Inventory`], asks for a [`Plan`] and sends its requests in order:
//! `Admin` does so for `mqadmin` and Rust programs, and the broker for the console and RocketMQ's tools.
//!
//! Invariants of a plan:
//! - No prefix of its steps gives a message group two owners.
//! - After any prefix, planning again completes it, and after all steps, planning again changes nothing.
//!
//! A plan rests on an inventory that may be outdated, so the leader has the last word: see [`check_expected`] and
//! [`first_placement`].
//! Messages name options by the fields of the request, and `mqadmin` translates them.

mod consumer_group;
mod inventory;
mod ownership;
#[cfg(test)]
mod tests;
mod topic;

pub use self::consumer_group::{ConsumerGroupSpec, consumer_group_targets, plan_consumer_group};
pub use self::inventory::{Contents, GroupState, Inventory};
pub use self::ownership::{
    Conflict, check_expected, conflict, first_placement, placement_of, placement_without, plan_repair,
};
pub use self::topic::{Queues, TopicSpec, plan_topic, topic_targets};
use crate::cluster::{
    ExpectedPlacement, PlaceTopicRequest, PutSubscriptionGroupRequest, PutTopicRequest, TopicInfo,
};
use crate::{names, placement, topic_type};

/// The permission bit for sends.
pub const WRITE: u32 = 2;
/// The permission bit for receives.
pub const READ: u32 = 4;
/// The permission bit with which RocketMQ marks a template for new topics. It is accepted, but not stored.
pub const INHERIT: u32 = 1;

/// Removes [`INHERIT`] from a valid permission. An invalid one stays as it is, for the error message.
#[must_use]
pub fn stored_permission(permission: u32) -> u32 {
    if permission <= READ | WRITE | INHERIT { permission & !INHERIT } else { permission }
}

/// How often an executor plans a change when leaders reject its placement, because other callers were faster.
pub const ATTEMPTS: usize = 5;

/// The key-value namespace of the claims on FIFO topics. A key is `namespace/topic/broker group`.
pub const CLAIMS: &str = "FIFO_PLACEMENT";

/// Namespace and name.
pub type Name = (String, String);
/// The copies of a topic or consumer group with their broker groups, ordered by broker group.
pub type Copies<'a, T = TopicInfo> = [(&'a str, &'a T)];

/// The broker groups that a change of a topic or consumer group applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// Those that have it. A new one goes to all, or if it is a FIFO or MIXED topic, to one.
    #[default]
    Default,
    /// Like `Default`, and an existing one is extended to the broker groups that have no copy.
    Everywhere,
    /// Like `Everywhere` in a cluster of only these broker groups, even if they are being drained or retired.
    Among(Vec<String>),
    /// Exactly these, even if they are being drained or retired.
    Named(Vec<String>),
}

impl Scope {
    /// Returns the broker groups that the scope names.
    #[doc(hidden)]
    #[must_use]
    pub fn names(&self) -> &[String] {
        match self {
            Self::Default | Self::Everywhere => &[],
            Self::Among(names) | Self::Named(names) => names,
        }
    }

    fn is_named(&self, broker_group: &str) -> bool {
        self.names().iter().any(|name| name == broker_group)
    }
}

/// The requests that change one topic or consumer group.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub name: Name,
    /// In the order in which they must take effect.
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
    /// The unreachable broker groups that need a request too, or may.
    pub missing: Vec<String>,
}

/// A request for one broker group.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub broker_group: String,
    /// Whether the broker group has no copy yet.
    pub creates: bool,
    pub request: Request,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    Topic(PlaceTopicRequest),
    ConsumerGroup(PutSubscriptionGroupRequest),
}

impl Step {
    /// Returns the step that changes only the placement of an existing copy.
    #[must_use]
    pub fn place(broker_group: &str, name: &Name, placement: &[String], allow_reorder: bool) -> Self {
        let topic = PutTopicRequest { allow_reorder, ..topic_request(broker_group, name) };
        Self::topic(topic, None, placement, false)
    }

    /// Like [`Self::place`], for a copy that takes over message groups and must keep their order.
    #[must_use]
    pub fn take_over(broker_group: &str, name: &Name, placement: &[String]) -> Self {
        let mut step = Self::place(broker_group, name, placement, true);
        if let Request::Topic(request) = &mut step.request {
            request.keep_order = true;
        }
        step
    }

    /// Returns the step that changes only the permission of an existing copy.
    #[must_use]
    pub fn permit(broker_group: &str, name: &Name, permission: u32) -> Self {
        let topic = PutTopicRequest { permission: Some(permission), ..topic_request(broker_group, name) };
        Self::topic(topic, None, &[], false)
    }

    /// Returns the step that creates a copy with all settings of `model`. No message group moves.
    #[must_use]
    pub fn copy(broker_group: &str, name: &Name, model: &TopicInfo) -> Self {
        let topic = PutTopicRequest {
            queues: Some(model.queues),
            permission: Some(model.permission),
            message_type: Some(model.message_type),
            retention_s: model.own_retention_s(),
            ..topic_request(broker_group, name)
        };
        Self::topic(topic, Some(model.write_queue_count()), &model.placement, true)
    }

    fn topic(topic: PutTopicRequest, write: Option<u32>, placement: &[String], creates: bool) -> Self {
        let (broker_group, write_queues) = (topic.group.clone(), write.filter(|_| write < topic.queues));
        let request = PlaceTopicRequest {
            topic: Some(topic),
            write_queues,
            placement: placement.to_vec(),
            ..PlaceTopicRequest::default()
        };
        Self { broker_group, creates, request: Request::Topic(request) }
    }

    /// Makes a change of the placement depend on the one in `copies`, so that it cannot undo a later change.
    fn expect(&mut self, copies: &Copies<'_>) {
        if let (true, Request::Topic(request)) = (self.places(), &mut self.request) {
            let copy = copies.iter().find(|(group, _)| *group == self.broker_group);
            let placement = copy.map(|(_, copy)| copy.placement.clone()).unwrap_or_default();
            request.expected = Some(ExpectedPlacement { placement });
        }
    }

    /// Returns whether the leader may reject this step because another caller has placed the topic first.
    #[must_use]
    pub fn places(&self) -> bool {
        matches!(&self.request, Request::Topic(request) if !request.placement.is_empty())
    }
}

fn topic_request(broker_group: &str, (namespace, name): &Name) -> PutTopicRequest {
    let (group, namespace, name) = (broker_group.to_owned(), namespace.clone(), name.clone());
    PutTopicRequest { group, namespace, name, allow_several_broker_groups: true, ..Default::default() }
}

/// Why there is no plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The request is invalid or unsafe.
    #[error("{0}")]
    Invalid(String),
    /// The request only creates, and this topic exists.
    #[error("{0:?} already exists")]
    Exists(String),
    /// The change needs broker groups that do not respond.
    #[error("{text} {}", broker_groups.join(", "))]
    Unreachable {
        /// A sentence that the broker groups complete.
        text: String,
        broker_groups: Vec<String>,
        /// Where it could be created instead.
        alternative: Vec<String>,
    },
}

/// Fails if `unreachable` is not empty. A new topic or consumer group must not be missing from a broker group, because
/// repeating the request would be an update and could not complete it.
fn require_responses(
    subject: &str,
    unreachable: Vec<String>,
    alternative: &[String],
) -> Result<(), PlanError> {
    if unreachable.is_empty() {
        return Ok(());
    }
    let text = format!("{subject}: nothing was changed, because there is no result from");
    Err(PlanError::Unreachable { text, broker_groups: unreachable, alternative: alternative.to_vec() })
}

fn none_in_service() -> PlanError {
    PlanError::Invalid("every broker group that was found is retired; name one in `scope`".to_owned())
}

/// Returns the name as the command line and messages show it.
#[must_use]
pub fn display((namespace, name): &Name) -> String {
    names::resource_key(namespace, name)
}

/// Returns whether brokers create and fill this topic themselves.
#[must_use]
pub fn is_derived(topic: &str) -> bool {
    topic.starts_with(names::DEAD_LETTER_PREFIX) || topic.starts_with(names::RETRY_PREFIX)
}

#[doc(hidden)]
impl TopicInfo {
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.permission & WRITE != 0
    }

    #[must_use]
    pub fn takes_fifo(&self) -> bool {
        topic_type::takes_fifo(self.message_type)
    }

    /// Returns the number of queues that take new messages.
    #[must_use]
    pub fn write_queue_count(&self) -> u32 {
        placement::writable_queues(self.write_queues, self.queues)
    }

    /// Returns the topic's retention, unless the broker's settings apply.
    #[must_use]
    pub fn own_retention_s(&self) -> Option<u64> {
        Some(self.retention_s).filter(|seconds| *seconds > 0)
    }

    /// Returns the number of messages in the listed queues.
    #[must_use]
    pub fn stored(&self) -> u64 {
        self.queue_info.iter().map(|queue| queue.max_offset.saturating_sub(queue.min_offset)).sum()
    }
}
