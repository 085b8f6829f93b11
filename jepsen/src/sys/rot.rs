//! Flips bits in the files of a stopped node.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rand::Rng;
use rand_chacha::ChaCha8Rng;

/// A copy of `mq_store::FRAME_HEADER_LEN`. The fault suite tests the servers from outside and does not link the store.
const FRAME_HEADER_LEN: usize = 72;

/// A file in a Raft group's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The first log segment.
    OldLog,
    /// The last log segment that holds more than a header.
    NewLog,
    /// The last written byte of that segment.
    LogTail,
    /// The vote.
    Vote,
    /// The Raft metadata.
    Meta,
    /// A file of the newest checkpoint of the state.
    State,
    /// A ConsumeQueue.
    Queue,
}

impl std::str::FromStr for Part {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "old-log" => Ok(Self::OldLog),
            "new-log" => Ok(Self::NewLog),
            "log-tail" => Ok(Self::LogTail),
            "vote" => Ok(Self::Vote),
            "meta" => Ok(Self::Meta),
            "state" => Ok(Self::State),
            "queue" => Ok(Self::Queue),
            other => {
                Err(format!("`{other}` is not one of old-log, new-log, log-tail, vote, meta, state, queue"))
            }
        }
    }
}

/// Flips one bit near the middle of the written data, or at the log's end. Returns a description of the
/// location.
///
/// It spares the first header of a log segment, because a member can need an operator if that header is corrupt in
/// its last segment. A member repairs other corruption of its log by itself.
pub fn flip(group: &Path, part: Part, random: &mut ChaCha8Rng) -> anyhow::Result<String> {
    flip_first(candidates(group, part)?, part, random)?
        .with_context(|| format!("{} has too little data to corrupt its {part:?}", group.display()))
}

/// Flips one bit near the middle of every kept file, and returns their number.
pub(crate) fn flip_kept_files(group: &Path, random: &mut ChaCha8Rng) -> anyhow::Result<usize> {
    let mut count = 0;
    for path in files(&group.join("kept")).unwrap_or_default() {
        count += usize::from(flip_first(vec![path], Part::State, random)?.is_some());
    }
    Ok(count)
}

/// Corrupts the first of `paths` that has enough data, as a file of `part`.
fn flip_first(paths: Vec<PathBuf>, part: Part, random: &mut ChaCha8Rng) -> anyhow::Result<Option<String>> {
    let spared =
        if matches!(part, Part::OldLog | Part::NewLog | Part::LogTail) { FRAME_HEADER_LEN } else { 0 };
    for path in paths {
        let bytes = std::fs::read(&path).with_context(|| path.display().to_string())?;
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0).filter(|last| *last >= spared) else {
            continue;
        };
        let middle = (last / 4).max(spared)..=(last / 4 * 3).max(spared);
        let at = if part == Part::LogTail { last } else { random.random_range(middle) };
        let flipped = bytes[at] ^ (1 << random.random_range(0..8));
        let file = File::options().write(true).open(&path).with_context(|| path.display().to_string())?;
        file.write_all_at(&[flipped], at as u64)?;
        file.sync_all()?;
        return Ok(Some(format!("byte {at} of {}", path.display())));
    }
    Ok(None)
}

/// Returns the files that can stand for `part`, the preferred one first.
fn candidates(group: &Path, part: Part) -> anyhow::Result<Vec<PathBuf>> {
    let log = || files(&group.join("commitlog"));
    Ok(match part {
        Part::OldLog => log()?.into_iter().take(1).collect(),
        Part::NewLog | Part::LogTail => log()?.into_iter().rev().collect(),
        Part::Vote => vec![group.join("raft/vote")],
        Part::Meta => vec![group.join("raft/meta")],
        Part::Queue => vec![longest(files(&group.join("consumequeue"))?)?],
        Part::State => {
            let (_, newest) = checkpoints(group)?.pop().context("no checkpoint of the state yet")?;
            vec![longest(files(&newest)?)?]
        }
    })
}

/// Returns the number of log segments.
pub fn log_files(group: &Path) -> anyhow::Result<usize> {
    Ok(files(&group.join("commitlog"))?.len())
}

