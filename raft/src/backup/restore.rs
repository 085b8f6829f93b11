//! The servers' `restore` command.
//!
//! The file [`DataLock::RESTORING`] marks the data directory from before the first change until every group has its new
//! identity. No server starts on a marked directory. The file lists the groups, which another restore may delete to begin again.

use std::error::Error;
use std::fs::Permissions;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mq_protocol::backup::{self, MANIFEST, MANIFEST_BYTES_MAX};
use mq_protocol::cluster::{BackupGroup, BackupManifest};
use mq_runtime::random::Random;
use mq_store::fs::{OpenMode, create_dir_durably, write_file};
use mq_store::{Backend, DataLock, EncodedItem, FileSystem, OsFileSystem, State, StoreError};

use super::install::Installed;
use super::records;
use crate::apply::MakeApply;
use crate::config::GroupConfig;
use crate::recovery::command::check_owner;
use crate::recovery::{Origin, Recovery, marker};

/// What a data directory may contain and still count as empty.
const HARMLESS: [&str; 5] = ["LOCK", DataLock::RESTORING, "headroom", "tls", "lost+found"];

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// Returns the commands that adapt a state at the given feature level to its new cluster.
pub type Detach<'a> = &'a dyn Fn(&dyn State, u32) -> Result<Vec<EncodedItem>>;

/// A request to restore groups into the data directory of a stopped node, which is empty or holds only other broker groups.
pub struct Restore<'a> {
    /// The backup's directory.
    pub from: &'a Path,
    /// The node's data directory.
    pub data: &'a Path,
    /// The groups to restore.
    pub groups: Vec<GroupConfig>,
    /// Whether the node is a name server.
    pub name_server: bool,
    /// The column families of a group's state.
    pub families: &'static [&'static str],
    /// Opens a group's state.
    pub make_apply: MakeApply,
    /// Separates a restored state from its source.
    pub detach: Detach<'a>,
}

impl std::fmt::Debug for Restore<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restore").field("from", &self.from).field("data", &self.data).finish_non_exhaustive()
    }
}

