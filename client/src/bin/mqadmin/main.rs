//! `mqadmin`: the command-line tool for administering a cluster and sending and receiving messages.

mod backup;
mod bench;
mod broker_group;
mod certificates;
mod clients;
mod consumer_progress;
mod dead_letters;
mod dump;
mod error;
mod explain;
mod feature_level;
mod files;
mod groups;
mod host;
mod import_acl;
mod init;
mod input;
mod join;
mod kv;
mod members;
mod messages;
mod metadata;
mod migrate;
mod options;
mod output;
mod printable;
mod progress;
mod query;
mod queues;
mod quotas;
mod receive;
mod reset;
mod resources;
mod retention;
mod rocketmq;
mod security;
mod send;
mod settings;
mod stable_addresses;
mod status;
mod tail;
mod time;
mod topic_retention;
mod topics;
mod transactions;
mod transfer;
mod tsv;
mod unsubscribe;
mod users;
mod verify;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use error::CliResult;
use mq_runtime::completions::Completions;
use options::GlobalOptions;

/// Administer a RaftMQ cluster.
///
/// Exit codes: 0 success, 1 failure, 2 invalid usage, 3 not found, 4 unavailable or no leader, 5 rejected, 10
/// reachable but unhealthy.
#[derive(Debug, Parser)]
#[command(name = "mqadmin", version = mq_runtime::version!(), propagate_version = true)]
struct Cli {
    #[command(flatten)]
    options: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the role, term, log indexes and lag of every node; exits with 10 if the cluster is unhealthy
    #[command(visible_aliases = ["cluster", "clusterList"])]
    Status(status::StatusArguments),
    /// Manage topics
    #[command(subcommand)]
    Topic(topics::TopicCommand),
    /// Manage consumer groups
    #[command(subcommand)]
    Group(groups::GroupCommand),
    /// List broker groups, extend topics to one, drain and retire one, or correct its time
    #[command(subcommand)]
    BrokerGroup(broker_group::BrokerGroupCommand),
    /// Move a running RocketMQ cluster to RaftMQ without stopping its applications
    #[command(subcommand)]
    Migrate(migrate::MigrateCommand),
    /// Limit the rates of topics, users and consumer groups
    #[command(subcommand)]
    Quota(quotas::QuotaCommand),
    /// Manage key-value settings stored on the name servers
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Send each line of files or standard input as a message
    Send(send::SendArguments),
    /// Receive, print and acknowledge messages
    #[command(visible_alias = "recv")]
    Receive(receive::ReceiveArguments),
    #[command(flatten)]
    Message(messages::MessageCommand),
    /// Verify that the replicas of every group are identical; exits with 1 if they differ
    #[command(name = "verify", visible_alias = "digest")]
    Verify(verify::VerifyArguments),
    /// Back up a running cluster into a directory, or verify such a backup
    Backup(backup::BackupArguments),
    /// Print the identity, log and state in a stopped node's data directory (read-only)
    Dump(dump::DumpArguments),
    /// Transfer leadership of a broker group to another member
    Transfer(transfer::TransferArguments),
    /// Measure send throughput and latency
    Bench(bench::BenchArguments),
    #[command(flatten)]
    Member(members::MemberCommand),
    /// Make a node started with --join a voter of all broker groups, or of the name servers, and remove its earlier member
    #[command(name = "joinNode")]
    JoinNode(join::JoinNode),
    #[command(flatten)]
    RocketMq(rocketmq::RocketMqCommand),
    #[command(flatten)]
    Settings(settings::SettingsCommand),
    #[command(flatten)]
    User(users::UserCommand),
    /// Import RocketMQ 4's plain_acl.yml in one atomic change, replacing users of the same names
    #[command(name = "importAcl")]
    ImportAcl(import_acl::ImportAcl),
    /// Write the settings and certificates of a new cluster, one directory per host (offline)
    Init(init::Init),
    /// Install, add, replace or rename the hosts of a cluster from `init`
    Host(host::HostArguments),
    /// Create a certificate authority for a cluster (offline)
    #[command(name = "createCa")]
    CreateCa(certificates::CreateCa),
    /// Create or renew a node's certificate (offline)
    #[command(name = "createCertificate")]
    CreateCertificate(certificates::CreateCertificate),
    /// Print a shell completion script (offline)
    Completions(Completions),
}

