//! The state of every Raft group, member by member.

use std::collections::BTreeSet;

use futures::future::join_all;
use maud::{Markup, html};
use mq_protocol::cluster::{GetConsumerProgressRequest, GetNameStatusRequest, GetStatusRequest, GroupStatus};
use mq_protocol::health;

use super::consumers::lag_chart;
use crate::frontend::console::layout::Page;
use crate::frontend::console::session::Session;
use crate::frontend::console::widgets::{NONE, badge, card, count, empty, grouped_table, tiles, warnings};
use crate::model::Result;
use crate::service::MemberReport;

struct RaftGroup {
    /// `None` for the name servers.
    name: Option<String>,
    members: Vec<MemberReport>,
}

impl RaftGroup {
    fn title(&self) -> &str {
        self.name.as_deref().unwrap_or("Name servers")
    }

    fn views(&self) -> impl Iterator<Item = &GroupStatus> {
        self.members.iter().filter_map(MemberReport::status)
    }

    /// Returns the status of the leader. One that a later term has replaced, or that lacks a quorum, does not count.
    fn leader(&self) -> Option<&GroupStatus> {
        let term = self.views().map(|view| view.term).max()?;
        self.views().find(|view| view.term == term && view.state == "leader" && view.unavailable.is_empty())
    }

    fn health(&self) -> Markup {
        let all_respond = self.views().count() == self.members.len();
        match self.leader() {
            None => badge("bad", "No leader"),
            Some(_) if all_respond && self.failures().is_empty() => badge("good", "Healthy"),
            Some(_) => badge("warn", "Degraded"),
        }
    }

    /// Returns the failed checks that make the group unhealthy.
    fn failures(&self) -> Vec<String> {
        // A member that does not respond has a badge of its own.
        let responding = |id| {
            let report = self.members.iter().find(|report| report.member.node_id == id)?;
            report.status().map(|_| report.member.node.clone())
        };
        let mut failures = Vec::new();
        for report in &self.members {
            let (Some(node), Some(view)) = (&report.node, report.status()) else { continue };
            let (name, title) = (&node.node, self.title());
            let findings = health::of_member(view, report.member.voter, responding);
            failures.extend(findings.iter().map(|finding| format!("{title}: {name} {}", finding.text)));
            failures.extend(node.failures.iter().map(|text| format!("{name}: {text}")));
        }
        failures
    }

    /// Returns the failures and the warnings.
    fn problems(&self) -> Vec<String> {
        let mut problems = self.failures();
        for node in self.members.iter().filter_map(|report| report.node.as_ref()) {
            problems.extend(node.warnings.iter().map(|text| format!("{}: {text}", node.node)));
        }
        let copies = self.leader().and_then(health::of_membership);
        problems.extend(copies.map(|finding| format!("{}: {}", self.title(), finding.text)));
        problems
    }
}

pub(super) async fn show(session: &Session) -> Result<Page> {
    let mut names: Vec<_> = session.admin.known_broker_groups().into_iter().map(Some).collect();
    if !session.admin.broker.config.name.members.is_empty() && session.permits(&GetNameStatusRequest {}) {
        names.push(None);
    }
    let cx = &session.context();
    let survey = |name: Option<String>| async move {
        RaftGroup { members: session.admin.member_reports(cx, name.as_deref()).await, name }
    };
    let surveys = async { Ok(join_all(names.into_iter().map(survey)).await) };
    let groups = session.authorized(&GetStatusRequest::default(), surveys).await?;
    let shows_lag =
        session.permits(&GetConsumerProgressRequest::default()) && !session.history.latest().is_empty();
    let problems = BTreeSet::from_iter(groups.iter().flat_map(RaftGroup::problems));
    let headings = ["Group", "Node", "Role", "#Term", "#Commit", "#Applied", "#Lag", "Disk", "Address"];
    let members = match groups.is_empty() {
        true => empty("No broker groups", "None has registered with the name servers yet."),
        false => grouped_table(&headings, html! { @for group in &groups { (rows(group)) } }),
    };
    let body = html! {
        (warnings(&Vec::from_iter(problems)))
        (summary(&groups, shows_lag.then(|| session.history.total().map_or(NONE.to_owned(), count))))
        (card("Raft groups", members))
        @if shows_lag { (lag_chart(session)) }
    };
    Ok(Page::live("Cluster", body))
}

