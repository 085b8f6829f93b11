//! `importAcl`: creates users and rules from RocketMQ 4's `plain_acl.yml`.

mod file;
mod rules;

use std::path::{Path, PathBuf};

use clap::Args;
use mq_protocol::cluster::acl_change::{Change, CreateUser, PutRules, UpdateUser};
use mq_protocol::cluster::{AclChange, User};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::options::GlobalOptions;
use crate::{input, output, users};

/// The size limit of a request to the name servers.
const FILE_BYTES_MAX: usize = 4 << 20;
const MAIN_FILE: &str = "plain_acl.yml";
/// The directory next to [`MAIN_FILE`] whose files RocketMQ also reads.
const DIRECTORY: &str = "acl";
/// Ends a loop of links.
const DEPTH_MAX: usize = 8;

#[derive(Debug, Args)]
pub(crate) struct ImportAcl {
    /// The plain_acl.yml, RocketMQ's conf or conf/acl directory, or `-` for standard input
    file: PathBuf,
    /// Print the users and rules without contacting a server
    #[arg(long)]
    pub(crate) dry_run: bool,
}

pub(crate) async fn run(options: &GlobalOptions, arguments: &ImportAcl) -> CliResult {
    let (path, name) = (&arguments.file, arguments.file.display());
    let file::Import { mut users, warnings } =
        if path.is_dir() { read_directory(path)? } else { read_single(path)? };
    if users.is_empty() {
        let problem =
            if path.is_dir() { "no file in the directory has accounts" } else { "the file has no accounts" };
        return Err(CliError::usage(format!("{name}: {problem}")));
    }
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

fn read(path: &Path) -> CliResult<file::Import> {
    let text = input::read_text(path, FILE_BYTES_MAX)?;
    file::parse(&text).map_err(|problem| CliError::usage(format!("{}: {problem}", path.display())))
}

/// Reads one file, and warns of the others that RocketMQ would read with it.
fn read_single(path: &Path) -> CliResult<file::Import> {
    let mut import = read(path)?;
    if path.ends_with(MAIN_FILE) {
        let others = yaml_files(&path.with_file_name(DIRECTORY), DEPTH_MAX).unwrap_or_default();
        let warning = |other: &PathBuf| {
            format!("{} is not imported; name RocketMQ's conf directory instead", other.display())
        };
        import.warnings.extend(others.iter().map(warning));
    }
    Ok(import)
}

/// Reads the files that RocketMQ would. As there, the first account of a name counts, and the main file comes last.
fn read_directory(directory: &Path) -> CliResult<file::Import> {
    let is_inner = directory.ends_with(DIRECTORY) && !directory.join(DIRECTORY).is_dir();
    let mut paths =
        yaml_files(&if is_inner { directory.to_owned() } else { directory.join(DIRECTORY) }, DEPTH_MAX)?;
    paths.extend(Some(directory.join(MAIN_FILE)).filter(|main| !is_inner && main.exists()));
    let mut all = file::Import::default();
    for path in paths {
        let (found, name) = (read(&path)?, path.strip_prefix(directory).unwrap_or(&path).display());
        all.warnings.extend(found.warnings.iter().map(|warning| format!("{name}: {warning}")));
        for user in found.users {
            match all.users.iter().find(|earlier| earlier.name == user.name) {
                None => all.users.push(user),
                Some(earlier) if *earlier == user => {}
                Some(_) => all
                    .warnings
                    .push(format!("{name}: {} is not imported, because an earlier file has it", user.name)),
            }
        }
    }
    Ok(all)
}

/// Lists the YAML files below a directory in order, except hidden ones and the credentials of RocketMQ's tools.
fn yaml_files(directory: &Path, depth: usize) -> CliResult<Vec<PathBuf>> {
    if depth == 0 || !directory.is_dir() {
        return Ok(Vec::new());
    }
    let listed = directory.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> =
        listed.map_err(|error| CliError::usage(format!("{}: {error}", directory.display())))?;
    paths.sort();
    let mut files = Vec::new();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || name == "tools.yml" {
            continue;
        }
        match path.extension().is_some_and(|extension| extension == "yml" || extension == "yaml") {
            true => files.push(path),
            false => files.extend(yaml_files(&path, depth - 1)?),
        }
    }
    Ok(files)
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
