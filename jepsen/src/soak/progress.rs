//! Adds up the runs of a build, and chooses the next cell.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use super::plan::{Cell, Layout};
use super::{Goal, Settings};
use crate::ledger::SoakRecord;
use crate::verdict;

/// A cell is given up, until the next start, after this many runs in a row without a verdict.
const ATTEMPTS: u32 = 3;
/// At most one in this many runs may lack a verdict, because a fault of the servers can be the cause.
const RUNS_PER_UNDECIDED: u64 = 100;

/// The runs of one cell.
#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    valid: u64,
    seconds: u64,
    leader_changes: u64,
    power_cuts: u64,
    not_valid: u64,
    /// Runs since the last valid one, in this process.
    attempts: u32,
}

/// The totals of the selected cells, and all runs of the build that were not valid.
#[derive(Debug)]
pub(super) struct Progress {
    workloads: Vec<String>,
    layouts: Vec<Layout>,
    totals: BTreeMap<String, Totals>,
    not_valid: Vec<(i32, SoakRecord)>,
}

/// Names an exit code of `mqjepsen test`.
pub(super) fn outcome(exit: i32) -> &'static str {
    match u8::try_from(exit) {
        Ok(verdict::VALID) => "valid",
        Ok(verdict::INVALID) => "INVALID",
        Ok(verdict::UNKNOWN) => "unknown",
        _ => "failed",
    }
}

impl Progress {
    pub(super) fn new(settings: &Settings) -> Self {
        Self::of(settings.workloads.clone(), settings.layouts.clone())
    }

    fn of(workloads: Vec<String>, layouts: Vec<Layout>) -> Self {
        Self { workloads, layouts, totals: BTreeMap::new(), not_valid: Vec::new() }
    }

    /// Adds a run. Only valid ones count towards the totals.
    pub(super) fn add(&mut self, cell: &str, seconds: u64, exit: i32, record: SoakRecord) {
        let totals = self.totals.entry(cell.to_owned()).or_default();
        if exit == i32::from(verdict::VALID) {
            totals.valid += 1;
            totals.seconds += seconds;
            totals.leader_changes += record.leader_changes;
            totals.power_cuts += record.power_cuts;
        } else {
            totals.not_valid += 1;
            self.not_valid.push((exit, record));
        }
    }

    /// Notes a run of this process.
    pub(super) fn count_attempt(&mut self, cell: &str, valid: bool) {
        let totals = self.totals.entry(cell.to_owned()).or_default();
        totals.attempts = if valid { 0 } else { totals.attempts + 1 };
    }

    /// Returns the selected cells, layout by layout.
    fn cells(&self) -> impl Iterator<Item = (Cell, Totals)> {
        let cells = self.layouts.iter().flat_map(|layout| {
            self.workloads.iter().map(|workload| Cell { workload: workload.clone(), layout: *layout })
        });
        cells.map(|cell| {
            let totals = self.totals.get(&cell.to_string()).copied().unwrap_or_default();
            (cell, totals)
        })
    }

    fn sum(&self, value: fn(Totals) -> u64) -> u64 {
        self.cells().map(|(_, totals)| value(totals)).sum()
    }

    fn has_invalid_run(&self) -> bool {
        self.not_valid.iter().any(|(exit, _)| *exit == i32::from(verdict::INVALID))
    }

    fn has_enough_faults(&self, goal: Goal) -> bool {
        self.sum(|totals| totals.leader_changes) >= goal.leader_changes
            && self.sum(|totals| totals.power_cuts) >= goal.power_cuts
    }

    /// Returns the least covered cell, unless a run was invalid, or the `running` ones will reach the goal and cover
    /// every cell.
    pub(super) fn next(&self, goal: Goal, per_run: Duration, running: &[&Cell]) -> Option<Cell> {
        let per_run = per_run.as_secs().max(1);
        let open = self.cells().filter(|(_, totals)| totals.attempts < ATTEMPTS).map(|(cell, totals)| {
            let expected = running.iter().filter(|other| ***other == cell).count() as u64 * per_run;
            (totals.seconds + expected, cell)
        });
        let (least, cell) = open.min_by_key(|(seconds, _)| *seconds)?;
        let expected = self.sum(|totals| totals.seconds) + running.len() as u64 * per_run;
        let short = least == 0 || expected < goal.time.as_secs() || !self.has_enough_faults(goal);
        (short && !self.has_invalid_run()).then_some(cell)
    }

    /// Returns invalid if any run of the build was, and unknown unless the goal and every cell are covered and
    /// nearly all runs had a verdict.
    pub(super) fn exit_code(&self, goal: Goal) -> u8 {
        if self.has_invalid_run() {
            return verdict::INVALID;
        }
        let covered = self.cells().all(|(_, totals)| totals.valid > 0);
        let runs = self.sum(|totals| totals.valid + totals.not_valid);
        let decided = self.sum(|totals| totals.not_valid) <= runs.div_ceil(RUNS_PER_UNDECIDED);
        let reached =
            self.sum(|totals| totals.seconds) >= goal.time.as_secs() && self.has_enough_faults(goal);
        if covered && decided && reached { verdict::VALID } else { verdict::UNKNOWN }
    }

