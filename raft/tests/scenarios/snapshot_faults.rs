//! Snapshot transfers interrupted by a partition or a full disk.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options};
use mq_raft::{Timers, TransferView};
use mq_store::{OsFileSystem, StoreError};

use super::hooked_fs::{Hook, HookedFs};
use super::purge::{options, wait_for_log_start};
use super::snapshots::{
    SEGMENT, assert_converged, assert_reused, make_lagging_follower, read_files_recursively,
    start_partial_transfer, throttled_options, wait_caught_up,
};
use super::support::{simulated, until};

/// Replaces the default of 30 s.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

fn short_timeouts() -> Options {
    Options {
        timers: Timers { transfer_silence: STALL_TIMEOUT, ..Options::steady().timers },
        ..throttled_options()
    }
}

fn transfer(cluster: &Cluster, id: u64, incoming: bool) -> Option<TransferView> {
    let transfers = cluster.group(id).status().transfers;
    transfers.into_iter().find(|transfer| transfer.incoming == incoming)
}

/// Both ends time out and release their resources. Received data is reused after the link heals.
#[apply(simulated!)]
async fn partitioned_transfer_times_out_and_resumes_later() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), short_timeouts()).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    let (leader, term) = cluster.leader().await;
    start_partial_transfer(&mut cluster, follower).await;
    let progress = transfer(&cluster, follower, true).expect("running");
    assert_eq!(progress.peer, leader);
    assert!(0 < progress.done && progress.done < progress.of, "the transfer is partly done: {progress:?}");
    until("the leader reports the progress", || {
        transfer(&cluster, leader, false)
            .is_some_and(|sent| sent.peer == follower && sent.done > 0 && sent.of > 0)
    })
    .await;
    cluster.isolate(follower);
    let silent_since = Instant::now();
    let staged = || std::fs::read_dir(cluster.member(follower).config.dir.join("staging")).is_ok();
    until("the transfer times out on the follower", || transfer(&cluster, follower, true).is_none()).await;
    assert!(
        silent_since.elapsed() + Duration::from_millis(500) >= STALL_TIMEOUT,
        "timed out too early, after {:?}",
        silent_since.elapsed()
    );
    assert!(staged(), "received data is kept");
    let acknowledged =
        cluster.propose(leader, term, b"meanwhile").await.expect("two members are a quorum").id.index.0;
    // The offer expires, so an unreachable member does not block retention.
    cluster.raise_floor(leader, u64::MAX, 3 * SEGMENT);
    wait_for_log_start(&cluster, leader, 3 * SEGMENT).await;
    assert!(cluster.member(follower).fatal.lock().is_none());
    cluster.heal();
    wait_caught_up(&cluster, follower, last.max(acknowledged)).await;
    until("the transfer has ended", || transfer(&cluster, follower, true).is_none()).await;
    assert_converged(&cluster).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn data_received_before_a_partition_is_not_fetched_again() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), short_timeouts()).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    let staged = start_partial_transfer(&mut cluster, follower).await;
    cluster.isolate(follower);
    until("the transfer times out on the follower", || transfer(&cluster, follower, true).is_none()).await;
    cluster.heal();
    wait_caught_up(&cluster, follower, last).await;
    assert_reused(&cluster, follower, &staged);
    assert_converged(&cluster).await;
    cluster.stop().await;
}

/// Fails writes of staged files with `ENOSPC`, or their syncs, as a file system that allocates late does.
#[derive(Debug, Default)]
struct FullDisk {
    full: AtomicBool,
    allocates_late: bool,
    rejected: AtomicBool,
}

impl FullDisk {
    fn allocate(&self, op: &'static str, path: &Path) -> Result<(), StoreError> {
        if self.full.load(Ordering::Relaxed) && path.iter().any(|part| part == "staging") {
            self.rejected.store(true, Ordering::Relaxed);
            // ENOSPC
            return Err(StoreError::io(op, path, std::io::Error::from_raw_os_error(28)));
        }
        Ok(())
    }
}

