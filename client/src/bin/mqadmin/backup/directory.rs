//! Creates and checks a backup's directory.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use mq_protocol::backup::{self, FileDigest, MANIFEST, MANIFEST_BYTES_MAX};
use mq_protocol::cluster::BackupManifest;

use crate::error::{CliError, CliResult};
use crate::files::{at, sync_dir};
use crate::progress::Progress;

/// A backup that is being written. Its files are deleted if it is dropped unfinished.
pub(super) struct Draft {
    dir: PathBuf,
    files: Vec<PathBuf>,
}

impl Draft {
    pub(super) fn create(dir: &Path) -> CliResult<Self> {
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(dir).map_err(at(dir))?;
        for entry in fs::read_dir(dir).map_err(at(dir))? {
            let name = entry.map_err(at(dir))?.file_name();
            if name != "lost+found" {
                return Err(CliError::usage(format!("{} is not empty: it contains {name:?}", dir.display())));
            }
        }
        Ok(Self { dir: dir.to_owned(), files: Vec::new() })
    }

    /// Creates an empty file that only the owner can read, and returns its path.
    pub(super) fn add(&mut self, name: &str) -> CliResult<PathBuf> {
        let (path, mut options) = (self.dir.join(name), OpenOptions::new());
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        options.write(true).create_new(true).open(&path).map_err(at(&path))?;
        self.files.push(path.clone());
        Ok(path)
    }

    /// Completes the backup, whose other files are synced. A torn manifest fails its own digest.
    pub(super) fn finish(mut self, manifest: &BackupManifest) -> CliResult {
        sync_dir(&self.dir)?;
        let path = self.add(MANIFEST)?;
        let mut file = OpenOptions::new().write(true).open(&path).map_err(at(&path))?;
        file.write_all(&backup::encode(manifest)).and_then(|()| file.sync_all()).map_err(at(&path))?;
        sync_dir(&self.dir)?;
        // The directories above may be new too. One that cannot be read is not.
        for above in fs::canonicalize(&self.dir).map_err(at(&self.dir))?.ancestors().skip(1) {
            sync_dir(above).ok();
        }
        self.files.clear();
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // The manifest first.
        self.files.iter().rev().for_each(|path| drop(fs::remove_file(path)));
    }
}

/// Opens a regular file. Opening a pipe would block.
fn open(path: &Path) -> io::Result<(File, u64)> {
    match fs::metadata(path)? {
        found if found.is_file() => Ok((File::open(path)?, found.len())),
        _ => Err(io::Error::other("not a regular file")),
    }
}

/// Checks the manifest and every file that it lists.
pub(super) fn verify(dir: &Path) -> CliResult<BackupManifest> {
    let (path, mut bytes) = (dir.join(MANIFEST), Vec::new());
    match open(&path).and_then(|(file, _)| file.take(MANIFEST_BYTES_MAX).read_to_end(&mut bytes)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(at(dir)(format!("not a complete backup: it has no {MANIFEST}")));
        }
        read => read.map_err(at(&path))?,
    };
    let manifest = backup::decode(&bytes).map_err(at(dir))?;
    let total = manifest.groups.iter().fold(0, |total: u64, group| total.saturating_add(group.bytes));
    let (progress, mut buffer) = (Progress::with_total("verifying bytes", total), vec![0; 1 << 20]);
    for group in &manifest.groups {
        let path = dir.join(backup::file_name(&group.name, group.name_servers).map_err(at(dir))?);
        let ((mut file, len), mut digest) = (open(&path).map_err(at(&path))?, FileDigest::default());
        backup::check_size(group, len).map_err(at(dir))?;
        while let read @ 1.. = file.read(&mut buffer).map_err(at(&path))? {
            digest.update(&buffer[..read]);
            progress.add(read as u64);
        }
        digest.check(group).map_err(at(dir))?;
    }
    Ok(manifest)
}
