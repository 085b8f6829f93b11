//! Writes local files. The client does not depend on the store's file layer.

use std::fmt::Display;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

use mq_runtime::random;

use crate::error::{CliError, CliResult};

/// Writes and syncs a file that must not exist. The umask applies to `mode`.
pub(crate) fn create(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    let mut file = options.write(true).create_new(true).open(path)?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .inspect_err(|_| drop(fs::remove_file(path)))
}

/// Creates or replaces a file atomically, so that a failure leaves the previous one. Does not sync the directory.
#[expect(clippy::disallowed_methods, reason = "the client does not depend on the store's file layer")]
pub(crate) fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let temporary = path.with_file_name(format!(".{:016x}.tmp", random::u64()));
    create(&temporary, text, mode)?;
    fs::rename(&temporary, path).inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// Creates or replaces a file with exactly this mode.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> CliResult {
    replace(path, text, mode).map_err(at(path))?;
    set_mode(path, mode)
}

pub(crate) fn copy(source: &Path, target: &Path, mode: u32) -> CliResult {
    write(target, &fs::read_to_string(source).map_err(at(source))?, mode)
}

#[expect(clippy::disallowed_methods, reason = "the client does not depend on the store's file layer")]
pub(crate) fn rename(source: &Path, target: &Path) -> CliResult {
    fs::rename(source, target).map_err(at(target))
}

/// Creates a directory that must not exist and that every user can read.
pub(crate) fn create_dir(path: &Path) -> CliResult {
    fs::create_dir(path).map_err(at(path))?;
    set_mode(path, 0o755)
}

/// Overrides the umask: copies keep these modes, and the servers read them as another user.
pub(crate) fn set_mode(path: &Path, mode: u32) -> CliResult {
    #[cfg(unix)]
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode)).map_err(at(path))?;
    Ok(())
}

/// Makes the names in a directory durable, on systems that can.
pub(crate) fn sync_dir(dir: &Path) -> CliResult {
    if cfg!(unix) { File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir)) } else { Ok(()) }
}

/// Returns a function that prefixes an error with `path`.
pub(crate) fn at<E: Display>(path: &Path) -> impl FnOnce(E) -> CliError {
    move |error| CliError::failed(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, occupied) = (dir.path().join("file"), dir.path().join("directory"));
        replace(&path, "the first text", 0o600).expect("creates");
        replace(&path, "second", 0o600).expect("replaces");
        create(&path, "third", 0o600).expect_err("the file exists");
        assert_eq!(fs::read_to_string(&path).expect("reads"), "second");
        fs::create_dir(&occupied).expect("creates");
        replace(&occupied, "text", 0o600).expect_err("a file cannot replace a directory");
        assert_eq!(fs::read_dir(dir.path()).expect("lists").count(), 2);
    }
}
