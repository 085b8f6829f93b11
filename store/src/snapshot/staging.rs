//! The staging directory for an incoming snapshot.
//!
//! ```text
//! <group>/staging/commitlog/<segment>          frames, each checked against the chain before it is written
//! <group>/staging/consumequeue/…               as the manifest lists them
//! <group>/staging/kept/…
//! <group>/staging/state/cp-<S>/{files,state/…}
//! ```
//!
//! The staged files are the only record of progress. After a disconnect, crash or change of sender, each is
//! verified again and resumed after its valid prefix. Files not in the new manifest are deleted.
//!
//! Local segments, queue files and kept files that match the manifest are not fetched, but hard-linked once the group is
//! closed ([`Staging::install`]).

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::install::{Install, STAGED, install};
use super::manifest::{Manifest, ShippedFile, checksum};
use crate::checkpoint::{CheckpointRecord, record_file};
use crate::commit_log::{CommitLog, SegmentOutline, SegmentWriter};
use crate::error::Result;
use crate::fs::{File, FileSystem, OpenMode, create_dir_durably, write_file};
use crate::group_files::{GroupFiles, VoteRecord};
use crate::kept::DIR as KEPT;
use crate::{LogOffset, StoreError};

const STAGING_DIR: &str = "staging";
const COMMITLOG: &str = "commitlog";
const QUEUES: &str = "consumequeue";
const RUN_BYTES: usize = 1 << 20;

/// A part to fetch, by its index in the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The rest of a segment.
    Segment(usize),
    /// The rest of a file.
    File(usize),
}

/// A snapshot being received.
#[derive(Debug)]
pub struct Staging {
    files: Arc<GroupFiles>,
    manifest: Manifest,
    local_segments: BTreeSet<LogOffset>,
    local_files: BTreeSet<PathBuf>,
    missing: Vec<Part>,
}

fn segment_name(base: LogOffset) -> String {
    format!("{:020}", base.0)
}

/// Deletes the leftovers of an unfinished transfer.
pub fn remove_staging(files: &GroupFiles) -> Result<()> {
    let (fs, dir) = (files.fs(), files.dir().join(STAGING_DIR));
    if fs.exists(&dir)? {
        fs.remove_dir_all(&dir)?;
        fs.sync_dir(files.dir())?;
    }
    Ok(())
}

impl Staging {
    /// Determines the parts to fetch by comparing staged and local files with a validated manifest. Blocks
    /// while reading them. Fails with [`StoreError::Stopped`] once `cancelled` is set.
    pub fn prepare(
        files: &Arc<GroupFiles>,
        manifest: Manifest,
        local: &CommitLog,
        cancelled: &AtomicBool,
    ) -> Result<Self> {
        let (local_segments, local_files) = Default::default();
        let mut staging =
            Self { files: Arc::clone(files), manifest, local_segments, local_files, missing: Vec::new() };
        staging.prune()?;
        for at in 0..staging.manifest.segments.len() {
            if cancelled.load(Ordering::Relaxed) {
                return Err(StoreError::Stopped);
            }
            let outline = staging.manifest.segments[at];
            if has_local_segment(local, &outline) {
                staging.local_segments.insert(outline.base);
            } else if !staging.has_segment(&outline)? {
                staging.missing.push(Part::Segment(at));
            }
        }
        for at in 0..staging.manifest.files.len() {
            if cancelled.load(Ordering::Relaxed) {
                return Err(StoreError::Stopped);
            }
            let file = staging.manifest.files[at].clone();
            let local = staging.files.dir().join(&file.path);
            if [QUEUES, KEPT].iter().any(|dir| file.path.starts_with(dir))
                && staging.begins_with(&local, &file)
            {
                staging.local_files.insert(file.path);
            } else if !staging.has_file(&file)? {
                staging.missing.push(Part::File(at));
            }
        }
        Ok(staging)
    }

    /// Returns the manifest.
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the parts to fetch, in order.
    #[must_use]
    pub fn missing(&self) -> &[Part] {
        &self.missing
    }

