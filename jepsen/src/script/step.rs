//! The script language: one step per line, whitespace-separated words, and `#` comments.
//!
//! | step | meaning |
//! |---|---|
//! | `pair` | starts two brokers and a witness instead of three brokers |
//! | `set KEY=VALUE` | overrides a broker setting before startup |
//! | `disk NODE MIB` | sets a node's disk size before startup (default 512 MiB) |
//! | `let NAME = leader\|follower\|witness` | binds NAME to the current leader, an unnamed follower or the witness |
//! | `send COUNT` | sends sequentially through the leader until COUNT are acknowledged |
//! | `send COUNT to NODE rejected` | sends concurrently; none may be acknowledged or ever become visible |
//! | `load RATE`, `load stop` | starts or stops background sends at RATE per second (0: unthrottled) |
//! | `load RATE at NODE` | starts background sends from clients that know only NODE |
//! | `receive COUNT` | receives messages and keeps their receipt handles |
//! | `hold COUNT` | sends half messages through the leader until COUNT are acknowledged |
//! | `end COUNT` | rolls back COUNT transactions; each must succeed despite earlier rejected commits |
//! | `ack COUNT` | acknowledges COUNT received messages; each ack must succeed |
//! | `rejected send\|receive\|ack\|end\|read NODE` | asserts that NODE rejects the request before the timeout |
//! | `fill NODE...`, `empty NODE...` | fills the disks except for a few MiB, or frees them again |
//! | `cut A B`, `connect A B`, `isolate A`, `heal` | creates or heals network partitions |
//! | `power NODE...`, `power NODE... torn` | powers machines off simultaneously; `torn` keeps some unsynced sectors |
//! | `kill NODE...`, `pause NODE...`, `resume NODE...` | signals brokers |
//! | `start NODE...` | starts the stopped processes of these machines in random order |
//! | `freeze NODE`, `thaw NODE`, `die NODE` | makes the broker's disk hang, resume, or fail permanently |
//! | `bad-sync NODE` | fails the broker's next sync |
//! | `lose-syncs NODE` | until a power cut, syncs fail and retries falsely succeed; waits for the first failure |
//! | `repair_disk NODE` | kills the broker and remounts its failed disk with the contents at the time of failure |
//! | `slow-sync NODE...` | delays every sync by 150 ms and every log write by 30 ms until the next power cut |
//! | `reboot NODE...` | kills and restarts each machine's processes, in random order |
//! | `restart NODE` | kills the broker if it is running, and starts it |
//! | `rot NODE PART` | flips a bit in a stopped broker's old-log, new-log, log-tail, vote, meta, state or queue |
//! | `split-vote L A V` | elects A with only V's vote, unknown to leader L, then powers V off and isolates all three |
//! | `join NODE` | starts a new broker (b4) on its own machine, adds it and promotes it to voter |
//! | `remove NODE` | removes the broker from the group without stopping it |
//! | `replace NODE` | adds a wiped broker back as a new member |
//! | `gone NODE` | excludes the broker from the final phase |
//! | `await leader other NODE` | waits for a ready leader other than NODE |
//! | `await purged NODE` | waits until the leader has purged the whole log that NODE had when killed |
//! | `await sealed NODE` | waits until the first log segment is sealed and covered by a checkpoint |
//! | `await cleaned` | waits until retention has purged the start of every broker's log |
//! | `await none TIME` | asserts that there is no ready leader for TIME |
//! | `wipe NODE` | erases the disk of a stopped broker |
//! | `await leader NODE...`, `await whole` | waits for a ready leader among these, or for all nodes to catch up |
//! | `await exit NODE CODE` | waits for the broker to exit with CODE |
//! | `pressure TIME MIB KIB` | offers ten times the disk rate in KIB bodies; memory must stay within 120% of MIB |
//! | `acknowledged within TIME` | asserts that a send is acknowledged within TIME |
//! | `lead NODE` | transfers leadership to NODE and waits for it |
//! | `sleep TIME`, `sleep TIME..TIME` | sleeps, for a random time if given a range |
//!
//! NODE is a name bound by `let`, `b1`…, or `all`. After the last step, the runner heals all faults, starts
//! all nodes, waits for a healthy cluster, scans the topic through each broker as leader and as replica, and
//! compares digests.

use std::time::Duration;

use crate::sys::rot::Part;

/// The request type in a `rejected` step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// A send, which must fail definitely.
    Send,
    /// A receive.
    Receive,
    /// An ack of an earlier delivery.
    Ack,
    /// A commit of an open transaction.
    End,
    /// A queue read behind a read barrier.
    Read,
}

/// The member selected by `let`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The ready leader.
    Leader,
    /// A follower that has no name yet.
    Follower,
    /// The name server that hosts the witness of a pair.
    Witness,
}

