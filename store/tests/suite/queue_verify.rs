//! With missing, short or corrupt ConsumeQueue files, readers get either the correct units or an error.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mq_store::consume_queue::UNITS_PER_FILE;
use mq_store::{
    LogOffset, OsFileSystem, QueueConfig, QueueId, QueueOffset, QueueRange, QueueRun, QueueSource,
    QueueTable, StoreError, Unit, running_digest,
};

const QUEUE: QueueId = QueueId { topic_id: 1, incarnation: 1, queue: 0 };
const OTHER: QueueId = QueueId { topic_id: 2, incarnation: 1, queue: 3 };
/// Units per log segment.
const PER_SEGMENT: u64 = 130_000;
const SEGMENT: u64 = PER_SEGMENT * 8;
/// Three full files and part of a fourth.
const UNITS: u64 = 3 * UNITS_PER_FILE + 777;

fn unit(at: u64) -> Unit {
    Unit { offset: LogOffset(at * 8), size: at as u32 + 1, tag_hash: -(at as i64) }
}

/// A source that rebuilds any queue up to `UNITS` from [`unit`].
#[derive(Debug, Default)]
struct Log {
    rebuilt_runs: AtomicUsize,
    wrong: bool,
}

fn queue_run(id: QueueId, segment: u64) -> QueueRun {
    let (first, next) = (segment * PER_SEGMENT, ((segment + 1) * PER_SEGMENT).min(UNITS));
    let digest_before = (0..first).map(unit).fold(0, |digest, unit| running_digest(digest, &unit));
    let digest = (first..next).map(unit).fold(digest_before, |digest, unit| running_digest(digest, &unit));
    let segment = LogOffset(segment * SEGMENT);
    QueueRun { id, segment, first: QueueOffset(first), next: QueueOffset(next), digest_before, digest }
}

impl QueueSource for Log {
    fn run(&self, id: QueueId, position: QueueOffset) -> Result<Option<QueueRun>, StoreError> {
        Ok(Some(queue_run(id, position.0 / PER_SEGMENT)))
    }

    fn first_at(&self, _: QueueId, floor: LogOffset) -> Result<Option<QueueOffset>, StoreError> {
        Ok(Some(QueueOffset((floor.0 / SEGMENT * PER_SEGMENT).min(UNITS))))
    }

