//! Reads the state of a migration from RocketMQ.

use std::collections::BTreeMap;

use mq_remoting::migration::{MEASUREMENTS, Measurement, Migration, STATE};

use super::AdminService;
use crate::cluster::kv::list;
use crate::model::{Error, ErrorCode, Result};

impl AdminService {
    pub(crate) fn is_migrating(&self) -> bool {
        self.broker.cluster.migration.is_active()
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
