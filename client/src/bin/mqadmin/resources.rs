//! Applies changes to topics and consumer groups across broker groups, and reports where they took effect.

use std::cell::Cell;

use futures::StreamExt;
use mq_client::admin::AdminError;
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;
use crate::progress::Progress;
use crate::survey::Gaps;

pub(crate) const CONCURRENT_REQUESTS: usize = 16;

/// How a kind of resource is labelled in the output.
#[derive(Clone, Copy)]
pub(crate) struct ResourceKind {
    json_key: &'static str,
    noun: &'static str,
}

pub(crate) const TOPIC: ResourceKind = ResourceKind { json_key: "topic", noun: "topic" };
pub(crate) const CONSUMER_GROUP: ResourceKind = ResourceKind { json_key: "group", noun: "consumer group" };

/// The requests that create or update one resource, in order.
pub(crate) struct Plan<T> {
    pub(crate) name: String,
    pub(crate) steps: Vec<Step<T>>,
    /// Broker groups that need a request too, or may, but are unavailable.
    pub(crate) gaps: Gaps,
}

pub(crate) struct Step<T> {
    pub(crate) broker_group: String,
    /// Whether the broker group does not have the resource yet.
    pub(crate) creates: bool,
    pub(crate) request: T,
}

/// Fails if a new resource would be missing from a broker group. Repeating the command could not complete it, because
/// it would then be an update.
pub(crate) fn check_reachable(
    kind: ResourceKind,
    name: &str,
    gaps: &Gaps,
    available: &[String],
) -> CliResult {
    gaps.check(&format!("{} {name}: nothing was changed, because there is no result from", kind.noun))
        .map_err(|error| {
            error.with_note(&format!(
                "to create it in the others only, pass --broker-group {}",
                available.join(",")
            ))
        })
}

/// Executes the plans. A plan ends at its first failure, after which no further plan starts.
pub(crate) async fn apply<T>(
    options: &GlobalOptions,
    kind: ResourceKind,
    plans: &[Plan<T>],
    put: impl AsyncFn(&T) -> Result<bool, AdminError>,
) -> CliResult {
    let (failed, put) = (&Cell::new(false), &put);
    let progress = Progress::with_total(format!("updating {}s", kind.noun), plans.len() as u64);
    let runs = plans.iter().take_while(|_| !failed.get()).map(|plan| async move {
        let mut changes = Vec::new();
        for step in &plan.steps {
            match put(&step.request).await {
                Ok(changed) => changes.push(changed),
                Err(error) => {
                    failed.set(true);
                    return (changes, Some(error));
                }
            }
        }
        (changes, None)
    });
    let results = futures::stream::iter(runs).buffered(CONCURRENT_REQUESTS);
    let results: Vec<_> = results.inspect(|_| progress.add(1)).collect().await;
    drop(progress);
    // Printing comes last so that a closed pipe cannot interrupt the changes.
    let (ResourceKind { json_key, noun }, skipped) = (kind, plans.len() - results.len());
    let (mut failure, mut gaps) = (None, Gaps::default());
    for (plan, (changes, error)) in plans.iter().zip(results) {
        let name = &plan.name;
        for (Step { broker_group: group, .. }, &changed) in plan.steps.iter().zip(&changes) {
            if options.json {
                output::json(&json!({ json_key: name, "broker_group": group, "changed": changed }))?;
            } else {
                let result = if changed { "created or changed" } else { "unchanged" };
                output::line(format!("{noun} {name} in {group}: {result}"))?;
            }
        }
        gaps.extend(plan.gaps.clone());
        if let Some(error) = error.map(|error| describe_failure(noun, plan, changes.len(), error)) {
            match failure {
                None => failure = Some(error),
                Some(_) => eprintln!("error: {error}"),
            }
        }
    }
    match failure {
        Some(error) if skipped > 0 => Err(error.with_note(&format!("{skipped} further rows were not tried"))),
        Some(error) => Err(error),
        None => {
            gaps.check("not applied in").map_err(|error| error.with_note("repeat the command to complete it"))
        }
    }
}

/// Describes a plan whose first `done` steps succeeded.
fn describe_failure<T>(noun: &str, plan: &Plan<T>, done: usize, error: AdminError) -> CliError {
    let names = |steps: &[Step<T>]| steps.iter().map(|step| step.broker_group.clone()).collect::<Vec<_>>();
    let (applied, remaining) = plan.steps.split_at(done);
    // Brokers name the fields of the request.
    let reason = error
        .to_string()
        .replace("set allow_", "pass allow_")
        .replace("allow_reorder", "--allow-reorder")
        .replace("allow_several_broker_groups", "--allow-several-broker-groups");
    let error = CliError::from(error)
        .with_text(format!("{noun} {} in {}: {reason}", plan.name, remaining[0].broker_group));
    if applied.is_empty() {
        return error;
    }
    let option = match remaining.iter().any(|step| step.creates) {
        true => format!(" with --broker-group {}", names(remaining).join(",")),
        false => String::new(),
    };
    let applied = names(applied).join(", ");
    error.with_note(&format!("it took effect in {applied}; repeat the command{option} to complete it"))
}

/// Reports a deletion from the broker groups `deleted`. `more` holds further JSON keys.
pub(crate) fn report_deletion(
    options: &GlobalOptions,
    ResourceKind { json_key, noun }: ResourceKind,
    name: &str,
    deleted: &[String],
    more: Value,
) -> CliResult {
    if !options.json {
        return output::line(format!("{noun} {name}: deleted in {}", deleted.join(", ")));
    }
    let mut value = more;
    (value[json_key], value["deleted_in"]) = (json!(name), json!(deleted));
    output::json(&value)
}

/// Ends a deletion. `found` tells whether anything was deleted.
pub(crate) fn check_deletion(kind: ResourceKind, name: &str, found: bool, gaps: &Gaps) -> CliResult {
    if gaps.are_rejections() {
        return gaps.check(&format!("cannot delete {} {name} in", kind.noun));
    }
    gaps.check(&format!("{} {name} may still exist in", kind.noun))
        .map_err(|error| error.with_note("repeat the command to complete the deletion"))?;
    if found { Ok(()) } else { Err(CliError::not_found(format!("{} {name} does not exist", kind.noun))) }
}
