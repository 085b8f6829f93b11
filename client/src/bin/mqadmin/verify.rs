//! `verify`: compares the replicas of every group.

use clap::Args;
use mq_client::admin::{Admin, AdminError, DigestReport};
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;
use crate::progress::Progress;

#[derive(Debug, Args)]
pub(crate) struct VerifyArguments {
    /// Broker groups to verify; all by default
    #[arg(long = "broker-group", alias = "brokerName", value_delimiter = ',')]
    broker_groups: Vec<String>,
    /// Skip the name servers
    #[arg(long)]
    no_name_servers: bool,
    /// Compare only the log segments from this physical offset on
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    log_from: u64,
    /// Compare only the log segments below this physical offset
    #[arg(long, value_name = "OFFSET")]
    log_to: Option<u64>,
    /// Print the digest of every part
    #[arg(long)]
    parts: bool,
}

pub(crate) async fn run(options: &GlobalOptions, arguments: VerifyArguments) -> CliResult {
    if let Some(to) = arguments.log_to.filter(|to| *to <= arguments.log_from) {
        return Err(CliError::usage(format!(
            "--log-to {to} must be greater than --log-from {}",
            arguments.log_from
        )));
    }
    let groups = options.broker_groups(&arguments.broker_groups).await?;
    let name_servers = async {
        if arguments.no_name_servers || !arguments.broker_groups.is_empty() {
            return Ok(None);
        }
        match groups.admin.name_digest().await {
            // No name server is configured.
            Err(AdminError::Invalid(_)) => Ok(None),
            result => result.map(Some),
        }
    };
    let progress = Progress::with_total("verifying broker groups", groups.entries().len() as u64);
    let digest = async |admin: &Admin, group: String| {
        let report = admin.digest(&group, arguments.log_from, arguments.log_to).await;
        progress.add(1);
        report
    };
    let (name_report, survey) = tokio::join!(name_servers, groups.ask(digest));
    drop(progress);
    let mut reports = Vec::from_iter(name_report.clone().ok().flatten());
    reports.extend(survey.found.into_iter().map(|(_, report)| report));
    if options.json {
        output::json(&json!(reports.iter().map(as_json).collect::<Vec<_>>()))?;
    } else {
        reports.iter().try_for_each(|report| show(report, arguments.parts))?;
    }
    let name_servers = name_report
        .map(drop)
        .map_err(|error| CliError::from(error).with_note("the name servers were not verified"));
    // A difference comes first and decides the exit code.
    let results =
        [check_reports(&reports), survey.gaps.check("cannot verify").map_err(Into::into), name_servers];
    let errors = results.into_iter().filter_map(Result::err);
    errors.reduce(|first, next| first.with_note(&next.to_string())).map_or(Ok(()), Err)
}

fn check_reports(reports: &[DigestReport]) -> CliResult {
    let named = |keep: fn(&DigestReport) -> bool| {
        let names: Vec<_> =
            reports.iter().filter(|report| keep(report)).map(|report| report.group.as_str()).collect();
        names.join(", ")
    };
    let different = named(|report| report.difference.is_some());
    if !different.is_empty() {
        return Err(CliError::failed(format!("replicas differ: {different}")));
    }
    let incomplete = named(|report| !report.is_complete());
    if !incomplete.is_empty() {
        let reasons: String = (reports.iter().flat_map(|report| &report.members))
            .filter_map(|member| Some(format!("; {}: {}", member.node, member.parts.as_ref().err()?)))
            .collect();
        return Err(CliError::unavailable(format!("not all members responded: {incomplete}{reasons}")));
    }
    Ok(())
}

fn show(report: &DigestReport, parts: bool) -> CliResult {
    let responded = report.members.iter().filter(|member| member.parts.is_ok()).count();
    let count = report.members.iter().find_map(|member| member.parts.as_ref().ok()).map_or(0, Vec::len);
    let result = match (&report.difference, report.is_complete()) {
        (Some(_), _) => "DIFFERENT",
        (None, true) => "equal",
        (None, false) => "incomplete",
    };
    output::line(format!(
        "{}: {result} up to index {}, {responded} of {} members, {count} parts",
        report.group,
        report.index,
        report.members.len()
    ))?;
    for member in &report.members {
        if let Err(reason) = &member.parts {
            output::line(format!("  {}: {reason}", member.node))?;
        }
    }
    if let Some(difference) = &report.difference {
        output::line(format!("  first difference: {}", difference.part))?;
        for (node, value) in [&difference.one, &difference.other] {
            output::line(format!("    {node}: {value}"))?;
        }
    }
    if parts && let Some(Ok(parts)) = report.members.first().map(|member| &member.parts) {
        let rows = parts
            .iter()
            .map(|part| vec![part.name.clone(), part.count.to_string(), hex::encode(&part.digest)]);
        output::table(&["PART", "COUNT", "SHA-256"], rows.collect())?;
    }
    Ok(())
}

fn as_json(report: &DigestReport) -> Value {
    let members = report.members.iter().map(|member| match &member.parts {
        Ok(parts) => json!({
            "node": member.node,
            "parts": parts.iter().map(|part| json!({
                "name": part.name, "count": part.count,
                "digest": hex::encode(&part.digest),
            })).collect::<Vec<_>>(),
        }),
        Err(reason) => json!({ "node": member.node, "error": reason }),
    });
    json!({
        "group": report.group,
        "index": report.index,
        "equal": report.is_equal(),
        "difference": report.difference.as_ref().map(|difference| json!({
            "part": difference.part,
            "one": { "node": difference.one.0, "value": difference.one.1 },
            "other": { "node": difference.other.0, "value": difference.other.1 },
        })),
        "members": members.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use mq_client::admin::{Difference, MemberDigest};

    use super::*;

    fn report(
        difference: Option<Difference>,
        parts: Result<Vec<mq_protocol::cluster::DigestPart>, String>,
    ) -> DigestReport {
        let members = vec![MemberDigest { node: "b1".into(), parts }];
        DigestReport { group: "a".into(), index: 1, members, difference }
    }

    #[test]
    fn exit_code_is_1_if_different_and_4_if_incomplete() {
        assert_eq!(check_reports(&[report(None, Ok(Vec::new()))]), Ok(()));
        let difference = Difference {
            part: "p".into(),
            one: (String::new(), String::new()),
            other: (String::new(), String::new()),
        };
        let different = report(Some(difference), Ok(Vec::new()));
        assert_eq!(check_reports(&[different]).expect_err("different").exit_code(), 1);
        let incomplete = report(None, Err("timed out".into()));
        assert_eq!(check_reports(&[incomplete]).expect_err("incomplete").exit_code(), 4);
    }
}
