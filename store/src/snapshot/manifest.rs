//! The manifest that lists a snapshot's segments and files.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use crate::checkpoint::{CheckpointPin, PinnedFile, checkpoint_dir_name, is_record};
use crate::commit_log::{CommitLog, SegmentOutline};
use crate::error::Result;
use crate::fs::{FileSystem, OpenMode};
use crate::kept::DIR as KEPT;
use crate::{EntryId, LogOffset, StoreError};

/// Maximum number of files in a manifest.
pub const FILES_MAX: usize = 1 << 20;
/// Maximum number of segments in a manifest.
pub const SEGMENTS_MAX: usize = 1 << 16;
const READ_BYTES: usize = 1 << 20;

/// A file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShippedFile {
    /// Path relative to the group directory.
    pub path: PathBuf,
    /// Valid bytes.
    pub len: u64,
    /// crc32c of the valid bytes.
    pub crc: u32,
}

/// A snapshot at S: log from its physical start to S, state after S, queues up to S.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// S, the snapshot's last entry.
    pub snapshot: EntryId,
    /// Offset after the frame of S.
    pub log_end: LogOffset,
    /// head_crc of the frame of S.
    pub chain: u32,
    /// Segments of the log, oldest first; the last one up to S.
    pub segments: Vec<SegmentOutline>,
    /// State, queue and kept files, excluding member-specific ones.
    pub files: Vec<ShippedFile>,
}

impl Manifest {
    /// Creates the manifest of a pinned checkpoint. The caller fills in `files` from [`shipped_files`].
    /// Fails if a full disk has made this member delete segments that the checkpoint needs.
    pub fn for_checkpoint(log: &CommitLog, pin: &CheckpointPin) -> Result<Self> {
        let segments = log.outline(pin.applied.index)?;
        if pin.floor.zip(segments.first()).is_some_and(|(floor, first)| first.base > floor) {
            let text = "its segments were deleted to free a full disk; retry after the next checkpoint, or enlarge this member's disk \
                        if a kept file does not fit";
            let error = std::io::Error::new(std::io::ErrorKind::NotFound, text);
            return Err(StoreError::io("transfer", Path::new(&checkpoint_dir_name(pin.applied)), error));
        }
        let (log_end, chain) = (pin.record.log_end, pin.record.chain);
        Ok(Self { snapshot: pin.applied, log_end, chain, segments, files: Vec::new() })
    }

    /// Returns where the log begins.
    #[must_use]
    pub fn physical_start(&self) -> LogOffset {
        self.segments.first().map_or(self.log_end, |first| first.base)
    }

    /// Returns the total size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let log: u64 = self.segments.iter().map(|segment| segment.end.0 - segment.base.0).sum();
        log + self.files.iter().map(|file| file.len).sum::<u64>()
    }

    /// Validates a received manifest against the group's segment size. Nothing in it may be trusted before.
    pub fn check(&self, segment_size: u64) -> Result<()> {
        let invalid = |expected: String, found: String| {
            Err(StoreError::corrupt(Path::new("manifest of another member"), 0, expected, found))
        };
        if self.segments.len() > SEGMENTS_MAX || self.files.len() > FILES_MAX {
            let found = format!("{} segments, {} files", self.segments.len(), self.files.len());
            return invalid(format!("at most {SEGMENTS_MAX} segments and {FILES_MAX} files"), found);
        }
        let Some(last) = self.segments.last() else {
            return invalid("segments of the log".to_owned(), "none".to_owned());
        };
        if (last.last, last.end, last.chain) != (self.snapshot, self.log_end, self.chain) {
            let found = format!("{} at {} with {:08x}", last.last, last.end, last.chain);
            let expected = format!("{} at {} with {:08x}", self.snapshot, self.log_end, self.chain);
            return invalid(expected, found);
        }
        for segment in &self.segments {
            let SegmentOutline { base, first, last, end, .. } = *segment;
            let segment_end = LogOffset(base.0.saturating_add(segment_size));
            if base.0 % segment_size != 0 || end <= base || end > segment_end || last.index < first.index {
                return invalid(format!("a segment of {segment_size} bytes"), format!("{segment:?}"));
            }
        }
        for pair in self.segments.windows(2) {
            let (before, next) = (&pair[0], &pair[1]);
            let follows = Some(next.base.0) == before.base.0.checked_add(segment_size)
                && next.prev_crc == before.chain
                && Some(next.first.index.0) == before.last.index.0.checked_add(1);
            if !follows {
                return invalid(format!("a segment after {before:?}"), format!("{next:?}"));
            }
        }
        self.check_files()
    }

    fn check_files(&self) -> Result<()> {
        let state = Path::new("state").join(checkpoint_dir_name(self.snapshot));
        let mut seen = BTreeSet::new();
        for file in &self.files {
            let plain = file.path.components().all(|part| matches!(part, Component::Normal(_)));
            let known = [&state, Path::new("consumequeue"), Path::new(KEPT)]
                .iter()
                .any(|dir| file.path.starts_with(dir));
            if !plain || !known || is_record(&file.path) || !seen.insert(&file.path) {
                let expected = format!("files below {}, consumequeue and {KEPT}, each once", state.display());
                let path = Path::new("manifest of another member");
                return Err(StoreError::corrupt(path, 0, expected, file.path.display().to_string()));
            }
        }
        Ok(())
    }
}

/// Reads and checksums each file of a pinned checkpoint under `dir`. A mismatch is
/// [`StoreError::StateDamaged`].
pub fn shipped_files<'a>(
    fs: &'a dyn FileSystem,
    dir: &'a Path,
    pin: &'a CheckpointPin,
) -> impl Iterator<Item = Result<ShippedFile>> + 'a {
    pin.shipped().iter().map(move |PinnedFile { path, len, crc }| {
        let file = dir.join(path);
        let corrupted = |listed: u32, found: String| StoreError::StateDamaged {
            checkpoint: dir.join("state").join(checkpoint_dir_name(pin.applied)),
            file: file.clone(),
            expected: format!("crc32c {listed:08x}"),
            found,
        };
        let crc = match (checksum(fs, &file, *len), *crc) {
            (Ok(found), Some(listed)) if found != listed => {
                return Err(corrupted(listed, format!("{found:08x}")));
            }
            (Err(error), Some(listed))
                if error.is_unreadable() || matches!(error, StoreError::Corrupt { .. }) =>
            {
                return Err(corrupted(listed, error.to_string()));
            }
            (found, _) => found?,
        };
        Ok(ShippedFile { path: path.clone(), len: *len, crc })
    })
}

/// Returns the crc32c of a file's first `len` bytes.
pub(super) fn checksum(fs: &dyn FileSystem, path: &Path, len: u64) -> Result<u32> {
    let file = fs.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; READ_BYTES.min(usize::try_from(len).unwrap_or(READ_BYTES))];
    let (mut at, mut crc) = (0, 0);
    while at < len {
        let want = bytes.len().min(usize::try_from(len - at).unwrap_or(usize::MAX));
        let read = file.read_at(&mut bytes[..want], at)?;
        if read < want {
            let found = format!("{} bytes", at + read as u64);
            return Err(StoreError::corrupt(path, at, format!("{len} bytes"), found));
        }
        crc = crc32c::crc32c_append(crc, &bytes[..read]);
        at += read as u64;
    }
    Ok(crc)
}