    /// Opens a segment for writing, resuming after its staged frames.
    pub fn segment(&self, at: usize) -> Result<SegmentWriter> {
        let outline = self.manifest.segments[at];
        let path = self.segment_path(&outline);
        self.create_parent(&path)?;
        let writer = SegmentWriter::open(&**self.fs(), &path, outline.base, outline.prev_crc)?;
        if writer.end() <= outline.end {
            return Ok(writer);
        }
        // Left by a transfer of a longer segment; start over.
        self.fs().remove_file(&path)?;
        SegmentWriter::open(&**self.fs(), &path, outline.base, outline.prev_crc)
    }

    /// Verifies a fetched segment's end and chain value and syncs it. Deletes it on a mismatch.
    pub fn finish_segment(&self, at: usize, writer: &SegmentWriter) -> Result<()> {
        let outline = self.manifest.segments[at];
        if (writer.end(), writer.chain()) == (outline.end, outline.chain) {
            return self.keep_if_synced(writer.path(), writer.sync());
        }
        self.fs().remove_file(writer.path())?;
        let expected = format!("frames up to {} with chain value {:08x}", outline.end, outline.chain);
        let found = format!("frames up to {} with {:08x}", writer.end(), writer.chain());
        Err(StoreError::corrupt(writer.path(), 0, expected, found))
    }

    /// Opens a file for writing, resuming after its staged bytes.
    pub fn file(&self, at: usize) -> Result<FileWriter> {
        let shipped = &self.manifest.files[at];
        let path = self.path(&shipped.path);
        self.create_parent(&path)?;
        let file = self.fs().open(&path, OpenMode::Create)?;
        let mut len = file.len()?;
        if len >= shipped.len {
            // The file is complete but has the wrong checksum.
            file.set_len(0)?;
            len = 0;
        }
        let crc = checksum(&**self.fs(), &path, len)?;
        Ok(FileWriter { file, path, at: len, crc })
    }

    /// Verifies a fetched file's checksum and syncs it. Deletes it on a mismatch.
    pub fn finish_file(&self, at: usize, writer: &FileWriter) -> Result<()> {
        let shipped = &self.manifest.files[at];
        if (writer.at, writer.crc) == (shipped.len, shipped.crc) {
            return self.keep_if_synced(&writer.path, writer.file.sync_all());
        }
        self.fs().remove_file(&writer.path)?;
        let expected = format!("{} bytes with crc32c {:08x}", shipped.len, shipped.crc);
        let found = format!("{} bytes with {:08x}", writer.at, writer.crc);
        Err(StoreError::corrupt(&writer.path, 0, expected, found))
    }

    /// Installs the complete snapshot into the closed group. `local` is its stopped log, whose entries after
    /// the snapshot are kept if its entry at the snapshot matches. `vote` is this member's vote.
    ///
    /// # Errors
    /// [`StoreError::Divergence`] if a locally checkpointed entry differs from the snapshot's. On that, an
    /// I/O error or a missing local file, nothing changes unless the intent was written; the next start then
    /// completes it.
    pub fn install(&self, local: &CommitLog, vote: Option<VoteRecord>) -> Result<()> {
        let fs = Arc::clone(self.fs());
        let staged = |name: &str| self.files.dir().join(STAGING_DIR).join(name);
        for directory in [COMMITLOG, "state"] {
            create_dir_durably(&*fs, &staged(directory))?;
        }
        if fs.exists(&self.files.dir().join(QUEUES))? || fs.exists(&staged(QUEUES))? {
            create_dir_durably(&*fs, &staged(QUEUES))?;
        }
        for base in &self.local_segments {
            self.link(&Path::new(COMMITLOG).join(segment_name(*base)))?;
        }
        for path in &self.local_files {
            self.link(path)?;
        }
        self.keep_tail(local)?;
        let record = CheckpointRecord { vote, log_end: self.manifest.log_end, chain: self.manifest.chain };
        let (path, bytes) = record_file(self.manifest.snapshot, &record);
        write_file(&*fs, &self.path(&path), OpenMode::Create, &bytes)?;
        for directory in [COMMITLOG, "state", QUEUES, KEPT] {
            if fs.exists(&staged(directory))? {
                sync_dirs(&*fs, &staged(directory))?;
            }
        }
        for directory in [COMMITLOG, "state", QUEUES, KEPT] {
            if fs.exists(&staged(directory))? {
                fs.rename(&staged(directory), &self.files.dir().join(format!("{directory}{STAGED}")))?;
            }
        }
        fs.sync_dir(&self.files.dir().join(STAGING_DIR))?;
        fs.sync_dir(self.files.dir())?;
        let physical_start = self.manifest.physical_start();
        let chain_start = self.manifest.segments.first().map_or(self.manifest.chain, |first| first.prev_crc);
        install(&self.files, Install { snapshot: self.manifest.snapshot, physical_start, chain_start })?;
        remove_staging(&self.files)
    }

