//! Decides the first placement of a FIFO copy, on its leader, so that concurrent creations agree.
//!
//! The leader locks the topic, registers a claim at the name servers, and reads the copy of every other claimant. A
//! leader that holds the lock says so, and is asked again. Of two concurrent leaders, the later claimant therefore sees
//! the outcome of the earlier one; a change of leader settles the proposals of its predecessor. Without name servers,
//! every broker group of this broker counts as a claimant.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::cluster::{PlaceTopicRequest, TopicInfo};
use mq_protocol::plan;
use mq_protocol::topic_type::takes_fifo;

use super::AdminService;
use super::cluster_wide::survey_timeout;
use super::topic_locks::{TopicLock, busy};
use crate::cluster::registration::topic_info;
use crate::group::BrokerGroup;
use crate::model::{Error, ErrorCode, Resource, Result, resource};
use crate::service::placement::retry_later;

/// How often to ask a leader that is changing the topic.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long to leave the lock free for a leader that has precedence.
const BACKOFF: Duration = Duration::from_millis(25);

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
        loop {
            let lock = self.topic_locks.acquire(&group.name, &topic, deadline).await?;
            let own = group.topic(&topic.namespace, &topic.name).map(|known| topic_info(&known));
            plan::check_expected(whole, own.as_ref())?;
            let was_fifo = own.as_ref().is_some_and(TopicInfo::takes_fifo);
            if own.as_ref().is_some_and(|own| request.create_only || !own.placement.is_empty())
                || !request.message_type.map_or(was_fifo, takes_fifo)
                || (was_fifo && requested.is_empty())
            {
                return Ok((lock, requested));
            }
            match self.other_copies(&group.name, &topic, deadline).await {
                Ok(mut copies) => {
                    copies.extend(own.map(|own| (group.name.clone(), own)));
                    copies.sort_by(|(one, _), (other, _)| one.cmp(other));
                    let copies: Vec<_> =
                        copies.iter().map(|(holder, copy)| (holder.as_str(), copy)).collect();
                    return Ok((lock, plan::first_placement(request, requested, &copies)?));
                }
                Err(error)
                    if error.code == ErrorCode::TooManyRequests && Instant::now() + BACKOFF < deadline =>
                {
                    drop(lock);
                    tokio::time::sleep(BACKOFF).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the copies in other broker groups. The routes stand in for an unreachable one that has no claim.
    async fn other_copies(
        &self,
        own: &str,
        topic: &Resource,
        deadline: Instant,
    ) -> Result<Vec<(String, TopicInfo)>> {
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
        let (mut copies, reads) =
            (Vec::new(), asked.iter().map(|group| self.settled_copy(own, group, topic, deadline)));
        for (&group, result) in asked.iter().zip(join_all(reads).await) {
            let copy = match result {
                Ok(copy) => copy,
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
        Ok(copies)
    }

    /// Returns the copy in `other` once its leader is not changing it. Only the broker group that sorts first waits
    /// with its lock held, so there is no deadlock.
    async fn settled_copy(
        &self,
        own: &str,
        other: &str,
        topic: &Resource,
        deadline: Instant,
    ) -> Result<Option<TopicInfo>, Error> {
        loop {
            let listed = self.list_topics_in(other, Some(topic), false, deadline).await?;
            if !listed.changing {
                let mut topics = listed.topics.into_iter();
                return Ok(topics.find(|copy| copy.namespace == topic.namespace && copy.name == topic.name));
            }
            if other < own || Instant::now() + BACKOFF >= deadline {
                return Err(busy(topic));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
