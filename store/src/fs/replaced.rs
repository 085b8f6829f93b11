//! Replaces files in a data directory with bad ones, to test how servers start from it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};

/// The replacement for a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bad {
    /// The file is deleted.
    Missing,
    /// No bytes.
    Empty,
    /// Random bytes of the same length.
    Random,
    /// A directory of its name.
    Folder,
    /// The file of that name of another node.
    Foreign,
    /// The file of that name of an older copy of this node.
    Older,
}

impl Bad {
    /// All of them.
    pub const ALL: [Self; 6] =
        [Self::Missing, Self::Empty, Self::Random, Self::Folder, Self::Foreign, Self::Older];
}

/// A populated data directory and the sources of replacement files.
#[derive(Clone, Debug)]
pub struct UsedDir {
    /// A copy of the directory of a node that was stopped.
    pub used: PathBuf,
    /// A copy of it as it was before its newest checkpoint.
    pub older: PathBuf,
    /// The directory of another node.
    pub foreign: PathBuf,
}

impl UsedDir {
    /// Lists all files under `used`, as sorted relative paths.
    pub fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        collect_files(&self.used, Path::new(""), &mut found)?;
        found.sort_unstable();
        Ok(found)
    }

    /// Copies `used` to `data` and replaces `file`. Returns false if the replacement is unavailable or
    /// identical.
    #[expect(clippy::disallowed_methods, reason = "corrupts files outside the file layer")]
    pub fn copy_with(&self, data: &Path, file: &Path, bad: Bad) -> io::Result<bool> {
        if data.exists() {
            fs::remove_dir_all(data)?;
        }
        copy_dir(&self.used, data)?;
        let path = data.join(file);
        let before = fs::read(&path)?;
        fs::remove_file(&path)?;
        let bytes = match bad {
            Bad::Missing => return Ok(true),
            Bad::Folder => return fs::create_dir(&path).map(|()| true),
            Bad::Empty => Some(Vec::new()),
            Bad::Random => Some(noise(before.len().max(64))),
            Bad::Foreign => fs::read(self.foreign.join(file)).ok(),
            Bad::Older => fs::read(self.older.join(file)).ok(),
        };
        let Some(bytes) = bytes.filter(|bytes| *bytes != before) else { return Ok(false) };
        fs::write(&path, bytes).map(|()| true)
    }
}

/// Returns whether an error message names the file, by full or group-relative path, or a parent within the
/// group.
#[must_use]
pub fn names(message: &str, file: &Path) -> bool {
    let within = file.ancestors().take_while(|path| path.components().count() >= 2);
    let in_group: PathBuf = file.components().skip(1).collect();
    within.chain([file, &in_group]).any(|path| message.contains(&path.display().to_string()))
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

fn collect_files(root: &Path, at: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(at))? {
        let entry = entry?;
        let path = at.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            collect_files(root, &path, found)?;
        } else {
            found.push(path);
        }
    }
    Ok(())
}

/// Returns deterministic random bytes.
fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    ChaCha8Rng::seed_from_u64(0).fill_bytes(&mut bytes);
    bytes
}

#[doc(hidden)]
#[deprecated(note = "use `UsedDir`")]
pub type UsedFolder = UsedDir;
#[doc(hidden)]
#[deprecated(note = "use `copy_dir`")]
pub fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    copy_dir(from, to)
}
