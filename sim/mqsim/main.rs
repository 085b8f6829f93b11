//! `mqsim`: runs a Raft group under random faults, in a deterministic simulation.

mod campaign;
mod clients;
mod cluster;
mod disk;
mod faults;
mod history;
mod node;
mod observer;
mod operator;
mod random;
mod run;
mod settings;
mod state;
mod trace;

use std::io::Write as _;
use std::process::ExitCode;

use clap::Parser;
use mq_store::seeded;
use tracing_subscriber::filter::Targets;

/// Runs a Raft group under random faults, in a deterministic simulation.
///
/// Exit codes: 0 passed, 1 failed, 2 invalid arguments.
#[derive(Parser)]
enum Command {
    /// Runs one seed.
    Run {
        /// Determines the settings, the faults and the schedule.
        #[arg(long)]
        seed: u64,
        /// Prints the log, optionally with a filter such as `info,mq_raft=debug,disk=debug`. The run stays the same.
        #[arg(long, value_name = "FILTER", num_args = 0..=1, default_missing_value = "info,openraft=off")]
        trace: Option<Targets>,
    },
    /// Runs many seeds, each in its own process.
    Search(campaign::Options),
}

fn main() -> ExitCode {
    let command = Command::parse();
    if let Err(error) = seeded::admit() {
        eprintln!("error: {error}");
        return ExitCode::from(2);
    }
    match command {
        Command::Search(options) => campaign::search(&options),
        Command::Run { seed, trace } => {
            trace::install(trace.unwrap_or_default());
            let summary = mq_sim::run(seed, || {
                fail_on_panic(seed);
                run::run()
            });
            print_line(&format!("seed {seed} passed: {summary}"));
            ExitCode::SUCCESS
        }
    }
}

/// Ends the run at the first violated invariant, or at a panic that a node would have caught.
fn fail_on_panic(seed: u64) {
    std::panic::set_hook(Box::new(move |panic| {
        let (reason, place) =
            (panic.payload_as_str().unwrap_or("panic"), panic.location().map(ToString::to_string));
        print_line(&format!(
            "seed {seed} failed: {} {reason} ({})",
            trace::prefix(),
            place.unwrap_or_default()
        ));
        print_line(&replay_hint(seed));
        mq_sim::exit(1)
    }));
}

/// Ends the program if the reader has seen enough, as `head` does.
fn print_line(line: &str) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        mq_sim::exit(1);
    }
}

fn replay_hint(seed: u64) -> String {
    command_hint(&format!("run --seed {seed} --trace"))
}

fn command_hint(arguments: &str) -> String {
    let bug = std::env::var(seeded::VARIABLE).map(|bug| format!("{}={bug} ", seeded::VARIABLE));
    let program = std::env::args().next().unwrap_or_default().replace('\'', r"'\''");
    format!("replay: {}'{program}' {arguments}", bug.unwrap_or_default())
}
