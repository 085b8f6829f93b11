//! Authorizes requests whose topic is known only once a stored message has been read.

use mq_auth::{Actions, Requirement};

use super::BrokerService;
use crate::model::{Principal, RequestContext, Result};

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
        let Principal::User(name) = &cx.principal else { return Ok(()) };
        let (caller, requirement) =
            (self.guard.caller(name, cx.client.address), Requirement::USER.topic(namespace, topic, actions));
        Ok(self.guard.authorize(&caller, operation, &requirement)?)
    }
}
