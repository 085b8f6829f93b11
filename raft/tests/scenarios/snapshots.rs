//! A member that needs purged entries receives the state, queues and log as a snapshot, despite faults.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::Limits;
use mq_raft::testkit::{Cluster, Options, common_log};

use super::joining::promote_when_ready;
use super::purge::{fill, options, wait_for_log_start};
use super::support::{simulated, soon, until};

pub const SEGMENT: u64 = 64 << 10;
/// Slow enough to inject a fault during a transfer of half a megabyte.
const SLOW_BYTES_PER_SECOND: u64 = 200 << 10;

pub fn throttled_options() -> Options {
    let limits = Limits { snapshot_bytes_per_second: SLOW_BYTES_PER_SECOND, ..Limits::default() };
    Options { limits, ..options() }
}

/// Kills a follower, writes, and purges the entries that it needs. Returns the follower and the last index.
pub async fn make_lagging_follower(cluster: &mut Cluster) -> (u64, u64) {
    fill(cluster, "before", 10).await;
    let (leader, _) = cluster.leader().await;
    let follower = leader % 3 + 1;
    cluster.kill(follower).await;
    let last = fill(cluster, "while", 130).await;
    for id in (1..=3).filter(|id| *id != follower) {
        cluster.raise_floor(id, u64::MAX, 2 * SEGMENT);
        wait_for_log_start(cluster, id, 2 * SEGMENT).await;
    }
    (follower, last)
}

pub async fn wait_caught_up(cluster: &Cluster, id: u64, last: u64) {
    let applied = || {
        let member = cluster.member(id);
        let running = member.group.as_ref().is_some_and(|group| group.log().is_some());
        running && member.applied.applied().is_some_and(|applied| applied.index.0 >= last)
    };
    until(&format!("member {id} has entry {last}"), applied).await;
}

pub fn read_files_recursively(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten() {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            found.extend(read_files_recursively(&path));
        } else {
            let bytes = std::fs::read(&path).expect("readable");
            found.insert(path, bytes);
        }
    }
    found
}

/// Returns whether all members are running and have flushed every entry.
fn settled(cluster: &Cluster) -> bool {
    let logs = cluster.logs();
    let flushed = |log: &mq_store::CommitLog| log.watermark().flushed() >= log.last();
    logs.len() == 3 && logs.iter().all(|log| log.end() == logs[0].end() && flushed(log))
}

