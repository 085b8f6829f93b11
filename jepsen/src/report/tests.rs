//! Tests of the page. Histories are built from JSON, as they are stored.

use serde_json::{Value, json};

use super::events::RaftRole;
use super::text::SECOND;
use super::*;
use crate::checker::Anomaly;
use crate::history::record::{Kind, Payload, Process};

const MS: u64 = 1_000_000;
const MARKUP: &str = "\"'><img src=x>&amp;";

struct Builder(History);

impl Builder {
    fn new() -> Self {
        let header = json!({
            "schema": 1, "run": "r", "seed": 7, "workload": "log", "faults": [], "topology": "ns3-b3",
            "groups": [], "planned_sends": 0, "build": "1", "command": "mqjepsen test --seed 7",
        });
        let header = serde_json::from_value(header).expect("valid header");
        Self(History { header, records: Vec::new(), footer: None })
    }

    fn add(&mut self, t: u64, p: Value, ty: &str, f: &str, v: Value) -> u64 {
        let i = self.0.records.len() as u64;
        let record = json!({"i": i, "t": t, "w": 0, "p": p, "ty": ty, "f": f, "v": v});
        self.0.records.push(serde_json::from_value(record).expect("valid record"));
        i
    }

    fn send(&mut self, t: u64, latency: u64, process: u64, mid: &str, ty: &str) -> u64 {
        let invoked = self.add(t, json!(process), "invoke", "send", json!({"mid": mid}));
        self.add(t + latency, json!(process), ty, "send", json!({"mid": mid}));
        invoked
    }

    fn fault(&mut self, t: u64, class: &str, node: &str, step: &str) {
        let fault = json!({"class": class, "target": node, "node": node, "step": step, "detail": node});
        self.add(t, json!("nemesis"), "info", "fault", fault);
    }

    fn status(&mut self, t: u64, group: &str, node: &str, term: u64, leads: bool) -> u64 {
        let status =
            json!({"node": node, "group": group, "term": term, "leads": leads, "committed": 0, "applied": 0});
        self.add(t, json!("monitor"), "info", "status", status)
    }

    /// Renders the history as if the checkers had found `anomalies`.
    fn page(&self, anomalies: Vec<Anomaly>) -> String {
        let mut report = checker::check(&Self::new().0).expect("well-formed history");
        (report.verdict, report.anomalies) = (checker::Verdict::Invalid, anomalies);
        render(&self.0, Ok(&report))
    }
}

fn anomaly(name: &'static str, text: &str, records: &[u64]) -> Anomaly {
    Anomaly { name, text: text.into(), records: records.to_vec() }
}

fn between<'a>(page: &'a str, from: &str, to: &str) -> &'a str {
    let (_, rest) = page.split_once(from).unwrap_or_else(|| panic!("no {from}"));
    rest.split_once(to).unwrap_or_else(|| panic!("no {to} after {from}")).0
}

