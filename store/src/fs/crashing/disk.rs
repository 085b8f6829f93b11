//! The simulated disk: inodes and directories, each with a durable and a cached version.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};

const SECTOR: usize = 512;

/// Target of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Node {
    File(usize),
    Dir(usize),
}

#[derive(Clone, Debug, Default)]
struct Inode {
    /// Contents in the page cache.
    live: Vec<u8>,
    /// Contents at the last sync.
    durable: Vec<u8>,
    /// Each sector's versions since then.
    sectors: BTreeMap<usize, Vec<[u8; SECTOR]>>,
    /// The lengths since then.
    lengths: Vec<usize>,
    /// Alive while the file is open.
    handle: Weak<()>,
}

/// An unsynced directory change.
#[derive(Clone, Debug)]
enum NameChange {
    Set(String, Node),
    Remove(String),
    /// An atomic rename.
    Move(String, String, Node),
}

#[derive(Clone, Debug, Default)]
struct Dir {
    live: BTreeMap<String, Node>,
    durable: BTreeMap<String, Node>,
    changes: Vec<NameChange>,
}

#[derive(Clone, Debug)]
pub(super) struct Disk {
    inodes: Vec<Inode>,
    /// The root is first. Unlinked directories are never reused.
    directories: Vec<Dir>,
    pub capacity: Option<u64>,
    /// An upper bound of the used bytes.
    allocated: u64,
}

impl Default for Disk {
    fn default() -> Self {
        Self { inodes: Vec::new(), directories: vec![Dir::default()], capacity: None, allocated: 0 }
    }
}

/// Returns a number in `0..n`. ChaCha makes a seed reproducible across platforms and releases.
fn below(rng: &mut ChaCha8Rng, n: usize) -> usize {
    (rng.next_u64() % n as u64) as usize
}

impl Inode {
    fn touch(&mut self, from: usize, to: usize) {
        for sector in from / SECTOR..to.div_ceil(SECTOR) {
            let mut bytes = [0; SECTOR];
            let start = (sector * SECTOR).min(self.live.len());
            let end = (start + SECTOR).min(self.live.len());
            bytes[..end - start].copy_from_slice(&self.live[start..end]);
            self.sectors.entry(sector).or_default().push(bytes);
        }
    }

    fn power_cut(&mut self, rng: &mut ChaCha8Rng, mode: usize) {
        let mut surviving = self.durable.clone();
        if !self.lengths.is_empty() {
            let at = choose(rng, mode, self.lengths.len());
            let len = at.map_or(surviving.len(), |at| self.lengths[at]);
            surviving.resize(len, 0);
        }
        for (sector, versions) in &self.sectors {
            let start = sector * SECTOR;
            if let Some(at) = choose(rng, mode, versions.len())
                && start < surviving.len()
            {
                let end = (start + SECTOR).min(surviving.len());
                surviving[start..end].copy_from_slice(&versions[at][..end - start]);
            }
        }
        self.durable.clone_from(&surviving);
        self.live = surviving;
        self.mark_clean();
    }

    /// Persists only dirty sectors; see [`Disk::lose_sync`].
    fn sync(&mut self) {
        if !self.lengths.is_empty() {
            self.durable.resize(self.live.len(), 0);
        }
        for sector in self.sectors.keys() {
            let start = (sector * SECTOR).min(self.live.len());
            let end = (start + SECTOR).min(self.live.len());
            if self.durable.len() < end {
                self.durable.resize(end, 0);
            }
            self.durable[start..end].copy_from_slice(&self.live[start..end]);
        }
        self.mark_clean();
    }

    /// Marks everything clean, whether or not it reached the disk.
    fn mark_clean(&mut self) {
        self.sectors.clear();
        self.lengths.clear();
    }
}

/// Picks which of `n` versions reaches the disk, if any. Mode 0: none; 1: the newest; otherwise random.
fn choose(rng: &mut ChaCha8Rng, mode: usize, n: usize) -> Option<usize> {
    match mode {
        0 => None,
        1 => Some(n - 1),
        _ if below(rng, 2) == 0 => Some(n - 1),
        _ => below(rng, n + 1).checked_sub(1),
    }
}

