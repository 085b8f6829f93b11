//! `mqadmin`: administration, sending, receiving and measuring from the command line.

mod options;
mod bench;
mod clients;
mod rocketmq;
mod resources;
mod deletion;
mod verify;
mod dump;
mod query;
mod groups;
mod input;
mod kv;
mod transfer;
mod queues;
mod members;
mod error;
mod output;
mod receive;
mod reset;
mod retention;
mod send;
mod status;
mod tsv;
mod time;
mod topics;
mod transactions;

use std::process::ExitCode;

use options::GlobalOptions;
use clap::{CommandFactory, Parser, Subcommand};
use error::CliResult;

/// Administration of a RaftMQ cluster.
///
/// Exit codes: 0 done, 1 failed, 2 wrong use, 3 not found, 4 no leader or unavailable, 5 refused,
/// 10 answered but unhealthy.
#[derive(Debug, Parser)]
#[command(name = "mqadmin", version, propagate_version = true)]
struct Cli {
    #[command(flatten)]
    options: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// State of all groups: leaders, terms, indexes, lag of each member; exit code 10 when something is wrong
    #[command(visible_aliases = ["cluster", "clusterList"])]
    Status,
    /// Topics
    #[command(subcommand)]
    Topic(topics::TopicCommand),
    /// Subscription groups
    #[command(subcommand)]
    Group(groups::GroupCommand),
    /// Settings that the name servers keep
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Sends each line of files or of the standard input as a message
    Send(send::SendArguments),
    /// Receives messages and acknowledges them
    #[command(visible_alias = "recv")]
    Receive(receive::ReceiveArguments),
    /// Compares the replicas of every group; exit code 1 when they differ
    #[command(name = "verify", visible_alias = "digest")]
    Verify(verify::VerifyArguments),
    /// Shows a stopped node's data folder: identity, frames and what they hold, state; changes nothing in it
    Dump(dump::DumpArguments),
    /// Hands the leadership of a broker group to another member
    Transfer(transfer::TransferArguments),
    /// Measures confirmed sends in a closed loop
    Bench(bench::BenchArguments),
    #[command(flatten)]
    Member(members::MemberCommand),
    #[command(flatten)]
    RocketMq(rocketmq::RocketMqCommand),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let outcome = options::check_repeated_options(Cli::command()).and_then(|()| run(cli));
    if let Err(failure) = &outcome {
        eprintln!("{}: {failure}", failure.prefix());
    }
    outcome.map_or_else(|failure| ExitCode::from(failure.exit_code()), |()| ExitCode::SUCCESS)
}

fn run(cli: Cli) -> CliResult {
    // Administration is one call after the other; only sending and measuring have use for more threads.
    let busy = matches!(cli.command, Command::Bench(_) | Command::Send(_) | Command::Receive(_));
    let mut runtime = if busy {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = runtime.enable_all().build().map_err(error::CliError::failed)?;
    let done = runtime.block_on(dispatch(cli));
    // Background refreshes may be under way: nobody waits for them.
    runtime.shutdown_background();
    done
}

/// Decides which servers a command talks to, and checks that they belong to the intended cluster.
async fn select_servers(mut options: GlobalOptions, command: &Command) -> CliResult<GlobalOptions> {
    let brokers_take_precedence = match command {
        Command::Dump(_) => return Ok(options),
        Command::RocketMq(command) => {
            if let Some(address) = command.broker_address()
                && let Some(overridden) = options.broker.replace(address.to_owned())
            {
                let broker = Some(format!("{overridden},{address}"));
                GlobalOptions { broker, ..options.clone() }.compare_cluster_names().await?;
            }
            !command.needs_name_servers()
        }
        Command::Topic(_) | Command::Group(_) | Command::Transfer(_) => true,
        _ => false,
    };
    options.check_cluster().await?;
    if options.broker.is_some() && options.namesrv.is_some() {
        if brokers_take_precedence {
            options.namesrv = None;
            // The first check may have reached only the name servers.
            options.check_cluster().await?;
        } else {
            output::warning("--namesrv takes precedence over --broker for this command");
        }
    }
    Ok(options)
}

async fn dispatch(cli: Cli) -> CliResult {
    let options = select_servers(cli.options, &cli.command).await?;
    match cli.command {
        Command::Status => status::run(&options).await,
        Command::Topic(command) => topics::run(&options, command).await,
        Command::Group(command) => groups::run(&options, command).await,
        Command::Kv(command) => kv::run(&options, command).await,
        Command::Send(arguments) => send::run(&options, arguments).await,
        Command::Receive(arguments) => receive::run(&options, arguments).await,
        Command::Verify(arguments) => verify::run(&options, arguments).await,
        Command::Dump(arguments) => dump::run(&options, &arguments),
        Command::Transfer(arguments) => transfer::run(&options, arguments).await,
        Command::Bench(arguments) => bench::run(&options, arguments).await,
        Command::Member(command) => members::run(&options, command).await,
        Command::RocketMq(command) => rocketmq::run(options, command).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
