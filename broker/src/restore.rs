//! The `restore` command.

use std::error::Error;
use std::path::Path;

use mq_raft::backup::{Detach, Restore};

use crate::config::Config;
use crate::recovery::{make_apply, select_groups};
use crate::state::FAMILIES;

/// Restores the named broker groups, or all that this broker stores, from the backup in `from`. This stopped broker
/// becomes their only member.
///
/// # Errors
/// See [`Restore::run`].
pub fn restore(config: &Config, from: &Path, names: &[String]) -> Result<(), Box<dyn Error>> {
    let (data, groups, make_apply) = (&config.data, select_groups(config, names)?, make_apply());
    // Only the membership has addresses, and it is replaced.
    let detach: Detach = |_, _| Ok(Vec::new());
    Restore { from, data, groups, name_server: false, families: FAMILIES, make_apply, detach }.run()
}
