//! The language of scripts: one step per line, words separated by blanks, `#` begins a comment.
//!
//! | step | meaning |
//! |---|---|
//! | `set KEY=VALUE` | a setting of the brokers, before anything starts |
//! | `disk NODE MIB` | the size of a node's disk (512 MiB otherwise), before anything starts |
//! | `let NAME = leader\|follower` | gives a broker a name: the present leader, or one without a name |
//! | `send COUNT` | one message after the other through the leader until COUNT are confirmed |
//! | `send COUNT to NODE refused` | COUNT sends at once to a node that may confirm none and lose none later: nobody must ever see them |
//! | `load RATE`, `load stop` | sends in the background, so many per second (0: as fast as they are answered) |
//! | `load RATE at NODE` | the same, by clients that know this node only |
//! | `receive COUNT` | takes messages of a group and keeps their handles |
//! | `hold COUNT` | half messages, one after the other through the leader, until COUNT are confirmed |
//! | `end COUNT` | rolls so many of them back; each must be confirmed, whatever a node was asked that was refused |
//! | `ack COUNT` | settles so many of the deliveries that are kept; each must be confirmed |
//! | `refused send\|receive\|ack\|end\|read NODE` | the node must not do it, and must say so in time |
//! | `fill NODE...`, `empty NODE...` | the brokers' disks are full but for some MiB, and have room again |
//! | `cut A B`, `connect A B`, `isolate A`, `heal` | links between machines |
//! | `power NODE...`, `power NODE... torn` | power cut of machines at one instant; stays off. `torn`: some lost sectors are written all the same |
//! | `kill NODE...`, `pause NODE...`, `resume NODE...` | signals to brokers |
//! | `start NODE...` | starts what does not run on these machines, in a random order |
//! | `freeze NODE`, `thaw NODE`, `die NODE` | the broker's disk hangs, goes on, fails for ever |
//! | `bad-sync NODE` | the next sync of the broker fails, once |
//! | `lose-syncs NODE` | syncs of the broker fail, and who tries again is told yes for nothing, until its power is cut; waits until one failed |
//! | `mend NODE` | a disk that failed is exchanged for what it held when it failed, its broker killed if it still runs |
//! | `slow-sync NODE...` | every sync of these brokers begins 150 ms late, until the next power cut |
//! | `reboot NODE...` | each of these machines in a random order: its processes are killed if they run, and started |
//! | `restart NODE` | the broker is killed if it still runs, and started |
//! | `rot NODE PART` | one bit flips in a file of a broker that does not run: old-log, new-log, log-tail, vote, meta, state, queue |
//! | `split-vote L A V` | A becomes leader of a new term by the vote of V alone, which loses its power at once; L, the leader before, hears nothing of it; all are cut off |
//! | `join NODE` | a fresh broker (b4) at a machine of its own is started, added to the group and gets a vote |
//! | `remove NODE` | the broker is removed from the group; it goes on running |
//! | `replace NODE` | a wiped broker is taken in again, as a new member |
//! | `gone NODE` | the broker has no part in the end of the script |
//! | `await leader other NODE` | a ready leader, not this one |
//! | `await purged NODE` | the leader has dropped all of the log that this broker had when it was killed |
//! | `await sealed NODE` | the first file of the broker's log is full, and a checkpoint of its state is beyond it |
//! | `await cleaned` | retention has taken the beginning of every broker's log |
//! | `await none TIME` | nobody becomes a ready leader for so long |
//! | `wipe NODE` | an empty disk for the broker, which must not run |
//! | `await leader NODE...`, `await whole` | a ready leader among these; everybody there and current |
//! | `await exit NODE CODE` | the broker ends by itself with this code |
//! | `pressure TIME MIB KIB` | for so long senders bring ten times what all disks take, in bodies of KIB; no broker needs more memory than so many MiB and a fifth |
//! | `confirmed within TIME` | a send is confirmed within this time from now |
//! | `lead NODE` | hands the leadership to a node and waits until it leads |
//! | `sleep TIME`, `sleep TIME..TIME` | a pause, random within the range |
//!
//! NODE is a name bound by `let`, `b1`…, or `all`. After the last step, the runner heals all faults, starts
//! all nodes, waits for a healthy cluster, scans the topic through each broker as leader and as replica, and
//! compares digests.

