//! After a crash at any step, a restart finds either the older or the newer checkpoint intact.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mq_store::consume_queue::UNITS_PER_FILE;
use mq_store::fs::OpenMode;
use mq_store::{
    Backend, CheckpointRecord, EntryId, FileSystem, LogOffset, OsFileSystem, QueueId, QueueOffset,
    QueueTable, Result, StateStore, StoreError, Unit, VoteRecord, WriteBatch,
};

use crate::support::stopping_fs::StoppingFs;

const FAMILIES: &[&str] = &["next", "data"];
const QUEUE: QueueId = QueueId { topic_id: 1, incarnation: 1, queue: 0 };

#[cfg(feature = "rocksdb")]
const BACKENDS: &[Backend] = &[Backend::Memory, Backend::Rocks];
#[cfg(not(feature = "rocksdb"))]
const BACKENDS: &[Backend] = &[Backend::Memory];

#[derive(Debug)]
struct Node {
    store: StateStore,
    queues: QueueTable,
}

fn vote() -> VoteRecord {
    VoteRecord { term: 3, node: 1, committed: true }
}

fn record(index: u64) -> CheckpointRecord {
    CheckpointRecord { vote: Some(vote()), log_end: LogOffset(index * 100), chain: index as u32 }
}

/// Opens the state and truncates the queues to it, as a restart does.
fn open(fs: &Arc<dyn FileSystem>, dir: &Path, backend: Backend) -> Result<Node> {
    let store = StateStore::open(fs.clone(), &dir.join("state"), FAMILIES, backend)?;
    let queues = QueueTable::open(fs.clone(), &dir.join("consumequeue"))?;
    let mut next = BTreeMap::new();
    store.state().scan(0, &[], None, &mut |_, value| {
        next.insert(QUEUE, QueueOffset(u64::from_be_bytes(value.try_into().expect("8 bytes"))));
        true
    })?;
    queues.truncate(&next)?;
    Ok(Node { store, queues })
}

fn unit(offset: u64) -> Unit {
    Unit { offset: LogOffset(offset), size: 1, tag_hash: 0 }
}

/// Applies entry `index`, which adds one unit to the queue and one key to the state.
fn apply(node: &Node, index: u64) -> Result<()> {
    node.queues.append(QUEUE, QueueOffset(index), unit(index))?;
    let mut batch = WriteBatch::new();
    batch.put(0, b"queue", &(index + 1).to_be_bytes());
    batch.put(1, &index.to_be_bytes(), b"value");
    batch.set_applied(EntryId::new(1, index));
    node.store.state().write(&batch)?;
    node.queues.publish()
}

/// Asserts that the state and queue reflect the same log prefix, and that the queue accepts the next unit.
fn assert_consistent(node: &Node) -> u64 {
    let entries = node.store.applied().expect("applied").map_or(0, |id| id.index.0 + 1);
    assert_eq!(node.queues.range(QUEUE).1, QueueOffset(entries), "queue and state show the same entries");
    let mut keys = 0;
    node.store
        .state()
        .scan(1, &[], None, &mut |key, _| {
            assert_eq!(key, u64::to_be_bytes(keys));
            keys += 1;
            true
        })
        .expect("scan");
    assert_eq!(keys, entries);
    let mut units = 0;
    node.queues
        .for_each_unit(QUEUE, &mut |_, unit| {
            assert_eq!(unit.offset, LogOffset(units));
            units += 1;
        })
        .expect("units");
    assert_eq!(units, entries);
    entries
}

fn checkpoints(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = std::fs::read_dir(dir.join("state"))
        .expect("state directory")
        .map(|entry| entry.expect("entry").file_name().into_string().expect("ascii"))
        .filter(|name| name != "live")
        .collect();
    names.sort();
    names
}

fn os() -> Arc<dyn FileSystem> {
    Arc::new(OsFileSystem)
}

