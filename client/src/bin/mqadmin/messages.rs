//! The commands that inspect consumption and messages.

use clap::Subcommand;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{consumer_progress, dead_letters, explain, tail};

#[derive(Debug, Subcommand)]
pub(crate) enum MessageCommand {
    /// Show the offsets and the lag of consumer groups, in messages and age
    #[command(name = "consumerProgress")]
    ConsumerProgress(consumer_progress::ProgressArguments),
    /// Print the last messages of a topic and follow it, without a consumer group
    Tail(tail::TailArguments),
    /// List a consumer group's dead letters, or deliver them to it again
    #[command(subcommand)]
    DeadLetter(dead_letters::DeadLetterCommand),
    /// Show where a message stands for a consumer group, and why
    Explain(explain::ExplainArguments),
}

pub(crate) async fn run(options: &GlobalOptions, command: MessageCommand) -> CliResult {
    match command {
        MessageCommand::ConsumerProgress(arguments) => consumer_progress::run(options, &arguments).await,
        MessageCommand::Tail(arguments) => {
            tail::run(options, &arguments).await.or_else(CliError::ignore_closed_pipe)
        }
        MessageCommand::DeadLetter(command) => dead_letters::run(options, command).await,
        MessageCommand::Explain(arguments) => explain::run(options, &arguments).await,
    }
}