    /// Deletes a staged file whose sync has failed. The next transfer would verify it in the page cache, and its sync
    /// would succeed without writing anything.
    fn keep_if_synced(&self, path: &Path, synced: Result<()>) -> Result<()> {
        synced.inspect_err(|_| drop(self.fs().remove_file(path)))
    }

    fn create_parent(&self, path: &Path) -> Result<()> {
        path.parent().map_or(Ok(()), |dir| create_dir_durably(&**self.fs(), dir))
    }

    fn fs(&self) -> &Arc<dyn FileSystem> {
        self.files.fs()
    }

    fn path(&self, relative: &Path) -> PathBuf {
        self.files.dir().join(STAGING_DIR).join(relative)
    }

    fn segment_path(&self, outline: &SegmentOutline) -> PathBuf {
        self.path(&Path::new(COMMITLOG).join(segment_name(outline.base)))
    }

    /// Returns whether the segment is already staged, and syncs it if so.
    fn has_segment(&self, outline: &SegmentOutline) -> Result<bool> {
        let path = self.segment_path(outline);
        if !self.fs().exists(&path)? {
            return Ok(false);
        }
        let writer = SegmentWriter::open(&**self.fs(), &path, outline.base, outline.prev_crc)?;
        let complete = (writer.end(), writer.chain()) == (outline.end, outline.chain);
        if complete {
            self.keep_if_synced(&path, writer.sync())?;
        }
        Ok(complete)
    }

    /// Returns whether the file is already staged, and syncs it if so.
    fn has_file(&self, shipped: &ShippedFile) -> Result<bool> {
        let path = self.path(&shipped.path);
        if !self.fs().exists(&path)? || self.fs().len(&path)? != shipped.len {
            return Ok(false);
        }
        let complete = checksum(&**self.fs(), &path, shipped.len)? == shipped.crc;
        if complete {
            self.keep_if_synced(&path, self.fs().open(&path, OpenMode::ReadWrite)?.sync_all())?;
        }
        Ok(complete)
    }

    /// Returns whether the local file starts with the shipped bytes. It is append-only, so that stays true.
    fn begins_with(&self, local: &Path, shipped: &ShippedFile) -> bool {
        // On any error (missing, deleted by a checkpoint, a directory, unreadable) the file is fetched.
        self.fs().len(local).is_ok_and(|len| len >= shipped.len)
            && checksum(&**self.fs(), local, shipped.len).is_ok_and(|crc| crc == shipped.crc)
    }

    /// Hard-links a local file into the staging directory.
    fn link(&self, relative: &Path) -> Result<()> {
        let (local, staged) = (self.files.dir().join(relative), self.path(relative));
        self.create_parent(&staged)?;
        if self.fs().exists(&staged)? {
            self.fs().remove_file(&staged)?;
        }
        self.fs().hard_link(&local, &staged)
    }

    /// Stages the local entries after the snapshot if the local log matches at the snapshot's last entry.
    fn keep_tail(&self, local: &CommitLog) -> Result<()> {
        let Manifest { snapshot, log_end, chain, segments, .. } = &self.manifest;
        let Some(last) = segments.last() else { return Ok(()) };
        match local.chain_of(snapshot.index)? {
            Some((id, found)) if id == *snapshot && found == *chain => {}
            Some((_, found)) if local.covers(snapshot.index) => {
                return Err(StoreError::Divergence { index: snapshot.index, expected: *chain, found });
            }
            // The local entry conflicts and was never committed, or the log is shorter.
            _ => return Ok(()),
        }
        if local.end() <= *log_end {
            return Ok(());
        }
        let later: Vec<LogOffset> =
            local.segment_bases().into_iter().filter(|base| *base > last.base).collect();
        if !self.local_segments.contains(&last.base) {
            self.append_tail(local, segments.len() - 1, later.first().copied())?;
        }
        for base in later {
            self.link(&Path::new(COMMITLOG).join(segment_name(base)))?;
        }
        Ok(())
    }

