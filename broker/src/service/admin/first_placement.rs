//! Decides the first placement of a FIFO copy, on its leader, so that concurrent creations agree.
//!
//! The leader locks the topic, registers a claim at the name servers, and reads the copy of every other claimant. A
//! leader that holds the lock says so, and is asked again. Of two concurrent leaders, the later claimant therefore sees
//! the outcome of the earlier one; a change of leader settles the proposals of its predecessor. Without name servers,
//! every broker group of this broker counts as a claimant.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::cluster::{ListTopicsResponse, PlaceTopicRequest, TopicInfo};
use mq_protocol::plan;
use mq_protocol::topic_type::takes_fifo;

use super::AdminService;
use super::cluster_wide::survey_timeout;
use super::topic_locks::{TopicLock, busy};
use crate::cluster::registration::topic_info;
use crate::group::BrokerGroup;
use crate::model::{ErrorCode, Resource, Result, resource};
use crate::service::placement::retry_later;

/// How often to ask a leader that is changing the topic.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A wait ends this long before the deadline, so that its error reaches the caller.
const MARGIN: Duration = Duration::from_millis(25);

/// What the other broker groups have of a topic.
enum Others {
    Copies(Vec<(String, TopicInfo)>),
    /// This one is changing the topic, and has precedence.
    Preceding(String),
}

impl AdminService {
    /// Locks a copy, and returns the placement to store in it. Once a copy has one, the state machine guards it.
    pub(super) async fn lock_for_placement(
        &self,
        group: &BrokerGroup,
        whole: &PlaceTopicRequest,
        deadline: Instant,
    ) -> Result<(TopicLock, Vec<String>)> {
        let (request, requested) = (&whole.topic.clone().unwrap_or_default(), whole.placement.clone());
        let topic = resource(&request.namespace, &request.name);
        let lock = self.topic_locks.acquire(&group.name, &topic, deadline).await?;
        loop {
            let own = group.topic(&topic.namespace, &topic.name).map(|known| topic_info(&known));
            plan::check_expected(whole, own.as_ref())?;
            let was_fifo = own.as_ref().is_some_and(TopicInfo::takes_fifo);
            if own.as_ref().is_some_and(|own| request.create_only || !own.placement.is_empty())
                || !request.message_type.map_or(was_fifo, takes_fifo)
                || (was_fifo && requested.is_empty())
            {
                return Ok((lock, requested));
            }
            match self.other_copies(&group.name, &topic, deadline).await? {
                Others::Copies(mut copies) => {
                    copies.extend(own.map(|own| (group.name.clone(), own)));
                    copies.sort_by(|(one, _), (other, _)| one.cmp(other));
                    let copies: Vec<_> =
                        copies.iter().map(|(holder, copy)| (holder.as_str(), copy)).collect();
                    return Ok((lock, plan::first_placement(request, requested, &copies)?));
                }
                Others::Preceding(other) => {
                    // The next pass finds out whether a broker group that fails here matters.
                    let wait = self.list_settled(&other, &topic, true, deadline);
                    if lock.yield_during(wait).await.is_err() && Instant::now() + MARGIN >= deadline {
                        return Err(busy(&topic));
                    }
                }
            }
        }
    }

    /// Returns the copies in other broker groups. The routes stand in for an unreachable one that has no claim.
    async fn other_copies(&self, own: &str, topic: &Resource, deadline: Instant) -> Result<Others> {
        let cluster = &self.broker.cluster;
        let cannot_place =
            |reason: &str| retry_later(format!("cannot place FIFO topic {:?}: {reason}", topic.name));
        let required = if cluster.name_servers.is_empty() {
            cluster.broker_group_names(survey_timeout(deadline)).await.0
        } else {
            let claims = cluster.name_servers.claim_placement(topic, own, deadline).await;
            claims.map_err(|error| cannot_place(&format!("the name servers did not record it: {error}")))?
        };
        let has_routes = cluster.sync_copies(topic, Instant::now() + survey_timeout(deadline)).await;
        if !has_routes && !cluster.name_servers.is_empty() {
            return Err(cannot_place("no response from the name servers"));
        }
        let routes = &cluster.copies(topic);
        let mut asked: BTreeSet<_> =
            routes.iter().map(|route| &route.broker_group).chain(&required).collect();
        asked.retain(|group| *group != own);
        // Only the broker group that sorts first waits while it shows as changing, so there is no deadlock.
        let reads = asked.iter().map(|group| self.list_settled(group, topic, own < group.as_str(), deadline));
        let mut copies = Vec::new();
        for (&group, result) in asked.iter().zip(join_all(reads).await) {
            let copy = match result {
                Ok(listed) if listed.changing => return Ok(Others::Preceding(group.clone())),
                Ok(listed) => listed
                    .topics
                    .into_iter()
                    .find(|copy| copy.namespace == topic.namespace && copy.name == topic.name),
                Err(error) if error.code == ErrorCode::TooManyRequests => return Err(error),
                Err(_) if required.contains(group) => {
                    return Err(cannot_place(&format!("no response from {group}")));
                }
                Err(_) => routes.iter().find(|route| route.broker_group == *group).map(|route| TopicInfo {
                    message_type: route.topic_type,
                    placement: route.placement.clone(),
                    ..TopicInfo::default()
                }),
            };
            copies.extend(copy.map(|copy| (group.clone(), copy)));
        }
        Ok(Others::Copies(copies))
    }

    /// Lists a topic in `other`. With `waits`, it does so once that leader is not changing the topic.
    async fn list_settled(
        &self,
        other: &str,
        topic: &Resource,
        waits: bool,
        deadline: Instant,
    ) -> Result<ListTopicsResponse> {
        loop {
            let listed = self.list_topics_in(other, Some(topic), false, deadline).await?;
            if !(listed.changing && waits) {
                return Ok(listed);
            }
            if Instant::now() + MARGIN >= deadline {
                return Err(busy(topic));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
