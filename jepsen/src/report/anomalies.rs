//! The list of anomalies. As many as fit get a timeline, with every kind represented.

use std::collections::BTreeMap;

use maud::{Markup, html};

use super::text::{self, TEXT_MAX};
use super::{Run, evidence};
use crate::checker::Anomaly;

const TIMELINES_MAX: usize = 100;
/// No timeline is added once the earlier ones have this size.
const TIMELINE_BYTES_MAX: usize = 1_500_000;
/// Anomalies that are listed without a timeline.
const LISTED_MAX: usize = 300;

/// Draws the anomalies, if there are any.
pub(super) fn section(run: &Run, anomalies: &[Anomaly]) -> Markup {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked: Vec<(usize, &Anomaly)> = Vec::new();
    for anomaly in anomalies {
        let count = counts.entry(anomaly.name).or_default();
        ranked.push((*count, anomaly));
        *count += 1;
    }
    // The kinds take turns, so that thousands of one kind cannot displace another.
    ranked.sort_by_key(|(rank, anomaly)| (*rank, anomaly.name));
    let (mut timelines, mut bytes) = (Vec::new(), 0);
    for (rank, anomaly) in ranked.iter().take(TIMELINES_MAX) {
        let timeline = html! {
            details.anomaly id=[(*rank == 0).then(|| format!("anomaly-{}", anomaly.name))] open[*rank == 0] {
                summary { (title(anomaly)) }
                (evidence::timeline(run, anomaly))
            }
        };
        bytes += timeline.0.len();
        timelines.push(timeline);
        if bytes >= TIMELINE_BYTES_MAX {
            break;
        }
    }
    let (first, further) = timelines.split_at(timelines.len().min(counts.len()));
    let rest = &ranked[timelines.len()..];
    html! {
        @if !anomalies.is_empty() {
            section #anomalies {
                h2 { "Anomalies" }
                p.legend {
                    @for (name, count) in &counts {
                        span { a href={ "#anomaly-" (name) } { (name) } ": " (text::count(*count)) }
                    }
                }
                @for timeline in first { (timeline) }
                @if !further.is_empty() {
                    details {
                        summary { (further.len()) " more of the same kinds" }
                        @for timeline in further { (timeline) }
                    }
                }
                (without_timeline(rest))
                (text::omitted(anomalies.len(), timelines.len(), "timelines"))
            }
        }
    }
}

fn without_timeline(rest: &[(usize, &Anomaly)]) -> Markup {
    html! {
        @if !rest.is_empty() {
            details {
                summary { (text::count(rest.len())) " more without a timeline" }
                ul { @for (_, anomaly) in rest.iter().take(LISTED_MAX) { li { (title(anomaly)) } } }
                (text::omitted(rest.len(), LISTED_MAX, "descriptions. mqjepsen check --json prints them all"))
            }
        }
    }
}

fn title(anomaly: &Anomaly) -> Markup {
    html! { strong { (anomaly.name) } " " (text::clip(&anomaly.text, TEXT_MAX)) }
}
