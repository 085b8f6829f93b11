//! Digests are computed while the log, the queues and the state change.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};

use mq_store::fs::CrashingFs;
use mq_store::state::Rows;
use mq_store::{
    DigestError, DigestSource, Digests, LogIndex, LogOffset, MemoryState, QueueId, QueueOffset, QueueTable,
    State, StoreError, Unit, WriteBatch,
};

use crate::support::{append, entry, open, wait_until};

#[test]
fn state_is_released_before_the_log_is_read() {
    let fs = Arc::new(CrashingFs::new());
    let opened = open(fs.clone()).expect("opens");
    append(&opened.log, vec![entry(1, 0, 10)]).expect("appends");
    let state: Arc<dyn State> = Arc::new(MemoryState::new(fs, &["rows"]));
    let mut batch = WriteBatch::new();
    batch.put(0, b"key", b"value");
    state.write(&batch).expect("writes");
    let digests = Arc::new(Digests::default());
    // The mark's entry is not in the log yet, so the digest waits for it.
    let (index, log) = (LogIndex(1), opened.log.clone());
    let source = DigestSource {
        index,
        state: state.clone(),
        families: &["rows"],
        log,
        log_range: LogOffset::ALL,
        queues: None,
    };
    digests.take(&[7], source);
    wait_until("the state was not released", || Arc::strong_count(&state) == 1);
    assert_eq!(digests.report(7), None, "the log is still being read");
    assert!(digests.is_computing(7) && !digests.is_computing(8));
    append(&opened.log, vec![entry(1, 1, 10)]).expect("appends");
    wait_until("no report", || digests.report(7).is_some());
    let report = digests.report(7).expect("report");
    let names: Vec<_> = report.parts.iter().map(|part| (part.name.as_str(), part.count)).collect();
    assert_eq!(names, [("log/00000000000000000000", 2), ("state/rows", 1)]);
    opened.log.stop();
}

#[test]
fn log_range_selects_overlapping_segments() {
    let fs = Arc::new(CrashingFs::new());
    let log = open(fs.clone()).expect("opens").log;
    for index in 0..8 {
        append(&log, vec![entry(1, index, 1_900)]).expect("two fill a segment");
    }
    let (state, digests) = (Arc::new(MemoryState::new(fs, &[])), Arc::new(Digests::default()));
    let log_range = LogOffset(8_191)..LogOffset(12_288);
    digests.take(
        &[7],
        DigestSource { index: LogIndex(7), state, families: &[], log: log.clone(), log_range, queues: None },
    );
    wait_until("no report", || !digests.is_computing(7));
    let names: Vec<_> = digests.report(7).expect("report").parts.into_iter().map(|part| part.name).collect();
    assert_eq!(names, ["log/00000000000000004096", "log/00000000000000008192"]);
    log.stop();
}

/// An empty state that holds the digest thread after its snapshot.
#[derive(Debug)]
struct PausingState {
    state: MemoryState,
    resumed: Mutex<mpsc::Receiver<()>>,
}

impl State for PausingState {
    fn snapshot(&self, read: &mut dyn FnMut(&dyn Rows)) {
        self.state.snapshot(read);
        self.resumed.lock().expect("not poisoned").recv().expect("resumed");
    }

    fn get(&self, family: usize, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.state.get(family, key)
    }

    fn scan(
        &self,
        family: usize,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.state.scan(family, from, to, visit)
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), StoreError> {
        self.state.write(batch)
    }

    fn checkpoint(&self, path: &Path) -> Result<(), StoreError> {
        self.state.checkpoint(path)
    }

    fn families(&self) -> usize {
        self.state.families()
    }
}

/// Digests a queue of four units whose state expects `next` units. `change` runs after the mark, before the queue is read.
fn digest_queue(next: u64, change: impl FnOnce(&QueueTable)) -> Arc<Digests> {
    let fs = Arc::new(CrashingFs::new());
    let log = open(fs.clone()).expect("opens").log;
    append(&log, vec![entry(1, 0, 10)]).expect("appends");
    let queues = QueueTable::open(fs.clone(), "/queues".as_ref()).expect("opens");
    queues.truncate(&BTreeMap::new()).expect("is empty");
    let queue = QueueId::new(1, 1, 0);
    for at in 0..4 {
        let unit = Unit { offset: LogOffset(100 * at), size: 50, tag_hash: 0 };
        queues.append(queue, QueueOffset(at), unit).expect("appends");
    }
    queues.publish().expect("publishes");
    let (resume, resumed) = mpsc::channel();
    let source = DigestSource {
        index: LogIndex(0),
        state: Arc::new(PausingState { state: MemoryState::new(fs, &[]), resumed: Mutex::new(resumed) }),
        families: &[],
        log: log.clone(),
        log_range: LogOffset::ALL,
        queues: Some((queues.clone(), BTreeMap::from([(queue, (QueueOffset(0), QueueOffset(next)))]))),
    };
    let digests = Arc::new(Digests::default());
    digests.take(&[7], source);
    change(&queues);
    resume.send(()).expect("the digest thread waits");
    wait_until("still computing", || !digests.is_computing(7));
    log.stop();
    digests
}

#[test]
fn trimming_or_removing_a_queue_outdates_the_mark() {
    let trimmed = digest_queue(4, |queues| queues.drop_below(LogOffset(200)).expect("trims"));
    let removed = digest_queue(4, |queues| queues.remove(1, 1).expect("removes"));
    for digests in [trimmed, removed] {
        assert_eq!(digests.report(7), None, "a part of a queue would differ from the other members");
        assert!(matches!(digests.error(7), Some(DigestError::Outdated(_))));
    }
}

#[test]
fn short_queue_reports_a_lower_count() {
    let report = digest_queue(6, |_| {}).report(7).expect("computed");
    let part = report.parts.iter().find(|part| part.name == "queue/1-1/0").expect("the queue");
    assert_eq!(part.count, 4);
}