use std::time::Duration;

use crate::sys::rot::Part;

/// What a receiving client must be refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// Taking a message in: refused for certain, with a code.
    Send,
    /// Taking messages.
    Receive,
    /// Settling deliveries taken before.
    Ack,
    /// Committing transactions that were begun before.
    End,
    /// Reading a queue behind a barrier.
    Read,
}

/// Which broker a name is given to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The ready leader.
    Leader,
    /// A broker that has no name yet and does not lead.
    Follower,
}

/// One line of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the table of the module says it once")]
pub enum Step {
    Set { key: String, value: String },
    Disk { node: String, mib: u64 },
    Let { name: String, role: Role },
    Send { count: u32 },
    SendRefused { count: u32, node: String },
    Load { rate: u32 },
    LoadAt { rate: u32, node: String },
    LoadStop,
    Receive { count: usize },
    Ack { count: usize },
    Hold { count: usize },
    End { count: usize },
    Fill { nodes: Vec<String> },
    Empty { nodes: Vec<String> },
    Refused { service: Service, node: String },
    Cut { a: String, b: String },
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
    Mend { node: String },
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
    AwaitWhole,
    AwaitExit { node: String, code: i32 },
    Pressure { time: Duration, budget_mib: u64, body_kib: usize },
    Confirmed { within: Duration },
    Lead { node: String },
    Sleep { least: Duration, most: Duration },
}

/// A line that is no step.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: `{text}` is no step: {problem}")]
pub struct ScriptError {
    /// Counted from 1.
    pub line: usize,
    /// The line.
    pub text: String,
    /// What is wrong with it.
    pub problem: String,
}

/// All steps of a script with their texts.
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
        ["set", setting] => {
            let (key, value) = setting.split_once('=').ok_or("a setting is KEY=VALUE")?;
            Step::Set { key: name(key), value: name(value) }
        }
        ["disk", node, mib] => Step::Disk { node: name(node), mib: number(mib)? },
        ["send", count] => Step::Send { count: number(count)? },
        ["send", count, "to", node, "refused"] => {
            Step::SendRefused { count: number(count)?, node: name(node) }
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
        ["refused", service, node] => Step::Refused { service: self::service(service)?, node: name(node) },
        ["cut", a, b] => Step::Cut { a: name(a), b: name(b) },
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
        ["mend", node] => Step::Mend { node: name(node) },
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
        ["await", "whole"] => Step::AwaitWhole,
        ["await", "leader", listed @ ..] => Step::AwaitLeader { nodes: nodes(listed)? },
        ["await", "exit", node, code] => Step::AwaitExit { node: name(node), code: number(code)? },
        ["pressure", time, mib, kib] => {
            Step::Pressure { time: duration(time)?, budget_mib: number(mib)?, body_kib: number(kib)? }
        }
        ["confirmed", "within", time] => Step::Confirmed { within: duration(time)? },
        ["lead", node] => Step::Lead { node: name(node) },
        ["sleep", range] => sleep(range)?,
        _ => return Err("unknown words; jepsen/src/script/step.rs lists them".into()),
    })
}

fn sleep(range: &str) -> Result<Step, String> {
    let (least, most) = range.split_once("..").unwrap_or((range, range));
    let (least, most) = (duration(least)?, duration(most)?);
    if most < least {
        return Err("the range ends before it begins".into());
    }
    Ok(Step::Sleep { least, most })
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{text}` is no number"))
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
        other => Err(format!("`{other}` is none of send, receive, ack, end, read")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_read_with_their_comments_left_out() {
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
    fn wrong_lines_are_named_with_their_problem() {
        for (text, problem) in [
            ("send many", "`many` is no number"),
            ("power", "no node is named"),
            ("sleep 2s..1s", "ends before"),
            ("dance", "unknown words"),
            ("refused sleep b1", "`sleep` is none of"),
            ("confirmed within soon", "`soon`"),
        ] {
            let error = parse(&format!("heal\n{text}")).expect_err(text);
            assert_eq!((error.line, error.text.as_str()), (2, text));
            assert!(error.problem.contains(problem), "{error}");
        }
    }
}
