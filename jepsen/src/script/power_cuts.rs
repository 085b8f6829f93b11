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

/// Cuts of one run.
const RUN_CUTS: u32 = 10;
/// Sends per second.
const RATE: u32 = 200;
/// In the ledger.
const CELL: &str = "power-cuts";

/// The script of so many cuts.
pub fn text(count: u32, seed: u64) -> String {
    let mut random = stream(seed, "power-cuts");
    let mut lines = vec!["# Power cuts of random machines under load".to_owned(), format!("load {RATE}")];
    for _ in 0..count {
        let mut nodes = ["b1", "b2", "b3"];
        nodes.shuffle(&mut random);
        let hit = nodes[..random.random_range(1..=nodes.len())].join(" ");
        lines.push("sleep 100ms..600ms".into());
        if random.random_bool(0.5) {
            // What waits for its sync is what a cut can take.
            lines.push(format!("slow-sync {hit}"));
            lines.push("sleep 100ms..400ms".into());
        }
        let torn = if random.random_bool(0.5) { " torn" } else { "" };
        lines.push(format!("power {hit}{torn}"));
        lines.push("sleep 0ms..400ms".into());
        lines.push("reboot all".into());
        lines.push("await whole".into());
    }
    lines.push("load stop".into());
    lines.join("\n")
}

/// What to do.
#[derive(Debug, Clone)]
pub struct Settings {
    /// `deploy/cluster.sh`.
    pub script: PathBuf,
    /// Folder of the binaries.
    pub bin: Option<PathBuf>,
    /// Timers of the Raft groups.
    pub timers: Option<String>,
    /// Cuts.
    pub count: u32,
    /// Count those that this commit has behind it.
    pub resume: bool,
    /// Seed of the first run; the next ones follow.
    pub seed: u64,
    /// Folder for the runs.
    pub out: PathBuf,
}

/// Runs until the count is reached or a run is not valid; its exit code then.
pub fn run(settings: &Settings) -> anyhow::Result<ExitCode> {
    let ledger = Ledger::open()?;
    let mut done = if settings.resume { ledger.count(CELL)? } else { 0 };
    let (commit, path) = (ledger.commit(), ledger.path().display());
    println!("commit   {commit}: {done} of {} power cuts done, ledger {path}", settings.count);
    let mut seed = settings.seed;
    while done < settings.count {
        let cuts = RUN_CUTS.min(settings.count - done);
        let out = settings.out.join(format!("power-cuts-{seed}"));
        let began = Instant::now();
        let exit = one(settings, cuts, seed, &out)?;
        let seconds = began.elapsed().as_secs();
        ledger.add(&RunRecord { cell: CELL, seed: Some(seed), count: cuts, seconds, exit })?;
        if exit != i32::from(verdict::VALID) {
            println!("kept     {}", out.display());
            return Ok(ExitCode::from(u8::try_from(exit).unwrap_or(verdict::HARNESS_FAILURE)));
        }
        std::fs::remove_dir_all(&out).with_context(|| out.display().to_string())?;
        done += cuts;
        println!("done     {done} of {} power cuts", settings.count);
        seed = seed.wrapping_add(1);
    }
    Ok(ExitCode::from(verdict::VALID))
}

/// One run in a sandbox of its own.
fn one(settings: &Settings, cuts: u32, seed: u64, out: &Path) -> anyhow::Result<i32> {
    let mut command = sandbox::command(&std::env::current_exe()?)?;
    command.args(["script", &format!("power-cuts:{cuts}"), "--seed", &seed.to_string()]);
    command.arg("--out").arg(out).arg("--script").arg(&settings.script);
    if let Some(bin) = &settings.bin {
        command.arg("--bin").arg(bin);
    }
    if let Some(timers) = &settings.timers {
        command.arg("--timers").arg(timers);
    }
    let status = command.status().context("cannot run unshare")?;
    Ok(status.code().unwrap_or_else(|| verdict::HARNESS_FAILURE.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::step::{Step, parse};

    #[test]
    fn a_seed_makes_a_script_with_so_many_cuts() {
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