#[test]
fn an_empty_history_shows_its_verdict_and_unmet_coverage() {
    let history = Builder::new().0;
    let report = checker::check(&history).expect("well-formed history");
    let page = render(&history, Ok(&report));
    assert!(page.contains(r#"<span id="verdict" class="unknown">unknown</span>"#));
    assert!(between(&page, r#"id="coverage""#, "</section>").contains(&report.missing[0]));
    for text in ["mqjepsen test --seed 7", "has no footer", "No operation completed"] {
        assert!(page.contains(text), "no `{text}`");
    }
}

#[test]
fn text_from_the_history_stays_text() {
    let mut builder = Builder::new();
    builder.add(0, json!("harness"), "info", "phase", json!({"name": "<img>"}));
    builder.fault(0, MARKUP, MARKUP, "start");
    builder.fault(0, "script", MARKUP, "step");
    builder.fault(0, MARKUP, MARKUP, MARKUP);
    let status = builder.status(0, MARKUP, MARKUP, 1, true);
    let sent = builder.send(MS, SECOND, 1, MARKUP, "fail");
    let last = builder.0.records.last_mut().expect("a completion");
    last.n = vec![MARKUP.into()];
    last.err = serde_json::from_value(json!({"code": MARKUP, "msg": MARKUP})).expect("valid cause");
    let footer = json!({"records": 0, "duration_ns": 0, "end": MARKUP, "sha256": ""});
    builder.0.footer = serde_json::from_value(footer).expect("valid footer");
    let mut report = checker::check(&builder.0).expect("well-formed history");
    report.anomalies.push(anomaly("lost", MARKUP, &[status, sent]));
    (report.missing, report.notes) = (vec![MARKUP.into()], vec![MARKUP.into()]);
    let header = &mut builder.0.header;
    for field in [&mut header.workload, &mut header.topology, &mut header.build, &mut header.command] {
        *field = MARKUP.into();
    }
    (header.faults, header.broker_groups) = (vec![MARKUP.into()], vec![MARKUP.into()]);
    let error = checker::check(&builder.0).expect_err("no such workload");
    for page in [render(&builder.0, Ok(&report)), render(&builder.0, Err(&error))] {
        assert!(!page.contains("<img") && !page.contains("\"'"));
        assert_eq!(between(&page, r#"id="repeat">"#, "<"), "&quot;'&gt;&lt;img src=x&gt;&amp;amp;");
    }
    assert_eq!(text::clip("a\u{202e}b\0c", 4), "a\u{fffd}b…");
}

#[test]
fn overlapping_faults_keep_their_own_intervals() {
    let mut builder = Builder::new();
    for (t, class, node, step) in [
        (1, "kill", "b1", "start"),
        (2, "kill", "b2", "start"),
        (3, "file", "b1", "start"),
        (4, "kill", "b1", "probe"),
        (4, "kill", "b2", "wipe"),
        (5, "kill", "b1", "stop"),
        (6, "kill", "b2", "skip"),
        (7, "pause", "-", "missed"),
        (8, "script", "-", "step"),
        (9, "script", "-", "step"),
    ] {
        builder.fault(t * SECOND, class, node, step);
    }
    let events = Events::new(&builder.0.records, 10 * SECOND);
    let spans: Vec<_> =
        events.faults.iter().map(|s| (s.from / SECOND, s.to / SECOND, s.unfinished)).collect();
    let expected = [
        (1, 5, false),
        (2, 6, false),
        (3, 10, true),
        (4, 4, false),
        (7, 7, false),
        (8, 9, false),
        (9, 10, false),
    ];
    assert_eq!(spans, expected);
    let chart = chart::Chart::new(Axis::new(0, 10 * SECOND), &events).finish("").into_string();
    assert_eq!(chart.matches(">kill</text>").count(), 2, "overlapping faults get a lane each");
    assert!(between(&chart, "kill b2 at", "class=\"lane\"").contains("kill b2: wipe"), "in the lane of b2");
    assert!(between(&chart, r#"class="band" d=""#, "\"").starts_with("M230 0H1130v"), "one band from 1 s on");
}

#[test]
fn a_silent_leader_is_superseded_only_within_its_group() {
    let mut builder = Builder::new();
    builder.status(1, "a", "b1", 1, true);
    builder.status(2, "a", "b1", 1, true);
    builder.status(3, "b", "b1", 9, true);
    builder.status(4, "a", "b2", 2, true);
    builder.status(6, "a", "b1", 2, false);
    let events = Events::new(&builder.0.records, 8);
    let spans: Vec<_> =
        events.terms.iter().map(|s| (s.group, s.node, s.from, s.to, s.term, s.role)).collect();
    let expected = [
        ("a", "b1", 1, 4, 1, RaftRole::Leader),
        ("b", "b1", 3, 8, 9, RaftRole::Leader),
        ("a", "b2", 4, 8, 2, RaftRole::Leader),
        ("a", "b1", 4, 6, 1, RaftRole::Superseded),
        ("a", "b1", 6, 8, 2, RaftRole::Follower),
    ];
    assert_eq!(spans, expected);
}

#[test]
fn latency_rate_and_counts_match_the_operations() {
    let mut builder = Builder::new();
    for n in 1..=100 {
        builder.send(n * 200 * MS, n * MS, 1, "m", "ok");
    }
    builder.send(49 * SECOND, SECOND, 1, "m", "info");
    let page = builder.page(Vec::new());
    let cells = ["100", "0", "1", "50 ms", "95 ms", "99 ms", "100 ms"].map(|cell| format!("<td>{cell}</td>"));
    assert!(page.contains(&format!("<td>send</td>{}", cells.concat())));
    // The scale is 1 ms to 10 s, from y = 148 up to 28; 49 s of 50 s is at x = 1110.
    assert!(page.contains(r#"class="points unknown" d="M1110 58m"#));
    let (records, operations) = well_formed(&builder.0.records);
    let run = Run::new(records, &operations);
    let rates = rate::rates(&run.by_function["send"], Outcome::Ok, run.axis, 10 * SECOND);
    assert_eq!(rates, [4.9, 5.0, 0.1, 0.0, 0.0, 0.0]);
}

#[test]
fn a_timeline_has_the_evidence_its_neighbours_and_the_events_at_that_time() {
    let mut builder = Builder::new();
    builder.fault(0, "pause", "long-ago", "start");
    builder.fault(SECOND, "pause", "long-ago", "stop");
    builder.fault(9 * SECOND, "kill", "b1", "start");
    builder.status(9 * SECOND, "broker-a", "b2", 5, true);
    builder.add(9 * SECOND, json!(2), "invoke", "send", json!({"mid": "slow"}));
    let sends: Vec<_> =
        (0..100).map(|n| builder.send(10 * SECOND + n * MS, 1, 1, &format!("m{n}"), "ok")).collect();
    builder.add(11 * SECOND, json!(2), "ok", "send", json!({"mid": "slow"}));
    // The completion stands for its operation, and an index beyond the history is ignored.
    let page = builder.page(vec![anomaly("lost", "m50 is lost", &[sends[50] + 1, u64::MAX])]);
    let timeline = between(&page, r#"id="anomalies""#, "</section>");
    assert!(between(timeline, r#"<tr class="evidence">"#, "</tr>").contains("mid=m50<"));
    for text in
        ["mid=m30<", "mid=m70<", "mid=slow<", "kill b1", "b2 leads broker-a", "b2, term 5", "1 of 2 records"]
    {
        assert!(timeline.contains(text), "no `{text}`");
    }
    for text in ["mid=m29<", "mid=m71<", "long-ago"] {
        assert!(!timeline.contains(text), "`{text}` is not near the anomaly");
    }
}

#[test]
fn a_long_list_keeps_the_item_that_the_anomaly_names() {
    let record = |n| json!({"offset": n, "mid": format!("m{n}"), "store_time": 1, "intact": true});
    let answer = json!({"min": 0, "max": 32, "records": (0..32).map(record).collect::<Vec<_>>()});
    let pull = json!({"f": "pull", "v": {"queue": 1, "from": 0, "answer": answer}});
    let pull: Payload = serde_json::from_value(pull).expect("valid pull");
    let values = text::values(&pull, &text::words("queue 1: m17, twice"), 1000);
    assert_eq!(values.matches("mid=").count(), 3, "{values}");
    assert!(values.contains("mid=m17 ") && values.contains("… 16 more") && values.contains("… 13 more"));
}

#[test]
fn a_large_history_gives_a_bounded_page_that_says_what_it_left_out() {
    let mut builder = Builder::new();
    builder.send(0, 0, 1, &"x".repeat(200), "ok");
    let template = builder.0.records.pop().expect("a completion");
    builder.0.records.clear();
    let mut t = 0;
    for n in 0..40_000u64 {
        if n % 20 == 0 {
            builder.fault(
                t,
                &format!("class{}", n / 40 % 50),
                "b1",
                ["start", "stop"][(n / 20 % 2) as usize],
            );
            builder.status(t, &format!("group{}", n / 20 % 61), "b1", n, true);
        }
        for (ty, elapsed) in [(Kind::Invoke, 10_000 << (n % 13)), (Kind::Ok, n * 7919 % 1000 * 1000)] {
            let (i, p) = (builder.0.records.len() as u64, Process::Worker(n % 50));
            builder.0.records.push(Record { i, t, p, ty, ..template.clone() });
            t += elapsed + n * 104_729 % elapsed.max(1);
        }
    }
    let mut anomalies: Vec<_> = (0..5000).map(|n| anomaly("lost", "gone", &[n * 16, n * 16 + 500])).collect();
    anomalies.push(anomaly("phantom", &"y".repeat(1_000_000), &(0..5000).collect::<Vec<_>>()));
    let page = builder.page(anomalies);
    assert!(page.len() < 3_000_000, "{} bytes", page.len());
    assert!(page.contains(r#"id="anomaly-phantom""#), "a rare kind keeps its timeline");
    for text in
        ["of 5,001 timelines", "of 40,000 points", "of 50 fault lanes", "of 61 node lanes", "of 3,000 events"]
    {
        assert!(page.contains(text), "no `{text}`");
    }
}

#[test]
fn extreme_times_and_terms_render() {
    let mut builder = Builder::new();
    let first = builder.send(0, u64::MAX, u64::MAX, "m", "ok");
    builder.fault(u64::MAX, "kill", "b1", "start");
    let last = builder.status(u64::MAX, "a", "b1", u64::MAX, true);
    let anomalies = [&[first][..], &[last], &[first, last], &[]].map(|records| anomaly("lost", "", records));
    let page = builder.page(anomalies.to_vec());
    assert_eq!(page.matches(r#"<details class="anomaly""#).count(), 4);
    assert!(page.len() < 100_000, "{} bytes", page.len());
}

#[test]
fn a_damaged_file_is_drawn_up_to_the_damage_without_a_verdict() {
    let mut builder = Builder::new();
    builder.send(0, MS, 1, "m", "ok");
    builder.add(2 * MS, json!(9), "ok", "send", json!({"mid": "never invoked"}));
    let mut lines = vec![json!({"header": builder.0.header}).to_string()];
    lines.extend(builder.0.records.iter().map(|record| json!(record).to_string()));
    let malformed = lines.join("\n");
    let dir = tempfile::tempdir().expect("a directory");
    let truncated = &malformed[..malformed.len() - 9];
    for (name, text, problem) in
        [("malformed", &*malformed, "record 2: "), ("truncated", truncated, "line 4: ")]
    {
        let file = dir.path().join(name);
        crate::setup::write_new(&file, text.as_bytes()).expect("written");
        write_stored(&file, None).expect("a page");
        let page = std::fs::read_to_string(dir.path().join(FILE_NAME)).expect("the page is next to the file");
        assert!(page.contains(">unchecked</span>") && page.contains(problem), "{name}");
        assert!(page.contains("<td>send</td><td>1</td>"), "{name}");
        let error = write_stored(&file, Some(&file)).expect_err("the history is kept");
        assert!(error.to_string().contains("would replace the history"));
    }
}
