//! Corruption in one member's log is repaired without data loss.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options, common_log};
use mq_store::fs::{CrashingFs, FileSystem};
use mq_store::{LogIndex, StoreError};

use super::purge::fill;
use super::support::{simulated, soon, until};

/// Flips a bit in the body of the frame at `offset` on member `id`.
pub fn flip_bit(cluster: &Cluster, id: u64, offset: u64) -> PathBuf {
    let size = cluster.member(id).config.segment_size;
    let base = offset - offset % size;
    let path = cluster.member(id).config.dir.join("commitlog").join(format!("{base:020}"));
    let file = std::fs::OpenOptions::new().read(true).write(true).open(&path).expect("the segment opens");
    let (mut byte, at) = ([0], offset - base + 90);
    file.read_exact_at(&mut byte, at).expect("a byte of the body");
    byte[0] ^= 4;
    file.write_all_at(&byte, at).expect("written");
    path
}

async fn filled_cluster(members: u64, dir: &std::path::Path) -> (Cluster, u64, u64) {
    filled_cluster_with(members, dir, Options { segment_size: 64 << 10, ..Options::default() }).await
}

async fn filled_cluster_with(members: u64, dir: &std::path::Path, options: Options) -> (Cluster, u64, u64) {
    // Smaller groups cannot restart a member without an election timeout.
    let timers = if members < 3 { Options::default().timers } else { Options::steady().timers };
    let options = Options { timers, ..options };
    let cluster = Cluster::started(members, dir.to_path_buf(), options).await.expect("starts");
    let mut last = 0;
    for number in 0..60_u32 {
        last = cluster.propose_anywhere(format!("{number:0>4000}").as_bytes()).await.id.index.0;
    }
    cluster.applied(last).await;
    let log = cluster.group(1).log().expect("formed");
    let placed = log.read(LogIndex(last / 2), LogIndex(last / 2 + 1), 1).expect("reads").remove(0);
    (cluster, last, placed.offset.0)
}

/// Returns options with a small ring buffer, so that reads go to the disk.
fn small_ring() -> Options {
    let mut options = Options { segment_size: 64 << 10, ..Options::default() };
    options.limits.ring_bytes = 64 << 10;
    options
}

/// Asserts that all members keep running and have identical logs.
async fn assert_converged(cluster: &Cluster) {
    let after = cluster.propose_anywhere(b"after").await.id.index.0;
    cluster.applied(after).await;
    common_log(&cluster.logs(), after).expect("equal logs");
    for member in &cluster.members {
        assert!(member.fatal.lock().is_none(), "{:?}", member.fatal.lock());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_repairs_flipped_bit_from_a_peer() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, _, offset) = filled_cluster(3, dir.path()).await;
    let (leader, _) = cluster.leader().await;
    let follower = leader % 3 + 1;
    cluster.kill(follower).await;
    let path = flip_bit(&cluster, follower, offset);
    let before = std::fs::read(&path).expect("readable");
    cluster.start(follower).await.expect("starts after repair");
    assert_ne!(std::fs::read(&path).expect("readable"), before, "the segment was repaired");
    assert_converged(&cluster).await;
    for member in &cluster.members {
        assert_eq!(member.applied.items().len(), 61);
    }
    cluster.stop().await;
}

