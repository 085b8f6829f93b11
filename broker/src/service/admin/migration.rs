//! Reads the state of a migration from RocketMQ, and protects the order of the topics that it holds.

use std::collections::BTreeMap;

use mq_protocol::cluster::{TopicCommand, topic_command};
use mq_protocol::plan::READ;
use mq_remoting::migration::{MEASUREMENTS, Measurement, Migration, STATE};

use super::AdminService;
use crate::cluster::kv::list;
use crate::cluster::migration::holds_now;
use crate::group::BrokerGroup;
use crate::model::{Error, ErrorCode, Result};

impl AdminService {
    pub(crate) fn is_migrating(&self) -> bool {
        self.broker.cluster.migration.is_active()
    }

    /// Fails if a change would lose the new messages of a held topic, or let them overtake those on RocketMQ.
    pub(super) async fn check_hold(&self, group: &BrokerGroup, command: &TopicCommand) -> Result<()> {
        let (cluster, TopicCommand { namespace, name, .. }) = (&self.broker.cluster, command);
        let was_held = cluster.migration.holds(namespace, name);
        let adds_reads = command.permission.is_some_and(|permission| permission & READ != 0);
        let (is_held, change) = match group.topic(namespace, name) {
            _ if command.action() == topic_command::Action::Delete => (was_held, "its deletion"),
            None => (was_held, "a further copy"),
            // The move stores the release immediately before it makes this change.
            Some(topic) if adds_reads && !topic.readable() && namespace.is_empty() => {
                (holds_now(&cluster.name_servers, name).await.unwrap_or(was_held), "read permission")
            }
            Some(_) => return Ok(()),
        };
        if !is_held {
            return Ok(());
        }
        let text = format!(
            "the ordered move from RocketMQ holds topic {name:?}, and {change} would lose or reorder its messages; complete it \
             with `mqadmin migrate move --topic {name}`, or with `mqadmin migrate leave --force` if RocketMQ is lost"
        );
        Err(Error::new(ErrorCode::Forbidden, text))
    }

    /// Returns the migration, if there is one, and its last measurements by key.
    pub(crate) async fn migration(&self) -> Result<Option<(Migration, BTreeMap<String, Measurement>)>> {
        let servers = &self.broker.cluster.name_servers;
        if servers.is_empty() {
            return Ok(None);
        }
        let failed =
            |error| Error::new(ErrorCode::InternalError, format!("failed to read the migration: {error}"));
        let (state, measured) =
            tokio::try_join!(list(servers, STATE), list(servers, MEASUREMENTS)).map_err(failed)?;
        let measured = measured
            .into_iter()
            .filter_map(|entry| Some((entry.key, serde_json::from_slice(&entry.value).ok()?)));
        Ok(Migration::decode(&state).map_err(failed)?.map(|migration| (migration, measured.collect())))
    }
}
