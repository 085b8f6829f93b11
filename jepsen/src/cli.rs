//! The command line of `mqjepsen`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use mq_jepsen::cluster::Options;
use mq_jepsen::{gaps, run, soak};

use crate::commands::{LedgerArgs, ListKind};

#[derive(Parser)]
#[command(name = "mqjepsen", version = mq_runtime::version!(), about = "Jepsen-style fault tests for RaftMQ")]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Send each line of a file while leaders are killed, then consume and compare
    Demo(Demo),
    /// Run a workload under faults and check its history
    Test(Test),
    /// Run a test whose layout, workloads, faults, protocol and settings are all drawn from the seed (needs root)
    Swarm(Swarm),
    /// Measure the longest gap between acknowledged sends when the leader is killed, paused or stopped
    Gaps(Gaps),
    /// Check that this machine supports the sandbox and each kind of fault
    Doctor,
    /// Run a scripted fault scenario in a sandbox and check its history (needs root)
    Script(Script),
    /// Repeatedly cut the power of random machines under load, with three restarts after each cut
    PowerCuts(PowerCuts),
    /// Run every workload in every layout under random faults, resuming earlier runs of this build (needs root)
    Soak(Soak),
    /// Verify that the suite detects each seeded bug and passes without it
    Mutants(Mutants),
    /// Show, query or record the test runs of the current commit
    Ledger(LedgerArgs),
    /// List the seeded bugs or the scripts, one per line
    List {
        /// Kind of names to list
        #[arg(value_enum)]
        what: ListKind,
    },
    /// Check a recorded history
    Check {
        /// history.jsonl of a run
        file: PathBuf,
        /// Print the report as JSON
        #[arg(long)]
        json: bool,
    },
    /// Write the HTML report of a recorded history
    Report {
        /// history.jsonl of a run
        file: PathBuf,
        /// File to write or replace [default: report.html next to the history]
        #[arg(long)]
        out: Option<PathBuf>,
    },
}

#[derive(Args)]
pub(crate) struct ClusterArgs {
    /// Script that starts and stops local clusters
    #[arg(long, default_value = "deploy/cluster.sh")]
    pub(crate) script: PathBuf,
    /// Directory of the server binaries
    #[arg(long)]
    pub(crate) bin: Option<PathBuf>,
    /// First of 120 ports, or `auto`; a sandbox always chooses its own
    #[arg(long, value_parser = port_base)]
    pub(crate) port_base: Option<String>,
    /// Raft timer profile
    #[arg(long, value_parser = ["lan", "wan", "test"])]
    pub(crate) timers: Option<String>,
}

#[derive(Args)]
pub(crate) struct LayoutArgs {
    /// Number of broker groups; every broker is a member of each
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(crate) groups: u8,
    /// Address the nodes by host name: localhost, or node1.test and so on in a sandbox
    #[arg(long)]
    pub(crate) host_names: bool,
    /// Use two brokers and a witness on the third name server, instead of three brokers
    #[arg(long)]
    pub(crate) pair: bool,
    /// Require TLS and credentials on every port; any denied request is a finding
    #[arg(long)]
    pub(crate) secure: bool,
}

#[derive(Args)]
pub(crate) struct Demo {
    #[command(flatten)]
    pub(crate) at: ClusterArgs,
    /// Text file; each line becomes a message
    #[arg(long, default_value = "Cargo.lock")]
    pub(crate) file: PathBuf,
    /// Cluster directory; must not exist, unless an earlier demo created it
    #[arg(long, default_value = "./demo-data")]
    pub(crate) dir: PathBuf,
    /// Messages per second
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) rate: u32,
    /// Leave the cluster running at the end
    #[arg(long)]
    pub(crate) hold: bool,
    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Fault {
    /// SIGKILL
    Kill,
    /// SIGSTOP, SIGCONT at the end of the round
    Stop,
    /// SIGTERM (graceful shutdown)
    Term,
}

