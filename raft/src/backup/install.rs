//! Installs a group's file into an empty directory, as a member installs a snapshot, and verifies the result.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use mq_protocol::backup;
use mq_protocol::cluster::{BackupGroup, SnapshotPart};
use mq_runtime::random::Random;
use mq_store::snapshot::{Manifest, PartWriter, Staging, state_digests};
use mq_store::{
    Backend, CommitLog, CommitLogConfig, EncodedItem, EntryId, FileSystem, GroupFiles, GroupMeta, State,
    StateStore, StoreError,
};
use prost::Message;

use super::records::Reader;
use crate::config::GroupConfig;
use crate::log::{open_log, vote};
use crate::recovery::{append_commands, durably};
use crate::snapshot::manifest::Incoming;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A group's directory that holds its snapshot, still under the identity of the source.
pub(super) struct Installed {
    log: CommitLog,
    store: StateStore,
    last: EntryId,
}

impl Installed {
    /// Copies the group's file into `config.dir`. Nothing is installed or opened before the file's digest has matched.
    pub(super) fn install(
        fs: &Arc<dyn FileSystem>,
        (file, group): (&Path, &BackupGroup),
        config: &GroupConfig,
        (families, backend): (&'static [&'static str], Backend),
    ) -> Result<Self, Box<dyn Error>> {
        let (files, empty) = create(fs, &config.dir, group)?;
        let mut stager = Stager { reader: Reader::open(file.to_owned())?, group, reported: Instant::now() };
        let staged = match stager.stage(&files, &empty) {
            Err(error @ StoreError::Io { .. }) => return Err(error.into()),
            staged => staged,
        };
        stager.reader.finish()?.check(group)?;
        let staging = staged.map_err(|error| backup::corrupt_file(group, describe(&error)))?;
        staging.install(&empty, files.vote())?;
        drop(empty);
        let log = open_log(&files, config)?;
        let store = StateStore::open(Arc::clone(fs), &config.dir.join("state"), families, backend)?;
        let installed = Self { log, store, last: staging.manifest().snapshot };
        installed.verify(staging.manifest(), group, families)?;
        Ok(installed)
    }

    /// Reads the log and the state back, and compares them with the source's.
    fn verify(
        &self,
        manifest: &Manifest,
        group: &BackupGroup,
        families: &[&str],
    ) -> Result<(), Box<dyn Error>> {
        let segments = self.log.segment_summaries(self.last.index)?;
        if !segments.iter().map(|summary| &summary.outline).eq(&manifest.segments) {
            return Err("the restored log differs from the source's".into());
        }
        let found = state_digests(&*self.state(), families)?;
        for part in &group.state {
            let expected = (&part.name, part.count, &part.digest[..]);
            if !found.iter().any(|own| (&own.name, own.count, &own.digest[..]) == expected) {
                return Err(format!("the restored {:?} differs from the source's", part.name).into());
            }
        }
        Ok(())
    }

    pub(super) fn state(&self) -> Arc<dyn State> {
        self.store.state()
    }

    /// Appends commands, which the restored group applies before it serves, and closes the directory.
    pub(super) fn close(self, commands: &[EncodedItem]) -> Result<(), StoreError> {
        let mut last = self.last;
        for command in commands.chunks(1) {
            last = append_commands(&self.log, last, command)?;
        }
        self.log.stop();
        Ok(())
    }
}

/// Creates the directory of an empty member of the source group. Returns its files and its stopped log.
fn create(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    group: &BackupGroup,
) -> Result<(Arc<GroupFiles>, CommitLog), StoreError> {
    let files = Arc::new(GroupFiles::open(Arc::clone(fs), dir)?);
    let mut meta = GroupMeta {
        cluster: group.cluster.clone(),
        group: group.name.clone(),
        group_uuid: group.group_uuid.clone(),
        segment_size: group.segment_size,
        frame_limit: group.frame_limit,
        store_id: Random::from_os().uuid(),
        joined: true,
        ..GroupMeta::default()
    };
    let config = CommitLogConfig::for_group(&meta);
    meta.chain_start = config.chain_start;
    files.save_meta(&meta)?;
    let (log, _) = CommitLog::open(Arc::clone(&files), config, None)?;
    durably(|done| {
        log.save_vote(vote::no_vote(0), done);
        Ok(())
    })?;
    log.stop();
    Ok((files, log))
}

/// Describes a problem without the advice that is meant for members.
fn describe(error: &StoreError) -> String {
    match error {
        StoreError::Corrupt { expected, found, .. } => format!("expected {expected}, found {found:.200?}"),
        error => error.to_string(),
    }
}

struct Stager<'a> {
    reader: Reader,
    group: &'a BackupGroup,
    reported: Instant,
}

impl Stager<'_> {
    fn stage(&mut self, files: &Arc<GroupFiles>, empty: &CommitLog) -> Result<Staging, StoreError> {
        let staging = Staging::prepare(files, self.manifest()?, empty, &AtomicBool::new(false))?;
        for (at, segment) in staging.manifest().segments.iter().enumerate() {
            staging.finish_segment(at, &self.fill(staging.segment(at)?, segment.end.0)?)?;
        }
        for (at, file) in staging.manifest().files.iter().enumerate() {
            staging.finish_file(at, &self.fill(staging.file(at)?, file.len)?)?;
        }
        Ok(staging)
    }

    fn manifest(&mut self) -> Result<Manifest, StoreError> {
        let invalid =
            |reader: &Reader, error: &dyn Error| reader.corrupt("a valid list of files", error.to_string());
        let (reader, mut incoming) = (&mut self.reader, Incoming::default());
        loop {
            let part =
                SnapshotPart::decode(reader.record(u64::MAX)?).map_err(|error| invalid(reader, &error))?;
            if incoming.push(part).map_err(|error| invalid(reader, &error))? {
                let finished = incoming.finish(self.group.segment_size, self.group.frame_limit);
                return Ok(finished.map_err(|error| invalid(reader, &error))?.1);
            }
        }
    }

    fn fill<W: PartWriter>(&mut self, mut writer: W, end: u64) -> Result<W, StoreError> {
        while writer.at() < end {
            writer.write(&self.reader.record(end - writer.at())?)?;
            if self.reported.elapsed() >= REPORT_INTERVAL {
                self.reported = Instant::now();
                eprintln!(
                    "{}: {} of {} MiB",
                    self.group.name,
                    self.reader.offset >> 20,
                    self.reader.len >> 20
                );
            }
        }
        Ok(writer)
    }
}
