//! Creates topics or subscription groups in several broker groups.

use std::cell::OnceCell;

use futures::StreamExt;
use mq_client::admin::AdminError;
use serde_json::json;

use crate::options::GlobalOptions;
use crate::error::CliResult;
use crate::output;

const CONCURRENT_REQUESTS: usize = 16;

/// Sends each named request to each broker group. After a failure it starts no more requests, but still reports the
/// result of all that were sent. `kind` is the key in JSON output, `noun` the term in text output.
pub(crate) async fn in_groups<'a, T: 'a>(
    options: &GlobalOptions,
    (kind, noun): (&str, &str),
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
                output::json(&json!({ kind: name, "broker_group": group, "changed": changed }))?;
            }
            Ok(true) => output::line(format!("{noun} {name} in {group}: created or changed"))?,
            Ok(false) => output::line(format!("{noun} {name} in {group}: unchanged"))?,
            Err(error) => eprintln!("{noun} {name} in {group}: {error}"),
        }
    }
    failure.into_inner().map_or(Ok(()), |error| Err(error.into()))
}