/// Returns the log index of the newest checkpoint. Only complete checkpoints have their final name.
pub fn newest_checkpoint(group: &Path) -> anyhow::Result<Option<u64>> {
    Ok(checkpoints(group)?.pop().map(|(index, _)| index))
}

/// Lists checkpoints in order of log index.
fn checkpoints(group: &Path) -> anyhow::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(group.join("state"))? {
        let path = entry?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if let Some(number) = name.strip_prefix("cp-").and_then(|number| number.parse::<u64>().ok()) {
            found.push((number, path));
        }
    }
    found.sort();
    Ok(found)
}

fn longest(files: Vec<PathBuf>) -> anyhow::Result<PathBuf> {
    let length = |path: &PathBuf| path.metadata().map_or(0, |metadata| metadata.len());
    files.into_iter().max_by_key(length).context("no file")
}

/// Lists all files under `dir`, sorted by path.
fn files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let (mut found, mut dirs) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).with_context(|| dir.display().to_string())? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                found.push(path);
            }
        }
    }
    found.sort();
    ensure!(!found.is_empty(), "{} holds no file", dir.display());
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::stream;
    use crate::setup::write_new;

    #[test]
    fn flips_one_bit_of_written_data() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let log = dir.path().join("commitlog");
        std::fs::create_dir(&log).expect("directory");
        let bytes: Vec<u8> = [vec![7; 1_000], vec![0; 3_000]].concat();
        for name in ["000", "001"] {
            write_new(&log.join(name), &bytes).expect("file");
        }
        let location = flip(dir.path(), Part::NewLog, &mut stream(1, "rot")).expect("flipped");
        assert!(location.ends_with("001"), "{location}");
        let now = std::fs::read(log.join("001")).expect("file");
        let changed: Vec<usize> = (0..bytes.len()).filter(|at| now[*at] != bytes[*at]).collect();
        assert_eq!(changed.len(), 1);
        assert!((249..750).contains(&changed[0]) && (now[changed[0]] ^ 7).is_power_of_two(), "{changed:?}");
        assert_eq!(std::fs::read(log.join("000")).expect("file"), bytes);
        assert!(flip(dir.path(), Part::State, &mut stream(1, "rot")).is_err(), "no checkpoint exists");
    }

    #[test]
    fn corrupts_every_kept_file_that_has_data() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let random = &mut stream(1, "rot");
        assert_eq!(flip_kept_files(dir.path(), random).expect("no directory"), 0);
        let kept = dir.path().join("kept");
        std::fs::create_dir(&kept).expect("directory");
        for (name, length) in [("0-1", 100), ("1-1", 0), ("2-1", 100)] {
            write_new(&kept.join(name), &vec![7; length]).expect("file");
        }
        assert_eq!(flip_kept_files(dir.path(), random).expect("flipped"), 2);
        let changed = |path| std::fs::read(path).expect("file").iter().filter(|byte| **byte != 7).count();
        assert_eq!(Vec::from_iter(files(&kept).expect("files").into_iter().map(changed)), [1, 0, 1]);
    }

    #[test]
    fn spares_the_first_header_of_a_segment() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let log = dir.path().join("commitlog");
        std::fs::create_dir(&log).expect("directory");
        let random = &mut stream(1, "rot");
        write_new(&log.join("000"), &[7; FRAME_HEADER_LEN + 30]).expect("file");
        write_new(&log.join("001"), &[7; FRAME_HEADER_LEN]).expect("file");
        for part in [Part::OldLog, Part::NewLog, Part::LogTail].repeat(5) {
            let location = flip(dir.path(), part, random).expect("flipped");
            assert!(location.ends_with("000"), "{part:?}: {location}");
            let header = &std::fs::read(log.join("000")).expect("file")[..FRAME_HEADER_LEN];
            assert_eq!(header, [7; FRAME_HEADER_LEN], "{part:?}: {location}");
        }
        write_new(&log.join("002"), &[7; FRAME_HEADER_LEN + 1]).expect("file");
        for part in [Part::NewLog, Part::LogTail] {
            let location = flip(dir.path(), part, random).expect("flipped");
            assert!(location.ends_with("002"), "{part:?}: {location}");
        }
    }
}
