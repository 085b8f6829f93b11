//! Creates and deletes topics and consumer groups across broker groups.

use std::cell::OnceCell;

use futures::StreamExt;
use mq_client::admin::{Admin, AdminError};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::output;
use crate::topics::broker_groups;

const CONCURRENT_REQUESTS: usize = 16;

/// How a kind of resource is labelled in the output.
pub(crate) struct ResourceKind {
    json_key: &'static str,
    noun: &'static str,
}

pub(crate) const TOPIC: ResourceKind = ResourceKind { json_key: "topic", noun: "topic" };
pub(crate) const CONSUMER_GROUP: ResourceKind = ResourceKind { json_key: "group", noun: "consumer group" };

/// Sends each named request to each broker group. After a failure it starts no more requests, but still
/// reports the result of all that were sent.
pub(crate) async fn create<'a, T: 'a>(
    options: &GlobalOptions,
    ResourceKind { json_key, noun }: ResourceKind,
    requests: impl Iterator<Item = (&'a str, &'a T)>,
    groups: &[String],
    put: impl AsyncFn(&T, String) -> Result<bool, AdminError>,
) -> CliResult {
    let (failure, put) = (OnceCell::new(), &put);
    let puts = requests
        .flat_map(|request| groups.iter().map(move |group| (request, group)))
        .take_while(|_| failure.get().is_none())
        .map(|((name, request), group)| async move { (name, group, put(request, group.clone()).await) });
    let results = futures::stream::iter(puts).buffered(CONCURRENT_REQUESTS).inspect(|(_, _, result)| {
        if let Err(error) = result {
            failure.get_or_init(|| error.clone());
        }
    });
    // Printing comes last so that a closed pipe cannot interrupt the changes.
    for (name, group, result) in results.collect::<Vec<_>>().await {
        match result {
            Ok(changed) if options.json => {
                output::json(&json!({ json_key: name, "broker_group": group, "changed": changed }))?;
            }
            Ok(true) => output::line(format!("{noun} {name} in {group}: created or changed"))?,
            Ok(false) => output::line(format!("{noun} {name} in {group}: unchanged"))?,
            Err(error) => eprintln!("{noun} {name} in {group}: {error}"),
        }
    }
    failure.into_inner().map_or(Ok(()), |error| Err(error.into()))
}

/// Deletes a resource from every broker group. `delete` returns whether the group had it.
pub(crate) async fn delete(
    options: &GlobalOptions,
    ResourceKind { json_key, noun }: ResourceKind,
    name: &str,
    delete: impl AsyncFn(&Admin, String) -> Result<bool, AdminError>,
) -> CliResult {
    let admin = options.admin()?;
    let mut deleted = Vec::new();
    for group in broker_groups(&admin, &[]).await? {
        match delete(&admin, group.clone()).await {
            Ok(true) => deleted.push(group),
            Ok(false) | Err(AdminError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if deleted.is_empty() {
        return Err(CliError::not_found(format!("{noun} {name} does not exist")));
    }
    if options.json {
        return output::json(&json!({ json_key: name, "deleted_in": deleted }));
    }
    output::line(format!("{noun} {name}: deleted in {}", deleted.join(", ")))
}
