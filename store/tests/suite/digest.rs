//! Digests are computed while the log, the queues and the state change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mq_store::fs::CrashingFs;
use mq_store::{
    DigestError, DigestSource, Digests, LogIndex, LogOffset, MemoryState, QueueId, QueueOffset, QueueTable,
    State, Unit, WriteBatch,
};

use crate::support::{append, entry, open};

fn until(what: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(8);
    while !done() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn the_state_is_free_while_the_log_is_still_being_read() {
    let fs = Arc::new(CrashingFs::new());
    let opened = open(fs.clone()).expect("opens");
    append(&opened.log, vec![entry(1, 0, 10)]).expect("appends");
    let state: Arc<dyn State> = Arc::new(MemoryState::new(fs, &["rows"]));
    let mut batch = WriteBatch::new();
    batch.put(0, b"key", b"value");
    state.write(&batch).expect("writes");
    let digests = Arc::new(Digests::default());
    // The entry of the mark is not in the files yet: it is waited for.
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
    until("the state is held", || Arc::strong_count(&state) == 1);
    assert_eq!(digests.report(7), None, "the log is still being read");
    assert!(digests.is_computing(7) && !digests.is_computing(8));
    append(&opened.log, vec![entry(1, 1, 10)]).expect("appends");
    until("no report", || digests.report(7).is_some());
    let report = digests.report(7).expect("there it is");
    let names: Vec<_> = report.parts.iter().map(|part| (part.name.as_str(), part.count)).collect();
    assert_eq!(names, [("log/00000000000000000000", 2), ("state/rows", 1)]);
    opened.log.stop();
}

#[test]
fn a_range_of_the_log_is_the_segments_that_hold_a_byte_of_it() {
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
    until("no report", || !digests.is_computing(7));
    let names: Vec<_> =
        digests.report(7).expect("there it is").parts.into_iter().map(|part| part.name).collect();
    assert_eq!(names, ["log/00000000000000004096", "log/00000000000000008192"]);
    log.stop();
}

#[test]
fn a_queue_that_was_trimmed_or_removed_after_the_mark_makes_it_outdated() {
    for removed in [false, true] {
        let fs = Arc::new(CrashingFs::new());
        let log = open(fs.clone()).expect("opens").log;
        append(&log, vec![entry(1, 0, 10)]).expect("appends");
        let queues = QueueTable::open(fs.clone(), "/queues".as_ref()).expect("opens");
        queues.cut(&BTreeMap::new()).expect("is empty");
        let queue = QueueId::new(1, 1, 0);
        for at in 0..4 {
            let unit = Unit { offset: LogOffset(100 * at), size: 50, tag_hash: 0 };
            queues.append(queue, QueueOffset(at), unit).expect("appends");
        }
        queues.publish().expect("publishes");
        let ranges = BTreeMap::from([(queue, queues.range(queue))]);
        if removed { queues.remove(1, 1) } else { queues.drop_below(LogOffset(200)) }.expect("changes");
        let source = DigestSource {
            index: LogIndex(0),
            state: Arc::new(MemoryState::new(fs, &[])),
            families: &[],
            log: log.clone(),
            log_range: LogOffset::ALL,
            queues: Some((queues, ranges)),
        };
        let digests = Arc::new(Digests::default());
        digests.take(&[7], source);
        until("still computing", || !digests.is_computing(7));
        assert_eq!(digests.report(7), None, "a part of a queue would differ from the other members");
        assert!(matches!(digests.error(7), Some(DigestError::Outdated(found)) if found == queue));
        log.stop();
    }
}
