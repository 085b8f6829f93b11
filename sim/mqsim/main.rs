//! `mqsim`: runs a Raft group or a whole cluster under random faults, in a deterministic simulation.

mod broker;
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
mod shrink;
mod state;
mod trace;

use std::io::Write as _;
use std::process::ExitCode;

use clap::Parser;
use mq_store::seeded;
use tracing_subscriber::filter::Targets;

/// Runs a Raft group or a whole cluster under random faults, in a deterministic simulation.
///
/// Exit codes: 0 passed, 1 failed, 2 invalid arguments.
#[derive(Parser)]
enum Command {
    /// Runs one seed.
    Run {
        /// Determines the settings, the faults and the schedule.
        #[arg(long)]
        seed: u64,
        /// Runs brokers and name servers against the model of their clients, instead of one Raft group.
        #[arg(long)]
        broker: bool,
        /// Runs only the steps with these indexes, such as `0,4,5`, in the seed's order. Without any, only the cluster is set up.
        #[arg(long, value_name = "INDEXES", value_delimiter = ',', num_args = 0.., requires = "broker")]
        steps: Option<Vec<usize>>,
        /// Prints the log, optionally with a filter such as `info,mq_raft=debug,disk=debug`. The run stays the same.
        #[arg(long, value_name = "FILTER", num_args = 0..=1, default_missing_value = "info,openraft=off")]
        trace: Option<Targets>,
    },
    /// Runs many seeds, each in its own process.
    Search(campaign::Options),
    /// Lists the operations of the broker model.
    Operations,
}

/// What one run simulates.
#[derive(Clone)]
struct Target {
    seed: u64,
    broker: bool,
    steps: Option<Vec<usize>>,
}

impl Target {
    fn arguments(&self) -> Vec<String> {
        let mut arguments = vec!["run".to_owned(), "--seed".to_owned(), self.seed.to_string()];
        arguments.extend(self.broker.then(|| "--broker".to_owned()));
        if let Some(steps) = &self.steps {
            arguments.push("--steps".to_owned());
            arguments.extend(
                (!steps.is_empty()).then(|| Vec::from_iter(steps.iter().map(usize::to_string)).join(",")),
            );
        }
        arguments
    }

    fn replay_hint(&self) -> String {
        command_hint(&format!("{} --trace", self.arguments().join(" ")))
    }
}

fn main() -> ExitCode {
    let command = Command::parse();
    if let Err(error) = seeded::admit() {
        eprintln!("error: {error}");
        return ExitCode::from(2);
    }
    match command {
        Command::Search(options) => campaign::search(&options),
        Command::Operations => {
            broker::operation_names().into_iter().for_each(print_line);
            ExitCode::SUCCESS
        }
        Command::Run { seed, broker, steps, trace } => {
            if let Some(index) = steps.iter().flatten().find(|index| **index >= broker::step_count(seed)) {
                eprintln!(
                    "error: seed {seed} has no step {index}; its last is {}",
                    broker::step_count(seed) - 1
                );
                return ExitCode::from(2);
            }
            let target = Target { seed, broker, steps };
            trace::install(trace.unwrap_or_default());
            let summary = mq_sim::run(seed, || {
                fail_on_panic(target.clone());
                if broker { broker::run(seed, target.steps.as_deref()) } else { run::run() }
            });
            print_line(&format!("seed {seed} passed: {summary}"));
            ExitCode::SUCCESS
        }
    }
}

/// Ends the run at the first violated invariant, or at a panic that a node would have caught.
fn fail_on_panic(target: Target) {
    let seed = target.seed;
    std::panic::set_hook(Box::new(move |panic| {
        let reason = match panic.payload().downcast_ref::<mq_model::Violation>() {
            Some(violation) => violation.to_string(),
            None => {
                let place = panic.location().map(ToString::to_string).unwrap_or_default();
                format!("{} ({place})", panic.payload_as_str().unwrap_or("panic"))
            }
        };
        print_line(&format!("seed {seed} failed: {} {reason}", trace::prefix()));
        broker::journal().iter().for_each(|line| print_line(line));
        print_line(&target.replay_hint());
        mq_sim::exit(1)
    }));
}

/// Ends the program if the reader has seen enough, as `head` does.
fn print_line(line: &str) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        mq_sim::exit(1);
    }
}

fn command_hint(arguments: &str) -> String {
    let bug = std::env::var(seeded::VARIABLE).map(|bug| format!("{}={bug} ", seeded::VARIABLE));
    let program = std::env::args().next().unwrap_or_default().replace('\'', r"'\''");
    format!("replay: {}'{program}' {arguments}", bug.unwrap_or_default())
}
