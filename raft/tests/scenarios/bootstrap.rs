//! A group bootstraps exactly once, and no node joins with a wrong identity.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mq_raft::testkit::{Cluster, Options, common_log};
use mq_raft::{Fatal, GroupState, StartError};
use mq_store::commit_log::{CommitLog, CommitLogConfig};
use mq_store::fs::{CrashingFs, Failure, FileSystem, OsFileSystem, create_dir_durably};
use mq_store::{GroupFiles, GroupMeta, StoreError, VoteRecord};
use parking_lot::Mutex;

use crate::hooked_fs::{Hook, HookedFs};
use crate::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lone_node_waits_and_names_the_missing_members() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::new(3, dir.path().to_path_buf(), Options::default()).await.expect("settings");
    cluster.start(2).await.expect("starts in the waiting state");
    until("the status names both missing members", || {
        let view = cluster.group(2).status();
        view.state == GroupState::Waiting
            && view.waiting_for.contains("b1")
            && view.waiting_for.contains("b3")
    })
    .await;
    cluster.start(1).await.expect("starts in the waiting state");
    until("the status names the missing member", || {
        let view = cluster.group(1).status();
        view.state == GroupState::Waiting && view.waiting_for.starts_with("b3")
    })
    .await;
    assert_eq!(cluster.group(1).uuid(), "", "bootstrap requires all members");
    cluster.start(3).await.expect("the last member starts");
    cluster.leader().await;
    until("all members have joined", || {
        (1..=3).all(|id| cluster.group(id).status().state != GroupState::Waiting)
    })
    .await;
    assert_eq!(cluster.group(2).uuid(), cluster.group(1).uuid());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_during_bootstrap_still_form_one_group() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::new(3, dir.path().to_path_buf(), Options::default()).await.expect("settings");
    for round in 0..6u64 {
        for id in 1..=3 {
            if cluster.member(id).group.is_none() {
                cluster.start(id).await.expect("start");
            }
        }
        tokio::time::sleep(Duration::from_millis(15 * round)).await;
        cluster.kill(1 + round % 3).await;
    }
    for id in 1..=3 {
        if cluster.member(id).group.is_none() {
            cluster.start(id).await.expect("start");
        }
    }
    let last = cluster.propose_anywhere(b"formed").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_member_of_a_formed_group_stops_with_code_72() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::default()).await.expect("three members");
    let last = cluster.propose_anywhere(b"kept").await.id.index.0;
    cluster.applied(last).await;
    cluster.kill(3).await;
    std::fs::remove_dir_all(&cluster.member(3).config.dir).expect("wiped");
    cluster.start(3).await.expect("starts before probing its peers");
    until("the member stops", || cluster.member(3).fatal.lock().is_some()).await;
    let fatal = cluster.member(3).fatal.lock().clone().expect("a fatal error");
    assert!(matches!(fatal, Fatal::Identity { .. }), "{fatal}");
    assert_eq!(fatal.exit().code(), 72);
    assert_eq!(cluster.group(3).status().state, GroupState::Stopped);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_log_or_of_another_cluster_does_not_start() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(1, dir.path().to_path_buf(), Options::default()).await.expect("one member");
    cluster.kill(1).await;

    cluster.members[0].config.cluster = "other".into();
    let rejected = cluster.start(1).await.expect_err("another cluster");
    let StartError::Identity(mismatch) = &rejected else { panic!("{rejected}") };
    assert_eq!(mismatch.what, "cluster");
    assert!(rejected.to_string().contains("other") && rejected.to_string().contains("test"), "{rejected}");

    cluster.members[0].config.cluster = "test".into();
    cluster.members[0].config.group = "h".into();
    let rejected = cluster.start(1).await.expect_err("another group");
    assert!(matches!(&rejected, StartError::Identity(m) if m.what == "group"), "{rejected}");

    cluster.members[0].config.group = "g".into();
    std::fs::remove_dir_all(cluster.members[0].config.dir.join("commitlog")).expect("removed");
    let rejected = cluster.start(1).await.expect_err("no log");
    assert!(matches!(&rejected, StartError::Identity(m) if m.what == "content"), "{rejected}");
    assert!(rejected.to_string().contains("no log"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_of_another_node_is_rejected_with_both_ids() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::default()).await.expect("three members");
    cluster.stop().await;
    cluster.members[0].config.dir = cluster.members[1].config.dir.clone();
    let rejected = cluster.start(1).await.expect_err("the directory of b2");
    let StartError::Identity(mismatch) = &rejected else { panic!("{rejected}") };
    assert_eq!((mismatch.what, &*mismatch.expected, &*mismatch.found), ("node id", "1", "2"));
}