/// Runs three rounds of four entries and a checkpoint, stopping at the first error.
fn run(fs: &Arc<dyn FileSystem>, dir: &Path, backend: Backend) -> Result<()> {
    let node = open(fs, dir, backend)?;
    let mut index = node.store.applied()?.map_or(0, |id| id.index.0 + 1);
    for _ in 0..3 {
        for _ in 0..4 {
            apply(&node, index)?;
            index += 1;
        }
        node.store.checkpoint(&node.queues, record(index - 1))?;
    }
    apply(&node, index)
}

#[test]
fn restart_begins_at_the_newest_checkpoint() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().expect("temp dir");
        run(&os(), dir.path(), *backend).expect("run");
        assert_eq!(
            checkpoints(dir.path()),
            ["cp-00000000000000000007", "cp-00000000000000000011"],
            "two are kept"
        );
        let node = open(&os(), dir.path(), *backend).expect("reopen");
        assert_eq!(assert_consistent(&node), 12, "the thirteenth entry must be replayed");
        assert_eq!(node.store.newest_record(), Some(record(11)));
        for index in 12..20 {
            apply(&node, index).expect("replay continues");
        }
        assert_eq!(assert_consistent(&node), 20);
    }
}

#[test]
fn checkpoint_is_skipped_without_new_entries() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = open(&os(), dir.path(), Backend::Memory).expect("open");
    node.store.checkpoint(&node.queues, record(0)).expect("nothing applied");
    assert!(checkpoints(dir.path()).is_empty());
    apply(&node, 0).expect("apply");
    for _ in 0..2 {
        node.store.checkpoint(&node.queues, record(0)).expect("checkpoint");
    }
    assert_eq!(checkpoints(dir.path()), ["cp-00000000000000000000"]);
}

#[test]
fn a_crash_after_any_step_leaves_an_older_or_newer_checkpoint() {
    for backend in BACKENDS {
        let mut seen = std::collections::BTreeSet::new();
        for operations in 0.. {
            let dir = tempfile::tempdir().expect("temp dir");
            let stopping: Arc<dyn FileSystem> = StoppingFs::after(operations);
            let completed = run(&stopping, dir.path(), *backend).is_ok();
            let node = open(&os(), dir.path(), *backend).expect("a restart after a crash at any step");
            let entries = assert_consistent(&node);
            assert!(matches!(entries, 0 | 4 | 8 | 12), "{entries} entries after {operations} operations");
            seen.insert(entries);
            let left = checkpoints(dir.path());
            assert!(left.iter().all(|name| !name.ends_with(".tmp")), "{left:?} after a restart");
            drop(node);
            run(&os(), dir.path(), *backend).expect("runs after the restart");
            assert_eq!(checkpoints(dir.path()).len(), 2, "older checkpoints are eventually deleted");
            if completed {
                break;
            }
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [0, 4, 8, 12], "crashes hit every checkpoint");
    }
}

#[test]
fn an_unfinished_checkpoint_is_not_used() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().expect("temp dir");
        let node = open(&os(), dir.path(), *backend).expect("open");
        apply(&node, 0).expect("apply");
        let pending = node
            .store
            .begin_checkpoint(&node.queues, record(0))
            .expect("begin")
            .expect("a new entry was applied");
        // Entries applied while the checkpoint is pending must not be included.
        apply(&node, 1).expect("apply");
        pending.finish(&node.store, &node.queues).expect("finish");
        apply(&node, 2).expect("apply");
        let unfinished = node.store.begin_checkpoint(&node.queues, record(2)).expect("begin");
        drop(unfinished);
        drop(node);
        let node = open(&os(), dir.path(), *backend).expect("reopen");
        assert_eq!(assert_consistent(&node), 1);
    }
}