#[derive(Args)]
pub(crate) struct Gaps {
    #[command(flatten)]
    pub(crate) at: ClusterArgs,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
    /// Fault to inject into the leader of each broker group in turn
    #[arg(long, value_enum, default_value = "kill")]
    pub(crate) fault: Fault,
    /// Members of a pair to signal, in turn [default: all]
    #[arg(long, value_enum, value_delimiter = ',', requires = "pair")]
    pub(crate) victim: Vec<gaps::Victim>,
    /// Number of rounds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) count: u32,
    /// Sends per second
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=10_000))]
    pub(crate) rate: u32,
    /// Exit with 1 if the median gap exceeds this
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) median_max: Option<Duration>,
    /// Exit with 1 if any gap exceeds this
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) longest_max: Option<Duration>,
    /// Send at full speed for this long before each fault, and also time the first receive after it
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) full_load: Option<Duration>,
    /// Exit with 1 if the first receive takes longer than this
    #[arg(long, value_name = "TIME", requires = "full_load", value_parser = humantime::parse_duration)]
    pub(crate) receive_max: Option<Duration>,
    /// Cluster directory; must not exist
    #[arg(long, default_value = "./gaps-data")]
    pub(crate) dir: PathBuf,
}

#[derive(Args)]
pub(crate) struct Mutants {
    /// Directory of server binaries built with `--features seeded-bugs`
    #[arg(long)]
    pub(crate) bin: PathBuf,
    /// Script that starts and stops local clusters
    #[arg(long, default_value = "deploy/cluster.sh")]
    pub(crate) script: PathBuf,
    /// Seeded bugs to enable, one at a time [default: all]
    #[arg(long, value_delimiter = ',')]
    pub(crate) only: Vec<String>,
    /// First seed [default: random]
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Maximum number of seeds to try per bug
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub(crate) seeds: u64,
    /// Output directory; valid runs are deleted
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct PowerCuts {
    #[command(flatten)]
    pub(crate) at: ClusterArgs,
    /// Number of power cuts
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) count: u32,
    /// Count the power cuts that the ledger already records for this commit
    #[arg(long)]
    pub(crate) resume: bool,
    /// Seed of the first run [default: random]
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Output directory
    #[arg(long, default_value = "jepsen-store")]
    pub(crate) out: PathBuf,
}

#[derive(Args)]
pub(crate) struct Soak {
    /// Directory of the server binaries; together with this program and the script, they identify the build
    #[arg(long)]
    pub(crate) bin: PathBuf,
    /// Script that starts and stops local clusters
    #[arg(long, default_value = "deploy/cluster.sh")]
    pub(crate) script: PathBuf,
    /// Hours under load that the valid runs must total; every workload and layout needs one valid run anyway
    #[arg(long, value_parser = hours, required_unless_present = "show")]
    pub(crate) hours: Option<Duration>,
    /// Leader changes that the valid runs must total
    #[arg(long, default_value_t = 0)]
    pub(crate) leader_changes: u64,
    /// Power cuts that the valid runs must total
    #[arg(long, default_value_t = 0)]
    pub(crate) power_cuts: u64,
    /// Print the totals of this build without running anything
    #[arg(long, conflicts_with_all = ["hours", "leader_changes", "power_cuts", "jobs", "time_limit", "rate", "interval", "timers", "seed", "out"])]
    pub(crate) show: bool,
    /// Number of concurrent runs
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub(crate) jobs: u8,
    /// Workloads to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(crate) workload: Vec<run::Workload>,
    /// Layouts to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(crate) layout: Vec<soak::Layout>,
    /// Duration of each run's main phase
    #[arg(long, default_value = "2m", value_parser = soak_time_limit)]
    pub(crate) time_limit: Duration,
    /// Sends per second of each workload [default: drawn for each run]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) rate: Option<u32>,
    /// Mean interval between faults
    #[arg(long, default_value = "2500ms", value_parser = positive_duration)]
    pub(crate) interval: Duration,
    /// Raft timer profile
    #[arg(long, default_value = "test", value_parser = ["lan", "wan", "test"])]
    pub(crate) timers: String,
    /// Seed of the first run [default: random]
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Output directory; valid runs are deleted
    #[arg(long, default_value = "jepsen-store/soak")]
    pub(crate) out: PathBuf,
}

