//! `status`: shows the self-reported status of every member of every group, and topics whose copies differ.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use mq_client::admin::cluster::{BrokerGroups, Difference};
use mq_client::admin::{Admin, ClusterStatus, GroupView, MemberView};
use mq_protocol::cluster::GetStatusResponse;
use mq_protocol::health;
use mq_protocol::plan::display;
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{output, stable_addresses};

/// How many topics with differing retentions are named.
const RETENTIONS_LISTED: usize = 10;

/// The reports of the nodes, by API address.
type Nodes = BTreeMap<String, GetStatusResponse>;

#[derive(Debug, Args)]
pub(crate) struct StatusArguments {
    /// Repeat after this many seconds, until interrupted
    #[arg(short = 'i', long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    interval: Option<u64>,
}

pub(crate) async fn run(options: &GlobalOptions, arguments: &StatusArguments) -> CliResult {
    let Some(seconds) = arguments.interval else { return show(options).await };
    loop {
        match show(options).await {
            Err(error) if error.may_pass() => output::note(format!("{}: {error}", error.prefix())),
            result => result?,
        }
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }
}

async fn show(options: &GlobalOptions) -> CliResult {
    let admin = options.admin()?;
    let status = admin.cluster_status().await?;
    let (nodes, mut warnings) =
        tokio::join!(admin.node_statuses(&status), stable_addresses::warnings(&admin, &status));
    let mut problems = problems(&status, &nodes);
    for report in nodes.values() {
        warnings.extend(report.warnings.iter().map(|text| (report.node.clone(), text.clone())));
    }
    warnings.extend(groups(&status).filter_map(|group| {
        let finding = health::of_membership(group.leader()?.status.as_ref().ok()?)?;
        Some((group.name.clone(), finding.text))
    }));
    if status.broker_groups.len() > 1 {
        compare_copies(admin, &status, &mut problems, &mut warnings).await;
    }
    if options.json {
        output::json(&as_json(&status, &nodes, &problems, &warnings))?;
    } else {
        let heading = [
            "GROUP",
            "NODE",
            "STATE",
            "TERM",
            "LAST",
            "COMMITTED",
            "APPLIED",
            "LAG",
            "ROLE",
            "ADDRESS",
            "DISK",
        ];
        let rows = groups(&status)
            .flat_map(|group| group.members.iter().map(|view| row(group, view, &nodes)))
            .collect();
        output::table(&heading, rows)?;
        warnings.iter().for_each(|(node, text)| output::warning(format!("{node}: {text}")));
    }
    if problems.is_empty() { Ok(()) } else { Err(CliError::unhealthy(problems.join("; "))) }
}

/// Returns the failed checks of all groups and nodes.
pub(crate) fn problems(status: &ClusterStatus, nodes: &Nodes) -> Vec<String> {
    let mut problems = status.problems();
    for report in nodes.values() {
        problems.extend(report.failures.iter().map(|text| format!("{}: {text}", report.node)));
    }
    problems
}

/// Reports the topics whose copies store different placements or retentions, in the broker groups that have a leader.
async fn compare_copies(
    admin: Admin,
    status: &ClusterStatus,
    problems: &mut Vec<String>,
    warnings: &mut Vec<(String, String)>,
) {
    let (differences, gaps) = BrokerGroups::with_leader(admin, status).differences().await;
    let mut retentions = Vec::new();
    for (name, difference) in differences {
        let namespace = if name.0.is_empty() { String::new() } else { format!(" --namespace {}", name.0) };
        let subject = format!("topic {}", display(&name));
        let conflict = match difference {
            Difference::Placement(conflict) => conflict,
            Difference::Retention(copies) => {
                let next =
                    format!("run `mqadmin topic create -t {}{namespace} --retention DURATION`", name.1);
                retentions.push((subject, format!("its retentions differ ({copies}); {next}")));
                continue;
            }
        };
        let next = format!("run `mqadmin topic repair -t {}{namespace}`", name.1);
        let placements = conflict.description;
        if conflict.breaks_order {
            problems.push(format!("{subject} has message groups with two owners ({placements}): {next}"));
        } else {
            let text =
                format!("its placements differ ({placements}); repeat the interrupted command, or {next}");
            warnings.push((subject, text));
        }
    }
    if retentions.len() > RETENTIONS_LISTED {
        let more = retentions.drain(RETENTIONS_LISTED..).count();
        let text = "the retentions of their copies differ too; `mqadmin topic list` shows them";
        retentions.push((format!("{more} more topics"), text.to_owned()));
    }
    warnings.extend(retentions);
    // A user may be allowed to see the status but not the topics.
    if let (false, Err(error)) = (gaps.are_rejections(), gaps.check("no result from")) {
        warnings.push(("placements were not compared".to_owned(), error.to_string()));
    }
}