#[apply(simulated!)]
async fn corrupt_single_member_fails_to_start_and_reports_the_location() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, _, offset) = filled_cluster(1, dir.path()).await;
    cluster.kill(1).await;
    let path = flip_bit(&cluster, 1, offset);
    let before = std::fs::read(&path).expect("readable");
    let started_at = Instant::now();
    let error = cluster.start(1).await.expect_err("corrupt").to_string();
    assert!(started_at.elapsed() < Duration::from_secs(5), "fails without waiting for a peer");
    assert!(error.contains(&path.display().to_string()), "{error}");
    assert_eq!(std::fs::read(&path).expect("readable"), before, "the files are unchanged");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_reads_corruption_steps_down_and_is_repaired_online() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, last, offset) = filled_cluster_with(3, dir.path(), small_ring()).await;
    // The lowest id campaigns first when the next leader dies, if it is eligible.
    let (leader, _) = cluster.leader().await;
    if leader != 1 {
        cluster.group(leader).transfer_leadership(Some(1), soon()).await.expect("the target is caught up");
    }
    let (leader, term) = cluster.leader().await;
    assert_eq!(leader, 1);
    for other in [2, 3] {
        cluster.member(other).transport.as_ref().expect("running").faults().keep_frames(true);
    }
    flip_bit(&cluster, 1, offset);
    let log = cluster.group(1).log().expect("formed");
    let read = || log.read(LogIndex(last / 2), LogIndex(last / 2 + 1), 1);
    assert!(matches!(read(), Err(StoreError::Damaged { .. })), "the flipped bit is detected");
    let (next, term) = cluster.leader_after(term).await;
    assert_ne!(next, 1, "leadership is transferred");
    cluster.propose_anywhere(b"by the next leader").await;
    let rejected =
        cluster.group(next).transfer_leadership(Some(1), Instant::now() + Duration::from_millis(300));
    assert!(rejected.await.is_err(), "a corrupt member is not eligible to lead");
    cluster.kill(next).await;
    let third = 5 - next;
    let deadline = soon();
    while !cluster.views().iter().any(|(id, view)| *id == third && view.ready && view.term > term) {
        assert!(!cluster.group(1).leadership().borrow().me, "a member with a corrupt log became leader");
        assert!(Instant::now() < deadline, "{:?}", cluster.views());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert!(matches!(read(), Err(StoreError::Damaged { .. })), "no peer has sent the range yet");
    cluster.member(third).transport.as_ref().expect("running").faults().keep_frames(false);
    while read().is_err() {
        assert!(Instant::now() < deadline, "not repaired");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let after = cluster.propose_anywhere(b"with the repaired one").await.id.index.0;
    cluster.applied(after).await;
    let mut transferred = cluster.group(third).transfer_leadership(Some(1), soon()).await;
    for _ in 0..10 {
        // Its next response reports that it is eligible again.
        if transferred.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        transferred = cluster.group(third).transfer_leadership(Some(1), soon()).await;
    }
    transferred.expect("the repaired member may lead again");
    common_log(&cluster.logs(), last).expect("equal logs");
    for member in &cluster.members {
        assert!(member.fatal.lock().is_none(), "{:?}", member.fatal.lock());
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_gets_the_whole_log_despite_corruption_on_the_leader() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, last, offset) = filled_cluster_with(3, dir.path(), small_ring()).await;
    let (leader, term) = cluster.leader().await;
    flip_bit(&cluster, leader, offset);
    let fourth = cluster.joining().await.expect("starts");
    let deadline = soon();
    cluster.group(leader).add_learner("b4", &cluster.address(fourth), deadline).await.expect("added");
    cluster.applied(last).await;
    let (_, newer) = cluster.leader_after(term).await;
    assert!(newer > term, "leadership was transferred");
    assert_converged(&cluster).await;
    cluster.stop().await;
}

/// An added member knows its peers before its log is open, although its settings list only itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_member_repairs_its_log_at_startup() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, last, offset) = filled_cluster(3, dir.path()).await;
    let fourth = cluster.joining().await.expect("starts");
    let (leader, _) = cluster.leader().await;
    let deadline = soon();
    cluster.group(leader).add_learner("b4", &cluster.address(fourth), deadline).await.expect("added");
    cluster.applied(last).await;
    cluster.kill(fourth).await;
    let path = flip_bit(&cluster, fourth, offset);
    let before = std::fs::read(&path).expect("readable");
    cluster.start(fourth).await.expect("starts after repair");
    assert_ne!(std::fs::read(&path).expect("readable"), before, "the segment was repaired");
    assert_converged(&cluster).await;
    cluster.stop().await;
}

/// Unreadable blocks count as corruption, both on a running leader and at startup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_blocks_are_repaired_without_stopping_a_member() {
    let disks: Vec<_> = (0..3).map(|_| CrashingFs::new()).collect();
    let file_systems = disks.iter().map(|disk| Arc::new(disk.clone()) as Arc<dyn FileSystem>).collect();
    let options = Options { file_systems, ..small_ring() };
    let (mut cluster, last, offset) = filled_cluster_with(3, "/data".as_ref(), options).await;
    let break_block = |cluster: &Cluster, id: u64| {
        let size = cluster.member(id).config.segment_size;
        let name = format!("{:020}", offset - offset % size);
        let path = cluster.member(id).config.dir.join("commitlog").join(name);
        disks[usize::try_from(id - 1).expect("fits in usize")].break_block(&path, offset % size + 90);
    };
    let (leader, term) = cluster.leader().await;
    break_block(&cluster, leader);
    let log = cluster.group(leader).log().expect("formed");
    let read = || log.read(LogIndex(last / 2), LogIndex(last / 2 + 1), 1);
    let found = read().expect_err("unreadable");
    assert!(matches!(found, StoreError::Damaged { .. }), "{found}");
    let (next, _) = cluster.leader_after(term).await;
    assert_ne!(next, leader, "leadership is transferred");
    let deadline = soon();
    while let Err(error) = read() {
        assert!(Instant::now() < deadline, "not repaired: {error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let restarted = (1..=3).find(|id| *id != leader && *id != next).expect("three members");
    cluster.kill(restarted).await;
    break_block(&cluster, restarted);
    cluster.start(restarted).await.expect("starts after repair");
    assert_converged(&cluster).await;
    cluster.stop().await;
}

/// The corrupt range spans two segments.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_corrupt_range_is_repaired_in_chunks() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut options = Options { segment_size: 64 << 10, ..Options::default() };
    options.limits.repair_bytes = 16 << 10;
    let (mut cluster, last, offset) = filled_cluster_with(3, dir.path(), options).await;
    let (leader, _) = cluster.leader().await;
    let follower = leader % 3 + 1;
    cluster.kill(follower).await;
    let size = cluster.member(follower).config.segment_size;
    let (base, garbage) = (offset - offset % size, vec![0xA5; 50_000]);
    for (base, from) in [(base, size / 2), (base + size, 0)] {
        let path = cluster.member(follower).config.dir.join("commitlog").join(format!("{base:020}"));
        let file = std::fs::OpenOptions::new().write(true).open(&path).expect("a segment");
        let len = usize::try_from(size - from).expect("fits in usize").min(garbage.len());
        file.write_all_at(&garbage[..len], from).expect("written");
    }
    cluster.start(follower).await.expect("starts after repair");
    let after = cluster.propose_anywhere(b"after").await.id.index.0;
    cluster.applied(after).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    let log = cluster.group(follower).log().expect("formed");
    let leader_log = cluster.group(leader).log().expect("formed");
    let upto = LogIndex(last);
    assert_eq!(
        log.segment_summaries(upto).expect("reads"),
        leader_log.segment_summaries(upto).expect("reads")
    );
    assert!(cluster.member(follower).fatal.lock().is_none());
    cluster.stop().await;
}

