//! Creates topics on first use, including a broker group's copy of a [predefined](mq_protocol::predefined) one.
//!
//! Invariant: this never ends a drain.

use std::time::Instant;

use mq_protocol::feature_level::TOPIC_RETENTION;
use mq_protocol::placement::writable_queues;
use mq_protocol::plan::is_derived;
use mq_protocol::predefined::{self, StoredCopy};
use mq_protocol::{names, topic_type};

use super::routing::lookup;
use super::{BrokerService, Leader, lookup_time};
use crate::group::BrokerGroup;
use crate::model::{Resource, Result, resource};
use crate::state::WRITE;

impl BrokerService {
    /// Returns whether a request creates its missing topic in `group`. None does while the group is being drained: it
    /// is closed, and one of its topics takes sends elsewhere.
    pub(super) async fn creates_topics(&self, group: &BrokerGroup, deadline: Instant) -> bool {
        let creates = group.settings().creates_topics();
        if !creates || !group.is_closed() {
            return creates;
        }
        let own = group.open().map(|open| open.view.topics()).unwrap_or_default();
        let own = own.iter().filter(|topic| !is_derived(&topic.name));
        let names: Vec<_> = own.map(|topic| resource(&topic.namespace, &topic.name)).collect();
        let has_moved = |name| self.cluster.copies(name).iter().any(|copy| copy.permission & WRITE != 0);
        if names.iter().any(has_moved) {
            return false;
        }
        // The routes may lack the copies that a drain has just created.
        let Some(first) = names.first() else { return true };
        self.cluster.sync_copies(first, Instant::now() + lookup_time(deadline)).await;
        !has_moved(first)
    }

    /// Returns the number of queues with which `group` creates a missing topic, if it is predefined. A group that
    /// takes no sends creates none, which would end its drain.
    pub(super) async fn predefined_queues(
        &self,
        group: &BrokerGroup,
        topic: &Resource,
        deadline: Instant,
    ) -> Option<u32> {
        let names = (&*self.config.cluster, &*group.name);
        predefined::queues(names, &topic.name, []).filter(|_| names::topic(&topic.name).is_ok())?;
        if group.open().is_err() || group.require_writable().is_err() || group.is_closed() {
            return None;
        }
        // The other copies are checked as in the routes.
        self.cluster.sync_copies(topic, Instant::now() + lookup_time(deadline)).await;
        let stored = self.cluster.copies(topic).into_iter().map(|copy| StoredCopy {
            write_queues: writable_queues(copy.write_queues, copy.queues),
            takes_fifo: topic_type::takes_fifo(copy.topic_type),
        });
        predefined::queues(names, &topic.name, stored)
    }

    /// Returns the retention that a copy which is created on demand takes from another one.
    pub(super) async fn inherited_retention(
        &self,
        group: &BrokerGroup,
        topic: &Resource,
        deadline: Instant,
    ) -> Option<u64> {
        if group.raft.status().feature_level < TOPIC_RETENTION {
            return None;
        }
        self.cluster.retention_elsewhere(&group.name, topic, deadline).await
    }

    /// Creates the leader's copy of a topic, if it is predefined and missing.
    pub(crate) async fn create_if_predefined(
        &self,
        Leader { group, term, deadline }: Leader<'_>,
        name: &str,
    ) -> Result<()> {
        if predefined::queues((&self.config.cluster, &group.name), name, []).is_none()
            || group.topic("", name).is_some()
        {
            return Ok(());
        }
        let topic = resource("", name);
        if let Some(queues) = Box::pin(self.predefined_queues(group, &topic, deadline)).await {
            let retention_s = Box::pin(self.inherited_retention(group, &topic, deadline)).await;
            group.require_topic_with(lookup(&topic, true, term, deadline), queues, retention_s).await?;
        }
        Ok(())
    }
}