impl Restore<'_> {
    /// Restores all groups or none, and makes this node the only member of each.
    ///
    /// # Errors
    /// Fails if the data directory is in use or not empty, or if the backup is incomplete, corrupt, too new or lacks a group.
    pub fn run(self) -> Result {
        if self.data.exists() {
            check_owner(self.data)?;
        }
        self.run_on(Arc::new(OsFileSystem), Backend::Rocks)
    }

    /// Like [`Self::run`], for a data directory on `fs`. `backend` must be that of `make_apply`.
    #[doc(hidden)]
    pub fn run_on(self, fs: Arc<dyn FileSystem>, backend: Backend) -> Result {
        let manifest = read_manifest(self.from)?;
        let sources: Vec<_> =
            self.groups.iter().map(|config| self.source(&manifest, config)).collect::<Result<_>>()?;
        create_dir_durably(&*fs, self.data)?;
        let _lock = DataLock::acquire_for_restore(&*fs, self.data).map_err(|error| match error {
            StoreError::Locked { .. } => format!("{error}; stop the node first"),
            error => error.to_string(),
        })?;
        self.begin(&*fs)?;
        let restored = self.groups.iter().zip(&sources).try_for_each(|(config, (file, group))| {
            self.restore((&fs, backend), (file, group), config)
                .map_err(|error| format!("{}: {error}", config.group))
        });
        let cleaned = if restored.is_ok() { Ok(()) } else { self.remove_groups(&*fs) };
        let unmarked = cleaned.and_then(|()| fs.remove_file(&self.data.join(DataLock::RESTORING)));
        let unmarked = unmarked.and_then(|()| fs.sync_dir(self.data));
        restored.map_err(|error| format!("{error}; nothing was restored"))?;
        unmarked?;
        let is_elsewhere = |group: &&BackupGroup| {
            !self.name_server && !group.name_servers && self.groups.iter().all(|own| own.group != group.name)
        };
        for group in manifest.groups.iter().filter(is_elsewhere) {
            println!("{}: in the backup, but not restored on this node", group.name);
        }
        println!(
            "Restored. Start this node. Then start the others with `join` and without their data of these groups, and run `mqadmin joinNode`."
        );
        Ok(())
    }

    /// Finds a group in the backup and makes the checks that are cheap.
    fn source<'m>(
        &self,
        manifest: &'m BackupManifest,
        config: &GroupConfig,
    ) -> Result<(PathBuf, &'m BackupGroup)> {
        let candidates = || manifest.groups.iter().filter(|group| group.name_servers == self.name_server);
        let Some(group) = candidates().find(|group| group.name == config.group) else {
            let names = Vec::from_iter(candidates().map(|group| group.name.as_str())).join(", ");
            return Err(match self.name_server {
                true => "the backup does not contain the name servers".into(),
                false => format!(
                    "the backup has no broker group {}, only [{names}]; choose with --group",
                    config.group
                ),
            }
            .into());
        };
        let (level, supported) = (group.feature_level, config.limits.max_feature_level);
        if level > supported {
            let name = &group.name;
            return Err(format!(
                "{name} has feature level {level}, and this release supports up to {supported}"
            )
            .into());
        }
        let file = self.from.join(backup::file_name(&group.name, group.name_servers)?);
        backup::check_size(group, records::open(&file)?.1)?;
        Ok((file, group))
    }

    /// Marks the data directory, and deletes what an unfinished restore of the same groups has left.
    fn begin(&self, fs: &dyn FileSystem) -> Result {
        let path = self.data.join(DataLock::RESTORING);
        let listed = marker::read(fs, &path)?.unwrap_or_default();
        // A torn last line could spell the name of another group.
        let is_leftover =
            |name: &str| listed.split_inclusive('\n').any(|line| line.strip_suffix('\n') == Some(name));
        let is_selected = |name: &str| self.groups.iter().any(|config| config.group == name);
        let (leftovers, others): (Vec<_>, Vec<_>) =
            fs.read_dir(self.data)?.into_iter().partition(|name| is_leftover(name));
        if let Some(name) = leftovers.iter().find(|name| !is_selected(name)) {
            return Err(format!("the restore of {name} is unfinished; restore that group too").into());
        }
        let is_group = |name: &String| fs.exists(&self.data.join(name).join("raft")).unwrap_or(false);
        let has_other_groups = !self.name_server && others.iter().any(is_group);
        let is_tolerated = |name: &str| !is_selected(name) && (has_other_groups || HARMLESS.contains(&name));
        if let Some(name) = others.iter().find(|name| !is_tolerated(name)) {
            let hint = if has_other_groups { "; name only the lost groups with --group" } else { "" };
            return Err(format!("{} is not empty: it contains {name:?}{hint}", self.data.display()).into());
        }
        self.remove_groups(fs)?;
        let names = String::from_iter(self.groups.iter().flat_map(|config| [config.group.as_str(), "\n"]));
        write_file(fs, &path, OpenMode::Create, names.as_bytes())?;
        Ok(fs.sync_dir(self.data)?)
    }

    fn remove_groups(&self, fs: &dyn FileSystem) -> std::result::Result<(), StoreError> {
        for config in &self.groups {
            if fs.exists(&config.dir)? {
                fs.remove_dir_all(&config.dir)?;
            }
        }
        fs.sync_dir(self.data)
    }

    fn restore(
        &self,
        (fs, backend): (&Arc<dyn FileSystem>, Backend),
        source: (&Path, &BackupGroup),
        config: &GroupConfig,
    ) -> Result {
        let group = source.1;
        create_dir_durably(&**fs, &config.dir)?;
        if self.name_server {
            std::fs::set_permissions(&config.dir, Permissions::from_mode(0o700))?;
        }
        let installed = Installed::install(fs, source, config, (self.families, backend))?;
        let commands = (self.detach)(&*installed.state(), group.feature_level)?;
        installed.close(&commands)?;
        let uuid =
            Recovery::open(config, fs, &self.make_apply)?.take_over(Origin::Backup, &Random::from_os())?;
        println!(
            "{}: equal to cluster {} at index {} ({} bytes, {} state digests); new UUID {uuid}",
            group.name,
            group.cluster.escape_debug(),
            group.index,
            group.bytes,
            group.state.len()
        );
        Ok(())
    }
}

fn read_manifest(dir: &Path) -> Result<BackupManifest> {
    let (path, mut bytes) = (dir.join(MANIFEST), Vec::new());
    let (file, _) = records::open(&path).map_err(|error| match error.is_not_found() {
        true => format!("{} is not a complete backup: it has no {MANIFEST}", dir.display()),
        false => error.to_string(),
    })?;
    file.take(MANIFEST_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(|error| StoreError::io("read", &path, error))?;
    Ok(backup::decode(&bytes)?)
}
