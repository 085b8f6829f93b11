//! Delays sends and deliveries that exceed a quota, on the leader.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mq_node::health::Limit;
use mq_protocol::names::resource_key;
use mq_protocol::quota::{Kind, Subject};

use super::BrokerService;
use crate::group::BrokerGroup;
use crate::group::rate::Limiter;
use crate::model::{Error, ErrorCode, Holder, RequestContext, Resource, Result, SendRequest, is_derived};

/// A send waits for this long at most, and for a third of its remaining time.
const SEND_WAIT_MAX: Duration = Duration::from_secs(1);
/// Combined sends take at most this fraction of one second of a quota.
const COMBINED_PER_SECOND: u64 = 10;
/// The memory of a waiting send apart from its messages.
const SEND_OVERHEAD_BYTES: u64 = 4 << 10;

/// A quota that applies to a send.
pub(super) type SendQuota<'a> = (Kind, (&'a str, &'a str), Arc<Limiter>);

impl BrokerService {
    pub(super) fn consumer_quota(&self, broker: &BrokerGroup, group: &Resource) -> Option<Arc<Limiter>> {
        self.cluster.quotas.limiter(&broker.name, Kind::Group, (&group.namespace, &group.name))
    }

    /// Returns the quotas of a send's topic and user. Java falls back to a send to a retry or dead-letter topic if a
    /// send-back fails, so those have none.
    pub(super) fn send_quotas<'a>(
        &self,
        cx: &'a RequestContext,
        broker: &BrokerGroup,
        topic: &'a Resource,
    ) -> Vec<SendQuota<'a>> {
        let user = cx.user().map(|user| (Kind::User, ("", user)));
        let subjects = [(Kind::Topic, (&*topic.namespace, &*topic.name))].into_iter().chain(user);
        let with_limiter =
            |(kind, name)| Some((kind, name, self.cluster.quotas.limiter(&broker.name, kind, name)?));
        subjects.filter(|_| !is_derived(&topic.name)).filter_map(with_limiter).collect()
    }

    /// Returns the messages and bytes up to which independent sends may be combined. A quota passes a request only whole.
    pub(crate) fn combining_limits(&self, cx: &RequestContext, topic: &str) -> [usize; 2] {
        let subjects = [(Kind::Topic, topic)].into_iter().chain(cx.user().map(|user| (Kind::User, user)));
        let quotas = subjects.filter_map(|(kind, name)| self.cluster.quotas.get(kind, name));
        quotas.fold([usize::MAX; 2], |[messages, bytes], quota| {
            let part = |rate: Option<NonZeroU64>| {
                rate.map_or(usize::MAX, |rate| (rate.get() / COMBINED_PER_SECOND) as usize)
            };
            [messages.min(part(quota.messages)), bytes.min(part(quota.bytes))]
        })
    }

    /// Waits until the quotas allow a send. One that they would delay too long also waits before it is rejected, because
    /// clients retry without a pause.
    pub(super) async fn throttle(
        &self,
        cx: &RequestContext,
        request: &SendRequest,
        quotas: &[SendQuota<'_>],
    ) -> Result<()> {
        let bytes = request.messages.iter().map(|message| message.body.len() + message.properties.len());
        let (cost, now) = ([request.messages.len() as u64, bytes.sum::<usize>() as u64], Instant::now());
        let patience = SEND_WAIT_MAX.min(cx.deadline.saturating_duration_since(now) / 3);
        let waits = Vec::from_iter(quotas.iter().map(|(.., limiter)| limiter.reserve(cost, now, patience)));
        let slowest = quotas.iter().zip(&waits).max_by_key(|(_, wait)| wait.unwrap_or(Duration::MAX));
        let Some(((kind, (namespace, name), limiter), &wait)) = slowest else { return Ok(()) };
        if wait == Some(Duration::ZERO) {
            return Ok(());
        }
        let share =
            self.throttled_bytes.try_take(Holder::of((kind, namespace, name)), cost[1] + SEND_OVERHEAD_BYTES);
        let is_admitted = wait.is_some() && share.is_some();
        for ((.., limiter), _) in quotas.iter().zip(&waits).filter(|(_, wait)| wait.is_some() && !is_admitted)
        {
            limiter.give_back(cost);
        }
        if share.is_some() {
            limiter.record_delay(wait.unwrap_or(patience));
            tokio::time::sleep(wait.unwrap_or(patience)).await;
        }
        if is_admitted {
            return Ok(());
        }
        limiter.rejections.fetch_add(1, Ordering::Relaxed);
        let subject = Subject { kind: *kind, name: resource_key(namespace, name) };
        Limit::Quota.reached(format_args!("rejected a send of {subject}"));
        Err(Error::new(ErrorCode::TooManyRequests, format!("busy: {subject} exceeds its quota")))
    }
}
