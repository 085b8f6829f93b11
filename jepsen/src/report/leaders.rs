//! The chart of the terms and leaders of each Raft group.

use std::collections::BTreeMap;

use maud::{Markup, html};

use super::Run;
use super::chart::{Bar, Chart, bar_key};
use super::events::{Events, RaftRole, TermSpan};
use super::text;

/// Lanes of all groups together: enough for nine groups of five nodes.
const LANES_MAX: usize = 48;
/// Groups in the chart of an anomaly.
const GROUPS_MAX: usize = 9;

/// Draws a lane per Raft group and node.
pub(super) fn section(run: &Run) -> Markup {
    let mut lanes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for span in &run.events.terms {
        lanes.entry((span.group, span.node)).or_default().push(bar(span, span.term.to_string()));
    }
    let mut chart = Chart::new(run.axis, &run.events);
    let mut last_group = None;
    for ((group, node), bars) in lanes.iter().take(LANES_MAX) {
        if last_group.replace(group) != Some(group) {
            chart.heading(&text::name(group));
        }
        chart.lane(node, bars);
    }
    chart.time_axis();
    chart.remark(text::omitted(lanes.len(), LANES_MAX, "node lanes"));
    html! {
        section #leaders {
            h2 { "Faults and leaders" }
            @if lanes.is_empty() {
                p.hint { "The history has no node status." }
            } @else {
                p.legend {
                    (bar_key("leader", "leader")) (bar_key("follower", "not leader"))
                    (bar_key("superseded", "last seen as leader, but a later term has one"))
                    (bar_key("fault", "fault"))
                    span.hint { "Numbers are terms. A node that is down keeps its last status." }
                }
            }
            @if !lanes.is_empty() || !run.events.faults.is_empty() || !run.events.phases.is_empty() {
                (chart.finish("Faults, and the term and role of each node over time"))
            }
        }
    }
}

/// Adds a lane per Raft group that shows only its leaders.
pub(super) fn add_group_lanes(chart: &mut Chart, events: &Events) {
    let mut lanes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for span in events.leaders().filter(|span| chart.axis.overlaps(span.from, span.to)) {
        let label = format!("{}, term {}", text::name(span.node), span.term);
        lanes.entry(span.group).or_default().push(bar(span, label));
    }
    for (group, bars) in lanes.iter().take(GROUPS_MAX) {
        chart.lane(&format!("{group} leader"), bars);
    }
    chart.remark(text::omitted(lanes.len(), GROUPS_MAX, "Raft groups"));
}

fn bar(span: &TermSpan, label: String) -> Bar {
    let (class, role) = match span.role {
        RaftRole::Leader => ("leader", "leader"),
        RaftRole::Follower => ("follower", "not leader"),
        RaftRole::Superseded => ("superseded", "superseded"),
    };
    let (node, time) = (text::name(span.node), text::time(span.from));
    let tooltip = format!("{node}: {role} in term {} from {time}", span.term);
    Bar { from: span.from, to: span.to, class, label, tooltip }
}
