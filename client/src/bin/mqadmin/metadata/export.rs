//! `exportMetadata`: writes the topics and consumer groups of a cluster to a file.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use mq_protocol::internal::topic_retention;
use mq_protocol::plan::is_derived;
use mq_runtime::clock::SystemClock;
use serde_json::json;

use super::document::{Document, FORMAT, GroupEntry, TopicEntry, VERSION};
use super::{display, read_cluster};
use crate::error::{CliError, CliResult};
use crate::files::{at, replace};
use crate::options::GlobalOptions;
use crate::output;
use crate::rocketmq::Target;

#[derive(Debug, Args)]
pub(crate) struct Export {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Directory in which to write metadata.json, or `-` for standard output
    #[arg(short = 'f', long = "filePath", value_name = "DIRECTORY", default_value = "/tmp/rocketmq/export")]
    directory: PathBuf,
    /// Export only the topics, to topic.json
    #[arg(short = 't', long = "topic", conflicts_with = "only_consumer_groups")]
    only_topics: bool,
    /// Export only the consumer groups, to subscriptionGroup.json
    #[arg(short = 'g', long = "subscriptionGroup")]
    only_consumer_groups: bool,
    /// Include the retry and dead-letter topics that have no retention of their own
    #[arg(short = 's', long = "specialTopic")]
    derived_topics: bool,
}

pub(crate) async fn run(options: &GlobalOptions, export: &Export) -> CliResult {
    let groups = options.broker_groups(&[]).await?;
    let cluster = read_cluster(&groups, "nothing was exported").await?.inventory;
    let (mut topics, mut consumer_groups) = (cluster.topic_names(), cluster.consumer_group_names());
    topics.retain(|name| {
        let has_retention = cluster.topic(name).iter().any(|(_, copy)| copy.retention_s > 0);
        !export.only_consumer_groups && (export.derived_topics || !is_derived(&name.1) || has_retention)
    });
    consumer_groups.retain(|_| !export.only_topics);
    for name in &topics {
        if cluster.topic(name).windows(2).any(|pair| pair[0].1.message_type != pair[1].1.message_type) {
            output::warning(format!(
                "the copies of topic {} differ in type; one type is exported",
                display(name)
            ));
        }
        if let Some(copies) = topic_retention::difference(&cluster.topic(name)) {
            output::warning(format!(
                "the copies of topic {} differ in retention ({copies}); the longest is exported, or none if one is the default",
                display(name)
            ));
        }
    }
    let document = Document {
        format: FORMAT.to_owned(),
        version: VERSION,
        exported_ms: SystemClock::wall_now_ms(),
        topics: topics.into_iter().map(|name| TopicEntry::new(&cluster, name)).collect(),
        consumer_groups: consumer_groups.into_iter().map(|name| GroupEntry::new(&cluster, name)).collect(),
    };
    let to_stdout = export.directory == Path::new("-");
    let text = match to_stdout && options.json {
        true => serde_json::to_string(&document),
        false => serde_json::to_string_pretty(&document),
    };
    let text = text.map_err(CliError::failed)?;
    if to_stdout {
        return output::line(text);
    }
    let path = export.directory.join(match (export.only_topics, export.only_consumer_groups) {
        (true, _) => "topic.json",
        (_, true) => "subscriptionGroup.json",
        _ => "metadata.json",
    });
    let file = path.display().to_string();
    fs::create_dir_all(&export.directory).map_err(at(&path))?;
    replace(&path, &format!("{text}\n"), 0o666).map_err(at(&path))?;
    let (topics, consumer_groups) = (document.topics.len(), document.consumer_groups.len());
    if options.json {
        return output::json(&json!({ "file": file, "topics": topics, "consumer_groups": consumer_groups }));
    }
    output::line(format!("exported {topics} topics and {consumer_groups} consumer groups to {file}"))
}
