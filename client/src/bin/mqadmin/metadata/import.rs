//! `importMetadata`: creates and updates the topics and consumer groups that files define.

use std::cell::Cell;
use std::path::PathBuf;

use clap::Args;
use futures::StreamExt;
use mq_client::admin::{Admin, AdminError};
use mq_protocol::feature_level::TOPIC_PLACEMENT;

use super::plan::{Planner, Request};
use super::report::{self, Entry, Outcome};
use super::{Catalog, files};
use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::progress::Progress;
use crate::resources::CONCURRENT_REQUESTS;
use crate::survey::BrokerGroups;
use crate::topics;

#[derive(Debug, Args)]
pub(crate) struct Import {
    /// Exports of RaftMQ or RocketMQ, a RocketMQ broker's topics.json and subscriptionGroup.json, directories that
    /// contain such files, or `-` for standard input
    #[arg(value_name = "PATH", required_unless_present = "file_path")]
    paths: Vec<PathBuf>,
    /// Same as PATH
    #[arg(short = 'f', long = "filePath", value_name = "PATH")]
    file_path: Vec<PathBuf>,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Import the valid items even if others are invalid
    #[arg(long)]
    skip_invalid: bool,
    /// Broker groups to import into; all by default
    #[arg(long = "broker-group", alias = "brokerName", value_name = "NAME", value_delimiter = ',')]
    pub(super) broker_groups: Vec<String>,
    /// Put the copies of a broker group in a RaftMQ export into one of another name
    #[arg(long = "map", value_name = "OLD=NEW", value_delimiter = ',', value_parser = renaming)]
    pub(super) renamings: Vec<(String, String)>,
    /// Type of a new topic that has none in the file, as in RocketMQ 4. Only gRPC producers are restricted by it
    #[arg(long, value_name = "TYPE", default_value = "NORMAL", value_parser = topics::message_type)]
    pub(super) default_type: u32,
    /// Allow changing the write queues or the placement of an existing FIFO topic, or its type, and making an ordered
    /// consumer group unordered, which can reorder messages
    #[arg(long)]
    pub(super) allow_reorder: bool,
    /// Allow an existing topic to become a FIFO topic whose message groups are spread over several broker groups
    #[arg(long)]
    pub(super) allow_several_broker_groups: bool,
}

fn renaming(text: &str) -> Result<(String, String), String> {
    let (old, new) = text.split_once('=').ok_or("expected OLD=NEW")?;
    Ok((old.trim().to_owned(), new.trim().to_owned()))
}

pub(crate) async fn run(options: &GlobalOptions, import: &Import) -> CliResult {
    let definitions = files::read(&[&import.paths[..], &import.file_path[..]].concat())?;
    let named: Vec<_> =
        import.broker_groups.iter().chain(import.renamings.iter().map(|(_, new)| new)).cloned().collect();
    let groups = BrokerGroups::including(options, &named).await?;
    let catalog = Catalog::read(&groups, "nothing was imported").await?;
    let mut planner = Planner::new(import, &catalog, &definitions, groups.have_level(TOPIC_PLACEMENT).await)?;
    let mut entries: Vec<_> = definitions.topics.into_iter().map(|item| planner.topic(item)).collect();
    entries.extend(definitions.consumer_groups.into_iter().map(|item| planner.consumer_group(item)));

    let mut invalid = 0;
    for entry in entries.iter_mut().filter(|entry| entry.outcome == Outcome::Failed) {
        if import.skip_invalid {
            entry.outcome = Outcome::Skipped;
        } else {
            invalid += 1;
        }
    }
    let applies = !import.dry_run && invalid == 0;
    let failure = if applies { apply(&groups.admin, &mut entries).await } else { None };
    // Printing comes last so that a closed pipe cannot interrupt the changes.
    report::print(options, &entries, &definitions.warnings, applies)?;
    if invalid > 0 {
        return Err(CliError::usage(format!(
            "nothing was imported, because {invalid} of {} items are invalid; correct them or pass --skip-invalid",
            entries.len()
        )));
    }
    failure.map_or(Ok(()), |error| {
        Err(CliError::from(error).with_note("the import is incomplete; repeat the command to complete it"))
    })
}

/// Sends the requests, marks the entries that fail, and returns the first error.
async fn apply(admin: &Admin, entries: &mut [Entry]) -> Option<AdminError> {
    let pending: Vec<_> = entries.iter_mut().filter(|entry| !entry.requests.is_empty()).collect();
    let progress = Progress::with_total("importing", pending.len() as u64);
    // Each remaining entry would wait for its own timeout.
    let is_down = &Cell::new(false);
    let runs = pending.into_iter().map(|entry| async move {
        if is_down.get() {
            entry.fail("not attempted, because a broker group is unavailable".to_owned());
            return None;
        }
        let (broker_group, error) = send(admin, &entry.requests).await.err()?;
        is_down.set(is_down.get() || matches!(error, AdminError::Unavailable(_)));
        entry.fail(format!("in {broker_group}: {error}"));
        Some(error)
    });
    let results = futures::stream::iter(runs).buffered(CONCURRENT_REQUESTS).inspect(|_| progress.add(1));
    results.fold(None, async |first, error| first.or(error)).await
}

async fn send(admin: &Admin, requests: &[(String, Request)]) -> Result<(), (String, AdminError)> {
    for (broker_group, request) in requests {
        let result = match request {
            Request::Topic(request) => topics::put(admin, request).await,
            Request::ConsumerGroup(request) => admin.put_subscription_group(request.clone()).await,
        };
        result.map_err(|error| (broker_group.clone(), error))?;
    }
    Ok(())
}