#[derive(Args)]
pub(crate) struct Script {
    #[command(flatten)]
    pub(crate) at: ClusterArgs,
    /// Script name (see `mqjepsen list scripts`)
    pub(crate) name: String,
    /// Require TLS and credentials on every port; any denied request is a finding
    #[arg(long)]
    pub(crate) secure: bool,
    /// Random seed [default: random]
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Directory for the history and results; must not contain an earlier run
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// Keep the cluster directory even if the run is valid
    #[arg(long)]
    pub(crate) keep_data: bool,
}

#[derive(Args)]
pub(crate) struct Test {
    #[command(flatten)]
    pub(crate) at: ClusterArgs,
    #[command(flatten)]
    pub(crate) layout: LayoutArgs,
    /// Workloads to run together on one cluster
    #[arg(long, value_enum, value_delimiter = ',', required = true)]
    pub(crate) workload: Vec<run::Workload>,
    /// Protocol of the producers, and of the consumers in queue, fifo and dlq
    #[arg(long, value_enum, default_value = "grpc")]
    pub(crate) protocol: run::Protocol,
    /// Operator actions, which take turns with the faults
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(crate) actions: Vec<run::Action>,
    /// Directory of the binaries for the action upgrade
    #[arg(long, value_name = "DIR")]
    pub(crate) upgrade_to: Option<PathBuf>,
    /// A setting of the brokers, with sizes and times as plain numbers; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = setting)]
    pub(crate) set: Vec<String>,
    /// Messages per second of the stream workload [default: --rate]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) stream_rate: Option<u32>,
    /// Write the requests of the contract and stream workloads to requests.jsonl
    #[arg(long)]
    pub(crate) trace_requests: bool,
    /// Faults: kill, pause, kill-all, member; with --sandbox also cut, delay, clock, power, torn, full, stall, sync-error, file, combined; empty for none
    #[arg(long, value_delimiter = ',', default_value = "kill,pause")]
    pub(crate) nemesis: Vec<String>,
    /// Give each machine its own network and disk, so that these can fail (needs root)
    #[arg(long)]
    pub(crate) sandbox: bool,
    /// Duration of the main phase; it is extended if too few faults took effect or too few messages were sent
    #[arg(long, default_value = "60s", value_parser = positive_duration)]
    pub(crate) time_limit: Duration,
    /// Sends per second
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) rate: u32,
    /// Seed for messages and the fault schedule [default: random]
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Mean interval between faults
    #[arg(long, default_value = "2500ms", value_parser = positive_duration)]
    pub(crate) interval: Duration,
    /// Invisible duration for the workloads that receive: queue, fifo, dlq, retain and stream [default: 4s]; below 10s, also lowers the brokers' minimum
    #[arg(long, value_parser = positive_duration)]
    pub(crate) invisible: Option<Duration>,
    /// Directory for the history, results and cluster; must not contain an earlier run
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// Keep the cluster directory even if the run is valid
    #[arg(long)]
    pub(crate) keep_data: bool,
}

#[derive(Args)]
pub(crate) struct Swarm {
    /// Seed of all choices [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Options of `test` that the seed does not choose, such as --bin, --time-limit and --out
    #[arg(last = true)]
    options: Vec<String>,
}

/// The workloads read some settings, so they must be in the form that needs no conversion.
fn setting(text: &str) -> Result<String, &'static str> {
    match text.split_once('=') {
        None => Err("expected KEY=VALUE"),
        Some((_, value))
            if value.starts_with(|c: char| c.is_ascii_digit()) && value.ends_with(char::is_alphabetic) =>
        {
            Err("expected a number without a unit")
        }
        Some(_) => Ok(text.to_owned()),
    }
}

