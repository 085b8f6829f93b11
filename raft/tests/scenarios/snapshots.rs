//! A member that needs what the others have purged gets their state, queues and log, whatever happens on the way.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mq_raft::Limits;
use mq_raft::testkit::{Cluster, Options, common_log};

use super::purge::{begins_at, fill, options};

pub const SEGMENT: u64 = 64 << 10;
/// Slow enough that something can happen on the way of half a megabyte.
const SLOW: u64 = 200 << 10;

pub fn slow() -> Options {
    let limits = Limits { snapshot_bytes_per_second: SLOW, ..Limits::default() };
    Options { limits, ..options() }
}

/// Kills a follower, writes, and purges what it needs. (the follower, what everybody has to hold)
pub async fn left_behind(cluster: &mut Cluster) -> (u64, u64) {
    fill(cluster, "before", 10).await;
    let (leader, _) = cluster.leader().await;
    let follower = leader % 3 + 1;
    cluster.kill(follower).await;
    let last = fill(cluster, "while", 130).await;
    for id in (1..=3).filter(|id| *id != follower) {
        cluster.raise_floor(id, u64::MAX, 2 * SEGMENT);
        begins_at(cluster, id, 2 * SEGMENT).await;
    }
    (follower, last)
}

pub async fn until(what: &str, seconds: u64, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !done() {
        assert!(Instant::now() < deadline, "not within {seconds} s: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub async fn caught_up(cluster: &Cluster, id: u64, last: u64) {
    let applied = || {
        let member = cluster.member(id);
        let runs = member.group.as_ref().is_some_and(|group| group.log().is_some());
        runs && member.applied.applied().is_some_and(|applied| applied.index.0 >= last)
    };
    until(&format!("member {id} has entry {last}"), 20, applied).await;
}

pub fn files_below(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten() {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            found.extend(files_below(&path));
        } else {
            let bytes = std::fs::read(&path).expect("readable");
            found.insert(path, bytes);
        }
    }
    found
}

/// Everything runs, and everything is on every disk.
fn settled(cluster: &Cluster) -> bool {
    let logs = cluster.logs();
    let flushed = |log: &mq_store::CommitLog| log.watermark().flushed() >= log.last();
    logs.len() == 3 && logs.iter().all(|log| log.end() == logs[0].end() && flushed(log))
}

/// Everything that a reader could see is equal on all members, and nobody stopped.
pub async fn equal(cluster: &Cluster) {
    until("every member has everything", 10, || settled(cluster)).await;
    let first = cluster.member(1);
    let queues = |id| {
        let dir = cluster.member(id).config.dir.join("consumequeue");
        let files = files_below(&dir);
        files
            .into_iter()
            .map(|(path, bytes)| (path.strip_prefix(&dir).expect("below").to_path_buf(), bytes))
            .collect::<BTreeMap<_, _>>()
    };
    for id in 1..=3 {
        let member = cluster.member(id);
        assert!(member.fatal.lock().is_none(), "{:?}", member.fatal.lock());
        assert_eq!(member.applied.items(), first.applied.items(), "member {id}");
        assert!(queues(id) == queues(1), "queues of member {id}");
        assert!(!member.config.dir.join("staging").exists(), "member {id}: nothing is left over");
        let log = member.group.as_ref().expect("runs").log().expect("formed");
        let other = first.group.as_ref().expect("runs").log().expect("formed");
        assert_eq!((log.end(), log.chain_at_end()), (other.end(), other.chain_at_end()), "member {id}");
        let summary = |log: &mq_store::CommitLog| {
            let last = log.last().or(log.purged()).expect("entries");
            log.segment_summaries(last.index)
        };
        let (mine, all) = (summary(&log).expect("readable"), summary(&other).expect("readable"));
        for segment in
            mine.iter().filter(|segment| all.iter().any(|one| one.outline.base == segment.outline.base))
        {
            assert!(all.contains(segment), "member {id}: {segment:?}");
        }
    }
}

/// RB-6
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_log_was_purged_catches_up_without_new_writes() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    let (follower, last) = left_behind(&mut cluster).await;
    cluster.start(follower).await.expect("starts on its old folder");
    caught_up(&cluster, follower, last).await;
    let log = cluster.group(follower).log().expect("formed");
    assert!(log.purged().is_some_and(|purged| purged.index.0 > 20), "by a snapshot: {:?}", log.purged());
    assert_eq!(log.physical_start().0, 2 * SEGMENT);
    // It is a full member: it survives a restart, holds new entries, can lead.
    let last = fill(&cluster, "after", 5).await;
    cluster.kill(follower).await;
    cluster.start(follower).await.expect("starts on what was installed");
    caught_up(&cluster, follower, last).await;
    equal(&cluster).await;
    let deadline = Instant::now() + Duration::from_secs(5);
    let (leader, term) = cluster.leader().await;
    cluster.group(leader).transfer_leadership(Some(follower), deadline).await.expect("it has everything");
    let (now, _) = cluster.leader_after(term).await;
    assert_eq!(now, follower);
    fill(&cluster, "led", 5).await;
    equal(&cluster).await;
    cluster.stop().await;
}

