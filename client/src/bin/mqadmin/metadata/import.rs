//! `importMetadata`: creates and updates the topics and consumer groups that files define.

use std::path::PathBuf;

use clap::Args;
use mq_client::admin::AdminError;
use mq_client::admin::cluster::Cluster;
use mq_protocol::MessageType;
use mq_protocol::feature_level::{TOPIC_PLACEMENT, TOPIC_RETENTION};
use mq_protocol::plan::{Inventory, PlanError};
use parking_lot::Mutex;
use serde_json::Value;

use super::plan::Planner;
use super::report::{self, Entry, Outcome};
use super::{Definitions, files, read_cluster, rocketmq};
use crate::error::{CliError, CliResult, with_flags};
use crate::options::GlobalOptions;
use crate::progress::Progress;
use crate::topics;

#[derive(Debug, Default, Args)]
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

impl Import {
    /// Returns the default options.
    pub(crate) fn of(paths: Vec<PathBuf>) -> Self {
        Self { paths, default_type: MessageType::Normal as u32, ..Self::default() }
    }
}

fn renaming(text: &str) -> Result<(String, String), String> {
    let (old, new) = text.split_once('=').ok_or("expected OLD=NEW")?;
    Ok((old.trim().to_owned(), new.trim().to_owned()))
}

pub(crate) async fn run(options: &GlobalOptions, import: &Import) -> CliResult {
    let definitions = files::read(&[&import.paths[..], &import.file_path[..]].concat())?;
    let named: Vec<_> =
        import.broker_groups.iter().chain(import.renamings.iter().map(|(_, new)| new)).cloned().collect();
    let groups = options.all_broker_groups(&named).await?;
    let mut cluster = read_cluster(&groups, "nothing was imported").await?;
    read_levels(&mut cluster).await;
    let (planner, mut entries) = plan(import, &mut cluster.inventory, &definitions)?;

    let mut invalid = 0;
    for entry in entries.iter_mut().filter(|entry| entry.outcome == Outcome::Failed) {
        if import.skip_invalid {
            entry.outcome = Outcome::Skipped;
        } else {
            invalid += 1;
        }
    }
    let applies = !import.dry_run && invalid == 0;
    let failure = if applies { apply(&cluster, &planner, &mut entries).await } else { None };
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

/// Records which features the broker groups lack.
pub(crate) async fn read_levels(Cluster { groups, inventory, .. }: &mut Cluster) {
    let (placement, retention) =
        tokio::join!(groups.have_level(TOPIC_PLACEMENT), groups.have_level(TOPIC_RETENTION));
    (inventory.ignores_placements, inventory.lacks_topic_retention) = (!placement, !retention);
}

fn plan<'a>(
    import: &'a Import,
    cluster: &mut Inventory,
    definitions: &'a Definitions,
) -> CliResult<(Planner<'a>, Vec<Entry>)> {
    let (planner, mut entries) = (Planner::new(import, cluster, definitions)?, Vec::new());
    for index in 0..definitions.topics.len() + definitions.consumer_groups.len() {
        let entry = planner.entry(cluster, index);
        cluster.reserve(&entry.plan);
        entries.push(entry);
    }
    Ok((planner, entries))
}

/// Returns the default options and the definitions in an export of RocketMQ.
fn of_export(export: &Value) -> CliResult<(Import, Definitions)> {
    Ok((Import::of(Vec::new()), files::validated(rocketmq::read(export).map_err(CliError::failed)?)))
}

/// Plans the import of an export of RocketMQ.
pub(crate) fn preview(mut cluster: Inventory, export: &Value) -> CliResult<Vec<Entry>> {
    let (import, definitions) = of_export(export)?;
    Ok(plan(&import, &mut cluster, &definitions)?.1)
}

/// Imports the valid items in an export of RocketMQ.
pub(crate) async fn valid_items(mut cluster: Cluster, export: &Value) -> CliResult<Vec<Entry>> {
    let (import, definitions) = of_export(export)?;
    read_levels(&mut cluster).await;
    let (planner, mut entries) = plan(&import, &mut cluster.inventory, &definitions)?;
    apply(&cluster, &planner, &mut entries).await.map_or(Ok(entries), |error| Err(error.into()))
}

/// Sends the requests, marks the entries that fail, and returns the first error.
async fn apply(cluster: &Cluster, planner: &Planner<'_>, entries: &mut [Entry]) -> Option<AdminError> {
    let pending: Vec<_> = (0..entries.len()).filter(|index| !entries[*index].plan.steps.is_empty()).collect();
    let plans = pending.iter().map(|index| entries[*index].plan.clone()).collect();
    let (progress, entries) = (Progress::with_total("importing", pending.len() as u64), Mutex::new(entries));
    let replan = |number: usize, now: &Inventory| {
        let entry = planner.entry(now, pending[number]);
        if entry.outcome == Outcome::Failed {
            return Err(PlanError::Invalid(entry.details.concat()));
        }
        let plan = entry.plan.clone();
        entries.lock()[pending[number]] = entry;
        Ok(plan)
    };
    // Each remaining entry would wait for its own timeout.
    let is_down = |error: &AdminError| matches!(error, AdminError::Unavailable(_));
    let outcomes = cluster.execute(plans, is_down, &replan, &|| progress.add(1)).await.outcomes;
    let entries = entries.into_inner();
    for (number, &index) in pending.iter().enumerate() {
        let Some(outcome) = outcomes.get(number) else {
            entries[index].fail("not attempted, because a broker group is unavailable".to_owned());
            continue;
        };
        if let (Some(error), Some(step)) = (&outcome.error, outcome.plan.steps.get(outcome.changes.len())) {
            entries[index].fail(with_flags(&format!("in {}: {error}", step.broker_group)));
        }
    }
    outcomes.into_iter().find_map(|outcome| outcome.error)
}
