//! Exit codes and the human-readable report of a run.

use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::ExitCode;

use crate::checker::{Report, Verdict};
use crate::history::{History, Recorder};
use crate::run::Workload;
use crate::setup::write_new;

/// No anomaly was found, and coverage was sufficient.
pub const VALID: u8 = 0;
/// An anomaly was found.
pub const INVALID: u8 = 1;
/// No anomaly was found, but coverage was insufficient.
pub const UNKNOWN: u8 = 2;
/// An error in the suite itself.
pub const HARNESS_FAILURE: u8 = 3;
/// Invalid command line.
pub const USAGE_ERROR: u8 = 64;

/// Returns the exit code for `verdict`.
pub fn exit_code(verdict: Verdict) -> ExitCode {
    ExitCode::from(match verdict {
        Verdict::Valid => VALID,
        Verdict::Invalid => INVALID,
        Verdict::Unknown => UNKNOWN,
    })
}

/// Returns the exit code of a run in which the harness may have failed too. A violation takes precedence.
pub(crate) fn conclude(verdict: Verdict, harness: anyhow::Result<()>) -> anyhow::Result<ExitCode> {
    match harness {
        Err(error) if verdict == Verdict::Invalid => eprintln!("warning: {error:#}"),
        result => result?,
    }
    Ok(exit_code(verdict))
}

/// Ends a history, checks it and writes its reports to `out`. Whatever fails in between, it returns what was found.
pub(crate) fn check_recorded(
    recorder: &Recorder,
    is_complete: bool,
    out: &Path,
) -> (Verdict, anyhow::Result<()>) {
    let (history, written) = recorder.close(if is_complete { "complete" } else { "failed" });
    match crate::checker::check(&history) {
        Ok(report) => (report.verdict, write_report(out, &history, &report).and(written.map_err(Into::into))),
        Err(error) => (Verdict::Unknown, Err(error.into())),
    }
}

/// Calls `run`, and lets a violation in the histories in `out` take precedence over its error or panic.
#[doc(hidden)]
pub fn supervise(
    out: Option<&Path>,
    run: impl FnOnce() -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    let result =
        catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| Err(anyhow::anyhow!("the harness panicked")));
    match (out, result) {
        (Some(out), Err(error)) if has_violation(out) => {
            eprintln!("error: {error:#}; a history in {} is invalid; see `mqjepsen check`", out.display());
            Ok(ExitCode::from(INVALID))
        }
        (_, result) => result,
    }
}

/// Checks the histories of a run that did not finish.
pub(crate) fn has_violation(dir: &Path) -> bool {
    let dirs = Workload::all().iter().map(|workload| dir.join(workload.name)).chain([dir.to_owned()]);
    let mut histories = dirs.flat_map(|dir| History::read_prefix(&dir.join("history.jsonl")));
    histories.any(|(history, _)| {
        crate::checker::check(&history).is_ok_and(|report| report.verdict == Verdict::Invalid)
    })
}

pub(crate) fn word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Valid => "valid",
        Verdict::Invalid => "INVALID",
        Verdict::Unknown => "unknown",
    }
}

/// Formats the report. It ends with the command that reproduces the run, then the verdict.
pub fn summary(history: &History, report: &Report) -> String {
    let mut text = String::new();
    let counts: Vec<_> = report.counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
    let _ = writeln!(text, "calls    {}", counts.join("  "));
    for note in &report.notes {
        let _ = writeln!(text, "note     {note}");
    }
    for missing in &report.missing {
        let _ = writeln!(text, "missing  {missing}");
    }
    for anomaly in report.anomalies.iter().take(20) {
        let _ = writeln!(text, "finding  {anomaly}");
    }
    if report.anomalies.len() > 20 {
        let _ = writeln!(text, "finding  … and {} more", report.anomalies.len() - 20);
    }
    let _ = writeln!(text, "repeat   {}", history.header.command);
    let word = word(report.verdict);
    let (anomalies, missing) = (report.anomalies.len(), report.missing.len());
    let _ = write!(
        text,
        "verdict  {word} ({} records, {anomalies} anomalies, {missing} missing)",
        history.records.len()
    );
    text
}

/// Prints the summary and writes `results.json`, `summary.txt` and `report.html` to `out`.
pub fn write_report(out: &Path, history: &History, report: &Report) -> anyhow::Result<()> {
    let summary = summary(history, report);
    let page = out.join(crate::report::FILE_NAME);
    println!("report   {}\n{summary}", page.display());
    let mut results = serde_json::to_vec_pretty(report)?;
    results.push(b'\n');
    write_new(&out.join("results.json"), &results)?;
    write_new(&out.join("summary.txt"), format!("{summary}\n").as_bytes())?;
    write_new(&page, crate::report::render(history, Ok(report)).as_bytes())
}

#[doc(hidden)]
pub use self::USAGE_ERROR as WRONG_USE;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::{Payload, Phase, Role, SCHEMA};

    #[test]
    fn a_violation_wins_over_a_failure_of_the_harness() {
        for (phase, expected) in [("broken lost: m1", Some(ExitCode::from(INVALID))), ("end", None)] {
            let dir = tempfile::tempdir().expect("a directory");
            let header = serde_json::json!({
                "schema": SCHEMA, "run": "", "seed": 0, "workload": "queue", "faults": [], "topology": "", "groups": [],
                "planned_sends": 0, "build": "", "command": "",
            });
            let header = serde_json::from_value(header).expect("a header");
            let recorder = Recorder::create(&dir.path().join("history.jsonl"), header).expect("a recorder");
            recorder.record_event(Role::Harness, Payload::Phase(Phase { name: phase.into() }));
            let (verdict, written) = check_recorded(&recorder, true, &dir.path().join("missing"));
            assert!(written.is_err());
            assert_eq!(conclude(verdict, written).ok(), expected);
            assert_eq!(supervise(Some(dir.path()), || anyhow::bail!("interrupted")).ok(), expected);
            assert_eq!(supervise(Some(dir.path()), || panic!("a bug in the harness")).ok(), expected);
        }
    }
}