fn groups(status: &ClusterStatus) -> impl Iterator<Item = &GroupView> {
    status.name_group.iter().chain(&status.broker_groups)
}

fn address(view: &MemberView) -> &str {
    let member = &view.member;
    if member.client_address.is_empty() { &member.api_address } else { &member.client_address }
}

fn disk_used_percent(view: &MemberView, nodes: &Nodes) -> Option<u64> {
    Some(nodes.get(&view.member.api_address)?.disk_used_percent).filter(|percent| *percent > 0)
}

fn row(group: &GroupView, view: &MemberView, nodes: &Nodes) -> Vec<String> {
    let mut row = vec![group.name.clone(), view.member.node.clone()];
    match &view.status {
        Ok(status) => {
            let is_leader = group.leader().is_some_and(|leader| std::ptr::eq(leader, view));
            row.push(if is_leader { format!("{} *", status.state) } else { status.state.clone() });
            let numbers = [status.term, status.last_index, status.committed_index, status.applied_index];
            row.extend(numbers.iter().map(u64::to_string));
            row.push(group.lag(view).map_or_else(|| "?".to_owned(), |lag| lag.to_string()));
        }
        Err(_) => {
            row.push("unreachable".to_owned());
            row.extend(std::iter::repeat_n("?".to_owned(), 5));
        }
    }
    row.extend([view.member.role.clone(), address(view).to_owned()]);
    row.push(disk_used_percent(view, nodes).map_or_else(|| "?".to_owned(), |percent| format!("{percent}%")));
    row
}

fn as_json(
    status: &ClusterStatus,
    nodes: &Nodes,
    problems: &[String],
    warnings: &[(String, String)],
) -> Value {
    json!({
        "healthy": problems.is_empty(),
        "complaints": problems,
        "warnings": warnings.iter().map(|(node, text)| format!("{node}: {text}")).collect::<Vec<_>>(),
        "name_group": status.name_group.as_ref().map(|group| group_json(group, nodes)),
        "broker_groups": status.broker_groups.iter().map(|group| group_json(group, nodes)).collect::<Vec<_>>(),
    })
}

fn group_json(group: &GroupView, nodes: &Nodes) -> Value {
    let leader = group.leader();
    json!({
        "name": group.name,
        "leader": leader.map(|leader| leader.member.node.clone()),
        "term": leader.and_then(|leader| leader.status.as_ref().ok()).map(|status| status.term),
        "members": group.members.iter().map(|view| member_json(group, view, nodes)).collect::<Vec<_>>(),
    })
}

fn member_json(group: &GroupView, view: &MemberView, nodes: &Nodes) -> Value {
    let member = &view.member;
    let mut value = json!({
        "node": member.node,
        "node_id": member.node_id,
        "role": member.role,
        "voter": member.voter,
        "api_address": member.api_address,
        "client_address": member.client_address,
    });
    let reported = match &view.status {
        Ok(status) => json!({
            "state": status.state,
            "waiting_for": status.waiting_for,
            "unavailable": status.unavailable,
            "unreachable_peers": status.unreachable.iter().map(|peer| peer.node_id).collect::<Vec<_>>(),
            "group_uuid": status.group_uuid,
            "term": status.term,
            "leader_id": status.leader_id,
            "leader_ready": status.leader_ready,
            "last": status.last_index,
            "committed": status.committed_index,
            "applied": status.applied_index,
            "flushed": status.flushed_index,
            "log_start": status.log_start,
            "log_end": status.log_end,
            "lag": group.lag(view),
            "disk_used_percent": disk_used_percent(view, nodes),
        }),
        Err(reason) => json!({ "state": "no answer", "error": reason }),
    };
    if let (Some(value), Some(reported)) = (value.as_object_mut(), reported.as_object()) {
        value.extend(reported.clone());
    }
    value
}
