//! Copies the groups of a running cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use mq_client::admin::{Admin, AdminError};
use mq_protocol::backup::{FileDigest, file_name};
use mq_protocol::cluster::{BackupGroup, BackupManifest};
use mq_runtime::clock::SystemClock;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use super::directory::Draft;
use crate::error::{CliError, CliResult};
use crate::files::at;
use crate::options::GlobalOptions;
use crate::output;
use crate::progress::Progress;

/// The name of the name servers' Raft group.
const NAME_GROUP: &str = "name";
const CONCURRENT_GROUPS: usize = 8;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A broker group's name, or `None` for the name servers.
type Group<'a> = Option<&'a str>;

pub(super) async fn run(options: &GlobalOptions, dir: &Path, named: &[String]) -> CliResult<BackupManifest> {
    let started_ms = SystemClock::wall_now_ms();
    let mut draft = Draft::create(dir)?;
    let listed = options.broker_groups(named).await?;
    let names = listed.names();
    let mut groups: Vec<Group> = names.iter().map(|name| Some(name.as_str())).collect();
    if listed.admin.has_name_servers() {
        groups.push(None);
    } else {
        output::warning(
            "without -n, the backup has only these brokers' groups, and no users, rules or key-value settings",
        );
    }
    let mut files = Vec::new();
    for group in groups {
        let name = file_name(group.unwrap_or_default(), group.is_none()).map_err(CliError::failed)?;
        files.push((group, draft.add(&name)?));
    }
    let copier = Copier {
        admin: &listed.admin,
        timeout: options.timeout.unwrap_or(DEFAULT_TIMEOUT),
        progress: Progress::start("backing up"),
        bytes: Mutex::default(),
    };
    let copies = futures::stream::iter(&files).map(|(group, path)| copier.copy(*group, path));
    let mut groups: Vec<_> = copies.buffer_unordered(CONCURRENT_GROUPS).try_collect().await?;
    groups.sort_by_key(|group| (group.name_servers, group.name.clone()));
    if let Some(other) = groups.iter().find(|group| group.cluster != groups[0].cluster) {
        let (one, other) = (&groups[0].cluster, &other.cluster);
        return Err(CliError::usage(format!("the servers belong to two clusters, {one:?} and {other:?}")));
    }
    let manifest = BackupManifest { started_ms, groups };
    draft.finish(&manifest)?;
    Ok(manifest)
}

struct Copier<'a> {
    admin: &'a Admin,
    /// How long to keep trying while no member of a group is available.
    timeout: Duration,
    progress: Progress,
    /// The copied and the expected bytes of each group.
    bytes: Mutex<BTreeMap<Group<'a>, (u64, u64)>>,
}

impl<'a> Copier<'a> {
    /// Copies a group from the first member that succeeds.
    async fn copy(&self, group: Group<'a>, path: &Path) -> CliResult<BackupGroup> {
        let name = group.unwrap_or("the name servers");
        let failed =
            |error: CliError, reasons: &str| error.with_text(format!("cannot back up {name}: {reasons}"));
        let deadline = Instant::now() + self.timeout;
        loop {
            let sources = self.admin.backup_sources(group).await;
            let mut errors = Vec::from_iter(sources.clone().err());
            for address in sources.unwrap_or_default() {
                match self.copy_from(&address, group, path).await? {
                    Ok(copied) => return Ok(copied),
                    Err(error @ AdminError::Refused(_)) => {
                        return Err(failed(error.clone().into(), &error.to_string()));
                    }
                    Err(error) => errors.push(error),
                }
            }
            let may_pass = errors.iter().any(|error| matches!(error, AdminError::Unavailable(_)));
            if !may_pass || Instant::now() >= deadline {
                let reasons = Vec::from_iter(errors.iter().map(ToString::to_string)).join("; ");
                return Err(match errors.pop() {
                    Some(last) => failed(last.into(), &reasons),
                    None => failed(CliError::unavailable(""), "no member is reachable"),
                });
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Replaces the file with one member's copy and syncs it. The outer error is local, and the inner one the member's.
    async fn copy_from(
        &self,
        address: &str,
        group: Group<'a>,
        path: &Path,
    ) -> CliResult<Result<BackupGroup, AdminError>> {
        let mut copy = match self.admin.copy_group(address, group).await {
            Ok(copy) => copy,
            Err(error) => return Ok(Err(error)),
        };
        let opened = tokio::fs::OpenOptions::new().write(true).truncate(true).open(path).await;
        let (mut file, mut digest) = (opened.map_err(at(path))?, FileDigest::default());
        let (mut copied, mut expected) = (0, 0);
        let done = loop {
            let response = match copy.next_response().await {
                Ok(response) => response,
                Err(error) if copied > 0 => {
                    output::warning(format!("discarding an incomplete copy of {}: {error}", path.display()));
                    return Ok(Err(error));
                }
                Err(error) => return Ok(Err(error)),
            };
            digest.update(&response.data);
            // Flushed, so that no write is pending when another attempt truncates the file.
            file.write_all(&response.data).await.map_err(at(path))?;
            file.flush().await.map_err(at(path))?;
            copied += response.data.len() as u64;
            expected = response.bytes_expected.max(expected).max(copied);
            self.report(group, (copied, expected));
            if let Some(done) = response.done {
                break done;
            }
        };
        let done = BackupGroup { name_servers: group.is_none(), ..done };
        // A broker takes the empty name for its only group.
        if done.name != group.unwrap_or(NAME_GROUP) {
            return Err(CliError::usage(format!(
                "{address} sent group {:?}; is it the right server?",
                done.name
            )));
        }
        digest.check(&done).map_err(at(path))?;
        file.sync_all().await.map_err(at(path))?;
        Ok(Ok(done))
    }

    fn report(&self, group: Group<'a>, progress: (u64, u64)) {
        let mut bytes = self.bytes.lock();
        bytes.insert(group, progress);
        let (copied, expected) = bytes.values().fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        self.progress.set_detail(match expected {
            0 => "waiting for checkpoints".to_owned(),
            _ => format!("{} of {} MiB", copied >> 20, expected >> 20),
        });
    }
}
