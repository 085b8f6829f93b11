//! Snapshot installation is atomic across power loss.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mq_store::fs::{CrashingFs, Failure, FileSystem, OpenMode};
use mq_store::snapshot::{Install, finish_install, install};
use mq_store::{EntryId, GroupFiles, LogOffset, StoreError};

use crate::support::{GROUP, OpenLog, append, config, entry, open, open_with, read_all};

const SOURCE: &str = "/data/source";
const LOCAL_ENTRIES: u64 = 10;
const SOURCE_ENTRIES: u64 = 60;
/// The snapshot's last entry. Later entries are the log's tail.
const SNAPSHOT: u64 = 40;

fn put(fs: &CrashingFs, path: &Path, bytes: &[u8]) {
    let dir = path.parent().expect("in a directory");
    mq_store::fs::create_dir_durably(fs, dir).expect("creates");
    let file = fs.open(path, OpenMode::CreateNew).expect("creates");
    file.write_at(&[IoSlice::new(bytes)], 0).expect("writes");
    file.sync_all().expect("syncs");
    fs.sync_dir(dir).expect("syncs");
}

fn content(fs: &CrashingFs, path: &Path) -> Vec<u8> {
    let file = fs.open(path, OpenMode::Read).unwrap_or_else(|e| panic!("{e}"));
    let mut bytes = vec![0; file.len().expect("has a length") as usize];
    file.read_at(&mut bytes, 0).expect("reads");
    bytes
}

fn group(name: &str) -> PathBuf {
    Path::new(GROUP).join(name)
}

/// Creates a group with its own log, and stages another node's longer log without its first segment.
fn staged() -> (CrashingFs, Install) {
    let fs = CrashingFs::new();
    let OpenLog { log, .. } = open(Arc::new(fs.clone())).expect("opens");
    append(&log, (0..LOCAL_ENTRIES).map(|at| entry(1, at, 104)).collect()).expect("appends");
    log.stop();
    let source = open_with(Arc::new(fs.clone()), Path::new(SOURCE), config(), None).expect("opens");
    append(&source.log, (0..SOURCE_ENTRIES).map(|at| entry(2, at, 104)).collect()).expect("appends");
    let all = read_all(&source.log).expect("reads");
    source.log.stop();
    let size = config().segment_size;
    let first = all.iter().position(|placed| placed.offset.0 >= size).expect("a second segment");
    assert!(all[first].entry.index.0 < SNAPSHOT);
    for name in fs.read_dir(&Path::new(SOURCE).join("commitlog")).expect("lists").into_iter().skip(1) {
        let bytes = content(&fs, &Path::new(SOURCE).join("commitlog").join(&name));
        put(&fs, &group("commitlog.new").join(&name), &bytes);
    }
    for name in ["consumequeue", "state"] {
        put(&fs, &group(name).join("marker"), b"own");
        put(&fs, &group(&format!("{name}.new")).join("marker"), b"shipped");
    }
    let chain_start = all[first - 1].head_crc;
    let install =
        Install { snapshot: EntryId::new(2, SNAPSHOT), physical_start: LogOffset(size), chain_start };
    (fs, install)
}

/// Reopens the group, checks that it is consistent and usable, and returns whether the snapshot is installed.
fn installed(fs: &CrashingFs, context: &str) -> bool {
    let files = GroupFiles::open(Arc::new(fs.clone()), Path::new(GROUP)).expect("opens");
    finish_install(&files).unwrap_or_else(|e| panic!("{context}: {e}"));
    let marker = content(fs, &group("state").join("marker"));
    assert_eq!(content(fs, &group("consumequeue").join("marker")), marker, "{context}");
    drop(files);
    let OpenLog { log, files, .. } = open(Arc::new(fs.clone())).unwrap_or_else(|e| panic!("{context}: {e}"));
    let shipped = marker == b"shipped";
    let (first, last) = if shipped {
        (EntryId::new(2, SNAPSHOT + 1), EntryId::new(2, SOURCE_ENTRIES - 1))
    } else {
        assert_eq!(marker, b"own", "{context}");
        (EntryId::new(1, 0), EntryId::new(1, LOCAL_ENTRIES - 1))
    };
    assert_eq!((log.first(), log.last()), (Some(first), Some(last)), "{context}");
    assert_eq!(log.purged(), shipped.then_some(EntryId::new(2, SNAPSHOT)), "{context}");
    assert_eq!(read_all(&log).expect("reads").len() as u64, last.index.0 - first.index.0 + 1, "{context}");
    append(&log, vec![entry(3, last.index.0 + 1, 5)]).expect("continues");
    log.stop();
    let meta = files.meta().expect("present");
    assert_eq!(meta.intent, None, "{context}");
    for name in fs.read_dir(Path::new(GROUP)).expect("lists") {
        assert!(!name.ends_with(".old"), "{context}: {name} is left");
    }
    shipped
}