fn summary(groups: &[RaftGroup], lag: Option<String>) -> Markup {
    let brokers = || groups.iter().filter(|group| group.name.is_some());
    let members = || groups.iter().flat_map(|group| &group.members);
    let nodes = BTreeSet::from_iter(members().map(|report| &report.member.api_address));
    let up = members().filter(|report| report.node.is_some()).map(|report| &report.member.api_address);
    let disk = members().filter_map(|report| report.node.as_ref()).map(|node| node.disk_used_percent).max();
    let led = brokers().filter(|group| group.leader().is_some()).count();
    let mut figures = vec![
        ("Broker groups with a leader", format!("{led} of {}", brokers().count())),
        ("Nodes responding", format!("{} of {}", BTreeSet::from_iter(up).len(), nodes.len())),
        ("Fullest disk", disk.map_or(NONE.to_owned(), |percent| format!("{percent}%"))),
    ];
    figures.extend(lag.map(|lag| ("Consumer lag", lag)));
    tiles(&figures)
}

fn rows(group: &RaftGroup) -> Markup {
    html! {
        tbody data-group=(group.title()) {
            @for (index, report) in group.members.iter().enumerate() {
                tr data-node=(report.member.node) {
                    @if index == 0 {
                        th.group scope="rowgroup" rowspan=(group.members.len()) {
                            div { (group.title()) } (group.health())
                        }
                    }
                    td { (report.member.node) }
                    td { (role(group, report)) }
                    @if let Some(view) = report.status() {
                        td.number { (count(view.term)) }
                        td.number { (count(view.committed_index)) }
                        td.number { (count(view.applied_index)) }
                    } @else {
                        @for _ in 0..3 { td.number { (NONE) } }
                    }
                    td.number { (lag(group, report).map_or(NONE.to_owned(), count)) }
                    td { (disk(report)) }
                    td.address { (report.member.api_address) }
                }
            }
        }
    }
}

fn role(group: &RaftGroup, report: &MemberReport) -> Markup {
    let leader = group.leader();
    let mut cut_off = leader.iter().flat_map(|leader| &leader.unreachable);
    let cut_off = cut_off.find(|peer| peer.node_id == report.member.node_id);
    let Some(view) = report.status() else {
        return badge("bad", if report.node.is_some() { "Not running" } else { "Unreachable" });
    };
    match (view.state.as_str(), cut_off) {
        ("leader", _) if leader.is_some_and(|leader| leader.node_id == view.node_id) => {
            badge("good", "Leader")
        }
        ("leader", _) => badge("warn", "Leader without quorum"),
        ("follower", Some(peer)) => {
            html! { span title=(peer.reason) { (badge("warn", "Cut off from the leader")) } }
        }
        ("follower", None) if report.member.is_witness() => badge("plain", "Witness"),
        ("follower", None) => badge("plain", if report.member.voter { "Follower" } else { "Learner" }),
        ("candidate", _) => badge("warn", "Candidate"),
        ("stopped", _) => badge("bad", "Stopped"),
        (state, _) => badge("warn", state),
    }
}

/// Returns the number of committed entries that the leader has yet to replicate to a member.
fn lag(group: &RaftGroup, report: &MemberReport) -> Option<u64> {
    // A witness gets entries only while a data member is missing.
    let leader = group.leader().filter(|_| !report.member.is_witness())?;
    let seen = leader.members.iter().find(|member| member.node_id == report.member.node_id)?;
    let matched = seen.matched_index.or(report.status().map(|view| view.last_index))?;
    Some(leader.committed_index.saturating_sub(matched))
}

fn disk(report: &MemberReport) -> Markup {
    let Some(node) = report.node.as_ref().filter(|node| node.disk_used_percent > 0) else {
        return html! { (NONE) };
    };
    // A name server has no limit in percent.
    let limit = if node.disk_refuse_percent == 0 { 99 } else { node.disk_refuse_percent };
    let used = node.disk_used_percent;
    html! {
        meter value=(used) max="100" low=(limit.saturating_sub(10)) high=(limit) optimum="0" aria-hidden="true" {}
        (used) "%"
    }
}