/// The range begins where the previous segment's frames end, with a gap that is longer than a chunk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_after_an_early_seal_is_repaired() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut options = Options { segment_size: 64 << 10, ..Options::steady() };
    options.limits.repair_bytes = 16 << 10;
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("starts");
    let (leader, term) = cluster.leader().await;
    let items = vec![mq_store::EncodedItem::new(1, 0, 1, &[b"seal"])];
    cluster.group(leader).propose_in_new_segment(term, items, soon()).await.expect("seals");
    let last = fill(&cluster, "after the seal", 5).await;
    cluster.applied(last).await;
    let follower = leader % 3 + 1;
    cluster.kill(follower).await;
    let path = cluster.member(follower).config.dir.join("commitlog").join(format!("{:020}", 64 << 10));
    let file = std::fs::OpenOptions::new().write(true).open(path).expect("the second segment");
    file.write_all_at(&[0xA5; 72], 0).expect("written");
    let start = tokio::time::timeout(mq_timing::DEADLINE, cluster.start(follower));
    start.await.expect("the repair finishes").expect("starts after repair");
    assert_converged(&cluster).await;
    cluster.stop().await;
}

/// A flipped bit in the last batch, or an older copy of the newest segment, loses entries that the member has
/// acknowledged to the current leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_last_entries_gets_them_again_from_the_same_leader() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, ..) = filled_cluster_with(3, dir.path(), Options::default()).await;
    let (leader, term) = cluster.leader().await;
    let follower = leader % 3 + 1;
    let segment = cluster.member(follower).config.dir.join("commitlog").join(format!("{:020}", 0));
    let older_end = cluster.group(leader).status().log_end.0;
    for older_copy in [false, true] {
        let offset = cluster.group(leader).status().log_end.0;
        let last = fill(&cluster, "last", 1).await;
        let matched =
            || cluster.group(leader).members().iter().all(|member| member.matched == Some(LogIndex(last)));
        until("all members match the last entry", matched).await;
        cluster.kill(follower).await;
        if older_copy {
            let file = std::fs::OpenOptions::new().write(true).open(&segment).expect("the segment opens");
            file.set_len(older_end).expect("truncated");
        } else {
            flip_bit(&cluster, follower, offset);
        }
        cluster.start(follower).await.expect("recovery treats it as a torn tail");
        cluster.applied(last).await;
        assert_converged(&cluster).await;
        assert_eq!(cluster.leader().await, (leader, term));
    }
    cluster.stop().await;
}

/// Recovery does not read bodies below the checkpoint; Raft's start reads some of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_below_the_checkpoint_is_repaired_during_startup() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, ..) = filled_cluster_with(3, dir.path(), super::purge::options()).await;
    let follower = cluster.leader().await.0 % 3 + 1;
    cluster.shutdown(follower).await;
    flip_bit(&cluster, follower, 0);
    cluster.start(follower).await.expect("starts after repair");
    assert_converged(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_start_with_different_corrupt_entries_repair_each_other() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, last, _) = filled_cluster_with(2, dir.path(), small_ring()).await;
    let log = cluster.group(1).log().expect("formed");
    let offset = |index| log.read(LogIndex(index), LogIndex(index + 1), 1).expect("reads")[0].offset.0;
    let last_of_segment =
        (0..last).map(offset).take_while(|offset| *offset < 64 << 10).last().expect("entries");
    for (id, offset) in [(1, last_of_segment), (2, offset(last - 5))] {
        cluster.kill(id).await;
        flip_bit(&cluster, id, offset);
    }
    for id in [1, 2] {
        cluster.start(id).await.expect("starts or waits");
    }
    assert_converged(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_waits_for_its_first_entry_stops_cleanly() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, ..) = filled_cluster_with(2, dir.path(), super::purge::options()).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    flip_bit(&cluster, 1, 0);
    cluster.start(1).await.expect("waits");
    assert!(cluster.group(1).status().waiting_for.starts_with("an intact copy from b2"));
    cluster.shutdown(1).await;
    assert!(cluster.member(1).fatal.lock().is_none());
    for id in [1, 2] {
        cluster.start(id).await.expect("starts or waits");
    }
    assert_converged(&cluster).await;
    cluster.stop().await;
}