impl Hook for FullDisk {
    fn before_write(&self, path: &Path) -> Result<(), StoreError> {
        if self.allocates_late { Ok(()) } else { self.allocate("pwritev", path) }
    }

    fn after_sync(&self, path: &Path) -> Result<(), StoreError> {
        if self.allocates_late { self.allocate("fdatasync", path) } else { Ok(()) }
    }
}

#[apply(simulated!)]
async fn snapshot_on_a_full_disk_is_cleaned_up_and_retried() {
    assert_cleaned_up_and_retried(FullDisk::default()).await;
}

#[apply(simulated!)]
async fn snapshot_whose_sync_finds_the_disk_full_is_cleaned_up_and_retried() {
    assert_cleaned_up_and_retried(FullDisk { allocates_late: true, ..FullDisk::default() }).await;
}

async fn assert_cleaned_up_and_retried(disk: FullDisk) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), short_timeouts()).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    let (leader, term) = cluster.leader().await;
    let disk = Arc::new(disk);
    disk.full.store(true, Ordering::Relaxed);
    cluster.set_file_system(follower, HookedFs::layer(disk.clone()));
    cluster.start(follower).await.expect("starts on its old directory");
    until("a staged file hits ENOSPC", || disk.rejected.load(Ordering::Relaxed)).await;
    let staging = cluster.member(follower).config.dir.join("staging");
    until("the staged files are deleted", || !staging.exists()).await;
    // It remains a member and keeps following the leader.
    for number in 0..10_u32 {
        cluster.propose(leader, term, &number.to_le_bytes()).await.expect("acknowledged");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let status = cluster.group(follower).status();
    assert_eq!((status.term, cluster.group(leader).status().term), (term, term), "no election");
    assert!(cluster.member(follower).fatal.lock().is_none());
    until("the leader reports the full disk", || {
        cluster
            .group(leader)
            .task_findings()
            .iter()
            .any(|finding| finding.text.contains("enlarge that member's disk"))
    })
    .await;
    disk.full.store(false, Ordering::Relaxed);
    wait_caught_up(&cluster, follower, last).await;
    cluster.set_file_system(follower, Arc::new(OsFileSystem));
    assert_converged(&cluster).await;
    cluster.stop().await;
}

/// Fails one sync of `dir` with `ENOSPC`: the first for which `is_due` holds.
#[derive(Debug)]
struct FailedDirSync {
    dir: PathBuf,
    is_due: fn(&Self) -> bool,
    writes: FullDisk,
    failed: AtomicBool,
}

impl Hook for FailedDirSync {
    fn before_write(&self, path: &Path) -> Result<(), StoreError> {
        self.writes.before_write(path)
    }

    fn before_sync_dir(&self, path: &Path) -> Result<(), StoreError> {
        if path == self.dir && (self.is_due)(self) && !self.failed.swap(true, Ordering::Relaxed) {
            return Err(StoreError::io("directory fsync", path, std::io::ErrorKind::StorageFull.into()));
        }
        Ok(())
    }
}

async fn assert_dir_sync_is_fatal(writes: FullDisk, is_due: fn(&FailedDirSync) -> bool) {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, root.path().to_path_buf(), short_timeouts()).await.expect("three members");
    let (follower, _) = make_lagging_follower(&mut cluster).await;
    let dir = cluster.member(follower).config.dir.clone();
    let disk = Arc::new(FailedDirSync { dir, is_due, writes, failed: false.into() });
    cluster.set_file_system(follower, HookedFs::layer(disk.clone()));
    cluster.start(follower).await.expect("starts on its old directory");
    until("the sync fails", || disk.failed.load(Ordering::Relaxed)).await;
    until("the member stops", || cluster.member(follower).fatal.lock().is_some()).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_failed_directory_sync_before_a_download_is_fatal() {
    assert_dir_sync_is_fatal(FullDisk::default(), |disk| disk.dir.join("staging").exists()).await;
}

