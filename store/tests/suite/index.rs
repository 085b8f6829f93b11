//! The message index matches the log, follows it, and is rebuilt when its files are missing or corrupt.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_store::{
    CommitLog, CommitLogConfig, Index, IndexConfig, IndexEntry, IndexKeys, LogOffset, OsFileSystem,
    PlacedEntry, StoreError, key_hash,
};

use crate::support::{self, OpenLog, append, entry, open_with, read_all, wait};

/// Gives each frame three keys: a unique one, one shared by a few frames and one shared by all.
#[derive(Debug)]
struct Keys;

fn keys(index: u64) -> [u64; 3] {
    [key_hash(1, &format!("own {index}")), key_hash(1, &format!("shared {}", index % 50)), key_hash(1, "all")]
}

impl IndexKeys for Keys {
    fn keys(&self, frame: &PlacedEntry, found: &mut Vec<IndexEntry>) -> Result<(), StoreError> {
        let index = frame.entry.index.0;
        found.extend(keys(index).map(|hash| IndexEntry {
            hash,
            offset: frame.offset,
            seconds: 1_000 + index as u32,
        }));
        Ok(())
    }
}

const SEGMENT: u64 = 64 << 10;
const ENTRIES: u64 = 1_500;

fn log(dir: &Path) -> CommitLog {
    let config = CommitLogConfig { segment_size: SEGMENT, write_batch_bytes: 32 << 10, ..support::config() };
    let OpenLog { log, .. } = open_with(Arc::new(OsFileSystem), dir, config, None).expect("opens");
    log
}

fn fill(log: &CommitLog, from: u64, to: u64) {
    append(log, (from..to).map(|index| entry(1, index, 100 + (index % 7) as usize * 60)).collect())
        .expect("appends");
}

fn index(dir: &Path, log: &CommitLog, applied: LogOffset) -> Index {
    let small = IndexConfig { entries: 100, log_bytes: 20 << 10 };
    let dir = dir.join("index");
    let fs = Arc::new(OsFileSystem);
    Index::open(fs, &dir, log.clone(), (SEGMENT, applied), small, Arc::new(Keys)).expect("opens")
}

fn find(index: &Index, hash: u64, seconds: (u32, u32)) -> Vec<LogOffset> {
    let mut found = Vec::new();
    let deadline = Instant::now() + mq_timing::DEADLINE;
    index
        .find(hash, seconds, deadline, &mut |offset| {
            found.push(offset);
            Ok(true)
        })
        .expect("found");
    found
}

const ANY_TIME: (u32, u32) = (0, u32::MAX);

/// Asserts that exactly the expected keys are found.
fn check(index: &Index, all: &[PlacedEntry], context: &str) {
    for (at, placed) in all.iter().enumerate().step_by(37) {
        let number = placed.entry.index.0;
        assert_eq!(find(index, keys(number)[0], ANY_TIME), [placed.offset], "{context}: own key {at}");
        let same = all.iter().rev().filter(|other| other.entry.index.0 % 50 == number % 50);
        let same: Vec<LogOffset> = same.map(|other| other.offset).collect();
        assert_eq!(find(index, keys(number)[1], ANY_TIME), same, "{context}: shared key {at}, newest first");
        let second = 1_000 + number as u32;
        assert_eq!(
            find(index, keys(number)[2], (second, second)),
            [placed.offset],
            "{context}: by time {at}"
        );
    }
    assert_eq!(find(index, keys(0)[2], ANY_TIME).len(), all.len(), "{context}");
    assert!(find(index, key_hash(2, "all"), ANY_TIME).is_empty(), "{context}: another topic");
}

fn names(dir: &Path) -> Vec<PathBuf> {
    let mut names: Vec<PathBuf> = std::fs::read_dir(dir.join("index"))
        .expect("exists")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    names.sort();
    names
}

#[test]
fn every_key_is_found_while_the_log_grows_and_after_a_restart() {
    let dir = tempfile::tempdir().expect("temp dir");
    let open = log(dir.path());
    let indexer = index(dir.path(), &open, LogOffset(0));
    for from in (0..ENTRIES).step_by(50) {
        fill(&open, from, from + 50);
        let all = read_all(&open).expect("reads");
        // The last three entries are appended but not applied.
        let applied = all[all.len() - 3].offset;
        indexer.follow(applied);
        let newest = &all[all.len() - 4];
        assert_eq!(find(&indexer, keys(newest.entry.index.0)[0], ANY_TIME), [newest.offset]);
        let found = find(&indexer, keys(0)[2], ANY_TIME);
        assert_eq!(found.len(), all.len() - 3, "unapplied entries are not found");
    }
    let all = read_all(&open).expect("reads");
    indexer.follow(open.end());
    check(&indexer, &all, "followed");
    assert_eq!((indexer.covered(), indexer.lag()), (open.end(), 0));
    indexer.close();
    let sealed = open.end().0 / SEGMENT;
    let files = names(dir.path());
    assert!(sealed > 5 && files.len() as u64 > sealed, "{sealed} segments are sealed: {files:?}");
    let reopened = index(dir.path(), &open, open.end());
    check(&reopened, &all, "restarted");
    reopened.close();
    assert_eq!(names(dir.path()), files, "nothing was rebuilt");
    assert_find_fails(&reopened);
}

