//! Checks the histories in `corpus/WORKLOAD/{good,bad}`, except those of `log`. Each must yield exactly the
//! anomalies that it lists.
//!
//! A file has one event per line, a millisecond apart unless separated by `wait MS`. The wall clock starts at
//! 0. A line that starts with `#` is a comment.
//!
//! | line | meaning |
//! |---|---|
//! | `expect NAME...`, `expect nothing` | the expected anomalies, each named once |
//! | `missing TEXT`, `covered TEXT` | an unmet coverage requirement contains the text; none does |
//! | `groups NAME...`, `broker-groups NAME...`, `scanners NODE...`, `faults CLASS...` | fields of the header |
//! | `phase NAME` | a phase begins |
//! | `event FUNCTION JSON` | an event of the harness |
//! | `P FUNCTION JSON [via NODE]` | process P invokes an operation with these values |
//! | `P ok [JSON]`, `P fail [JSON] [CODE]`, `P unknown [JSON] [CODE]` | completes it, with added values |

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use mq_jepsen::checker::check;
use mq_jepsen::history::History;
use mq_jepsen::history::record::{Cause, Header, Kind, Payload, Process, Record, Role, SCHEMA};
use serde_json::{Value, json};

const MS: u64 = 1_000_000;

struct Case {
    history: History,
    now: u64,
    /// The payload and nodes of each pending operation.
    open: BTreeMap<u64, (Value, Vec<String>)>,
    expected: Option<BTreeSet<String>>,
    /// Texts, and whether an unmet coverage requirement contains them.
    missing: Vec<(String, bool)>,
}

impl Case {
    fn parse(workload: &str, text: &str) -> anyhow::Result<Self> {
        let header: Header = serde_json::from_value(json!({
            "schema": SCHEMA, "run": "corpus", "seed": 0, "workload": workload, "faults": [],
            "topology": "corpus", "groups": [], "planned_sends": 0, "build": "", "command": "",
        }))?;
        let history = History { header, records: Vec::new(), footer: None };
        let mut case = Self { history, now: 0, open: BTreeMap::new(), expected: None, missing: Vec::new() };
        for (number, line) in (1..).zip(text.lines()) {
            if !line.is_empty() && !line.starts_with('#') {
                case.line(line).with_context(|| format!("line {number}"))?;
            }
        }
        Ok(case)
    }

    fn line(&mut self, line: &str) -> anyhow::Result<()> {
        let (first, rest) = line.split_once(' ').context("incomplete line")?;
        let words = || rest.split_whitespace().map(str::to_owned);
        let header = &mut self.history.header;
        match first {
            "expect" => self.expected = Some(words().filter(|word| word != "nothing").collect()),
            "missing" | "covered" => self.missing.push((rest.to_owned(), first == "missing")),
            "groups" => header.groups = words().collect(),
            "broker-groups" => header.broker_groups = words().collect(),
            "scanners" => header.scanners = words().collect(),
            "faults" => header.faults = words().collect(),
            "wait" => self.now += rest.parse::<u64>()? * MS,
            "phase" => self.event(json!({"f": "phase", "v": {"name": rest}}))?,
            "event" => {
                let (function, values, _) = split(rest)?;
                self.event(json!({"f": function, "v": values}))?;
            }
            process => self.operation(process.parse()?, rest)?,
        }
        Ok(())
    }

    fn event(&mut self, op: Value) -> anyhow::Result<()> {
        self.add(Process::Role(Role::Harness), Kind::Info, (op, Vec::new()), None)
    }

    fn operation(&mut self, process: u64, text: &str) -> anyhow::Result<()> {
        let (word, values, rest) = split(text)?;
        let (kind, code) = match word {
            "ok" => (Kind::Ok, None),
            "fail" => (Kind::Fail, Some("50002")),
            "unknown" => (Kind::Info, Some("deadline")),
            function => {
                let nodes = rest.strip_prefix("via ").map(str::to_owned).into_iter().collect();
                let op = (json!({"f": function, "v": values}), nodes);
                self.open.insert(process, op.clone());
                return self.add(Process::Worker(process), Kind::Invoke, op, None);
            }
        };
        let mut op = self.open.remove(&process).context("no pending operation")?;
        for (name, value) in values.as_object().into_iter().flatten() {
            op.0["v"][name] = value.clone();
        }
        let code = code.map(|default| if rest.is_empty() { default } else { rest });
        let cause = code.map(|code| Cause { code: code.into(), msg: String::new() });
        self.add(Process::Worker(process), kind, op, cause)
    }

    fn add(
        &mut self,
        p: Process,
        ty: Kind,
        (op, n): (Value, Vec<String>),
        err: Option<Cause>,
    ) -> anyhow::Result<()> {
        self.now += MS;
        let op: Payload = serde_json::from_value(op)?;
        let i = self.history.records.len() as u64;
        self.history.records.push(Record { i, t: self.now, w: self.now, p, ty, op, n, err });
        Ok(())
    }
}

/// Splits `WORD [JSON] REST`.
fn split(text: &str) -> anyhow::Result<(&str, Value, &str)> {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    match rest.rfind('}') {
        Some(end) => Ok((word, serde_json::from_str(&rest[..=end])?, rest[end + 1..].trim())),
        None => Ok((word, json!({}), rest.trim())),
    }
}

fn check_case(workload: &str, path: &Path, is_good: bool) -> anyhow::Result<()> {
    let case = Case::parse(workload, &std::fs::read_to_string(path)?)?;
    let Some(expected) = case.expected else { bail!("no line `expect`") };
    ensure!(expected.is_empty() == is_good, "is in the wrong directory");
    let report = check(&case.history)?;
    let found: BTreeSet<String> = report.anomalies.iter().map(|anomaly| anomaly.name.to_owned()).collect();
    ensure!(found == expected, "expected {expected:?}, found {:?}", report.anomalies);
    for (text, is_missing) in case.missing {
        let found = report.missing.iter().any(|line| line.contains(&text));
        ensure!(found == is_missing, "`{text}` against {:?}", report.missing);
    }
    Ok(())
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    entries.map(|entry| entry.expect("an entry").path()).collect()
}

#[test]
fn histories_yield_exactly_their_anomalies() {
    let mut problems = Vec::new();
    for dir in entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")) {
        let workload = dir.file_name().and_then(|name| name.to_str()).expect("a workload");
        for kind in ["good", "bad"].into_iter().filter(|_| workload != "log") {
            for path in entries(&dir.join(kind)) {
                let problem = check_case(workload, &path, kind == "good").err();
                problems.extend(problem.map(|problem| format!("{}: {problem:#}", path.display())));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