#[test]
fn older_checkpoint_retains_files_of_deleted_topic() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = open(&os(), dir.path(), Backend::Memory).expect("open");
    let directory = dir.path().join("consumequeue/1-1");
    let checkpoint = |index| {
        let mut batch = WriteBatch::new();
        batch.set_applied(EntryId::new(1, index));
        batch.delete(0, b"queue");
        node.store.state().write(&batch).expect("write");
        node.store.checkpoint(&node.queues, record(index)).expect("checkpoint");
    };
    apply(&node, 0).expect("apply");
    node.store.checkpoint(&node.queues, record(0)).expect("the older one");
    node.queues.remove(1, 1).expect("remove");
    checkpoint(1);
    assert!(directory.exists(), "cp-0 still lists the queue");
    checkpoint(2);
    assert!(!directory.exists(), "both retained checkpoints include the deletion");
}

#[test]
fn unlisted_queue_is_deleted_by_the_next_checkpoint() {
    let dir = tempfile::tempdir().expect("temp dir");
    let directory = dir.path().join("consumequeue/1-1");
    let node = open(&os(), dir.path(), Backend::Memory).expect("open");
    apply(&node, 0).expect("apply");
    node.store.checkpoint(&node.queues, record(0)).expect("a checkpoint that lists the queue");
    let mut batch = WriteBatch::new();
    batch.delete(0, b"queue");
    batch.set_applied(EntryId::new(1, 1));
    node.store.state().write(&batch).expect("write");
    node.queues.remove(1, 1).expect("remove");
    node.store.checkpoint(&node.queues, record(1)).expect("checkpoint");
    drop(node);
    let node = open(&os(), dir.path(), Backend::Memory).expect("reopen");
    assert!(directory.exists(), "the older checkpoint needs it");
    let mut batch = WriteBatch::new();
    batch.set_applied(EntryId::new(1, 2));
    node.store.state().write(&batch).expect("write");
    node.store.checkpoint(&node.queues, record(2)).expect("checkpoint");
    assert!(!directory.exists());
}

fn newest_file(dir: &Path, part: &str) -> PathBuf {
    dir.join("state").join(checkpoints(dir).pop().expect("a checkpoint")).join(part)
}

fn flip(path: &Path) {
    let mut bytes = std::fs::read(path).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    std::fs::remove_file(path).expect("remove");
    OsFileSystem
        .open(path, OpenMode::CreateNew)
        .and_then(|file| file.write_at(&[std::io::IoSlice::new(&bytes)], 0))
        .expect("write back");
}

/// Falls back to the older checkpoint if the newest is corrupt, and fails if both are.
#[test]
fn corrupt_checkpoint_is_skipped_and_state_never_starts_empty() {
    for (backend, part) in [
        (Backend::Memory, "record"),
        (Backend::Memory, "files"),
        (Backend::Memory, "state/state"),
        (Backend::Rocks, "record"),
        (Backend::Rocks, "files"),
        (Backend::Rocks, "state/CURRENT"),
    ] {
        if !BACKENDS.contains(&backend) {
            continue;
        }
        for remove in [false, true] {
            let dir = tempfile::tempdir().expect("temp dir");
            run(&os(), dir.path(), backend).expect("run");
            for name in checkpoints(dir.path()).into_iter().rev() {
                let path = dir.path().join("state").join(name).join(part);
                if remove {
                    std::fs::remove_file(&path).expect("remove");
                } else {
                    flip(&path);
                }
                let opened = open(&os(), dir.path(), backend);
                if checkpoints(dir.path())
                    .last()
                    .is_some_and(|newest| path.starts_with(dir.path().join("state").join(newest)))
                {
                    let node = opened.expect("the older one is used");
                    assert_eq!(assert_consistent(&node), 8, "the state of the older checkpoint");
                } else {
                    let error = opened.expect_err("both checkpoints are corrupt");
                    assert!(matches!(error, StoreError::StateDamaged { .. }), "{error}");
                    assert!(error.to_string().contains(part), "names the file: {error}");
                }
            }
        }
    }
}

