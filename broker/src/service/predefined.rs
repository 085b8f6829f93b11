//! Creates a broker group's copy of a [predefined](mq_protocol::predefined) topic on first use.

use std::time::Instant;

use mq_protocol::placement::writable_queues;
use mq_protocol::predefined::{self, StoredCopy};
use mq_protocol::{names, topic_type};

use super::routing::lookup;
use super::{BrokerService, Leader};
use crate::group::BrokerGroup;
use crate::model::{Resource, Result, resource};

impl BrokerService {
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
        let own = group.open().ok()?.view.topics();
        let permissions = own.iter().map(|topic| (topic.name.as_str(), topic.permission));
        if group.require_writable().is_err() || predefined::is_closed(permissions) {
            return None;
        }
        // The other copies are checked as in the routes. This leaves most of the time for the commit.
        let now = Instant::now();
        self.cluster.sync_copies(topic, now + deadline.saturating_duration_since(now) / 3).await;
        let stored = self.cluster.copies(topic).into_iter().map(|copy| StoredCopy {
            write_queues: writable_queues(copy.write_queues, copy.queues),
            takes_fifo: topic_type::takes_fifo(copy.topic_type),
        });
        predefined::queues(names, &topic.name, stored)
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
            group.require_topic_with(lookup(&topic, true, term, deadline), queues).await?;
        }
        Ok(())
    }
}
