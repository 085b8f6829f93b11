//! `migrate`: moves a running RocketMQ cluster to RaftMQ, topic by topic, while consumers read both.
//!
//! Every command works in rounds. A round reads both clusters and the stored stages, makes the permissions match those
//! stages, and stores the next stage only if it has seen everything that the stage needs. So a command can stop anywhere.

mod backlog;
mod carry;
mod catalog;
mod check;
mod consumers;
mod context;
mod copies;
mod dead_letters;
mod filters;
mod finish;
mod join;
mod moving;
mod pending;
mod producers;
mod remote;
mod report;
mod resume;
mod rocketmq;
mod round;
mod routes;
mod stages;
mod store;
mod wheels;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use self::context::Context;
use self::remote::SourceSecurity;
use crate::error::{CliError, CliResult};
use crate::options::{GlobalOptions, time_limit};

#[derive(Debug, Subcommand)]
pub(crate) enum MigrateCommand {
    /// Report what would not work on RaftMQ, and print an `init` command; with -n, also compare with that cluster. Changes
    /// nothing, and exits with 5 if it finds an error
    Check(check::Check),
    /// Copy the topics and consumer groups, and register the broker groups in RocketMQ's name servers
    Start(join::Start),
    /// Move the sends of topics to RaftMQ, and wait until RocketMQ has delivered their messages
    Move(moving::Forward),
    /// Move the sends of topics back to RocketMQ, and wait until RaftMQ has delivered their messages
    Back(moving::Selection),
    /// Show each topic's stage and what remains; exits with 4 if a server does not respond
    Status(SourceSecurity),
    /// Verify that RocketMQ has nothing left to deliver, and copy its dead letters
    Finish(finish::Finish),
    /// Withdraw from RocketMQ's name servers, after `finish` or after every topic has moved back
    Leave(join::Leave),
}

/// The options of the commands that change something.
#[derive(Debug, Args)]
pub(crate) struct Change {
    /// How long to wait; then show what remains and exit with 4. Repeat the command to continue
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = time_limit)]
    within: Duration,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    security: SourceSecurity,
}

impl Change {
    /// Returns when a wait that starts now ends.
    fn deadline(&self) -> Instant {
        Instant::now() + self.within
    }
}

impl MigrateCommand {
    /// Returns whether the command needs no RaftMQ cluster. `NAMESRV_ADDR` does not count, as it often names RocketMQ.
    pub(crate) fn is_standalone(&self, options: &GlobalOptions) -> bool {
        matches!(self, Self::Check(_)) && options.namesrv.is_none() && options.broker.is_none()
    }
}

pub(crate) async fn run(options: &GlobalOptions, command: &MigrateCommand) -> CliResult {
    if !command.is_standalone(options) {
        context::require_name_servers(options).await?;
    }
    // These commands pause deliveries, so they outlast a lost terminal. `--within` still ends them.
    let pauses =
        matches!(command, MigrateCommand::Move(_) | MigrateCommand::Back(_) | MigrateCommand::Finish(_));
    let _ignored = pauses.then(|| signal(SignalKind::hangup())).transpose().map_err(CliError::failed)?;
    match command {
        MigrateCommand::Check(arguments) => {
            check::run(options, arguments, command.is_standalone(options)).await
        }
        MigrateCommand::Start(arguments) => join::start(options, arguments).await,
        MigrateCommand::Move(arguments) => moving::forward(options, arguments).await,
        MigrateCommand::Back(arguments) => moving::back(options, arguments).await,
        MigrateCommand::Status(security) => round::status(&Context::new(options, security, false)?).await,
        MigrateCommand::Finish(arguments) => finish::run(options, arguments).await,
        MigrateCommand::Leave(arguments) => join::leave(options, arguments).await,
    }
}
