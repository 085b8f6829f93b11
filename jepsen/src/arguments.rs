//! The command line of `mqjepsen`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use mq_jepsen::cluster::Options;
use mq_jepsen::run;

use crate::printed::{Asked, Listed};

#[derive(Parser)]
#[command(name = "mqjepsen", version, about = "Fault testing of RaftMQ: load, faults, history, verdict")]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Starts a cluster, sends every line of a file while leaders are killed, receives and compares.
    Demo(Demo),
    /// Runs a workload under faults and judges its history.
    Test(Test),
    /// Measures the longest gap between two confirmed sends when the leader dies, freezes or is stopped.
    Gaps(Gaps),
    /// Probes what the sandbox is made of, and prints a table.
    Doctor,
    /// Plays a directed scenario on machines of their own (needs root) and judges it.
    Script(Script),
    /// Cuts the power of random machines under load, again and again; each cut is followed by three restarts.
    PowerCuts(PowerCuts),
    /// Builds known bugs into the servers, one by one, and proves that each is found and that nothing is without it.
    Mutants(Mutants),
    /// What this commit has behind it: prints all, asks for one thing, or takes a run down.
    Ledger(Asked),
    /// Names of the bugs that can be built in, or of the scripts, one per line.
    List {
        /// Which
        #[arg(value_enum)]
        what: Listed,
    },
    /// Judges a stored history again.
    Check {
        /// history.jsonl of a run
        file: PathBuf,
        /// Print the report as JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args)]
pub(crate) struct Where {
    /// The script that starts and stops local clusters
    #[arg(long, default_value = "deploy/cluster.sh")]
    pub(crate) script: PathBuf,
    /// Folder of the binaries
    #[arg(long)]
    pub(crate) bin: Option<PathBuf>,
    /// First of 120 ports, or `auto`; a sandbox always chooses its own
    #[arg(long, value_parser = port_base)]
    pub(crate) port_base: Option<String>,
    /// Timers of the Raft groups
    #[arg(long, value_parser = ["lan", "wan", "test"])]
    pub(crate) timers: Option<String>,
}

#[derive(Args)]
pub(crate) struct Demo {
    #[command(flatten)]
    pub(crate) at: Where,
    /// Text file; each line becomes a message
    #[arg(long, default_value = "Cargo.lock")]
    pub(crate) file: PathBuf,
    /// Folder of the cluster; must not exist or be that of an older demo
    #[arg(long, default_value = "./demo-data")]
    pub(crate) dir: PathBuf,
    /// Messages per second
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) rate: u32,
    /// Leave the cluster running at the end
    #[arg(long)]
    pub(crate) hold: bool,
    /// One JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Fault {
    /// SIGKILL
    Kill,
    /// SIGSTOP, SIGCONT at the end of the round
    Stop,
    /// SIGTERM: a planned stop
    Term,
}

#[derive(Args)]
pub(crate) struct Gaps {
    #[command(flatten)]
    pub(crate) at: Where,
    /// What happens to the leader of the broker group
    #[arg(long, value_enum, default_value = "kill")]
    pub(crate) fault: Fault,
    /// Rounds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) count: u32,
    /// Sends per second
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=10_000))]
    pub(crate) rate: u32,
    /// Exit code 1 when the median is longer
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) median_max: Option<Duration>,
    /// Exit code 1 when one round is longer
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) longest_max: Option<Duration>,
    /// Sends as fast as they are confirmed for this long before each fault; measures the first receive after it, too
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) full_load: Option<Duration>,
    /// Exit code 1 when the first receive takes longer
    #[arg(long, value_name = "TIME", requires = "full_load", value_parser = humantime::parse_duration)]
    pub(crate) receive_max: Option<Duration>,
    /// Folder of the cluster; must not exist
    #[arg(long, default_value = "./gaps-data")]
    pub(crate) dir: PathBuf,
}

#[derive(Args)]
pub(crate) struct Mutants {
    /// Folder of servers built with `--features seeded-bugs`
    #[arg(long)]
    pub(crate) bin: PathBuf,
    /// The script that starts and stops local clusters
    #[arg(long, default_value = "deploy/cluster.sh")]
    pub(crate) script: PathBuf,
    /// Bugs to build in; all when absent
    #[arg(long, value_delimiter = ',')]
    pub(crate) only: Vec<String>,
    /// First seed; random when absent
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Seeds that may be tried until a bug is found
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub(crate) seeds: u64,
    /// Folder of the runs; those that are as they must be are not kept
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct PowerCuts {
    #[command(flatten)]
    pub(crate) at: Where,
    /// Power cuts
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) count: u32,
    /// Only those that are lacking: what this commit has behind it is in the ledger
    #[arg(long)]
    pub(crate) resume: bool,
    /// Seed of the first run; random when absent
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Folder for the runs
    #[arg(long, default_value = "jepsen-store")]
    pub(crate) out: PathBuf,
}

#[derive(Args)]
pub(crate) struct Script {
    #[command(flatten)]
    pub(crate) at: Where,
    /// Its name
    pub(crate) name: String,
    /// Seed of all choices; random when absent
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Folder for history and results; must not hold a run
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// Keep the cluster's folder also when the run is valid
    #[arg(long)]
    pub(crate) keep_data: bool,
}

#[derive(Args)]
pub(crate) struct Test {
    #[command(flatten)]
    pub(crate) at: Where,
    /// What to do with the cluster
    #[arg(long, value_enum)]
    pub(crate) workload: run::Workload,
    /// Faults: kill, pause, kill-all; with --sandbox also cut, power, torn, full, stall, sync-error, file; empty for none
    #[arg(long, value_delimiter = ',', default_value = "kill,pause")]
    pub(crate) nemesis: Vec<String>,
    /// On machines of their own, with networks and disks that can fail (needs root)
    #[arg(long)]
    pub(crate) sandbox: bool,
    /// Length of the main phase
    #[arg(long, default_value = "60s", value_parser = positive_duration)]
    pub(crate) time_limit: Duration,
    /// Sends per second
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) rate: u32,
    /// Seed of content and schedule; random when absent
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Mean pause between two faults
    #[arg(long, default_value = "2500ms", value_parser = positive_duration)]
    pub(crate) interval: Duration,
    /// Workload queue: invisible time of every receive [default: 4s]; below 10 s the brokers' lower limit is moved
    #[arg(long, value_parser = positive_duration)]
    pub(crate) invisible: Option<Duration>,
    /// Folder for history, results and the cluster; must not hold a run
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// Keep the cluster's folder also when the run is valid
    #[arg(long)]
    pub(crate) keep_data: bool,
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

impl Cli {
    /// Rejects combinations in which an option would have no effect.
    pub(crate) fn validate(self) -> Result<Self, clap::Error> {
        if let Command::Script(Script { at, .. })
        | Command::PowerCuts(PowerCuts { at, .. })
        | Command::Test(Test { at, sandbox: true, .. }) = &self.command
            && let Some(port) = at.port_base.as_ref().filter(|port| *port != "auto")
        {
            let message =
                format!("--port-base {port}: a sandbox has its own network and chooses its own ports");
            return Err(Self::command().error(ErrorKind::ArgumentConflict, message));
        }
        Ok(self)
    }
}

impl Where {
    /// The `--timers` option as it appears in the command that reproduces a run; empty if it was not given.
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
        }
    }
}
