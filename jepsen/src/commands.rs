//! The `list` and `ledger` subcommands.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use mq_jepsen::ledger::{Ledger, RunRecord};
use mq_jepsen::{mutants, script, verdict};

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum ListKind {
    /// Seeded bugs
    Mutants,
    /// Fault scripts
    Scripts,
}

impl ListKind {
    /// Prints one name per line.
    pub(crate) fn print(self) -> anyhow::Result<ExitCode> {
        let names: Vec<String> = match self {
            Self::Mutants => {
                let all = mutants::list(&[]).map_err(anyhow::Error::msg)?;
                let mut bugs: Vec<_> = all.into_iter().map(|mutant| mutant.bug).collect();
                bugs.dedup();
                bugs
            }
            Self::Scripts => script::SCRIPTS.iter().map(|(name, _)| (*name).to_owned()).collect(),
        };
        println!("{}", names.join("\n"));
        Ok(ExitCode::from(verdict::VALID))
    }
}

#[derive(Args)]
pub(crate) struct LedgerArgs {
    /// Name of the test case
    case: Option<String>,
    /// Exit with 0 if the test case passed at least this many times, otherwise 1
    #[arg(long, requires = "case", conflicts_with = "exit")]
    has: Option<u32>,
    /// Record one run that ended with this exit code
    #[arg(long, requires_all = ["case", "seconds"])]
    exit: Option<i32>,
    /// Duration of the recorded run
    #[arg(long, requires = "exit")]
    seconds: Option<u64>,
}

impl LedgerArgs {
    /// Records a run, queries one test case, or prints all counts of the current commit.
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let ledger = Ledger::open()?;
        let Self { case: test_case, has, exit, seconds } = self;
        match (test_case, has, exit, seconds) {
            (Some(test_case), _, Some(exit), Some(seconds)) => {
                ledger.add(&RunRecord { test_case, seed: None, count: 1, seconds: *seconds, exit: *exit })?;
            }
            (Some(test_case), min_count, ..) => {
                let count = ledger.count(test_case)?;
                println!("{count} {test_case}");
                return Ok(ExitCode::from(u8::from(count < min_count.unwrap_or(0))));
            }
            (None, ..) => {
                println!("commit   {}, ledger {}", ledger.commit(), ledger.path().display());
                for (test_case, count) in ledger.counts()? {
                    println!("{count:8} {test_case}");
                }
            }
        }
        Ok(ExitCode::from(verdict::VALID))
    }
}