    /// Appends the local frames that follow the snapshot within its last segment.
    fn append_tail(&self, local: &CommitLog, at: usize, next: Option<LogOffset>) -> Result<()> {
        let mut writer = self.segment(at)?;
        let end = next.unwrap_or(LogOffset(u64::MAX)).min(local.end());
        while writer.end() < end {
            let run = local.read_frames(writer.end(), RUN_BYTES)?;
            if run.start != writer.end() {
                break;
            }
            writer.write(&run.bytes)?;
        }
        self.keep_if_synced(writer.path(), writer.sync())
    }

    /// Deletes staged files that the manifest does not list.
    fn prune(&self) -> Result<()> {
        let root = self.files.dir().join(STAGING_DIR);
        create_dir_durably(&**self.fs(), &root)?;
        let wanted: BTreeSet<PathBuf> =
            (self.manifest.segments.iter().map(|outline| self.segment_path(outline)))
                .chain(self.manifest.files.iter().map(|file| self.path(&file.path)))
                .collect();
        prune_dir(&**self.fs(), &root, &wanted)
    }
}

/// Deletes unwanted paths under `dir`, relying on descendants sorting directly after their directory.
fn prune_dir(fs: &dyn FileSystem, dir: &Path, wanted: &BTreeSet<PathBuf>) -> Result<()> {
    for name in fs.read_dir(dir)? {
        let path = dir.join(name);
        if wanted.contains(&path) {
            continue;
        }
        let holds_wanted = wanted.range(path.clone()..).next().is_some_and(|next| next.starts_with(&path));
        match fs.read_dir(&path) {
            Ok(_) if holds_wanted => prune_dir(fs, &path, wanted)?,
            Ok(_) => fs.remove_dir_all(&path)?,
            Err(_) => fs.remove_file(&path)?,
        }
    }
    Ok(())
}

/// Returns whether the local log holds exactly these frames, all readable.
fn has_local_segment(local: &CommitLog, outline: &SegmentOutline) -> bool {
    match local.summary_of(outline.base, outline.last.index) {
        Ok(Some(found)) => found.outline == *outline,
        Ok(None) => false,
        Err(error) => {
            tracing::info!(base = %outline.base, %error, "cannot reuse local segment; fetching it");
            false
        }
    }
}

/// Makes all names below a directory durable.
fn sync_dirs(fs: &dyn FileSystem, dir: &Path) -> Result<()> {
    for name in fs.read_dir(dir)? {
        let path = dir.join(name);
        if fs.read_dir(&path).is_ok() {
            sync_dirs(fs, &path)?;
        }
    }
    fs.sync_dir(dir)
}

/// Writes a fetched file.
#[derive(Debug)]
pub struct FileWriter {
    file: Arc<dyn File>,
    path: PathBuf,
    at: u64,
    crc: u32,
}

/// Appends the chunks of one part. Durable after [`super::Staging::finish_file`] or
/// [`super::Staging::finish_segment`].
pub trait PartWriter: Send + 'static {
    /// Returns the next write position: a file offset, or a log offset for a segment.
    fn at(&self) -> u64;

    /// Appends bytes, verifying them if they are frames.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the frames do not continue the segment.
    fn write(&mut self, bytes: &Bytes) -> Result<()>;
}

impl PartWriter for FileWriter {
    fn at(&self) -> u64 {
        self.at
    }

    fn write(&mut self, bytes: &Bytes) -> Result<()> {
        self.file.write_at(&[IoSlice::new(bytes)], self.at)?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.at += bytes.len() as u64;
        Ok(())
    }
}

impl PartWriter for SegmentWriter {
    fn at(&self) -> u64 {
        self.end().0
    }

    fn write(&mut self, bytes: &Bytes) -> Result<()> {
        SegmentWriter::write(self, bytes)
    }
}