    /// Formats the valid runs and their seconds per cell, the totals, and the runs that were not valid.
    pub(super) fn table(&self) -> String {
        let row = |title: &str, cells: Vec<String>| {
            let cells: Vec<_> = cells.iter().map(|cell| format!("{cell:28}")).collect();
            format!("{}\n", format!("{title:16} {}", cells.concat()).trim_end())
        };
        let mut text = row("workload", self.layouts.iter().map(|layout| layout.name().to_owned()).collect());
        for workload in &self.workloads {
            let cells = self.cells().filter(|(cell, _)| cell.workload == *workload).map(|(_, totals)| {
                let others =
                    if totals.not_valid > 0 { format!(", {} not", totals.not_valid) } else { String::new() };
                format!("{} valid ({} s){others}", totals.valid, totals.seconds)
            });
            text += &row(workload, cells.collect());
        }
        for (exit, record) in &self.not_valid {
            let kept = record.kept.as_ref().map(|dir| dir.display().to_string()).unwrap_or_default();
            let _ = writeln!(text, "{:8} {kept}\nrepeat   {}", outcome(*exit), record.command);
        }
        let _ = writeln!(
            text,
            "total    {} of {} cells valid; {} valid runs, {} under load, {} leader changes, {} power cuts; {} other runs",
            self.sum(|totals| u64::from(totals.valid > 0)),
            self.cells().count(),
            self.sum(|totals| totals.valid),
            humantime::format_duration(Duration::from_secs(self.sum(|totals| totals.seconds))),
            self.sum(|totals| totals.leader_changes),
            self.sum(|totals| totals.power_cuts),
            self.not_valid.len(),
        );
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn progress(runs: &[(&str, u64, i32)]) -> Progress {
        let mut progress = Progress::of(vec!["log".into(), "queue".into()], vec![Layout::Pair]);
        for (cell, seconds, exit) in runs {
            progress.add(
                cell,
                *seconds,
                *exit,
                SoakRecord { leader_changes: 3, power_cuts: 1, ..Default::default() },
            );
        }
        progress
    }

    fn goal(minutes: u32) -> Goal {
        Goal { time: minutes * MINUTE, ..Goal::default() }
    }

    fn next(progress: &Progress, minutes: u32, running: &[&str]) -> Option<String> {
        let cell = |workload: &&str| Cell { workload: (*workload).into(), layout: Layout::Pair };
        let running: Vec<Cell> = running.iter().map(cell).collect();
        progress.next(goal(minutes), MINUTE, &running.iter().collect::<Vec<_>>()).map(|cell| cell.workload)
    }

    #[test]
    fn the_least_covered_cell_runs_until_the_goal_is_in_sight() {
        let progress = progress(&[("log pair", 70, 0), ("queue pair", 60, 0), ("queue one-group", 900, 0)]);
        assert_eq!(next(&progress, 4, &[]).as_deref(), Some("queue"));
        assert_eq!(next(&progress, 4, &["queue"]).as_deref(), Some("log"));
        assert_eq!(next(&progress, 4, &["queue", "log"]), None);
        assert_eq!(
            [2, 3].map(|minutes| progress.exit_code(goal(minutes))),
            [verdict::VALID, verdict::UNKNOWN]
        );
    }

    #[test]
    fn a_cell_without_a_valid_run_is_tried_three_times() {
        let mut progress = progress(&[("log pair", 600, 0), ("queue pair", 60, 2)]);
        for _ in 0..ATTEMPTS {
            assert_eq!(next(&progress, 1, &[]).as_deref(), Some("queue"));
            progress.count_attempt("queue pair", false);
        }
        assert_eq!(next(&progress, 1, &[]), None);
        assert_eq!(progress.exit_code(goal(1)), verdict::UNKNOWN);
    }

    #[test]
    fn runs_continue_until_there_were_enough_faults() {
        let progress = progress(&[("log pair", 60, 0), ("queue pair", 60, 0)]);
        for (leader_changes, power_cuts, reached) in [(6, 2, true), (7, 2, false), (6, 3, false)] {
            let goal = Goal { time: MINUTE, leader_changes, power_cuts };
            assert_eq!(progress.next(goal, MINUTE, &[]).is_none(), reached);
            assert_eq!(progress.exit_code(goal) == verdict::VALID, reached);
        }
    }

    #[test]
    fn only_one_run_in_a_hundred_may_lack_a_verdict() {
        let mut runs = vec![("log pair", 60, 0), ("queue pair", 60, 0), ("log pair", 0, 2)];
        assert_eq!(progress(&runs).exit_code(goal(1)), verdict::VALID);
        runs.push(("queue pair", 0, 3));
        assert_eq!(progress(&runs).exit_code(goal(1)), verdict::UNKNOWN);
    }

    #[test]
    fn an_invalid_run_fails_the_build_and_adds_nothing() {
        let progress = progress(&[("log pair", 60, 0), ("queue pair", 60, 0), ("txn pair", 60, 1)]);
        assert_eq!(progress.exit_code(goal(1)), verdict::INVALID);
        assert_eq!(next(&progress, 9, &[]), None);
        let totals =
            "2 of 2 cells valid; 2 valid runs, 2m under load, 6 leader changes, 2 power cuts; 1 other";
        assert!(progress.table().contains(totals), "{}", progress.table());
    }
}
