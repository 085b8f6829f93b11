//! The `restore` command.

use std::error::Error;
use std::path::Path;

use mq_protocol::cluster::{Setting, SettingsCommand};
use mq_protocol::command;
use mq_raft::backup::{Detach, Restore};
use mq_store::item::EncodedItem;
use mq_store::{Backend, State};
use prost::Message as _;

use crate::Deps;
use crate::config::{BrokerConfig, Config};
use crate::recovery::{make_apply, select_groups, warn_of_client_offsets};
use crate::state::FAMILIES;
use crate::state::settings::StoredSettings;

const RETENTION_PERIOD: &str = "retention.file_reserved_s";

/// Restores the named broker groups, or all that this broker stores, from the backup in `from`. This stopped broker
/// becomes their only member.
///
/// # Errors
/// See [`Restore::run`].
pub fn restore(config: &Config, from: &Path, names: &[String]) -> Result<(), Box<dyn Error>> {
    prepare(&config.to_full(), from, names, Backend::Rocks, |restore| restore.run())?;
    warn_of_client_offsets("the time that `mqadmin backup --verify` prints");
    Ok(())
}

/// Like [`restore`], for all groups of a broker that runs with `deps`.
#[doc(hidden)]
pub fn restore_with(config: &BrokerConfig, from: &Path, deps: Deps) -> Result<(), Box<dyn Error>> {
    prepare(config, from, &[], deps.backend, |restore| restore.run_on(deps.fs, deps.backend))
}

fn prepare(
    config: &BrokerConfig,
    from: &Path,
    names: &[String],
    backend: Backend,
    run: impl FnOnce(Restore<'_>) -> Result<(), Box<dyn Error>>,
) -> Result<(), Box<dyn Error>> {
    let (data, groups, make_apply) = (&config.data, select_groups(config, names)?, make_apply(backend));
    // Only the membership has addresses, and it is replaced.
    let detach: Detach<'_> = &|state, _| reset_shorter_retention(state, config);
    run(Restore { from, data, groups, name_server: false, families: FAMILIES, make_apply, detach })
}

/// A period that was set at run time overrides the file, and would delete the messages of an old backup right after the start.
fn reset_shorter_retention(
    state: &dyn State,
    config: &BrokerConfig,
) -> Result<Vec<EncodedItem>, Box<dyn Error>> {
    let stored =
        StoredSettings::load(state)?.values().get(RETENTION_PERIOD).and_then(|text| text.parse::<u64>().ok());
    let configured = config.retention.file_reserved_s;
    let Some(stored) = stored.filter(|stored| *stored < configured) else { return Ok(Vec::new()) };
    println!("{RETENTION_PERIOD} is {configured}, as in the settings, instead of the backup's {stored}");
    let reset = SettingsCommand { settings: vec![Setting { key: RETENTION_PERIOD.to_owned(), value: None }] };
    Ok(vec![EncodedItem::new(command::SETTINGS, 0, command::VERSION, &[&reset.encode_to_vec()])])
}
