//! `importAcl`: creates users and rules from RocketMQ 4's `plain_acl.yml`.

mod file;
mod rules;

use std::path::PathBuf;

use clap::Args;
use mq_protocol::cluster::acl_change::{Change, CreateUser, PutRules, UpdateUser};
use mq_protocol::cluster::{AclChange, User};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{input, output, users};

/// The size limit of a request to the name servers.
const FILE_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Args)]
pub(crate) struct ImportAcl {
    /// The plain_acl.yml, or `-` for standard input
    file: PathBuf,
    /// Print the users and rules without contacting a server
    #[arg(long)]
    pub(crate) dry_run: bool,
}

pub(crate) async fn run(options: &GlobalOptions, arguments: &ImportAcl) -> CliResult {
    let (name, text) = (arguments.file.display(), input::read_text(&arguments.file, FILE_BYTES_MAX)?);
    let file::Import { mut users, warnings } =
        file::parse(&text).map_err(|problem| CliError::usage(format!("{name}: {problem}")))?;
    warnings.iter().for_each(|warning| output::warning(format!("{name}: {warning}")));
    let (mut changed, mut replaced) = (false, Vec::new());
    if !arguments.dry_run {
        let admin = options.admin()?;
        for existing in admin.users().await? {
            if let Some(user) = users.iter_mut().find(|user| user.name == existing.name) {
                // The file has no status, so it must not undo a revocation.
                user.disabled = existing.disabled;
                replaced.push(existing.name);
            }
        }
        changed = admin.change_acl(users.iter().flat_map(changes).collect()).await?;
    }
    if options.json {
        return output::json(&json!({
            "dry_run": arguments.dry_run,
            "changed": changed,
            "users": users.iter().map(users::user_json).collect::<Vec<_>>(),
            "replaced": replaced,
            "warnings": warnings,
        }));
    }
    users::print_users(options, &users)?;
    if arguments.dry_run {
        output::line("")?;
        users::print_rules(options, &users)?;
        return output::line("dry run: nothing was changed");
    }
    replaced.iter().try_for_each(|name| output::line(format!("replaced the existing user {name}")))?;
    output::line(format!("users imported: {}", users.len()))
}

fn changes(user: &User) -> impl Iterator<Item = AclChange> {
    let create =
        Change::CreateUser(CreateUser { secret: user.secret.clone(), r#type: user.r#type, replace: true });
    let put = (!user.rules.is_empty()).then(|| Change::PutRules(PutRules { rules: user.rules.clone() }));
    let disable = user
        .disabled
        .then(|| Change::UpdateUser(UpdateUser { disabled: Some(true), ..UpdateUser::default() }));
    std::iter::once(create)
        .chain(put)
        .chain(disable)
        .map(|change| AclChange { user: user.name.clone(), change: Some(change) })
}