#[apply(simulated!)]
async fn a_failed_directory_sync_after_an_abandoned_download_is_fatal() {
    let full = FullDisk { full: true.into(), ..FullDisk::default() };
    assert_dir_sync_is_fatal(full, |disk| disk.writes.rejected.load(Ordering::Relaxed)).await;
}

#[apply(simulated!)]
async fn a_failed_directory_sync_before_an_install_is_fatal() {
    assert_dir_sync_is_fatal(FullDisk::default(), |disk| disk.dir.join("commitlog.new").exists()).await;
}

/// A disk on which scanning the local data for a transfer takes twice [`STALL_TIMEOUT`].
#[derive(Debug, Default)]
struct SlowScan(AtomicBool);

impl Hook for SlowScan {
    fn before_create_dir(&self, path: &Path) {
        if path.iter().any(|part| part == "staging") && !self.0.swap(true, Ordering::Relaxed) {
            std::thread::sleep(2 * STALL_TIMEOUT);
        }
    }
}

/// A receiver reads its whole log before it requests the first chunk.
#[apply(simulated!)]
async fn offer_stays_valid_while_the_receiver_scans_its_files() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options {
        timers: Timers { offer_unused: STALL_TIMEOUT, ..Options::steady().timers },
        ..throttled_options()
    };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    let disk = Arc::new(SlowScan::default());
    cluster.set_file_system(follower, HookedFs::layer(disk.clone()));
    cluster.start(follower).await.expect("starts on its old directory");
    until("the receiver scans its files", || disk.0.load(Ordering::Relaxed)).await;
    until("data arrives", || transfer(&cluster, follower, true).expect("the same transfer").done > 0).await;
    wait_caught_up(&cluster, follower, last).await;
    cluster.stop().await;
}

#[derive(Debug)]
struct SlowDirectories;

impl Hook for SlowDirectories {
    fn before_sync_dir(&self, _path: &Path) -> Result<(), StoreError> {
        std::thread::sleep(Duration::from_millis(400));
        Ok(())
    }
}

/// The leader loses its lease while the receiver restarts Raft, and openraft then cancels the transfer.
#[apply(simulated!)]
async fn a_slow_install_completes_although_the_quorum_needs_the_receiver() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options { timers: Timers::lan(), ..throttled_options() };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    let (leader, _) = cluster.leader().await;
    cluster.kill(6 - leader - follower).await;
    cluster.set_file_system(follower, HookedFs::layer(Arc::new(SlowDirectories)));
    cluster.start(follower).await.expect("starts on its old directory");
    wait_caught_up(&cluster, follower, last).await;
    cluster.propose_anywhere(b"acknowledged by both").await;
    cluster.stop().await;
}

/// State files are verified before they are sent, and corruption does not prevent the transfer.
#[apply(simulated!)]
async fn leader_with_corrupt_checkpoints_and_lagging_follower_both_recover() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options { timers: Timers::test(), ..options() };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (follower, last) = make_lagging_follower(&mut cluster).await;
    let (leader, term) = cluster.leader().await;
    let state = cluster.member(leader).config.dir.join("state");
    let rows = read_files_recursively(&state)
        .into_iter()
        .filter(|(path, bytes)| bytes.len() > 4_000 && !path.starts_with(state.join("live")));
    for (path, bytes) in rows {
        let file = std::fs::OpenOptions::new().write(true).open(path).expect("a checkpoint's file");
        file.write_all_at(&[bytes[2_000] ^ 1], 2_000).expect("written");
    }
    cluster.start(follower).await.expect("starts on its old directory");
    cluster.leader_after(term).await;
    for id in [follower, leader] {
        wait_caught_up(&cluster, id, last).await;
    }
    assert_converged(&cluster).await;
    cluster.stop().await;
}
