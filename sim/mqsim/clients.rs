//! The clients of a node. Like a broker's front ends, they run in its process.

use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use mq_raft::{RaftGroup, Role};
use mq_store::{EncodedItem, LogIndex, StoreError};
use tokio::time::{sleep, timeout};

use crate::history;
use crate::node::Node;
use crate::random::{below, millis, one_in, pick, up_to};

/// Longer than any deadline and pause.
const HANG: Duration = Duration::from_secs(60);

pub async fn run(node: &Node, group: &RaftGroup) {
    if node.role == Role::Witness {
        return std::future::pending().await;
    }
    let writers = (0..node.settings.writers).map(async |_| {
        loop {
            sleep(up_to(node.settings.write_interval)).await;
            for _ in 0..pick([1, 1, 1, 4]) {
                timeout(HANG, write(group)).await.expect("a write ends at its deadline");
            }
        }
    });
    let reader = async {
        loop {
            sleep(millis([1_000])).await;
            timeout(HANG, read_latest(node, group)).await.expect("a read ends at its deadline");
            timeout(HANG, read_log(node, group)).await.expect("a read of the log ends");
        }
    };
    tokio::join!(futures::future::join_all(writers), reader);
}

fn deadline() -> Instant {
    Instant::now() + millis([50, 3_000, 3_000])
}

async fn write(group: &RaftGroup) {
    // Random bytes, so that no two are equal. Only the long ones can be torn.
    let words = 1 + below(pick([4, 4, 32, 256]));
    let body = Bytes::from_iter((0..words).flat_map(|_| below(u64::MAX).to_le_bytes()));
    let (term, items) = (group.leadership().borrow().term, vec![EncodedItem::new(1, 0, 1, &[&body])]);
    let before = history::lock().observed;
    let outcome = match one_in(50) {
        true => group.propose_in_new_segment(term, items, deadline()).await,
        false => group.propose(term, items, deadline()).await,
    };
    let mut history = history::lock();
    match outcome {
        Ok(mut proposed) => {
            let (id, position) = (proposed.id, proposed.results[0].get_u64_le() as usize);
            assert!(
                history.items_at(Some(id)).get(position) == Some(&body),
                "the write at {id} is not in the log"
            );
            assert!(id.term == term, "a write for term {term} is stored at {id}");
            assert!(Some(id.index) > before, "the write at {id} precedes an earlier write or read");
            history.acknowledged = history.acknowledged.max(Some(id.index));
            history.observed = history.observed.max(Some(id.index));
        }
        Err(error) if error.certainly_not_stored() => history.reject(body),
        Err(_) => {}
    }
}

async fn read_latest(node: &Node, group: &RaftGroup) {
    let before = history::lock().observed;
    if group.read_barrier(deadline()).await.is_ok() {
        let applied = node.process.lock().applied;
        assert!(applied >= before, "a read sees {applied:?} after a client saw {before:?}");
        let mut history = history::lock();
        history.observed = history.observed.max(applied);
        history.reads.barrier = true;
    }
}

/// Reads applied entries as a consumer does, which is also how a member finds corruption.
async fn read_log(node: &Node, group: &RaftGroup) -> Option<()> {
    let (log, end) = (group.log()?, node.process.lock().applied?.0 + 1);
    let first = log.first()?.index.0;
    let from = first + below(end.checked_sub(first)?);
    let read = tokio::task::spawn_blocking(move || log.read(LogIndex(from), LogIndex(end), 4 << 10));
    let read = read.await.ok()?;
    if let Err(error @ StoreError::Damaged { .. }) = &read {
        assert!(node.record.lock().log_corrupted, "an intact disk: {error}");
    }
    for placed in read.ok()? {
        let mut history = history::lock();
        let (frame, _) = &history.frames[placed.entry.index.0 as usize];
        let same =
            (frame.id, frame.offset, &frame.body) == (placed.entry.id(), placed.offset, &placed.entry.body);
        assert!(same, "entry {} has changed in the log", frame.id);
        history.reads.log = true;
    }
    Some(())
}