/// One line of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "documented in the module's table")]
pub enum Step {
    Pair,
    Set { key: String, value: String },
    Disk { node: String, mib: u64 },
    Let { name: String, role: Role },
    Send { count: u32 },
    SendRejected { count: u32, node: String },
    Load { rate: u32 },
    LoadAt { rate: u32, node: String },
    LoadStop,
    Receive { count: usize },
    Ack { count: usize },
    Hold { count: usize },
    End { count: usize },
    Fill { nodes: Vec<String> },
    Empty { nodes: Vec<String> },
    Rejected { service: Service, node: String },
    Partition { a: String, b: String },
    Connect { a: String, b: String },
    Isolate { node: String },
    Heal,
    Power { nodes: Vec<String>, torn: bool },
    Kill { nodes: Vec<String> },
    Pause { nodes: Vec<String> },
    Resume { nodes: Vec<String> },
    Start { nodes: Vec<String> },
    Freeze { node: String },
    Thaw { node: String },
    Die { node: String },
    BadSync { node: String },
    LoseSyncs { node: String },
    RepairDisk { node: String },
    Wipe { node: String },
    Restart { node: String },
    SlowSync { nodes: Vec<String> },
    Reboot { nodes: Vec<String> },
    Rot { node: String, part: Part },
    SplitVote { leader: String, candidate: String, voter: String },
    Join { node: String },
    Remove { node: String },
    Replace { node: String },
    Gone { node: String },
    AwaitOther { node: String },
    AwaitPurged { node: String },
    AwaitSealed { node: String },
    AwaitCleaned,
    AwaitNone { time: Duration },
    AwaitLeader { nodes: Vec<String> },
    AwaitHealthy,
    AwaitExit { node: String, code: i32 },
    Pressure { time: Duration, budget_mib: u64, body_kib: usize },
    Acknowledged { within: Duration },
    Lead { node: String },
    Sleep { least: Duration, most: Duration },
}

/// A script parse error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: invalid step `{text}`: {problem}")]
pub struct ScriptError {
    /// Line number, from 1.
    pub line: usize,
    /// Text of the line.
    pub text: String,
    /// Description of the error.
    pub problem: String,
}

/// Parses a script into its steps and their source lines.
pub fn parse(script: &str) -> Result<Vec<(String, Step)>, ScriptError> {
    let mut steps = Vec::new();
    for (line, text) in (1..).zip(script.lines()) {
        let text = text.split('#').next().unwrap_or_default().trim();
        if text.is_empty() {
            continue;
        }
        let words: Vec<&str> = text.split_whitespace().collect();
        let problem = |problem| ScriptError { line, text: text.to_owned(), problem };
        steps.push((text.to_owned(), step(&words).map_err(problem)?));
    }
    Ok(steps)
}

