//! Reads and writes the state of the migration in RaftMQ's name servers.

use std::collections::BTreeMap;

use mq_client::admin::{Admin, AdminError, KvChange};
use mq_remoting::migration::{Migration, Move, SOURCE_KEY, STATE, Source, topic_key};
use serde::Serialize;

use super::remote::concurrently;
use crate::error::{CliError, CliResult};

/// The state at one revision. A write fails if another command has changed its key since.
#[derive(Default)]
pub(super) struct Store {
    pub is_started: bool,
    pub source: Source,
    pub topics: BTreeMap<String, Move>,
    revisions: BTreeMap<String, u64>,
}

impl Store {
    pub(super) async fn read(admin: &Admin) -> CliResult<Self> {
        let entries = admin.list_kv(STATE).await?.entries;
        let migration = Migration::decode(&entries).map_err(CliError::failed)?;
        let (is_started, Migration { source, topics }) = (migration.is_some(), migration.unwrap_or_default());
        Ok(Self {
            is_started,
            source,
            topics,
            revisions: entries.into_iter().map(|entry| (entry.key, entry.revision)).collect(),
        })
    }

    pub(super) async fn started(admin: &Admin) -> CliResult<Self> {
        let missing =
            || CliError::not_found("no migration is in progress; `mqadmin migrate start` begins one");
        Some(Self::read(admin).await?).filter(|store| store.is_started).ok_or_else(missing)
    }

    /// Returns whether the cluster has been restored since the last `start`.
    pub(super) fn is_suspended(&self) -> bool {
        self.is_started && self.source.name_servers.is_empty()
    }

    pub(super) async fn put_source(&mut self, admin: &Admin, source: Source) -> CliResult {
        if source != self.source {
            let (key, revision) = self.put(admin, SOURCE_KEY.to_owned(), &source).await?;
            self.revisions.insert(key, revision);
            self.source = source;
        }
        Ok(())
    }

    pub(super) async fn put_topic(&mut self, admin: &Admin, topic: &str, state: Move) -> CliResult {
        self.put_topics(admin, [(topic.to_owned(), state)]).await
    }

    /// After an error, some of the states may be stored without this copy knowing it.
    pub(super) async fn put_topics(
        &mut self,
        admin: &Admin,
        states: impl IntoIterator<Item = (String, Move)>,
    ) -> CliResult {
        let changed =
            Vec::from_iter(states.into_iter().filter(|(topic, state)| self.topics.get(topic) != Some(state)));
        let revisions =
            concurrently(changed.iter().map(|(topic, state)| self.put(admin, topic_key(topic), state)))
                .await?;
        self.revisions.extend(revisions);
        self.topics.extend(changed);
        Ok(())
    }

    /// Fails if another command has changed a topic's state, whose permissions this one must then not restore.
    pub(super) async fn confirm(&self, admin: &Admin, topic: &str) -> CliResult {
        let key = topic_key(topic);
        let is_same = self.revisions.get(&key) == Some(&admin.get_kv(STATE, &key).await?.revision);
        if is_same { Ok(()) } else { Err(conflict(&key)) }
    }

    /// Returns the key with its new revision.
    async fn put(&self, admin: &Admin, key: String, value: &impl Serialize) -> CliResult<(String, u64)> {
        let (value, expected) =
            (serde_json::to_vec(value).map_err(CliError::failed)?, self.revisions.get(&key));
        let change = admin.put_kv(STATE, &key, value, Some(expected.copied().unwrap_or(0))).await;
        revision(&key, change).map(|revision| (key, revision))
    }

    /// Deletes the state. The source goes last, so that no topic outlives it.
    pub(super) async fn delete(&self, admin: &Admin) -> CliResult {
        let (source, topics): (Vec<_>, Vec<_>) =
            self.revisions.iter().partition(|(key, _)| *key == SOURCE_KEY);
        for keys in [topics, source] {
            let delete = async |(key, expected): (&String, &u64)| {
                revision(key, admin.delete_kv(STATE, key, Some(*expected)).await)
            };
            concurrently(keys.into_iter().map(delete)).await?;
        }
        Ok(())
    }
}

fn conflict(key: &str) -> CliError {
    CliError::unavailable(format!("another command has changed {key}"))
}

pub(super) fn revision(key: &str, change: Result<KvChange, AdminError>) -> CliResult<u64> {
    match change.map_err(repeatable)? {
        KvChange::Done { revision, .. } => Ok(revision),
        KvChange::Conflict { .. } => Err(conflict(key)),
    }
}

/// Lets the next round find out whether a write with an unknown outcome took effect.
pub(super) fn repeatable(error: AdminError) -> CliError {
    if matches!(error, AdminError::Failed(_)) { CliError::unavailable(error) } else { error.into() }
}