/// Creates the directory that a crash between `joined` and the first vote or entry leaves behind.
fn simulate_crash_before_first_entry(dir: &Path, members: &[String], me: u64, uuid: &str) {
    let fs: Arc<dyn FileSystem> = Arc::new(OsFileSystem);
    create_dir_durably(&*fs, dir).expect("a directory");
    let files = Arc::new(GroupFiles::open(fs, dir).expect("new files"));
    let Options { cluster, segment_size, frame_limit, .. } = Options::default();
    let chain_start = crc32c::crc32c(uuid.as_bytes());
    files
        .save_meta(&GroupMeta {
            cluster,
            group: "g".into(),
            group_uuid: uuid.into(),
            members: members.to_vec(),
            segment_size,
            frame_limit,
            node_id: me,
            store_id: format!("store-{me}"),
            joined: true,
            chain_start,
            ..GroupMeta::default()
        })
        .expect("saved");
    let write_batch_bytes = frame_limit as usize;
    let config = CommitLogConfig {
        segment_size,
        frame_limit,
        ring_bytes: 0,
        write_batch_bytes,
        chain_start,
        ..CommitLogConfig::default()
    };
    let (log, _) = CommitLog::open(files, config, None).expect("an empty log");
    let (done, saved) = std::sync::mpsc::channel();
    let vote = VoteRecord { term: 0, node: me, committed: false };
    log.save_vote(vote, Box::new(move |result| done.send(result).expect("the receiver exists")));
    saved.recv().expect("done").expect("saved");
    log.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_member_killed_before_its_first_entry_still_forms_the_group() {
    for count in [1, 3] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut cluster =
            Cluster::new(count, dir.path().to_path_buf(), Options::default()).await.expect("settings");
        let config = cluster.member(1).config.clone();
        let names: Vec<_> = config.members.iter().map(|member| member.node.clone()).collect();
        simulate_crash_before_first_entry(&config.dir, &names, 1, "u-1");
        for id in 1..=count {
            cluster.start(id).await.expect("start");
        }
        cluster.leader().await;
        assert_eq!(cluster.group(count).uuid(), "u-1");
        cluster.stop().await;
    }
}

/// Delays the writes of `joined` and of entry 0, each for longer than a restart takes.
#[derive(Debug, Default)]
struct SlowFirstStart(Mutex<Stage>);

#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd)]
enum Stage {
    #[default]
    Empty,
    LogOpen,
    WritingJoined,
    Joined,
    WritingEntry,
    EntryFlushed,
}

impl SlowFirstStart {
    fn reached(&self, stage: Stage) -> bool {
        *self.0.lock() >= stage
    }
}

impl Hook for SlowFirstStart {
    fn before_write(&self, path: &Path) -> Result<(), StoreError> {
        let next = match *self.0.lock() {
            Stage::Empty if path.ends_with("raft/flushed") => Stage::LogOpen,
            Stage::LogOpen if path.ends_with("raft/meta") => Stage::WritingJoined,
            Stage::WritingJoined if path.ends_with("raft/meta") => Stage::Joined,
            Stage::Joined if path.iter().any(|part| part == "commitlog") => Stage::WritingEntry,
            Stage::WritingEntry if path.ends_with("raft/flushed") => Stage::EntryFlushed,
            _ => return Ok(()),
        };
        *self.0.lock() = next;
        if matches!(next, Stage::WritingJoined | Stage::WritingEntry) {
            std::thread::sleep(Duration::from_millis(1500));
        }
        Ok(())
    }
}