fn port_base(text: &str) -> Result<String, &'static str> {
    match text.parse::<u16>() {
        Ok(port @ 1_024..=65_000) => Ok(port.to_string()),
        _ if text == "auto" => Ok(text.to_owned()),
        _ => Err("expected `auto` or a port from 1024 to 65000"),
    }
}

fn positive_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if duration.as_millis() == 0 { Err("must be at least 1ms".to_owned()) } else { Ok(duration) }
}

fn hours(text: &str) -> Result<Duration, &'static str> {
    match text.parse::<f64>() {
        Ok(hours @ 0.0..=10_000.0) => Ok(Duration::from_secs_f64(hours * 3_600.0)),
        _ => Err("expected a number from 0 to 10000"),
    }
}

fn soak_time_limit(text: &str) -> Result<Duration, String> {
    let duration = positive_duration(text)?;
    if (10..=3_600).contains(&duration.as_secs()) {
        Ok(duration)
    } else {
        Err("expected 10s to 1h".to_owned())
    }
}

impl Cli {
    /// Parses the command line. `swarm` becomes the `test` that its seed chooses.
    pub(crate) fn read() -> Result<Self, clap::Error> {
        let cli = Self::try_parse()?;
        let Command::Swarm(Swarm { seed, options }) = cli.command else { return cli.validate() };
        let drawn = soak::Swarm::default().arguments(seed.unwrap_or_else(|| mq_runtime::random::u64() >> 32));
        Self::try_parse_from(["mqjepsen".to_owned()].into_iter().chain(drawn).chain(options))?.validate()
    }

    /// Rejects combinations in which an option would have no effect.
    fn validate(self) -> Result<Self, clap::Error> {
        if let Command::Script(Script { at, .. })
        | Command::PowerCuts(PowerCuts { at, .. })
        | Command::Test(Test { at, sandbox: true, .. }) = &self.command
            && let Some(port) = at.port_base.as_ref().filter(|port| *port != "auto")
        {
            let message =
                format!("--port-base {port}: a sandbox has its own network and chooses its own ports");
            return Err(Self::command().error(ErrorKind::ArgumentConflict, message));
        }
        if let Command::Gaps(Gaps { layout, full_load: Some(_), .. }) = &self.command
            && layout.groups > 1
        {
            let message = format!("--groups {}: --full-load measures a single broker group", layout.groups);
            return Err(Self::command().error(ErrorKind::ArgumentConflict, message));
        }
        Ok(self)
    }
}

impl LayoutArgs {
    /// Formats the options that differ from their defaults, for the command that reproduces a run.
    pub(crate) fn command_options(&self) -> String {
        let groups = if self.groups > 1 { format!(" --groups {}", self.groups) } else { String::new() };
        let flags = [(self.host_names, " --host-names"), (self.pair, " --pair"), (self.secure, " --secure")];
        flags.into_iter().filter(|(given, _)| *given).fold(groups, |text, (_, flag)| text + flag)
    }

    pub(crate) fn apply(&self, options: Options) -> Options {
        Options {
            groups: self.groups,
            host_names: self.host_names,
            pair: self.pair,
            secure: self.secure,
            ..options
        }
    }
}

impl ClusterArgs {
    /// Formats `--timers` for the command that reproduces a run; empty if it was not given.
    pub(crate) fn timers_option(&self) -> String {
        self.timers.as_ref().map_or_else(String::new, |timers| format!(" --timers {timers}"))
    }

    pub(crate) fn options(&self, dir: PathBuf, settings: Vec<String>) -> Options {
        Options {
            script: self.script.clone(),
            dir,
            bin: self.bin.clone(),
            port_base: self.port_base.clone(),
            timers: self.timers.clone(),
            settings,
            disks_mib: BTreeMap::new(),
            sandbox: false,
            groups: 1,
            host_names: false,
            pair: false,
            clocks: false,
            secure: false,
        }
    }
}