impl Disk {
    pub(super) fn power_cut(&mut self, seed: u64) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        for inode in &mut self.inodes {
            let mode = below(&mut rng, 6);
            inode.power_cut(&mut rng, mode);
        }
        for directory in &mut self.directories {
            for change in std::mem::take(&mut directory.changes) {
                if below(&mut rng, 2) == 0 {
                    apply(&mut directory.durable, &change);
                }
            }
            directory.live.clone_from(&directory.durable);
        }
    }

    pub(super) fn open(&mut self, inode: usize) -> Arc<()> {
        let handle = self.inodes[inode].handle.upgrade().unwrap_or_default();
        self.inodes[inode].handle = Arc::downgrade(&handle);
        handle
    }

    pub(super) fn close_all(&mut self) {
        self.inodes.iter_mut().for_each(|inode| inode.handle = Weak::new());
    }

    /// Fails if extending the file to `len` would exceed the capacity.
    pub(super) fn allocate(&mut self, inode: usize, len: u64) -> io::Result<()> {
        let (growth, capacity) = (len.saturating_sub(self.len(inode)), self.capacity.unwrap_or(u64::MAX));
        if growth > 0 && self.allocated + growth > capacity && self.reclaim() + growth > capacity {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.allocated += growth;
        Ok(())
    }

    /// Returns the bytes of the files that have a name or are open, and frees those that no power cut can bring back.
    pub(super) fn reclaim(&mut self) -> u64 {
        let (named, recoverable) = (self.reachable(false), self.reachable(true));
        self.allocated = 0;
        for (number, inode) in self.inodes.iter_mut().enumerate() {
            if named[number] || inode.handle.strong_count() > 0 {
                self.allocated += inode.live.len() as u64;
            } else if !recoverable[number] {
                *inode = Inode::default();
            }
        }
        self.allocated
    }

    /// Returns for each inode whether it has a name, or with `after_power_cut` whether it can have one.
    fn reachable(&self, after_power_cut: bool) -> Vec<bool> {
        let (mut files, mut visited) = (vec![false; self.inodes.len()], vec![false; self.directories.len()]);
        let mut pending = vec![Node::Dir(0)];
        while let Some(node) = pending.pop() {
            match node {
                Node::File(inode) => files[inode] = true,
                Node::Dir(number) if !std::mem::replace(&mut visited[number], true) => {
                    let Dir { live, durable, changes } = &self.directories[number];
                    pending.extend(live.values());
                    if after_power_cut {
                        pending.extend(durable.values());
                        pending.extend(changes.iter().filter_map(|change| match change {
                            NameChange::Set(_, node) | NameChange::Move(_, _, node) => Some(node),
                            NameChange::Remove(_) => None,
                        }));
                    }
                }
                Node::Dir(_) => {}
            }
        }
        files
    }

    pub(super) fn find(&self, path: &Path) -> Option<Node> {
        let Some((directory, name)) = split(path) else { return Some(Node::Dir(0)) };
        self.directory(directory).ok()?.live.get(name).copied()
    }

    fn number(&self, path: &Path) -> io::Result<usize> {
        match self.find(path) {
            Some(Node::Dir(number)) => Ok(number),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn directory(&self, path: &Path) -> io::Result<&Dir> {
        self.number(path).map(|number| &self.directories[number])
    }

    pub(super) fn names(&self, path: &Path) -> io::Result<Vec<String>> {
        Ok(self.directory(path)?.live.keys().cloned().collect())
    }

    pub(super) fn create_file(&mut self, path: &Path) -> io::Result<usize> {
        self.inodes.push(Inode::default());
        let inode = self.inodes.len() - 1;
        self.set(path, Node::File(inode))?;
        Ok(inode)
    }

    pub(super) fn create_dir(&mut self, path: &Path) -> io::Result<()> {
        self.directories.push(Dir::default());
        self.set(path, Node::Dir(self.directories.len() - 1))
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let node = self.find(from).ok_or(io::ErrorKind::NotFound)?;
        let (Some((directory, old)), Some((target, new))) = (split(from), split(to)) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        if directory == target {
            let change = NameChange::Move(old.to_owned(), new.to_owned(), node);
            return self.record_change(directory, change);
        }
        let change = NameChange::Set(new.to_owned(), node);
        self.record_change(target, change)?;
        self.record_change(directory, NameChange::Remove(old.to_owned()))
    }

    pub(super) fn remove(&mut self, path: &Path, directory: bool) -> io::Result<()> {
        let node = self.find(path).ok_or(io::ErrorKind::NotFound)?;
        if directory != matches!(node, Node::Dir(_)) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let Some((parent, name)) = split(path) else { return Err(io::ErrorKind::InvalidInput.into()) };
        self.record_change(parent, NameChange::Remove(name.to_owned()))?;
        // The contents are lost immediately, even if the removal is later undone.
        if let Node::Dir(number) = node {
            self.directories[number] = Dir::default();
        }
        Ok(())
    }

    pub(super) fn link(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        match (self.find(from), self.find(to)) {
            (Some(Node::File(inode)), None) => self.set(to, Node::File(inode)),
            (Some(_), _) => Err(io::ErrorKind::AlreadyExists.into()),
            (None, _) => Err(io::ErrorKind::NotFound.into()),
        }
    }

    pub(super) fn copy(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let Some(Node::File(source)) = self.find(from) else { return Err(io::ErrorKind::NotFound.into()) };
        let bytes = self.inodes[source].live.clone();
        let inode = match self.find(to) {
            Some(Node::File(inode)) => inode,
            _ => self.create_file(to)?,
        };
        self.set_len(inode, 0);
        self.allocate(inode, bytes.len() as u64)?;
        self.write(inode, &bytes, 0);
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, path: &Path) -> io::Result<()> {
        let number = self.number(path)?;
        let directory = &mut self.directories[number];
        directory.durable.clone_from(&directory.live);
        directory.changes.clear();
        Ok(())
    }

    pub(super) fn write(&mut self, inode: usize, bytes: &[u8], offset: u64) {
        let inode = &mut self.inodes[inode];
        let (start, end) = (offset as usize, offset as usize + bytes.len());
        if bytes.is_empty() {
            return;
        }
        if end > inode.live.len() {
            inode.live.resize(end, 0);
            inode.lengths.push(end);
        }
        inode.live[start..end].copy_from_slice(bytes);
        inode.touch(start, end);
    }

    pub(super) fn read(&self, inode: usize, buf: &mut [u8], offset: u64) -> usize {
        let live = &self.inodes[inode].live;
        let start = (offset as usize).min(live.len());
        let len = buf.len().min(live.len() - start);
        buf[..len].copy_from_slice(&live[start..start + len]);
        len
    }

    pub(super) fn sync(&mut self, inode: usize) {
        self.inodes[inode].sync();
    }

    /// Simulates a failed sync: dirty pages stay cached but are marked clean.
    pub(super) fn lose_sync(&mut self, inode: usize) {
        self.inodes[inode].mark_clean();
    }

    pub(super) fn set_len(&mut self, inode: usize, len: u64) {
        let inode = &mut self.inodes[inode];
        let old = inode.live.len();
        inode.live.resize(len as usize, 0);
        inode.lengths.push(len as usize);
        inode.touch(old.min(len as usize), old.max(len as usize));
    }

    pub(super) fn len(&self, inode: usize) -> u64 {
        self.inodes[inode].live.len() as u64
    }

    pub(super) fn flip_bit(&mut self, path: &Path, byte: u64, bit: u8) {
        let Some(Node::File(inode)) = self.find(path) else { return };
        let inode = &mut self.inodes[inode];
        if let Some(at) = inode.live.get_mut(byte as usize) {
            *at ^= 1 << bit;
        }
        inode.touch(byte as usize, byte as usize + 1);
        inode.sync();
    }

    fn set(&mut self, path: &Path, node: Node) -> io::Result<()> {
        let Some((directory, name)) = split(path) else { return Err(io::ErrorKind::InvalidInput.into()) };
        self.record_change(directory, NameChange::Set(name.to_owned(), node))
    }

    fn record_change(&mut self, directory: &Path, change: NameChange) -> io::Result<()> {
        let number = self.number(directory)?;
        let directory = &mut self.directories[number];
        apply(&mut directory.live, &change);
        directory.changes.push(change);
        Ok(())
    }
}

fn apply(names: &mut BTreeMap<String, Node>, change: &NameChange) {
    match change {
        NameChange::Set(name, node) => {
            names.insert(name.clone(), *node);
        }
        NameChange::Remove(name) => {
            names.remove(name);
        }
        NameChange::Move(old, new, node) => {
            names.remove(old);
            names.insert(new.clone(), *node);
        }
    }
}

fn split(path: &Path) -> Option<(&Path, &str)> {
    Some((path.parent()?, path.file_name()?.to_str()?))
}
