//! Sandbox machines. Site `i` is a network namespace with name server `n<i>` and broker `b<i>`, each on its
//! own disk. The harness is on the same bridge and is never partitioned.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, ensure};
use rand_chacha::ChaCha8Rng;

use crate::sys::clock::Clocks;
use crate::sys::disk::{Disk, lost_bytes, lost_bytes_under};
use crate::sys::sandbox::RUN;
use crate::sys::switch::Switch;

/// Number of sites: three for the initial cluster and one for a member that joins later.
pub const SITES: u8 = 4;
/// Log directory within a group's data directory.
const LOG_DIR: &str = "commitlog";
/// Default disk size.
const DISK_MIB: u64 = 512;
/// Start of the wrapper script that runs a program in the network namespace of a node's site.
const ENTER: &str = "#!/bin/sh\nnode=$1\nshift\nexec nsenter --net=/run/netns/site${node#?} --";

/// The effect of a power cut on one disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PowerCut {
    /// The node that owns the disk.
    pub node: String,
    /// Written bytes that were lost.
    pub lost: u64,
    /// Lost bytes that belong to the log.
    pub lost_log: u64,
    /// Unsynced sectors restored to simulate torn writes.
    pub restored: usize,
}

impl std::fmt::Display for PowerCut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { node, lost, lost_log, restored } = self;
        write!(f, "{node} lost {lost} bytes, {lost_log} of the log; {restored} sectors torn")
    }
}

/// Network, clocks and disks.
#[derive(Debug)]
pub struct Machines {
    switch: Switch,
    clocks: Option<Clocks>,
    disks: Mutex<BTreeMap<String, Arc<Disk>>>,
}

impl Machines {
    /// Creates the network. With `clocks`, each node gets a wall clock of its own. Disks are added separately.
    pub fn create(clocks: bool) -> anyhow::Result<Self> {
        let clocks = clocks.then(Clocks::create).transpose()?;
        let mut wrapper = ENTER.to_owned();
        if let Some(clocks) = &clocks {
            wrapper += &format!(" env {}", clocks.environment("$node").join(" "));
            for node in (1..=SITES).flat_map(|site| [format!("n{site}"), format!("b{site}")]) {
                clocks.set(&node, 0)?;
            }
        }
        let mut script = OpenOptions::new();
        let mut script = script.write(true).create_new(true).mode(0o755).open(Self::enter())?;
        writeln!(script, "{wrapper} \"$@\"")?;
        std::fs::create_dir_all(Path::new(RUN).join("images"))?;
        Ok(Self { switch: Switch::create(SITES)?, clocks, disks: Mutex::default() })
    }

    /// Returns the path of the wrapper that starts a node at its site.
    pub fn enter() -> PathBuf {
        Path::new(RUN).join("enter")
    }

    /// Creates a disk for `node` and mounts it at `mount`.
    pub fn add_disk(&self, node: &str, mount: &Path, mib: Option<u64>) -> anyhow::Result<()> {
        let image = Path::new(RUN).join("images").join(node);
        let disk = Arc::new(Disk::create(&image, mount, mib.unwrap_or(DISK_MIB))?);
        self.lock().insert(node.to_owned(), disk);
        Ok(())
    }

    /// Returns the network.
    pub fn switch(&self) -> &Switch {
        &self.switch
    }

    /// Returns the nodes' clocks.
    pub fn clocks(&self) -> anyhow::Result<&Clocks> {
        self.clocks.as_ref().context("the nodes were started without clocks of their own")
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Disk>>> {
        self.disks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the disk of a node.
    pub fn disk(&self, node: &str) -> anyhow::Result<Arc<Disk>> {
        self.lock().get(node).cloned().with_context(|| format!("{node} has no disk of its own"))
    }

    /// Returns all disks.
    pub fn disks(&self) -> Vec<Arc<Disk>> {
        self.lock().values().cloned().collect()
    }

    /// Heals all partitions, and thaws and frees all disks.
    pub fn heal_all(&self) -> anyhow::Result<()> {
        self.switch.heal_all()?;
        self.disks().iter().try_for_each(|disk| disk.thaw().and_then(|()| disk.remove_ballast()))
    }

    /// Returns the site of a node, which is the number in its name.
    pub fn site(node: &str) -> anyhow::Result<u8> {
        let site = node.get(1..).and_then(|number| number.parse().ok());
        let site = site.with_context(|| format!("invalid node name `{node}`"))?;
        ensure!((1..=SITES).contains(&site), "no site for {node}: the sandbox has {SITES}");
        Ok(site)
    }

    /// Completes a power cut of paused nodes: runs `kill`, then shuts their disks down and remounts them.
    /// With `torn`, a random part of the unsynced data survives.
    pub async fn lose_power(
        &self,
        nodes: &[&str],
        kill: impl AsyncFnOnce() -> anyhow::Result<()>,
        mut torn: Option<&mut ChaCha8Rng>,
    ) -> anyhow::Result<Vec<PowerCut>> {
        let disks: Vec<_> =
            nodes.iter().map(|node| Ok((*node, self.disk(node)?))).collect::<anyhow::Result<_>>()?;
        // A delayed sync would complete while the disks are read.
        kill().await?;
        let before: Vec<_> = disks.iter().map(|(_, disk)| disk.view()).collect::<anyhow::Result<_>>()?;
        for (_, disk) in &disks {
            disk.shut_down()?;
        }

        let mut cuts = Vec::new();
        for ((node, disk), before) in disks.into_iter().zip(before) {
            disk.remount()?;
            let restored = match &mut torn {
                Some(random) => disk.tear(&before, random)?,
                None => 0,
            };
            let after = disk.view()?;
            let (lost, lost_log) = (lost_bytes(&before, &after), lost_bytes_under(LOG_DIR, &before, &after));
            cuts.push(PowerCut { node: node.to_owned(), lost, lost_log, restored });
        }
        Ok(cuts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_is_the_number_in_the_name() {
        assert_eq!(Machines::site("b3").expect("a node"), 3);
        assert_eq!(Machines::site("n1").expect("a node"), 1);
        for wrong in ["b", "b0", "b9", "", "bx"] {
            assert!(Machines::site(wrong).is_err(), "{wrong}");
        }
    }
}
