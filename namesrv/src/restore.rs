//! The `restore` command.

use std::error::Error;
use std::path::Path;

use mq_protocol::cluster::{NameForget, NameKv, NameKvRecord};
use mq_protocol::feature_level::FORGET_BROKER_GROUP;
use mq_raft::backup::Restore;
use mq_remoting::migration::{SOURCE_KEY, STATE, Source};
use mq_remoting::routes::{GATEWAYS, MEMBER_PORTS, STABLE_ADDRESSES};
use mq_store::{EncodedItem, State};
use prost::Message as _;

use crate::command::Command;
use crate::config::Config;
use crate::recovery::make_apply;
use crate::state_machine::{FAMILIES, GROUPS, KV};

/// Restores the name servers' group from the backup in `from`, with this stopped name server as its only member.
///
/// # Errors
/// See [`Restore::run`].
pub fn restore(config: &Config, from: &Path) -> Result<(), Box<dyn Error>> {
    let (data, groups, make_apply) = (&config.data, vec![config.group()], make_apply(config));
    Restore { from, data, groups, name_server: true, families: FAMILIES, make_apply, detach: &detach }.run()
}

/// Returns the commands that delete every address of the source's brokers, which may still run. The restored brokers
/// register as new groups.
fn detach(state: &dyn State, level: u32) -> Result<Vec<EncodedItem>, Box<dyn Error>> {
    if level < FORGET_BROKER_GROUP {
        return Err(format!(
            "the routes of the source cannot be deleted at feature level {level}, below {FORGET_BROKER_GROUP}; \
             start empty name servers instead"
        )
        .into());
    }
    let mut commands = Vec::new();
    state.scan(GROUPS, &[], None, &mut |key, _| {
        commands
            .push(Command::Forget(NameForget { broker_group: String::from_utf8_lossy(key).into_owned() }));
        true
    })?;
    state.scan(KV, &[], None, &mut |key, value| {
        let name = String::from_utf8_lossy(key);
        let (namespace, key, value) = match name.split_once('\0') {
            Some((namespace @ (MEMBER_PORTS | GATEWAYS | STABLE_ADDRESSES), key)) => (namespace, key, None),
            Some((STATE, SOURCE_KEY)) => (STATE, SOURCE_KEY, suspended(value).map(Into::into)),
            _ => return true,
        };
        let (namespace, key) = (namespace.to_owned(), key.to_owned());
        commands.push(Command::Kv(NameKv { namespace, key, value, expected: None }));
        true
    })?;
    Ok(commands.iter().map(Command::encode).collect())
}

/// Removes RocketMQ's name servers from a stored migration. The restored brokers would take over its routes there.
fn suspended(stored: &[u8]) -> Option<Vec<u8>> {
    let source: Source = serde_json::from_slice(&NameKvRecord::decode(stored).ok()?.value).ok()?;
    serde_json::to_vec(&Source { name_servers: Vec::new(), ..source }).ok()
}