#[test]
fn skipped_checkpoint_is_recreated() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().expect("temp dir");
        run(&os(), dir.path(), *backend).expect("run");
        flip(&newest_file(dir.path(), "files"));
        let node = open(&os(), dir.path(), *backend).expect("the older one is used");
        for index in 8..12 {
            apply(&node, index).expect("apply again");
        }
        node.store.checkpoint(&node.queues, record(11)).expect("replaces the corrupt checkpoint");
        drop(node);
        let node = open(&os(), dir.path(), *backend).expect("open");
        assert_eq!(assert_consistent(&node), 12);
    }
}

#[test]
fn pinned_checkpoint_retains_its_files() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().expect("temp dir");
        let node = open(&os(), dir.path(), *backend).expect("open");
        assert!(node.store.pin().is_none(), "there is none yet");
        apply(&node, 0).expect("apply");
        node.store.checkpoint(&node.queues, record(0)).expect("checkpoint");
        let pin = node.store.pin().expect("the first one");
        for index in 1..6 {
            apply(&node, index).expect("apply");
            node.store.checkpoint(&node.queues, record(index)).expect("checkpoint");
        }
        assert_eq!(pin.applied, EntryId::new(1, 0));
        assert_eq!(node.store.oldest_kept(), Some(pin.applied), "the log after it is retained");
        for file in &pin.files {
            let bytes = std::fs::read(dir.path().join(&file.path)).expect("pinned");
            assert!(bytes.len() as u64 >= file.len, "{file:?}");
            if let Some(crc) = file.crc {
                assert_eq!((bytes.len() as u64, crc32c::crc32c(&bytes)), (file.len, crc), "{file:?}");
            }
        }
        let queue =
            pin.files.iter().find(|file| file.path.starts_with("consumequeue")).expect("a queue file");
        assert_eq!(queue.len, 20, "one unit as of the pinned checkpoint");
        drop(pin);
        apply(&node, 6).expect("apply");
        node.store.checkpoint(&node.queues, record(6)).expect("checkpoint");
        assert_eq!(node.store.oldest_kept(), Some(EntryId::new(1, 5)));
        assert_eq!(checkpoints(dir.path()).len(), 2);
    }
}

#[test]
fn restart_restores_checkpointed_minimum_offset() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = open(&os(), dir.path(), Backend::Memory).expect("open");
    for index in 0..10 {
        apply(&node, index).expect("apply");
    }
    node.queues.drop_below(LogOffset(4)).expect("drop");
    assert_eq!(node.queues.range(QUEUE), (QueueOffset(4), QueueOffset(10)));
    node.store.checkpoint(&node.queues, record(9)).expect("checkpoint");
    node.queues.drop_below(LogOffset(7)).expect("not in the checkpoint");
    drop(node);
    let store = StateStore::open(os(), &dir.path().join("state"), FAMILIES, Backend::Memory).expect("state");
    let queues = QueueTable::open(os(), &dir.path().join("consumequeue")).expect("queues");
    queues
        .truncate_to_ranges(&BTreeMap::from([(QUEUE, QueueOffset(10))]), &store.queue_ranges())
        .expect("truncate");
    assert_eq!(queues.range(QUEUE), (QueueOffset(4), QueueOffset(10)));
    let below = queues.read(QUEUE, QueueOffset(3), 1).expect_err("below the minimum");
    assert!(matches!(below, StoreError::BelowMinimum { minimum: QueueOffset(4), .. }), "{below}");
    queues.drop_below(LogOffset(1_000)).expect("everything");
    assert_eq!(queues.range(QUEUE), (QueueOffset(10), QueueOffset(10)), "offsets are not reused");
}

