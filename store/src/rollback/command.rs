//! The servers' `accept-data-loss` command.

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;

use super::{Rollback, check_owner};
use crate::dump::data_dir::{DumpError, find_groups};
use crate::{DataLock, OsFileSystem, StoreError};

/// Options of the command.
#[derive(Clone, Debug, Args)]
pub struct Arguments {
    /// The data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The group; required if the node hosts several
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// Discard the entries; without it, only print which ones would be discarded
    #[arg(long)]
    yes: bool,
}

impl Arguments {
    /// Runs the command. It succeeds only if entries were discarded.
    #[must_use]
    pub fn run(&self, server: &str) -> ExitCode {
        match self.discard(server) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("{server} accept-data-loss: {error}");
                ExitCode::FAILURE
            }
        }
    }

    fn discard(&self, server: &str) -> Result<(), Box<dyn Error>> {
        let groups = find_groups(&OsFileSystem, &self.data, self.group.as_slice())?;
        let [(group, dir)] = groups.as_slice() else {
            let names: Vec<_> = groups.iter().map(|(name, _)| name.as_str()).collect();
            return Err(format!("choose a group with --group: {}", names.join(", ")).into());
        };
        if self.yes {
            check_owner(dir)?;
        }
        let _lock = DataLock::acquire(&OsFileSystem, &self.data).map_err(|error| match error {
            StoreError::Locked { .. } => DumpError::Running(error),
            error => DumpError::Store(error),
        })?;
        let rollback = Rollback::plan(Arc::new(OsFileSystem), dir)?;
        let offset = rollback.offset();
        if !self.yes {
            return Err(format!(
                "this would discard every entry of {group} from log offset {offset} on, including acknowledged ones. \
                 List them with `{server} dump --data DIR --group {group} --from {offset}`, then repeat with --yes"
            )
            .into());
        }
        let saved = rollback.apply()?;
        eprintln!(
            "discarded the log of {group} from offset {offset} on; the original segments are in {}",
            saved.display()
        );
        Ok(())
    }
}
