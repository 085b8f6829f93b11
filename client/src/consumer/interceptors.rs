//! Calls the client's interceptors for a consumer.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::Shared;
use crate::error::AckError;
use crate::interceptor::Interceptor;
use crate::message::MessageView;

impl Shared {
    pub(super) fn has_interceptors(&self) -> bool {
        !self.core.interceptors.is_empty()
    }

    /// Reports a message that the application is about to get.
    pub(super) fn on_receive(&self, message: &MessageView) {
        self.intercept(|interceptor| interceptor.on_receive(&self.group.name, message));
    }

    pub(super) fn after_ack(&self, message: &MessageView, result: Result<(), &AckError>) {
        self.intercept(|interceptor| interceptor.after_ack(&self.group.name, message, result));
    }

    /// A panic must not cost the other messages of a batch their delivery or their result.
    fn intercept(&self, hook: impl Fn(&dyn Interceptor)) {
        for interceptor in self.core.interceptors.iter() {
            if catch_unwind(AssertUnwindSafe(|| hook(interceptor))).is_err() {
                tracing::error!(consumer_group = self.group.name, "an interceptor panicked");
            }
        }
    }
}