fn step(words: &[&str]) -> Result<Step, String> {
    let name = |name: &str| name.to_owned();
    Ok(match words {
        ["let", given, "=", "leader"] => Step::Let { name: name(given), role: Role::Leader },
        ["let", given, "=", "follower"] => Step::Let { name: name(given), role: Role::Follower },
        ["let", given, "=", "witness"] => Step::Let { name: name(given), role: Role::Witness },
        ["pair"] => Step::Pair,
        ["set", setting] => {
            let (key, value) = setting.split_once('=').ok_or("expected KEY=VALUE")?;
            Step::Set { key: name(key), value: name(value) }
        }
        ["disk", node, mib] => Step::Disk { node: name(node), mib: number(mib)? },
        ["send", count] => Step::Send { count: number(count)? },
        ["send", count, "to", node, "refused"] => {
            Step::SendRejected { count: number(count)?, node: name(node) }
        }
        ["load", "stop"] => Step::LoadStop,
        ["load", rate] => Step::Load { rate: number(rate)? },
        ["load", rate, "at", node] => Step::LoadAt { rate: number(rate)?, node: name(node) },
        ["receive", count] => Step::Receive { count: number(count)? },
        ["ack", count] => Step::Ack { count: number(count)? },
        ["hold", count] => Step::Hold { count: number(count)? },
        ["end", count] => Step::End { count: number(count)? },
        ["fill", listed @ ..] => Step::Fill { nodes: nodes(listed)? },
        ["empty", listed @ ..] => Step::Empty { nodes: nodes(listed)? },
        ["refused", service, node] => Step::Rejected { service: self::service(service)?, node: name(node) },
        ["cut", a, b] => Step::Partition { a: name(a), b: name(b) },
        ["connect", a, b] => Step::Connect { a: name(a), b: name(b) },
        ["isolate", node] => Step::Isolate { node: name(node) },
        ["heal"] => Step::Heal,
        ["power", listed @ .., "torn"] => Step::Power { nodes: nodes(listed)?, torn: true },
        ["power", listed @ ..] => Step::Power { nodes: nodes(listed)?, torn: false },
        ["kill", listed @ ..] => Step::Kill { nodes: nodes(listed)? },
        ["pause", listed @ ..] => Step::Pause { nodes: nodes(listed)? },
        ["resume", listed @ ..] => Step::Resume { nodes: nodes(listed)? },
        ["start", listed @ ..] => Step::Start { nodes: nodes(listed)? },
        ["freeze", node] => Step::Freeze { node: name(node) },
        ["thaw", node] => Step::Thaw { node: name(node) },
        ["die", node] => Step::Die { node: name(node) },
        ["bad-sync", node] => Step::BadSync { node: name(node) },
        ["lose-syncs", node] => Step::LoseSyncs { node: name(node) },
        ["mend", node] => Step::RepairDisk { node: name(node) },
        ["wipe", node] => Step::Wipe { node: name(node) },
        ["slow-sync", listed @ ..] => Step::SlowSync { nodes: nodes(listed)? },
        ["reboot", listed @ ..] => Step::Reboot { nodes: nodes(listed)? },
        ["restart", node] => Step::Restart { node: name(node) },
        ["rot", node, part] => Step::Rot { node: name(node), part: part.parse()? },
        ["split-vote", l, a, v] => Step::SplitVote { leader: name(l), candidate: name(a), voter: name(v) },
        ["join", node] => Step::Join { node: name(node) },
        ["remove", node] => Step::Remove { node: name(node) },
        ["replace", node] => Step::Replace { node: name(node) },
        ["gone", node] => Step::Gone { node: name(node) },
        ["await", "leader", "other", node] => Step::AwaitOther { node: name(node) },
        ["await", "purged", node] => Step::AwaitPurged { node: name(node) },
        ["await", "sealed", node] => Step::AwaitSealed { node: name(node) },
        ["await", "cleaned"] => Step::AwaitCleaned,
        ["await", "none", time] => Step::AwaitNone { time: duration(time)? },
        ["await", "whole"] => Step::AwaitHealthy,
        ["await", "leader", listed @ ..] => Step::AwaitLeader { nodes: nodes(listed)? },
        ["await", "exit", node, code] => Step::AwaitExit { node: name(node), code: number(code)? },
        ["pressure", time, mib, kib] => {
            Step::Pressure { time: duration(time)?, budget_mib: number(mib)?, body_kib: number(kib)? }
        }
        ["confirmed", "within", time] => Step::Acknowledged { within: duration(time)? },
        ["lead", node] => Step::Lead { node: name(node) },
        ["sleep", range] => sleep(range)?,
        _ => return Err("unknown step; see jepsen/src/script/step.rs".into()),
    })
}

fn sleep(range: &str) -> Result<Step, String> {
    let (least, most) = range.split_once("..").unwrap_or((range, range));
    let (least, most) = (duration(least)?, duration(most)?);
    if most < least {
        return Err("the range ends before it starts".into());
    }
    Ok(Step::Sleep { least, most })
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{text}` is not a number"))
}

fn duration(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).map_err(|problem| format!("`{text}`: {problem}"))
}

fn nodes(listed: &[&str]) -> Result<Vec<String>, String> {
    if listed.is_empty() {
        return Err("no node is named".into());
    }
    Ok(listed.iter().map(ToString::to_string).collect())
}

fn service(name: &str) -> Result<Service, String> {
    match name {
        "send" => Ok(Service::Send),
        "receive" => Ok(Service::Receive),
        "ack" => Ok(Service::Ack),
        "end" => Ok(Service::End),
        "read" => Ok(Service::Read),
        other => Err(format!("`{other}` is not one of send, receive, ack, end, read")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_steps_and_skips_comments() {
        let text = "# head\n\nlet L = leader  # who leads\npower L b2 torn\nsleep 0ms..500ms\n";
        let steps: Vec<Step> = parse(text).expect("a script").into_iter().map(|(_, step)| step).collect();
        let expected = [
            Step::Let { name: "L".into(), role: Role::Leader },
            Step::Power { nodes: vec!["L".into(), "b2".into()], torn: true },
            Step::Sleep { least: Duration::ZERO, most: Duration::from_millis(500) },
        ];
        assert_eq!(steps, expected);
    }

    #[test]
    fn parse_errors_name_the_line_and_problem() {
        for (text, problem) in [
            ("send many", "`many` is not a number"),
            ("power", "no node is named"),
            ("sleep 2s..1s", "ends before"),
            ("dance", "unknown step"),
            ("refused sleep b1", "`sleep` is not one of"),
            ("confirmed within soon", "`soon`"),
        ] {
            let error = parse(&format!("heal\n{text}")).expect_err(text);
            assert_eq!((error.line, error.text.as_str()), (2, text));
            assert!(error.problem.contains(problem), "{error}");
        }
    }
}
