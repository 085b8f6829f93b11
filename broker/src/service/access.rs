//! Authorizes requests whose topic is known only once a stored message has been read.

use mq_auth::{Actions, Requirement};
use mq_protocol::message::Record;

use super::BrokerService;
use crate::model::{BrokerError, Principal, RequestContext, Result, is_derived, origin_topic};

impl BrokerService {
    /// Checks that the request's user has one of `actions` on a topic. The guard of the first node has already admitted
    /// the request, so one without a user needs no permission.
    pub(crate) fn authorize_topic(
        &self,
        cx: &RequestContext,
        operation: &str,
        (namespace, topic): (&str, &str),
        actions: Actions,
    ) -> Result<()> {
        self.authorize(cx, operation, &Requirement::USER.topic(namespace, topic, actions))
    }

    /// Checks that a record that was read from `topic` is no retry or dead letter of a topic that the user is denied.
    pub(crate) fn authorize_record(&self, cx: &RequestContext, topic: &str, record: &[u8]) -> Result<()> {
        if !is_derived(topic) {
            return Ok(());
        }
        self.authorize_origin(
            cx,
            origin_topic(&Record::parse(record).map_err(BrokerError::malformed_record)?),
        )
    }

    /// Checks that no rule denies the user the topic that a message was first sent to.
    pub(crate) fn authorize_origin(&self, cx: &RequestContext, origin: String) -> Result<()> {
        self.authorize(
            cx,
            "read a message",
            &Requirement::USER.origin(Some(origin).filter(|topic| !is_derived(topic))),
        )
    }

    fn authorize(&self, cx: &RequestContext, operation: &str, requirement: &Requirement) -> Result<()> {
        let Principal::User(name) = &cx.principal else { return Ok(()) };
        Ok(self.guard.authorize(&self.guard.caller(name, cx.client.address), operation, requirement)?)
    }
}