/// Installs with all operations from number `at` failing. Returns `None` if the install finished first.
fn install_until(fs: &CrashingFs, staged: Install, at: u64) -> Option<Result<(), StoreError>> {
    let files = GroupFiles::open(Arc::new(fs.clone()), Path::new(GROUP)).expect("opens");
    fs.fail(Failure::ForEver(at));
    let result = install(&files, staged);
    (fs.calls() > at || result.is_err()).then_some(result)
}

#[test]
fn a_crash_at_every_step_of_an_install_leaves_the_old_or_the_new_group() {
    let (fs, staged) = staged();
    let (mut old, mut new) = (0, 0);
    for at in 0.. {
        let disk = fs.fork();
        let Some(result) = install_until(&disk, staged, at) else {
            assert!(installed(&disk.kill(), "no crash"), "a reported install is durable");
            break;
        };
        assert!(at < 1_000 && result.is_err());
        for seed in 0..8 {
            let context = format!("operation {at}, seed {seed}");
            if installed(&disk.fork().power_cut(seed), &context) { new += 1 } else { old += 1 }
        }
        installed(&disk.fork().kill(), &format!("operation {at}, killed"));
    }
    assert!(old > 0 && new > 0, "{old} old, {new} new");
}

#[test]
fn a_crash_inside_the_roll_forward_is_rolled_forward_again() {
    let (fs, staged) = staged();
    let mut cases = 0;
    for at in 0.. {
        let disk = fs.fork();
        if install_until(&disk, staged, at).is_none() {
            break;
        }
        for retry_at in 0.. {
            let disk = disk.fork().power_cut(at * 31 + retry_at);
            let files = GroupFiles::open(Arc::new(disk.clone()), Path::new(GROUP)).expect("opens");
            let begun = files.meta().is_some_and(|meta| meta.intent.is_some());
            disk.fail(Failure::ForEver(retry_at));
            let finished = finish_install(&files).is_ok();
            drop(files);
            let context = format!("operation {at}, then operation {retry_at}");
            let shipped = installed(&disk.fork().power_cut(retry_at), &context);
            assert!(shipped || !begun, "{context}: the intent was written");
            cases += 1;
            if finished {
                break;
            }
        }
    }
    assert!(cases > 100, "{cases} cases");
}

#[test]
fn invalid_install_is_rejected_without_changes() {
    let (fs, staged) = staged();
    let files = |fs: &CrashingFs| GroupFiles::open(Arc::new(fs.clone()), Path::new(GROUP)).expect("opens");
    for missing in ["commitlog.new", "consumequeue.new", "state.new"] {
        let disk = fs.fork();
        disk.remove_dir_all(&group(missing)).expect("removes");
        let error = install(&files(&disk), staged).expect_err("a part is missing");
        assert!(error.to_string().contains(missing), "{error}");
        assert!(!installed(&disk.kill(), missing));
    }
    let disk = fs.fork();
    let misaligned = Install { physical_start: LogOffset(8), ..staged };
    install(&files(&disk), misaligned).expect_err("no segment begins there");
    assert!(!installed(&disk.kill(), "uneven"));
    install(&files(&fs), staged).expect("installs");
    for name in ["commitlog.new", "consumequeue.new", "state.new"] {
        put(&fs, &group(name).join("marker"), b"older");
    }
    let older = Install { snapshot: EntryId::new(2, SNAPSHOT - 1), ..staged };
    install(&files(&fs), older).expect_err("older than the installed snapshot");
    assert!(installed(&fs.kill(), "older"));
}