/// Runs `prepare` on a queue of three files that no checkpoint has, and takes a checkpoint. Calls `meanwhile` while the
/// first file that this deletes is being freed. Returns the queue's remaining units and files.
fn delete_files(prepare: impl Fn(&QueueTable), meanwhile: impl Fn(&QueueTable)) -> (Vec<Unit>, usize) {
    let (dir, (fs, freed)) = (tempfile::tempdir().expect("temp dir"), StoppingFs::freeing());
    let store = StateStore::open(os(), &dir.path().join("state"), FAMILIES, Backend::Memory).expect("state");
    let uncached = mq_store::QueueConfig { hot_units: 0, ..Default::default() };
    let node = Node {
        store,
        queues: QueueTable::open_with(fs, &dir.path().join("queues"), uncached).expect("queues"),
    };
    for at in 0..2 * UNITS_PER_FILE {
        node.queues.append(QUEUE, QueueOffset(at), unit(at)).expect("append");
    }
    apply(&node, 2 * UNITS_PER_FILE).expect("apply");
    prepare(&node.queues);
    std::thread::scope(|scope| {
        let checkpoint = scope.spawn(|| node.store.checkpoint(&node.queues, record(0)).expect("checkpoint"));
        let first = freed.recv_timeout(mq_timing::DEADLINE).expect("a file is freed");
        meanwhile(&node.queues);
        node.queues.publish().expect("publish");
        drop(first);
        while !checkpoint.is_finished() {
            drop(freed.recv_timeout(std::time::Duration::from_millis(1)));
        }
    });
    node.queues.sync().expect("no deleted file is dirty");
    let units = node.queues.read(QUEUE, node.queues.range(QUEUE).0, 10).expect("read");
    (units, OsFileSystem.read_dir(&dir.path().join("queues/1-1/0")).map_or(0, |names| names.len()))
}

#[test]
fn appends_continue_while_purged_queue_files_are_freed() {
    let min = 2 * UNITS_PER_FILE;
    let left = delete_files(
        |queues| queues.drop_below(LogOffset(min)).expect("drop"),
        |queues| queues.append(QUEUE, QueueOffset(min + 1), unit(min + 1)).expect("append"),
    );
    assert_eq!(left, (vec![unit(min), unit(min + 1)], 1));
}

#[test]
fn appends_continue_while_a_deleted_topic_is_freed() {
    let left = delete_files(
        |queues| queues.remove(1, 1).expect("remove"),
        |queues| queues.append(QueueId::new(2, 1, 0), QueueOffset(0), unit(0)).expect("append"),
    );
    assert_eq!(left, (vec![], 0));
}

#[test]
fn deletion_spares_a_queue_that_the_replay_recreates_meanwhile() {
    let left = delete_files(
        |queues| queues.truncate(&BTreeMap::new()).expect("hide"),
        |queues| queues.append(QUEUE, QueueOffset(0), unit(7)).expect("append"),
    );
    assert_eq!(left, (vec![unit(7)], 2));
}

#[test]
fn each_checkpoint_lists_the_ranges_at_its_own_entry() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = open(&os(), dir.path(), Backend::Memory).expect("open");
    let (quiet, deleted) = (QueueId { queue: 1, ..QUEUE }, QueueId { topic_id: 2, ..QUEUE });
    for id in [quiet, deleted] {
        node.queues.append(id, QueueOffset(0), unit(0)).expect("append");
    }
    let listed = || {
        Vec::from_iter(node.store.queue_ranges().iter().map(|range| (range.id, range.min.0, range.next.0)))
    };
    apply(&node, 0).expect("apply");
    let pending = node.store.begin_checkpoint(&node.queues, record(0)).expect("begin").expect("due");
    apply(&node, 1).expect("apply");
    node.queues.remove(2, 1).expect("remove");
    pending.finish(&node.store, &node.queues).expect("finish");
    assert_eq!(listed(), [(QUEUE, 0, 1), (quiet, 0, 1), (deleted, 0, 1)]);
    drop(node.store.begin_checkpoint(&node.queues, record(1)).expect("begin"));
    apply(&node, 2).expect("apply");
    node.queues.raise_minimum(quiet, node.queues.first_at(quiet, LogOffset(1)).expect("a queue"));
    node.store.checkpoint(&node.queues, record(2)).expect("checkpoint");
    assert_eq!(listed(), [(QUEUE, 0, 3), (quiet, 1, 1)]);
}