/// Starts three members, and returns while the first one initializes Raft.
async fn initializing_cluster() -> (tempfile::TempDir, Arc<SlowFirstStart>, Cluster) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let disk = Arc::new(SlowFirstStart::default());
    let options = Options { file_systems: vec![HookedFs::layer(disk.clone())], ..Options::default() };
    let mut cluster = Cluster::new(3, dir.path().to_path_buf(), options).await.expect("settings");
    for id in 1..=3 {
        cluster.start(id).await.expect("start");
    }
    until("member 1 writes `joined`", || disk.reached(Stage::WritingJoined)).await;
    (dir, disk, cluster)
}

/// A log writer that outlived the stop would add entry 0 after the next start has found the log empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_member_stopped_while_it_initializes_still_forms_the_group() {
    let (_dir, disk, mut cluster) = initializing_cluster().await;
    // Without member 3, a repeated bootstrap waits before it opens the log.
    cluster.kill(3).await;
    cluster.group(1).shutdown().await;
    let flushed_at_stop = disk.reached(Stage::EntryFlushed);
    until("member 1 writes entry 0", || disk.reached(Stage::WritingEntry)).await;
    cluster.kill(1).await;
    cluster.set_file_system(1, Arc::new(OsFileSystem));
    cluster.start(1).await.expect("restart");
    until("entry 0 is flushed", || disk.reached(Stage::EntryFlushed)).await;
    cluster.start(3).await.expect("restart");
    cluster.leader().await;
    assert!(flushed_at_stop, "the log was written after the shutdown");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_killed_while_it_initializes_leaves_no_write_running() {
    let (_dir, disk, mut cluster) = initializing_cluster().await;
    cluster.kill(1).await;
    assert!(disk.reached(Stage::Joined), "the write could overwrite those of the next start");
    cluster.stop().await;
}

/// Crashes `victim` at its disk operation `step` and restarts it. Returns false if the group formed before that step.
async fn recovers_from_crash(count: u64, victim: u64, step: u64, power_cut: bool) -> bool {
    let mut cluster = Cluster::new(count, "/data".into(), Options::default()).await.expect("settings");
    let disk = CrashingFs::new();
    disk.fail(Failure::ForEver(step));
    let crashed = || disk.calls() > step;
    for id in (1..=count).rev() {
        cluster.set_file_system(id, Arc::new(if id == victim { disk.clone() } else { CrashingFs::new() }));
        let started = cluster.start(id).await;
        assert!(started.is_ok() || (id == victim && crashed()), "{started:?}");
    }
    let formed = || cluster.group(victim).status().applied.is_some();
    until("the member crashes or applies an entry", || crashed() || formed()).await;
    let crashed = crashed();
    println!("member {victim} of {count}, step {step}, power cut: {power_cut}");
    cluster.set_file_system(victim, Arc::new(if power_cut { disk.power_cut(step) } else { disk.kill() }));
    cluster.kill(victim).await;
    cluster.start(victim).await.expect("restart");
    let last = cluster.propose_anywhere(b"formed").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    cluster.stop().await;
    crashed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_group_forms_after_a_crash_at_every_step_of_the_first_start() {
    const LANES: u64 = 3;
    let mut sweeps = tokio::task::JoinSet::new();
    for (count, victim) in [(1, 1), (3, 1), (3, 2)] {
        // Most of a run is spent waiting for timers, so the steps overlap.
        for (mut step, power_cut) in (0..LANES).flat_map(|lane| [(lane, false), (lane, true)]) {
            sweeps.spawn(async move {
                while recovers_from_crash(count, victim, step, power_cut).await {
                    step += LANES;
                }
            });
        }
    }
    sweeps.join_all().await;
}
