//! `backup`: copies a running cluster into a directory, or checks such a directory.

mod copy;
mod directory;

use std::path::{Path, PathBuf};

use clap::Args;
use mq_protocol::backup::{VERSION, file_name};
use mq_protocol::cluster::{BackupGroup, BackupManifest};
use serde_json::{Value, json};

use crate::error::CliResult;
use crate::options::GlobalOptions;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct BackupArguments {
    /// Write the backup to this directory, which must be empty or absent
    #[arg(long, value_name = "DIR", required_unless_present = "verify")]
    to: Option<PathBuf>,
    /// Check the digests of the backup in this directory instead (offline)
    #[arg(long, value_name = "DIR", conflicts_with_all = ["to", "broker_groups"])]
    verify: Option<PathBuf>,
    /// Broker groups to copy; all by default
    #[arg(long = "broker-group", alias = "brokerName", value_name = "NAME", value_delimiter = ',')]
    broker_groups: Vec<String>,
}

impl BackupArguments {
    pub(crate) fn is_offline(&self) -> bool {
        self.verify.is_some()
    }
}

pub(crate) async fn run(options: &GlobalOptions, arguments: BackupArguments) -> CliResult {
    let dir = arguments.verify.as_ref().or(arguments.to.as_ref()).cloned().unwrap_or_default();
    let (manifest, outcome) = match arguments.is_offline() {
        true => (directory::verify(&dir)?, "intact"),
        false => (copy::run(options, &dir, &arguments.broker_groups).await?, "complete"),
    };
    show(options, &dir, &manifest, outcome)
}

fn show(options: &GlobalOptions, dir: &Path, manifest: &BackupManifest, outcome: &str) -> CliResult {
    let BackupManifest { started_ms, groups } = manifest;
    let cluster = groups.first().map_or("", |group| &group.cluster);
    if options.json {
        return output::json(&json!({
            "directory": dir.display().to_string(),
            "version": VERSION,
            "cluster": cluster,
            "started_ms": started_ms,
            "groups": Vec::from_iter(groups.iter().map(as_json)),
        }));
    }
    let row = |group: &BackupGroup| {
        let name = if group.name_servers { "name servers" } else { &group.name };
        let (node, sha256) = (group.node.escape_debug().to_string(), hex::encode(&group.sha256));
        vec![name.to_owned(), node, group.index.to_string(), group.bytes.to_string(), sha256]
    };
    output::table(&["GROUP", "FROM", "INDEX", "BYTES", "SHA-256"], groups.iter().map(row).collect())?;
    let started = i64::try_from(*started_ms / 1_000).ok().and_then(|s| jiff::Timestamp::from_second(s).ok());
    output::line(format!(
        "{} is {outcome}: cluster {} as of {} or later",
        dir.display(),
        cluster.escape_debug(),
        started.unwrap_or_default()
    ))
}

fn as_json(group: &BackupGroup) -> Value {
    let state = group.state.iter();
    let state = state
        .map(|part| json!({ "name": part.name, "count": part.count, "digest": hex::encode(&part.digest) }));
    json!({
        "group": group.name,
        "name_servers": group.name_servers,
        "node": group.node,
        "term": group.term,
        "index": group.index,
        "feature_level": group.feature_level,
        "file": file_name(&group.name, group.name_servers).ok(),
        "bytes": group.bytes,
        "sha256": hex::encode(&group.sha256),
        "parts": Vec::from_iter(state),
    })
}