/// The staged segments of a member and their inodes, the last one left out: it is being written.
fn staged_segments(cluster: &Cluster, id: u64) -> BTreeMap<String, u64> {
    inodes(&cluster.member(id).config.dir.join("staging").join("commitlog"))
}

fn inodes(dir: &Path) -> BTreeMap<String, u64> {
    let entries = std::fs::read_dir(dir).into_iter().flatten();
    let mut found: BTreeMap<String, u64> = entries
        .map(|entry| entry.expect("readable"))
        .filter_map(|entry| {
            // Removed or renamed in this moment.
            let meta = entry.metadata().ok()?;
            Some((entry.file_name().into_string().expect("plain"), meta.ino()))
        })
        .collect();
    found.pop_last();
    found
}

/// Starts the follower and waits until some segments are on its disk.
pub async fn half_way(cluster: &mut Cluster, follower: u64) -> BTreeMap<String, u64> {
    cluster.start(follower).await.expect("starts on its old folder");
    until("some segments came", 15, || staged_segments(cluster, follower).len() >= 3).await;
    staged_segments(cluster, follower)
}

pub fn kept(cluster: &Cluster, follower: u64, staged: &BTreeMap<String, u64>) {
    let now = inodes(&cluster.member(follower).config.dir.join("commitlog"));
    let same = staged.iter().filter(|(name, inode)| now.get(*name) == Some(inode)).count();
    assert_eq!(same, staged.len(), "what had come is what was installed: {staged:?}, {now:?}");
}

/// RB-6 (cut during the transfer)
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_goes_on_after_the_receiver_was_killed() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), slow()).await.expect("three members");
    let (follower, last) = left_behind(&mut cluster).await;
    let staged = half_way(&mut cluster, follower).await;
    cluster.kill(follower).await;
    assert_eq!(cluster.group(follower % 3 + 1).log().expect("formed").physical_start().0, 2 * SEGMENT);
    cluster.start(follower).await.expect("starts with half a snapshot");
    caught_up(&cluster, follower, last).await;
    kept(&cluster, follower, &staged);
    equal(&cluster).await;
    cluster.stop().await;
}

/// RB-6 (another leader during the transfer)
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_goes_on_from_the_next_leader() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), slow()).await.expect("three members");
    let (follower, last) = left_behind(&mut cluster).await;
    let staged = half_way(&mut cluster, follower).await;
    let (leader, term) = cluster.leader().await;
    cluster.kill(leader).await;
    let (next, _) = cluster.leader_after(term).await;
    assert_ne!(next, follower, "it lacks entries");
    caught_up(&cluster, follower, last).await;
    kept(&cluster, follower, &staged);
    cluster.start(leader).await.expect("starts again");
    let last = fill(&cluster, "after", 5).await;
    cluster.applied(last).await;
    equal(&cluster).await;
    cluster.stop().await;
}

/// RB-6 (retention during the transfer)
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_waits_for_what_a_transfer_still_reads() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), slow()).await.expect("three members");
    let (follower, _) = left_behind(&mut cluster).await;
    half_way(&mut cluster, follower).await;
    let (leader, _) = cluster.leader().await;
    cluster.raise_floor(leader, u64::MAX, 5 * SEGMENT);
    for number in 0..40_u32 {
        cluster.propose_anywhere(format!("more-{number:0>4000}").as_bytes()).await;
    }
    // Two looks at the floor later nothing is gone, and the entries behind S are there.
    tokio::time::sleep(Duration::from_millis(2_200)).await;
    let log = cluster.group(leader).log().expect("formed");
    let arriving = staged_segments(&cluster, follower).len();
    assert!(arriving > 0, "the transfer still runs");
    assert_eq!(log.physical_start().0, 2 * SEGMENT, "the transfer's bytes stay");
    let last = cluster.propose_anywhere(b"last").await.id.index.0;
    caught_up(&cluster, follower, last).await;
    equal(&cluster).await;
    cluster.stop().await;
}

