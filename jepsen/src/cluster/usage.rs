//! Samples the resources that the nodes use.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::Cluster;

impl Cluster {
    /// Returns a running node's resident KiB, open files and KiB on disk.
    pub(crate) fn usage(&self, node: &str) -> Option<[u64; 3]> {
        let pid = self.process(node).filter(|process| process.alive())?.pid;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let resident = status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok()?;
        let files = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
        Some([resident, files as u64, kib(&self.data(node))])
    }
}

/// Files that disappear meanwhile count as empty.
fn kib(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| kib(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() / 2 / file.nlink().max(1)),
    }
}