fn main() -> ExitCode {
    let outcome = rocketmq::translate(&Cli::command(), std::env::args_os()).and_then(|arguments| {
        let cli = Cli::parse_from(&arguments);
        options::check_repeated_options(Cli::command(), &arguments).and_then(|()| run(cli))
    });
    if let Err(failure) = &outcome {
        output::note(format_args!("{}: {failure}", failure.prefix()));
    }
    outcome.map_or_else(|failure| ExitCode::from(failure.exit_code()), |()| ExitCode::SUCCESS)
}

fn run(cli: Cli) -> CliResult {
    // Admin commands are sequential; only the data commands benefit from multiple threads.
    let multi_threaded = matches!(cli.command, Command::Bench(_) | Command::Send(_) | Command::Receive(_));
    let mut runtime = if multi_threaded {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = runtime.enable_all().build().map_err(error::CliError::failed)?;
    let result = runtime.block_on(dispatch(cli));
    // Do not wait for background route refreshes.
    runtime.shutdown_background();
    result
}

/// Decides which servers a command talks to, and checks that they belong to the intended cluster.
async fn select_servers(mut options: GlobalOptions, command: &Command) -> CliResult<GlobalOptions> {
    match command {
        Command::Completions(_) | Command::Dump(_) | Command::CreateCa(_) | Command::CreateCertificate(_) => {
            return Ok(options);
        }
        Command::Init(_) | Command::Host(_) => return Ok(options),
        Command::ImportAcl(import) if import.dry_run => return Ok(options),
        Command::Backup(backup) if backup.is_offline() => return Ok(options),
        Command::Migrate(command) if command.is_standalone(&options) => return Ok(options),
        _ => options.security.load()?,
    }
    let brokers_take_precedence = match command {
        Command::User(command) => return options.select_name_servers(command.broker_address()).await,
        Command::Settings(command) => return command.select_servers(options).await,
        Command::ImportAcl(_) => return options.select_name_servers(None).await,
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
    options.select_default_server().await?;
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
        Command::Status(arguments) => status::run(&options, &arguments).await,
        Command::Topic(command) => topics::run(&options, command).await,
        Command::Group(command) => groups::run(&options, command).await,
        Command::BrokerGroup(command) => broker_group::run(&options, command).await,
        Command::Migrate(command) => Box::pin(migrate::run(&options, &command)).await,
        Command::Quota(command) => quotas::run(&options, command).await,
        Command::Kv(command) => kv::run(&options, command).await,
        Command::Send(arguments) => send::run(&options, arguments).await,
        Command::Receive(arguments) => receive::run(&options, arguments).await,
        Command::Message(command) => messages::run(&options, command).await,
        Command::Verify(arguments) => verify::run(&options, arguments).await,
        Command::Backup(arguments) => backup::run(&options, arguments).await,
        Command::Dump(arguments) => dump::run(&options, &arguments),
        Command::Transfer(arguments) => transfer::run(&options, arguments).await,
        Command::Bench(arguments) => bench::run(&options, arguments).await,
        Command::Member(command) => members::run(&options, command).await,
        Command::JoinNode(arguments) => join::run(&options, &arguments).await,
        Command::RocketMq(command) => rocketmq::run(options, command).await,
        Command::Settings(command) => settings::run(&options, command).await,
        Command::User(command) => users::run(&options, command).await,
        Command::ImportAcl(arguments) => import_acl::run(&options, &arguments).await,
        Command::Init(arguments) => init::run(&options, &arguments),
        Command::Host(arguments) => host::run(options, arguments).await,
        Command::CreateCa(arguments) => certificates::create_ca(&options, &arguments),
        Command::CreateCertificate(arguments) => certificates::create_certificate(&options, &arguments),
        Command::Completions(completions) => {
            completions.print(Cli::command()).map_err(error::CliError::failed)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