fn assert_find_fails(closed: &Index) {
    let rejected = closed.find(1, ANY_TIME, Instant::now() + Duration::from_secs(5), &mut |_| Ok(true));
    assert!(matches!(rejected, Err(StoreError::NotIndexed { .. })), "{rejected:?}");
}

#[test]
fn missing_or_corrupt_files_are_rebuilt() {
    let dir = tempfile::tempdir().expect("temp dir");
    let open = log(dir.path());
    fill(&open, 0, ENTRIES);
    let all = read_all(&open).expect("reads");
    let indexer = index(dir.path(), &open, open.end());
    check(&indexer, &all, "built");
    indexer.close();
    let files: Vec<(PathBuf, Vec<u8>)> = names(dir.path())
        .into_iter()
        .map(|path| (path.clone(), std::fs::read(path).expect("read")))
        .collect();
    for case in ["gone", "all gone", "empty", "random head", "random block", "swapped", "a directory"] {
        for (path, bytes) in [&files[0], &files[3], files.last().expect("not empty")] {
            #[expect(clippy::disallowed_methods, reason = "corrupts files outside the file layer")]
            match case {
                "gone" => std::fs::remove_file(path).expect("removed"),
                "all gone" => std::fs::remove_dir_all(dir.path().join("index")).expect("removed"),
                "empty" => std::fs::write(path, []).expect("written"),
                "random head" => {
                    let mut bytes = bytes.clone();
                    bytes[20] ^= 1;
                    std::fs::write(path, bytes).expect("written");
                }
                "random block" => {
                    let mut bytes = bytes.clone();
                    bytes[4_096..].iter_mut().for_each(|byte| *byte ^= 0x5A);
                    std::fs::write(path, bytes).expect("written");
                }
                "swapped" => std::fs::write(path, &files[1].1).expect("written"),
                _ => {
                    std::fs::remove_file(path).expect("removed");
                    std::fs::create_dir(path).expect("a directory");
                }
            }
            let reopened = index(dir.path(), &open, open.end());
            check(&reopened, &all, &format!("{case} {}", path.display()));
            reopened.close();
            for (path, bytes) in &files {
                if !path.to_string_lossy().ends_with(".run") {
                    assert!(std::fs::read(path).expect("exists") == *bytes, "{case}: rebuilt identically");
                }
            }
        }
    }
}

#[test]
fn an_index_of_another_log_is_not_used() {
    let dir = tempfile::tempdir().expect("temp dir");
    let other = tempfile::tempdir().expect("temp dir");
    for (dir, size) in [(&dir, 100), (&other, 110)] {
        let open = log(dir.path());
        let entries = (0..ENTRIES).map(|index| entry(1, index, size)).collect();
        append(&open, entries).expect("appends");
        let indexer = index(dir.path(), &open, open.end());
        find(&indexer, 0, ANY_TIME);
        indexer.close();
    }
    for path in names(other.path()) {
        let name = path.file_name().expect("a name");
        std::fs::copy(&path, dir.path().join("index").join(name)).expect("copied");
    }
    let open = log(dir.path());
    let all = read_all(&open).expect("reads");
    let indexer = index(dir.path(), &open, open.end());
    check(&indexer, &all, "foreign files");
    indexer.close();
}

#[test]
fn deleted_segments_are_not_found() {
    let dir = tempfile::tempdir().expect("temp dir");
    let open = log(dir.path());
    fill(&open, 0, ENTRIES);
    let all = read_all(&open).expect("reads");
    let indexer = index(dir.path(), &open, open.end());
    check(&indexer, &all, "built");
    let floor = LogOffset(3 * SEGMENT);
    let last = all.iter().rfind(|placed| placed.offset < floor).expect("an entry below the floor").entry.id();
    wait(|done| {
        open.purge(last, done);
        Ok(())
    })
    .expect("purged");
    open.drop_below(floor).expect("dropped");
    indexer.drop_below(LogOffset(floor.0 + 17));
    let deadline = Instant::now() + mq_timing::DEADLINE;
    let first = dir.path().join("index").join(format!("{:020}", 0));
    while first.exists() {
        assert!(Instant::now() < deadline, "the deleted segment's index was not removed");
        std::thread::sleep(Duration::from_millis(5));
    }
    let kept = |from: LogOffset| -> Vec<PlacedEntry> {
        all.iter().filter(|placed| placed.offset >= from).cloned().collect()
    };
    check(&indexer, &kept(floor), "dropped");
    indexer.close();
    std::fs::remove_dir_all(dir.path().join("index")).expect("removed");
    let reopened = index(dir.path(), &open, open.end());
    let start = open.physical_start();
    assert!(start > LogOffset(0) && start <= floor);
    check(&reopened, &kept(start), "rebuilt from where the log begins");
    reopened.close();
}