    fn make(
        &self,
        runs: &[QueueRun],
        put: &mut dyn FnMut(usize, &[Unit]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        for (index, run) in runs.iter().enumerate() {
            self.rebuilt_runs.fetch_add(1, Ordering::Relaxed);
            let mut units: Vec<Unit> = (run.first.0..run.next.0).map(unit).collect();
            if self.wrong {
                units[5].size += 1;
            }
            units.chunks(10_000).try_for_each(|units| put(index, units))?;
        }
        Ok(())
    }
}

fn fill(dir: &Path) {
    let table = QueueTable::open(Arc::new(OsFileSystem), dir).expect("open");
    for id in [QUEUE, OTHER] {
        for at in 0..UNITS {
            table.append(id, QueueOffset(at), unit(at)).expect("append");
            if at % 100_000 == 0 {
                table.publish().expect("publish");
            }
        }
    }
    table.publish().expect("publish");
}

fn reopened(dir: &Path, min: u64, log: Arc<Log>) -> (QueueTable, mq_store::consume_queue::Missing) {
    let config = QueueConfig { open_files: 4, hot_units: 10, read_units: 50_000 };
    let table = QueueTable::open_with(Arc::new(OsFileSystem), dir, config).expect("open");
    let ranges = [QUEUE, OTHER].map(|id| QueueRange { id, min: QueueOffset(min), next: QueueOffset(UNITS) });
    let tails = [QUEUE, OTHER].map(|id| queue_run(id, UNITS / PER_SEGMENT));
    let missing =
        table.truncate_and_verify(&tails, &ranges, log).expect("missing units do not fail a restart");
    (table, missing)
}

fn assert_units(table: &QueueTable, id: QueueId, from: u64) -> Result<(), StoreError> {
    let mut next = from;
    table.for_each_unit(id, &mut |at, found| {
        assert_eq!((at.0, found), (next, unit(next)), "queue {id}");
        next += 1;
    })?;
    assert_eq!(next, UNITS);
    Ok(())
}

fn file(dir: &Path, id: QueueId, number: u64) -> std::path::PathBuf {
    let name = format!("{:020}", number * 6_000_000);
    dir.join(format!("{}-{}/{}/{name}", id.topic_id, id.incarnation, id.queue))
}

#[expect(clippy::disallowed_methods, reason = "corrupts files outside the file layer")]
fn put(path: &Path, bytes: &[u8]) {
    std::fs::write(path, bytes).expect("written");
}

#[test]
fn bad_queue_file_is_rebuilt_before_it_is_read() {
    let dir = tempfile::tempdir().expect("temp dir");
    fill(dir.path());
    let names = ["missing", "empty", "half", "random", "directory", "swapped", "all queues gone"];
    let before: BTreeMap<u64, Vec<u8>> = (0..4)
        .map(|number| (number, std::fs::read(file(dir.path(), QUEUE, number)).expect("exists")))
        .collect();
    for (case, name) in names.iter().enumerate() {
        for number in [0, 1, 3] {
            let path = file(dir.path(), QUEUE, number);
            let bytes = &before[&number];
            match case {
                0 => std::fs::remove_file(&path).expect("removed"),
                1 => put(&path, &[]),
                2 => put(&path, &bytes[..bytes.len() / 2]),
                3 => put(&path, &bytes.iter().map(|byte| byte ^ 0x55).collect::<Vec<_>>()),
                4 => {
                    std::fs::remove_file(&path).expect("removed");
                    std::fs::create_dir(&path).expect("a directory");
                }
                5 => {
                    let (head, rest) = bytes.split_at(20);
                    let swapped = [&rest[..20], head, &rest[20..]].concat();
                    put(&path, &swapped);
                }
                _ => {
                    std::fs::remove_dir_all(dir.path().join("1-1")).expect("removed");
                    std::fs::remove_dir_all(dir.path().join("2-1")).expect("removed");
                }
            }
            let log = Arc::new(Log::default());
            let (table, missing) = reopened(dir.path(), 0, Arc::clone(&log));
            assert_eq!(missing.is_empty(), matches!(case, 3 | 5), "{name} {number}");
            // Cover both rebuilding on read and rebuilding in the background.
            let at = number * UNITS_PER_FILE;
            assert_eq!(
                table.read(QUEUE, QueueOffset(at), 3).expect("read"),
                [unit(at), unit(at + 1), unit(at + 2)]
            );
            table.rebuild(&missing).expect("rebuilt");
            assert_units(&table, QUEUE, 0).expect("all units");
            assert_units(&table, OTHER, 0).expect("all units");
            assert!(log.rebuilt_runs.load(Ordering::Relaxed) > 0, "{name} {number}: something was rebuilt");
            table.sync().expect("durable");
            // The queue still accepts appends.
            table.append(QUEUE, QueueOffset(UNITS), unit(UNITS)).expect("append");
            table.publish().expect("publish");
            drop(table);
            let log = Arc::new(Log::default());
            let (table, missing) = reopened(dir.path(), 0, Arc::clone(&log));
            assert!(missing.is_empty(), "{name} {number}");
            assert_units(&table, QUEUE, 0).expect("all units");
            assert_eq!(
                log.rebuilt_runs.load(Ordering::Relaxed),
                0,
                "{name} {number}: intact files are not rebuilt"
            );
            if case == 6 {
                break;
            }
        }
    }
}

#[test]
fn units_with_a_wrong_digest_are_never_returned() {
    let dir = tempfile::tempdir().expect("temp dir");
    fill(dir.path());
    let path = file(dir.path(), QUEUE, 1);
    let mut bytes = std::fs::read(&path).expect("exists");
    bytes[1_000_000] ^= 1;
    put(&path, &bytes);
    let (table, _) = reopened(dir.path(), 0, Arc::new(Log { wrong: true, ..Log::default() }));
    let at = UNITS_PER_FILE + 50_000;
    for _ in 0..2 {
        let rejected =
            table.read(QUEUE, QueueOffset(at), 1).expect_err("both the file and the log are wrong");
        assert!(matches!(rejected, StoreError::Corrupt { .. }), "{rejected}");
    }
    assert_eq!(table.read(QUEUE, QueueOffset(0), 1).expect("another run"), [unit(0)]);
    assert_units(&table, OTHER, 0).expect("another queue");
    drop(table);
    let (table, _) = reopened(dir.path(), 0, Arc::default());
    assert_units(&table, QUEUE, 0).expect("rebuilt from a correct log");
}

#[test]
fn units_below_the_minimum_are_not_rebuilt() {
    let dir = tempfile::tempdir().expect("temp dir");
    fill(dir.path());
    let log = Arc::new(Log::default());
    let (table, _) = reopened(dir.path(), 0, Arc::clone(&log));
    table.drop_below(LogOffset(4 * SEGMENT + 5)).expect("dropped");
    let min = 4 * PER_SEGMENT;
    assert_eq!(table.range(QUEUE).0, QueueOffset(min), "the first unit of that segment");
    drop(table);
    std::fs::remove_dir_all(dir.path().join("1-1")).expect("removed");
    let (table, missing) = reopened(dir.path(), min, Arc::clone(&log));
    table.rebuild(&missing).expect("rebuilt");
    assert_units(&table, QUEUE, min).expect("from the minimum on");
    assert!(!file(dir.path(), QUEUE, 0).exists(), "nothing below the minimum");
    assert_eq!(log.rebuilt_runs.load(Ordering::Relaxed), 3, "only segments 4 to 6 are rebuilt");
}

#[test]
fn closed_table_stops_rebuilding() {
    let dir = tempfile::tempdir().expect("temp dir");
    fill(dir.path());
    std::fs::remove_dir_all(dir.path().join("2-1")).expect("removed");
    let log = Arc::new(Log::default());
    let (table, missing) = reopened(dir.path(), 0, Arc::clone(&log));
    table.close();
    table.rebuild(&missing).expect("ends early");
    table.read(OTHER, QueueOffset(0), 1).expect_err("not verified any more");
    let written = std::fs::read(file(dir.path(), OTHER, 0)).expect("created empty");
    assert!(written.iter().all(|byte| *byte == 0), "no unit was written");
}
