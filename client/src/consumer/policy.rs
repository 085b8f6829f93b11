//! A consumer group's order and retry policy, as the broker reports it to push consumers.

use std::time::Duration;

use mq_protocol::v2;
use mq_protocol::v2::retry_policy::Strategy;
use mq_protocol::v2::settings::PubSub;
use mq_protocol::v2::telemetry_command::Command;

use super::receive::{Source, filter_to_wire};
use super::{Origin, Shared};
use crate::error::ReceiveError;
use crate::leader_request::{Hop, RetryPolicy};
use crate::message::FilterExpression;
use crate::response::status_of;

/// The brokers' default limit on the invisible duration, by which a retry is delayed.
const BACKOFF_MAX: Duration = Duration::from_secs(12 * 3_600);

#[derive(Debug)]
pub(super) struct GroupPolicy {
    pub(super) ordered: bool,
    pub(super) max_attempts: u32,
    backoff: Option<Strategy>,
}

impl GroupPolicy {
    /// Returns the delay after the failure of an attempt, counted from 1.
    pub(super) fn backoff(&self, attempt: u32) -> Duration {
        let convert = |delay: Option<prost_types::Duration>| -> Duration {
            delay.and_then(|delay| delay.try_into().ok()).unwrap_or_default()
        };
        let step = attempt.saturating_sub(1);
        let delay = match &self.backoff {
            Some(Strategy::CustomizedBackoff(v2::CustomizedBackoff { next })) => {
                convert(next.get(step as usize).or(next.last()).copied())
            }
            Some(Strategy::ExponentialBackoff(v2::ExponentialBackoff { initial, max, multiplier })) => {
                let seconds = convert(*initial).as_secs_f64() * f64::from(*multiplier).powf(step.into());
                Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX).min(convert(*max))
            }
            None => Duration::ZERO,
        };
        delay.min(BACKOFF_MAX)
    }
}

impl Shared {
    /// Asks a broker group that has delivered to the consumer group, and so certainly has a copy of it.
    pub(super) async fn policy(&self, origin: Origin) -> Result<GroupPolicy, ReceiveError> {
        let group = self.core.routes.group(&origin.broker_group);
        let source = Source { topic: origin.topic, filter: FilterExpression::all(), group };
        let entry = |(topic, filter): &(v2::Resource, FilterExpression)| v2::SubscriptionEntry {
            topic: Some(topic.clone()),
            expression: Some(filter_to_wire(filter)),
        };
        // The broker limits the size of the settings, and learns of the other topics from their receives.
        let subscriptions =
            self.subscriptions.iter().filter(|(topic, _)| *topic == source.topic).map(entry).collect();
        let subscription =
            v2::Subscription { group: Some(self.group.clone()), subscriptions, ..Default::default() };
        let settings = v2::Settings {
            client_type: Some(v2::ClientType::PushConsumer.into()),
            pub_sub: Some(PubSub::Subscription(subscription)),
            ..Default::default()
        };
        let command = v2::TelemetryCommand { status: None, command: Some(Command::Settings(settings)) };
        let rpc = |channel, hop: Hop| {
            let request = hop.request(&self.core, tokio_stream::once(command.clone()));
            async move {
                let (metadata, mut replies, extensions) =
                    self.core.messaging(channel).telemetry(request).await?.into_parts();
                Ok(tonic::Response::from_parts(
                    metadata,
                    replies.message().await?.unwrap_or_default(),
                    extensions,
                ))
            }
        };
        let status = |reply: &v2::TelemetryCommand| status_of(reply.status.as_ref());
        let reply = self.call(&source, self.deadline(), RetryPolicy::WRITE, rpc, status).await?;
        let settings =
            if let Some(Command::Settings(settings)) = reply.command { settings } else { Default::default() };
        let retries = settings.backoff_policy.unwrap_or_default();
        Ok(GroupPolicy {
            ordered: matches!(settings.pub_sub, Some(PubSub::Subscription(subscription)) if subscription.fifo()),
            max_attempts: retries.max_attempts.try_into().ok().filter(|max| *max > 0).unwrap_or(u32::MAX),
            backoff: retries.strategy,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::duration;

    fn delays(strategy: Strategy) -> [u64; 5] {
        let policy = GroupPolicy { ordered: false, max_attempts: 17, backoff: Some(strategy) };
        [1, 2, 3, 4, u32::MAX].map(|attempt| policy.backoff(attempt).as_secs())
    }

    #[test]
    fn backoff_follows_the_list_or_the_curve_up_to_its_limit() {
        let seconds = |count| duration(Duration::from_secs(count));
        let next = vec![seconds(1), seconds(5), seconds(86_400)];
        assert_eq!(
            delays(Strategy::CustomizedBackoff(v2::CustomizedBackoff { next })),
            [1, 5, 43_200, 43_200, 43_200]
        );
        let curve =
            v2::ExponentialBackoff { initial: Some(seconds(3)), max: Some(seconds(30)), multiplier: 3.0 };
        assert_eq!(delays(Strategy::ExponentialBackoff(curve)), [3, 9, 27, 30, 30]);
    }
}
