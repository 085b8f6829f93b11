//! Identifies a build by the contents of its programs.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, ensure};
use sha2::{Digest, Sha256};

const PROGRAMS: [&str; 3] = ["mqbroker", "mqnamesrv", "mqadmin"];

/// This program, the cluster scripts and the servers.
#[derive(Debug)]
pub(super) struct Build {
    hash: String,
    /// Paths and modification times, this program's first.
    files: Vec<(PathBuf, SystemTime)>,
}

impl Build {
    pub(super) fn read(bin: &Path, script: &Path) -> anyhow::Result<Self> {
        let (mut hasher, mut files) = (Sha256::new(), Vec::new());
        for path in [std::env::current_exe()?, script.to_owned(), script.with_file_name("security.sh")]
            .into_iter()
            .chain(PROGRAMS.map(|name| bin.join(name)))
        {
            let time = modified(&path)?;
            hasher.update(std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?);
            files.push((path, time));
        }
        Ok(Self { hash: hex::encode(&hasher.finalize()[..8]), files })
    }

    pub(super) fn hash(&self) -> &str {
        &self.hash
    }

    /// Returns the path of this program.
    pub(super) fn program(&self) -> &Path {
        &self.files[0].0
    }

    /// Fails if a program was replaced, because a run may then have used another build.
    pub(super) fn ensure_unchanged(&self) -> anyhow::Result<()> {
        for (path, time) in &self.files {
            ensure!(modified(path)? == *time, "{} changed during the soak test", path.display());
        }
        Ok(())
    }
}

fn modified(path: &Path) -> anyhow::Result<SystemTime> {
    let time = std::fs::metadata(path).and_then(|metadata| metadata.modified());
    time.with_context(|| format!("cannot read {}", path.display()))
}