/// Asserts that all members have identical readable data and that none has stopped.
pub async fn assert_converged(cluster: &Cluster) {
    until("all members have flushed every entry", || settled(cluster)).await;
    let first = cluster.member(1);
    let has_items = |id| cluster.member(id).applied.count() == first.applied.count();
    until("all members have applied every item", || (2..=3).all(has_items)).await;
    let is_staging = |id| cluster.member(id).config.dir.join("staging").exists();
    until("the staging directories are deleted", || !(1..=3).any(is_staging)).await;
    let queues = |id| {
        let dir = cluster.member(id).config.dir.join("consumequeue");
        let files = read_files_recursively(&dir);
        files
            .into_iter()
            .map(|(path, bytes)| {
                (path.strip_prefix(&dir).expect("a path in the directory").to_path_buf(), bytes)
            })
            .collect::<BTreeMap<_, _>>()
    };
    for id in 1..=3 {
        let member = cluster.member(id);
        assert!(member.fatal.lock().is_none(), "{:?}", member.fatal.lock());
        assert_eq!(member.applied.items(), first.applied.items(), "member {id}");
        assert!(queues(id) == queues(1), "queues of member {id}");
        let log = member.group.as_ref().expect("running").log().expect("formed");
        let other = first.group.as_ref().expect("running").log().expect("formed");
        assert_eq!((log.end(), log.chain_at_end()), (other.end(), other.chain_at_end()), "member {id}");
        let summary = |log: &mq_store::CommitLog| {
            let last = log.last().or(log.purged()).expect("entries");
            log.segment_summaries(last.index)
        };
        let (local, all) = (summary(&log).expect("readable"), summary(&other).expect("readable"));
        for segment in
            local.iter().filter(|segment| all.iter().any(|other| other.outline.base == segment.outline.base))
        {
            assert!(all.contains(segment), "member {id}: {segment:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_log_was_purged_catches_up_without_new_writes() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    cluster.start(follower).await.expect("starts on its old directory");
    wait_caught_up(&cluster, follower, last).await;
    let log = cluster.group(follower).log().expect("formed");
    assert!(log.purged().is_some_and(|purged| purged.index.0 > 20), "by a snapshot: {:?}", log.purged());
    assert_eq!(log.physical_start().0, 2 * SEGMENT);
    // It is a full member: it survives a restart, stores new entries and can lead.
    let last = fill(&cluster, "after", 5).await;
    cluster.kill(follower).await;
    cluster.start(follower).await.expect("starts from the installed snapshot");
    wait_caught_up(&cluster, follower, last).await;
    assert_converged(&cluster).await;
    let deadline = soon();
    let (leader, term) = cluster.leader().await;
    cluster
        .group(leader)
        .transfer_leadership(Some(follower), deadline)
        .await
        .expect("the target is caught up");
    let (new_leader, _) = cluster.leader_after(term).await;
    assert_eq!(new_leader, follower);
    fill(&cluster, "led", 5).await;
    assert_converged(&cluster).await;
    cluster.stop().await;
}

/// Returns the inodes of a member's staged segments, except the last, which is still being written.
fn staged_segments(cluster: &Cluster, id: u64) -> BTreeMap<String, u64> {
    inodes(&cluster.member(id).config.dir.join("staging").join("commitlog"))
}

fn inodes(dir: &Path) -> BTreeMap<String, u64> {
    let entries = std::fs::read_dir(dir).into_iter().flatten();
    let mut found: BTreeMap<String, u64> = entries
        .map(|entry| entry.expect("readable"))
        .filter_map(|entry| {
            // The file may have been deleted or renamed concurrently.
            let meta = entry.metadata().ok()?;
            Some((entry.file_name().into_string().expect("a UTF-8 name"), meta.ino()))
        })
        .collect();
    found.pop_last();
    found
}

/// Starts the follower and waits until some segments are on its disk.
pub async fn start_partial_transfer(cluster: &mut Cluster, follower: u64) -> BTreeMap<String, u64> {
    cluster.start(follower).await.expect("starts on its old directory");
    until("some segments are staged", || staged_segments(cluster, follower).len() >= 3).await;
    staged_segments(cluster, follower)
}

pub fn assert_reused(cluster: &Cluster, follower: u64, staged: &BTreeMap<String, u64>) {
    let now = inodes(&cluster.member(follower).config.dir.join("commitlog"));
    let same = staged.iter().filter(|(name, inode)| now.get(*name) == Some(inode)).count();
    assert_eq!(same, staged.len(), "the staged segments were reused: {staged:?}, {now:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_resumes_after_the_receiver_is_killed() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), throttled_options()).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    let staged = start_partial_transfer(&mut cluster, follower).await;
    cluster.kill(follower).await;
    assert_eq!(cluster.group(follower % 3 + 1).log().expect("formed").physical_start().0, 2 * SEGMENT);
    cluster.start(follower).await.expect("starts with half a snapshot");
    wait_caught_up(&cluster, follower, last).await;
    assert_reused(&cluster, follower, &staged);
    assert_converged(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_resumes_from_the_next_leader() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), throttled_options()).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    let staged = start_partial_transfer(&mut cluster, follower).await;
    let (leader, term) = cluster.leader().await;
    cluster.kill(leader).await;
    let (next, _) = cluster.leader_after(term).await;
    assert_ne!(next, follower, "a lagging member cannot be elected");
    wait_caught_up(&cluster, follower, last).await;
    assert_reused(&cluster, follower, &staged);
    cluster.start(leader).await.expect("starts again");
    let last = fill(&cluster, "after", 5).await;
    cluster.applied(last).await;
    assert_converged(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_keeps_data_that_a_transfer_still_reads() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), throttled_options()).await.expect("three members");
    let (follower, _) = make_lagging_follower(&mut cluster).await;
    start_partial_transfer(&mut cluster, follower).await;
    // The partition keeps the transfer open while the leader writes and purges.
    cluster.isolate(follower);
    let (leader, _) = cluster.leader().await;
    cluster.raise_floor(leader, u64::MAX, 5 * SEGMENT);
    for number in 0..40_u32 {
        cluster.propose_anywhere(format!("more-{number:0>4000}").as_bytes()).await;
    }
    // After two purge rounds nothing is deleted, and the entries after the snapshot still exist.
    tokio::time::sleep(Duration::from_millis(2_200)).await;
    let log = cluster.group(leader).log().expect("formed");
    let staged = staged_segments(&cluster, follower).len();
    assert!(staged > 0, "the transfer still runs");
    assert_eq!(log.physical_start().0, 2 * SEGMENT, "the data of the transfer is retained");
    cluster.heal();
    let last = cluster.propose_anywhere(b"last").await.id.index.0;
    wait_caught_up(&cluster, follower, last).await;
    assert_converged(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_added_later_starts_from_a_snapshot() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    fill(&cluster, "before", 80).await;
    for id in 1..=3 {
        cluster.raise_floor(id, u64::MAX, 2 * SEGMENT);
        wait_for_log_start(&cluster, id, 2 * SEGMENT).await;
    }
    let fourth = cluster.joining().await.expect("starts");
    let (leader, _) = cluster.leader().await;
    let added = cluster.group(leader).add_learner("b4", &cluster.address(fourth), soon()).await;
    let added = added.expect("added");
    let last = cluster.propose_anywhere(b"with four").await.id.index.0;
    wait_caught_up(&cluster, fourth, last).await;
    let log = cluster.group(fourth).log().expect("formed");
    assert_eq!(log.physical_start().0, 2 * SEGMENT, "the member caught up from a snapshot");
    assert_eq!(cluster.member(fourth).applied.items(), cluster.member(1).applied.items());
    until("the learner has caught up", || log.last().or(log.purged()).is_some_and(|id| id.index.0 >= last))
        .await;
    promote_when_ready(&cluster, leader, added.id).await;
    cluster.kill(fourth).await;
    cluster.members[3].config.join = false;
    cluster.start(fourth).await.expect("starts again");
    let last = fill(&cluster, "after", 5).await;
    wait_caught_up(&cluster, fourth, last).await;
    assert!(cluster.member(fourth).fatal.lock().is_none());
    cluster.stop().await;
}

/// Flips a bit in every checkpoint and returns their number.
fn corrupt_checkpoints(dir: &Path) -> usize {
    let states = read_files_recursively(&dir.join("state")).into_iter();
    let states = states.filter(|(path, _)| path.file_name().is_some_and(|name| name == "state"));
    let corrupted = states.map(|(path, bytes)| {
        let at = bytes.len() / 2;
        let file = std::fs::OpenOptions::new().write(true).open(&path).expect("a checkpoint");
        file.write_all_at(&[bytes[at] ^ 8], at as u64).expect("writable");
    });
    corrupted.count()
}

/// An unusable state is fetched from another member, and acknowledged entries stay in the local log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_state_is_fetched_and_the_log_tail_is_kept() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    fill(&cluster, "before", 60).await;
    let (leader, _) = cluster.leader().await;
    let (follower, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.kill(other).await;
    // Only the leader and this follower have these entries, so the follower must keep them.
    let last = fill(&cluster, "by two", 25).await;
    cluster.kill(follower).await;
    let segments = inodes(&cluster.member(follower).config.dir.join("commitlog"));
    assert!(corrupt_checkpoints(&cluster.member(follower).config.dir) >= 2, "both checkpoints");
    cluster.start(other).await.expect("starts, far behind");
    cluster.start(follower).await.expect("fetches the state from another member");
    let log = cluster.group(follower).log().expect("formed");
    assert!(log.end() >= cluster.group(leader).log().expect("formed").end(), "no acknowledged entry is lost");
    let now = inodes(&cluster.member(follower).config.dir.join("commitlog"));
    assert_eq!(now, segments, "the local segments are reused");
    cluster.applied(last).await;
    fill(&cluster, "after", 5).await;
    assert_converged(&cluster).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn single_member_with_corrupt_state_fails_to_start() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(1, dir.path().to_path_buf(), options()).await.expect("one member");
    fill(&cluster, "only", 40).await;
    cluster.raise_floor(1, u64::MAX, SEGMENT);
    wait_for_log_start(&cluster, 1, SEGMENT).await;
    cluster.kill(1).await;
    let data_dir = cluster.member(1).config.dir.clone();
    assert!(corrupt_checkpoints(&data_dir) >= 2, "both checkpoints");
    let before = read_files_recursively(&data_dir);
    let started_at = Instant::now();
    let error = cluster.start(1).await.expect_err("no intact state exists");
    assert!(started_at.elapsed() < Duration::from_secs(5), "fails without waiting for a peer");
    assert_eq!(error.exit() as i32, mq_runtime::exit::Exit::Damage as i32);
    assert!(error.to_string().contains("cannot be used"), "{error}");
    let after = read_files_recursively(&data_dir);
    let log = |files: &BTreeMap<PathBuf, Vec<u8>>| {
        let log = files.iter().filter(|(path, _)| path.starts_with(data_dir.join("commitlog")));
        log.map(|(path, bytes)| (path.clone(), bytes.clone())).collect::<Vec<_>>()
    };
    assert!(log(&before) == log(&after), "the files are unchanged");
    // The same without a state directory: an empty state must never start on a purged log.
    std::fs::remove_dir_all(data_dir.join("state")).expect("removable");
    cluster.start(1).await.expect_err("no intact state exists");
    cluster.stop().await;
}

/// Cross-checks this file's comparison helper frame by frame, on logs that are not purged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_not_purged_without_a_retention_floor() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    let last = fill(&cluster, "whole", 40).await;
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    common_log(&cluster.logs(), last).expect("equal logs from the first entry on");
    assert_converged(&cluster).await;
    cluster.stop().await;
}
