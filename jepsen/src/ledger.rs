//! Records long test runs per commit, outside the checkout, so that an interrupted `make long` can resume.
//!
//! ```text
//! {"commit":"1735e93…","cell":"script amnesia","seed":17,"count":1,"seconds":6,"exit":0}
//! ```
//!
//! Only runs that exit with 0 count, and none count in a checkout with uncommitted changes. Soak runs
//! are recorded per build instead, with its hash in place of the commit.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::sys::tool;

/// The current user's ledger, bound to the checked-out commit or to a build.
#[derive(Debug, Clone)]
pub struct Ledger {
    path: PathBuf,
    commit: String,
}

/// One line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    commit: String,
    #[serde(rename = "cell")]
    test_case: String,
    /// Random seed, if the run has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    seed: Option<u64>,
    count: u32,
    seconds: u64,
    exit: i32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    soak: Option<SoakRecord>,
}

/// What a soak run adds to its [`RunRecord`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SoakRecord {
    /// Command line that repeats the run.
    pub command: String,
    /// Leader changes of the broker groups.
    pub leader_changes: u64,
    /// Power cuts that lost data.
    pub power_cuts: u64,
    /// Output directory of a run that was not valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<PathBuf>,
}

/// A finished run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunRecord<'a> {
    /// Test case name.
    pub test_case: &'a str,
    /// Random seed, if the run has one.
    pub seed: Option<u64>,
    /// Number of repetitions, such as power cuts.
    pub count: u32,
    /// Duration.
    pub seconds: u64,
    /// Exit code.
    pub exit: i32,
}

impl Ledger {
    /// Opens the ledger for the checkout in the working directory.
    pub fn open() -> anyhow::Result<Self> {
        Self::for_build(&commit()?)
    }

    /// Opens the ledger for the build with this hash.
    pub fn for_build(hash: &str) -> anyhow::Result<Self> {
        let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
        let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".local/state"));
        let state = state.filter(|path| path.is_absolute()).or_else(home);
        let dir = state.context("neither XDG_STATE_HOME nor HOME is set")?.join("raftmq");
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        Ok(Self { path: dir.join("ledger.jsonl"), commit: hash.to_owned() })
    }

    /// Returns the path of the ledger file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the commit hash, with a trailing `+` if there are uncommitted changes.
    pub fn commit(&self) -> &str {
        &self.commit
    }

    /// Returns how often a test case has passed on this commit.
    pub fn count(&self, test_case: &str) -> anyhow::Result<u32> {
        Ok(self.counts()?.get(test_case).copied().unwrap_or(0))
    }

    /// Returns the pass counts of all test cases on this commit.
    pub fn counts(&self) -> anyhow::Result<BTreeMap<String, u32>> {
        let mut counts = BTreeMap::new();
        if self.commit.ends_with('+') {
            return Ok(counts);
        }
        for entry in self.entries()? {
            if entry.commit == self.commit && entry.exit == 0 {
                *counts.entry(entry.test_case).or_insert(0) += entry.count;
            }
        }
        Ok(counts)
    }

    /// Returns the cell, seconds, exit code and details of each soak run of this build.
    pub fn soak_runs(&self) -> anyhow::Result<Vec<(String, u64, i32, SoakRecord)>> {
        let entries = self.entries()?.into_iter().filter(|entry| entry.commit == self.commit);
        Ok(entries
            .filter_map(|entry| Some((entry.test_case, entry.seconds, entry.exit, entry.soak?)))
            .collect())
    }

    fn entries(&self) -> anyhow::Result<Vec<Entry>> {
        let text = match std::fs::read_to_string(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error).with_context(|| self.path.display().to_string()),
        };
        let parse = |(line, text): (usize, &str)| {
            serde_json::from_str(text).with_context(|| format!("{}, line {line}", self.path.display()))
        };
        (1..).zip(text.lines()).map(parse).collect()
    }

    /// Records a run.
    pub fn add(&self, run: &RunRecord<'_>) -> anyhow::Result<()> {
        self.append(run, None)
    }

    /// Records a soak run.
    pub fn add_soak(&self, run: &RunRecord<'_>, soak: &SoakRecord) -> anyhow::Result<()> {
        self.append(run, Some(soak.clone()))
    }

    fn append(&self, run: &RunRecord<'_>, soak: Option<SoakRecord>) -> anyhow::Result<()> {
        let RunRecord { test_case, seed, count, seconds, exit } = *run;
        let entry = Entry {
            commit: self.commit.clone(),
            test_case: test_case.to_owned(),
            seed,
            count,
            seconds,
            exit,
            soak,
        };
        let mut file = OpenOptions::new().create(true).append(true).open(&self.path)?;
        let line = format!("{}\n", serde_json::to_string(&entry)?);
        file.write_all(line.as_bytes()).with_context(|| self.path.display().to_string())
    }
}

fn commit() -> anyhow::Result<String> {
    let commit = tool("git", &["rev-parse", "HEAD"]).context("long runs are counted by commit")?;
    let changed = !tool("git", &["status", "--porcelain", "--untracked-files=no"])?.is_empty();
    Ok(format!("{}{}", commit.trim(), if changed { "+" } else { "" }))
}

#[doc(hidden)]
pub use self::RunRecord as Ran;

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger(dir: &Path, commit: &str) -> Ledger {
        Ledger { path: dir.join("ledger"), commit: commit.into() }
    }

    #[test]
    fn counts_only_passing_runs_of_the_commit() {
        let dir = tempfile::tempdir().expect("temporary directory");
        assert_eq!(ledger(dir.path(), "a").count("cuts").expect("no ledger yet"), 0);
        for (commit, test_case, count, exit) in [
            ("a", "cuts", 10, 0),
            ("a", "cuts", 10, 1),
            ("b", "cuts", 7, 0),
            ("a", "cuts", 3, 0),
            ("a", "x", 1, 0),
        ] {
            let run = RunRecord { test_case, seed: None, count, seconds: 1, exit };
            ledger(dir.path(), commit).add(&run).expect("written");
        }
        ledger(dir.path(), "a+")
            .add(&RunRecord { test_case: "cuts", seed: Some(1), count: 5, seconds: 1, exit: 0 })
            .expect("written");
        let counted =
            ["a", "b", "c", "a+"].map(|commit| ledger(dir.path(), commit).count("cuts").expect("readable"));
        assert_eq!(counted, [13, 7, 0, 0]);
        assert_eq!(ledger(dir.path(), "a").counts().expect("readable").len(), 2);
    }

    #[test]
    fn soak_runs_are_read_back_for_their_build_only() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let run = RunRecord { test_case: "log pair", seed: Some(1), count: 1, seconds: 61, exit: 0 };
        let soak = SoakRecord { leader_changes: 4, power_cuts: 2, ..SoakRecord::default() };
        ledger(dir.path(), "a").add(&run).expect("written");
        for build in ["a", "b"] {
            ledger(dir.path(), build).add_soak(&run, &soak).expect("written");
        }
        assert_eq!(
            ledger(dir.path(), "a").soak_runs().expect("readable"),
            [("log pair".into(), 61, 0, soak)]
        );
    }

    #[test]
    fn a_malformed_line_is_reported_with_its_number() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let ledger = ledger(dir.path(), "a");
        crate::setup::write_new(ledger.path(), b"{}\n").expect("written");
        assert!(format!("{:#}", ledger.counts().expect_err("malformed line")).contains("line 1"));
    }
}
