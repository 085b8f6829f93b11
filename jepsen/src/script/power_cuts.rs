//! Repeatedly cuts the power of a random subset of the three machines under load, then restarts all three in
//! random order. Each batch of ten cuts has a fresh cluster and history, and is recorded in the ledger.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context;
use rand::Rng;
use rand::seq::SliceRandom;

use crate::generator::stream;
use crate::ledger::{Ledger, RunRecord};
use crate::sys::sandbox;
use crate::verdict;

/// Power cuts per run.
const CUTS_PER_RUN: u32 = 10;
/// Sends per second.
const RATE: u32 = 200;
/// Test case name in the ledger.
const TEST_CASE: &str = "power-cuts";

/// Generates a script with `count` power cuts.
pub fn text(count: u32, seed: u64) -> String {
    let mut random = stream(seed, "power-cuts");
    let mut lines = vec!["# Power cuts of random machines under load".to_owned(), format!("load {RATE}")];
    for _ in 0..count {
        let mut nodes = ["b1", "b2", "b3"];
        nodes.shuffle(&mut random);
        let targets = nodes[..random.random_range(1..=nodes.len())].join(" ");
        lines.push("sleep 100ms..600ms".into());
        if random.random_bool(0.5) {
            // Slow syncs leave more unsynced data to lose.
            lines.push(format!("slow-sync {targets}"));
            lines.push("sleep 100ms..400ms".into());
        }
        let torn = if random.random_bool(0.5) { " torn" } else { "" };
        lines.push(format!("power {targets}{torn}"));
        lines.push("sleep 0ms..400ms".into());
        lines.push("reboot all".into());
        lines.push("await whole".into());
    }
    lines.push("load stop".into());
    lines.join("\n")
}

/// Settings of the power cut test.
#[derive(Debug, Clone)]
pub struct Settings {
    /// `deploy/cluster.sh`.
    pub script: PathBuf,
    /// Directory of the binaries.
    pub bin: Option<PathBuf>,
    /// Raft timer profile.
    pub timers: Option<String>,
    /// Number of power cuts.
    pub count: u32,
    /// Whether to count power cuts already recorded for this commit.
    pub resume: bool,
    /// Seed of the first run, incremented for each further run.
    pub seed: u64,
    /// Output directory.
    pub out: PathBuf,
}

/// Runs until `count` is reached, or returns the exit code of the first run that is not valid.
pub fn run(settings: &Settings) -> anyhow::Result<ExitCode> {
    let ledger = Ledger::open()?;
    let mut done = if settings.resume { ledger.count(TEST_CASE)? } else { 0 };
    let (commit, path) = (ledger.commit(), ledger.path().display());
    println!("commit   {commit}: {done} of {} power cuts done, ledger {path}", settings.count);
    let mut seed = settings.seed;
    while done < settings.count {
        let cuts = CUTS_PER_RUN.min(settings.count - done);
        let out = settings.out.join(format!("power-cuts-{seed}"));
        let began = Instant::now();
        let exit = run_batch(settings, cuts, seed, &out)?;
        let seconds = began.elapsed().as_secs();
        let written =
            ledger.add(&RunRecord { test_case: TEST_CASE, seed: Some(seed), count: cuts, seconds, exit });
        if exit != i32::from(verdict::VALID) {
            println!("kept     {}", out.display());
            if let Err(error) = written {
                eprintln!("warning: {error:#}");
            }
            return Ok(ExitCode::from(u8::try_from(exit).unwrap_or(verdict::HARNESS_FAILURE)));
        }
        written?;
        std::fs::remove_dir_all(&out).with_context(|| out.display().to_string())?;
        done += cuts;
        println!("done     {done} of {} power cuts", settings.count);
        seed = seed.wrapping_add(1);
    }
    Ok(ExitCode::from(verdict::VALID))
}

/// Runs one batch in a new sandbox.
fn run_batch(settings: &Settings, cuts: u32, seed: u64, out: &Path) -> anyhow::Result<i32> {
    let mut command = sandbox::child_command(&std::env::current_exe()?)?;
    command.args(["script", &format!("power-cuts:{cuts}"), "--seed", &seed.to_string()]);
    command.arg("--out").arg(out).arg("--script").arg(&settings.script);
    if let Some(bin) = &settings.bin {
        command.arg("--bin").arg(bin);
    }
    if let Some(timers) = &settings.timers {
        command.arg("--timers").arg(timers);
    }
    let status = command.status().context("cannot run setpriv")?;
    Ok(status.code().unwrap_or_else(|| verdict::HARNESS_FAILURE.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::step::{Step, parse};

    #[test]
    fn generated_script_is_deterministic_and_has_the_requested_cuts() {
        assert_eq!(text(5, 3), text(5, 3));
        assert_ne!(text(5, 3), text(5, 4));
        let steps = parse(&text(40, 3)).expect("a script");
        let cuts: Vec<usize> = steps
            .iter()
            .filter_map(|(_, step)| match step {
                Step::Power { nodes, .. } => Some(nodes.len()),
                _ => None,
            })
            .collect();
        assert_eq!(cuts.len(), 40);
        assert!((1..=3).all(|size| cuts.contains(&size)), "{cuts:?}");
    }
}
