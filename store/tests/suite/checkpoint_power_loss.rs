//! Checkpoints and queues survive power loss at any operation, and a log that contradicts a checkpoint is
//! rejected.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mq_store::fs::{CrashingFs, Failure};
use mq_store::{
    Backend, CheckpointRecord, EntryId, FileSystem, LogOffset, QueueId, QueueOffset, QueueTable, Result,
    StateStore, Unit, VoteRecord, WriteBatch,
};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::support::{self, SeedGuard, append, entry, open_with, seeds};

const FAMILIES: &[&str] = &["next", "data"];

fn group(dir: &str) -> PathBuf {
    Path::new(support::GROUP).join(dir)
}

/// Returns the queue of entry `index`. Topics are deleted and recreated over time.
fn queue_of(index: u64) -> QueueId {
    QueueId::new((index % 3) as u32, (index / 40) as u32, 0)
}

struct Node {
    store: StateStore,
    queues: QueueTable,
}

fn next_offsets(node: &StateStore) -> Result<BTreeMap<QueueId, QueueOffset>> {
    let mut next = BTreeMap::new();
    node.state().scan(0, &[], None, &mut |key, value| {
        let number = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().expect("4 bytes"));
        let id = QueueId::new(number(&key[..4]), number(&key[4..]), 0);
        next.insert(id, QueueOffset(u64::from_be_bytes(value.try_into().expect("8 bytes"))));
        true
    })?;
    Ok(next)
}

fn open(fs: &CrashingFs) -> Result<Node> {
    let fs: Arc<dyn FileSystem> = Arc::new(fs.clone());
    let store = StateStore::open(fs.clone(), &group("state"), FAMILIES, Backend::Memory)?;
    let queues = QueueTable::open(fs, &group("consumequeue"))?;
    queues.truncate(&next_offsets(&store)?)?;
    Ok(Node { store, queues })
}

fn key(id: QueueId) -> Vec<u8> {
    [id.topic_id.to_be_bytes(), id.incarnation.to_be_bytes()].concat()
}

fn apply(node: &Node, index: u64) -> Result<()> {
    let id = queue_of(index);
    let next = next_offsets(&node.store)?.get(&id).copied().unwrap_or_default();
    let mut batch = WriteBatch::new();
    node.queues.append(id, next, Unit { offset: LogOffset(index), size: 1, tag_hash: 7 })?;
    batch.put(0, &key(id), &(next.0 + 1).to_be_bytes());
    batch.put(1, &index.to_be_bytes(), b"");
    if id.incarnation > 0 {
        // The previous incarnation is deleted.
        let before = QueueId { incarnation: id.incarnation - 1, ..id };
        batch.delete(0, &key(before));
        node.queues.remove(before.topic_id, before.incarnation)?;
    }
    batch.set_applied(EntryId::new(1, index));
    node.store.state().write(&batch)?;
    node.queues.publish()
}

/// Asserts that the state and queues reflect the same log prefix, and returns its length.
fn check(node: &Node) -> u64 {
    let entries = node.store.applied().expect("applied").map_or(0, |id| id.index.0 + 1);
    let mut expected: BTreeMap<QueueId, Vec<u64>> = BTreeMap::new();
    for index in 0..entries {
        let id = queue_of(index);
        expected.entry(id).or_default().push(index);
        if id.incarnation > 0 {
            expected.remove(&QueueId { incarnation: id.incarnation - 1, ..id });
        }
    }
    assert_eq!(node.queues.queues(), expected.keys().copied().collect::<Vec<_>>());
    for (id, indexes) in expected {
        let mut found = Vec::new();
        node.queues.for_each_unit(id, &mut |_, unit| found.push(unit.offset.0)).expect("units");
        assert_eq!(found, indexes, "queue {id}");
    }
    entries
}

fn record() -> CheckpointRecord {
    CheckpointRecord { vote: None, log_end: LogOffset(0), chain: 0 }
}

/// Resumes applying entries, tracking the last checkpointed one in `acknowledged`.
fn run_process(fs: &CrashingFs, rng: &mut StdRng, acknowledged: &mut u64) -> Result<()> {
    let node = open(fs)?;
    let mut index = check(&node);
    assert!(index >= *acknowledged, "only {index} of {acknowledged} checkpointed entries survived");
    for _ in 0..rng.random_range(1..8) {
        for _ in 0..rng.random_range(1..20) {
            apply(&node, index)?;
            index += 1;
        }
        node.store.checkpoint(&node.queues, record())?;
        *acknowledged = index;
    }
    Ok(())
}

#[test]
fn acknowledged_checkpoint_survives_power_loss_at_any_step() {
    let mut crashes = 0;
    for seed in seeds(300) {
        let _seed = SeedGuard(seed, "--test suite checkpoint_power_loss::");
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut fs, mut acknowledged) = (CrashingFs::new(), 0);
        for _ in 0..rng.random_range(1..6) {
            fs.fail(Failure::ForEver(rng.random_range(0..200)));
            crashes += u32::from(run_process(&fs, &mut rng, &mut acknowledged).is_err());
            fs = if rng.random_bool(0.7) { fs.power_cut(rng.random()) } else { fs.kill() };
        }
        let node = open(&fs).expect("opens after any crash");
        assert!(check(&node) >= acknowledged);
        for name in fs.read_dir(&group("state")).expect("lists") {
            let has_record = fs.exists(&group("state").join(&name).join("record")).expect("readable");
            assert!(has_record, "{name} is half deleted, which a start reports as corruption");
        }
    }
    assert!(crashes > 100 || seeds(300).len() == 1, "only {crashes} runs crashed during an operation");
}

#[test]
fn log_or_vote_contradicting_checkpoint_is_rejected() {
    let fs: Arc<dyn FileSystem> = Arc::new(CrashingFs::new());
    let opened =
        open_with(fs.clone(), Path::new(support::GROUP), support::config(), None).expect("open the log");
    append(&opened.log, (0..4).map(|index| entry(1, index, 50)).collect()).expect("append");
    let last = opened.log.read(mq_store::LogIndex(3), mq_store::LogIndex(4), 1).expect("read").remove(0);
    let vote = |term| Some(VoteRecord { term, node: 1, committed: true });
    let checkpoint_at = |name: &str, applied, chain| {
        let store = StateStore::open(fs.clone(), &group(name), FAMILIES, Backend::Memory).expect("open");
        let mut batch = WriteBatch::new();
        batch.set_applied(applied);
        store.state().write(&batch).expect("write");
        let record = CheckpointRecord { vote: vote(5), log_end: opened.log.end(), chain };
        store.checkpoint(None, record).expect("checkpoint");
        store
    };
    let good = checkpoint_at("good", EntryId::new(1, 3), last.head_crc);
    good.check(&opened.log, vote(5)).expect("the original log");
    append(&opened.log, vec![entry(6, 4, 50)]).expect("append");
    good.check(&opened.log, vote(6)).expect("a longer log and a newer vote");
    for (store, vote, context) in [
        (&good, vote(4), "an older vote"),
        (&good, None, "no vote"),
        (&checkpoint_at("chain", EntryId::new(1, 3), !last.head_crc), vote(5), "a different chain value"),
        (&checkpoint_at("term", EntryId::new(2, 3), last.head_crc), vote(5), "an entry of another term"),
        (&checkpoint_at("end", EntryId::new(6, 5), last.head_crc), vote(5), "a log that ends before it"),
    ] {
        let rejected = store.check(&opened.log, vote).expect_err(context);
        assert!(rejected.to_string().contains("record"), "{context}: {rejected}");
    }
}