/// A fresh node gets what its group has no entries for any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_added_later_starts_from_a_snapshot() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    fill(&cluster, "before", 80).await;
    for id in 1..=3 {
        cluster.raise_floor(id, u64::MAX, 2 * SEGMENT);
        begins_at(&cluster, id, 2 * SEGMENT).await;
    }
    let fourth = cluster.joining().await.expect("starts");
    let (leader, _) = cluster.leader().await;
    let deadline = || Instant::now() + Duration::from_secs(5);
    let added = cluster.group(leader).add_learner("b4", &cluster.address(fourth), deadline()).await;
    let added = added.expect("added");
    let last = cluster.propose_anywhere(b"with four").await.id.index.0;
    caught_up(&cluster, fourth, last).await;
    let log = cluster.group(fourth).log().expect("formed");
    assert_eq!(log.physical_start().0, 2 * SEGMENT, "by a snapshot");
    assert_eq!(cluster.member(fourth).applied.items(), cluster.member(1).applied.items());
    until("it may vote", 10, || log.last().or(log.purged()).is_some_and(|id| id.index.0 >= last)).await;
    cluster.group(leader).promote(added.id, deadline()).await.expect("it is current");
    cluster.kill(fourth).await;
    cluster.members[3].config.join = false;
    cluster.start(fourth).await.expect("starts again");
    let last = fill(&cluster, "after", 5).await;
    caught_up(&cluster, fourth, last).await;
    assert!(cluster.member(fourth).fatal.lock().is_none());
    cluster.stop().await;
}

/// Flips a bit in every checkpoint; how many there are.
fn spoil(dir: &Path) -> usize {
    let states = files_below(&dir.join("state")).into_iter();
    let states = states.filter(|(path, _)| path.file_name().is_some_and(|name| name == "state"));
    let spoilt = states.map(|(path, bytes)| {
        let at = bytes.len() / 2;
        let file = std::fs::OpenOptions::new().write(true).open(&path).expect("a checkpoint");
        file.write_all_at(&[bytes[at] ^ 8], at as u64).expect("writable");
    });
    spoilt.count()
}

/// D7: a state that cannot be used comes from another member; what this one has confirmed stays in its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_state_is_fetched_and_the_logs_tail_stays() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    fill(&cluster, "before", 60).await;
    let (leader, _) = cluster.leader().await;
    let (follower, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.kill(other).await;
    // Confirmed by leader and follower only: the follower must not forget them.
    let last = fill(&cluster, "by two", 25).await;
    cluster.kill(follower).await;
    let segments = inodes(&cluster.member(follower).config.dir.join("commitlog"));
    assert!(spoil(&cluster.member(follower).config.dir) >= 2, "both checkpoints");
    cluster.start(other).await.expect("starts, far behind");
    cluster.start(follower).await.expect("its state came from another member");
    let log = cluster.group(follower).log().expect("formed");
    assert!(log.end() >= cluster.group(leader).log().expect("formed").end(), "nothing confirmed is gone");
    let now = inodes(&cluster.member(follower).config.dir.join("commitlog"));
    assert_eq!(now, segments, "its own segments, nothing was shipped");
    cluster.applied(last).await;
    fill(&cluster, "after", 5).await;
    equal(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_of_one_with_a_damaged_state_says_so_and_stops() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(1, dir.path().to_path_buf(), options()).await.expect("one member");
    fill(&cluster, "only", 40).await;
    cluster.raise_floor(1, u64::MAX, SEGMENT);
    begins_at(&cluster, 1, SEGMENT).await;
    cluster.kill(1).await;
    let folder = cluster.member(1).config.dir.clone();
    assert!(spoil(&folder) >= 2, "both checkpoints");
    let before = files_below(&folder);
    let begun = Instant::now();
    let error = cluster.start(1).await.expect_err("its state is nowhere");
    assert!(begun.elapsed() < Duration::from_secs(5), "nobody is waited for");
    assert_eq!(error.exit() as i32, mq_runtime::exit::Exit::Damage as i32);
    assert!(error.to_string().contains("cannot be used"), "{error}");
    let after = files_below(&folder);
    let log = |files: &BTreeMap<PathBuf, Vec<u8>>| {
        let log = files.iter().filter(|(path, _)| path.starts_with(folder.join("commitlog")));
        log.map(|(path, bytes)| (path.clone(), bytes.clone())).collect::<Vec<_>>()
    };
    assert!(log(&before) == log(&after), "nothing was touched");
    // With the folder of the state gone altogether likewise: it is never started empty on a log without its beginning.
    std::fs::remove_dir_all(folder.join("state")).expect("removable");
    cluster.start(1).await.expect_err("its state is nowhere");
    cluster.stop().await;
}

/// Keeps the helper of this file honest: equal logs by the frames themselves, where all of them are there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_floor_the_log_stays_whole() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    let last = fill(&cluster, "whole", 40).await;
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    common_log(&cluster.logs(), last).expect("equal logs from the first entry on");
    equal(&cluster).await;
    cluster.stop().await;
}
