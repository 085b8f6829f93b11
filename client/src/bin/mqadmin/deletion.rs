//! Deletes by name, in every broker group that has the name.

use mq_client::admin::{Admin, AdminError};
use serde_json::json;

use crate::options::GlobalOptions;
use crate::error::{CliError, CliResult};
use crate::output;
use crate::topics::broker_groups;

/// `kind` is the key of the JSON output, `noun` what people call it. `delete` gives whether the group had it.
pub(crate) async fn in_every_group(
    options: &GlobalOptions,
    (kind, noun): (&str, &str),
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
        return output::json(&json!({ kind: name, "deleted_in": deleted }));
    }
    output::line(format!("{noun} {name}: deleted in {}", deleted.join(", ")))
}
