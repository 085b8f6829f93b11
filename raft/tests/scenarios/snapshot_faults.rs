//! What ends a transfer of a snapshot for a while: a link that goes black, a disk without room.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mq_raft::testkit::{Cluster, Options};
use mq_raft::{Timers, TransferView};
use mq_store::{OsFileSystem, StoreError};

use super::hooked_fs::{Hook, HookedFs};
use super::purge::{begins_at, options};
use super::snapshots::{SEGMENT, caught_up, equal, files_below, half_way, kept, left_behind, slow, until};

/// In place of 30 s.
const SILENCE: Duration = Duration::from_secs(2);

fn impatient() -> Options {
    Options { timers: Timers { transfer_silence: SILENCE, ..Timers::test() }, ..slow() }
}

fn transfer(cluster: &Cluster, id: u64, incoming: bool) -> Option<TransferView> {
    let transfers = cluster.group(id).status().transfers;
    transfers.into_iter().find(|transfer| transfer.incoming == incoming)
}

/// RB-6: neither end waits for ever, nor holds anything back; what had come is used when the link is whole again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_over_a_link_that_goes_black_is_given_up_and_goes_on_later() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), impatient()).await.expect("three members");
    let (follower, last) = left_behind(&mut cluster).await;
    let (leader, term) = cluster.leader().await;
    half_way(&mut cluster, follower).await;
    let seen = transfer(&cluster, follower, true).expect("it runs");
    assert_eq!(seen.peer, leader);
    assert!(0 < seen.done && seen.done < seen.of, "bytes done and of how many: {seen:?}");
    until("the leader knows how far it is", 5, || {
        transfer(&cluster, leader, false)
            .is_some_and(|sent| sent.peer == follower && sent.done > 0 && sent.of > 0)
    })
    .await;
    cluster.isolate(follower);
    let black = Instant::now();
    let staged = || std::fs::read_dir(cluster.member(follower).config.dir.join("staging")).is_ok();
    until("the follower gives up", 8, || transfer(&cluster, follower, true).is_none()).await;
    assert!(black.elapsed() + Duration::from_millis(500) >= SILENCE, "not before: {:?}", black.elapsed());
    assert!(staged(), "what had come stays");
    let confirmed = cluster.propose(leader, term, b"meanwhile").await.expect("the others are two").id.index.0;
    // The offer is over: retention is not held back by somebody who is not there.
    cluster.raise_floor(leader, u64::MAX, 3 * SEGMENT);
    begins_at(&cluster, leader, 3 * SEGMENT).await;
    assert!(cluster.member(follower).fatal.lock().is_none());
    cluster.heal();
    caught_up(&cluster, follower, last.max(confirmed)).await;
    until("no transfer is left", 10, || transfer(&cluster, follower, true).is_none()).await;
    equal(&cluster).await;
    cluster.stop().await;
}

/// RB-6: a short black-out costs nothing that had come.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_had_come_before_a_black_out_is_not_fetched_again() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), impatient()).await.expect("three members");
    let (follower, last) = left_behind(&mut cluster).await;
    let staged = half_way(&mut cluster, follower).await;
    cluster.isolate(follower);
    until("the follower gives up", 8, || transfer(&cluster, follower, true).is_none()).await;
    cluster.heal();
    caught_up(&cluster, follower, last).await;
    kept(&cluster, follower, &staged);
    equal(&cluster).await;
    cluster.stop().await;
}

/// No room for staged files, everything else works.
#[derive(Debug, Default)]
struct NoRoom {
    full: AtomicBool,
    refused: AtomicBool,
}

impl Hook for NoRoom {
    fn before_write(&self, path: &Path) -> Result<(), StoreError> {
        if self.full.load(Ordering::Relaxed) && path.iter().any(|part| part == "staging") {
            self.refused.store(true, Ordering::Relaxed);
            // ENOSPC
            return Err(StoreError::io("pwritev", path, std::io::Error::from_raw_os_error(28)));
        }
        Ok(())
    }
}

/// RB-6, RB-34: a snapshot that does not fit leaves nothing behind, stops nobody, and comes when there is room.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_without_room_leaves_nothing_behind_and_comes_when_there_is_room() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), impatient()).await.expect("three members");
    let (follower, last) = left_behind(&mut cluster).await;
    let (leader, term) = cluster.leader().await;
    let disk = Arc::new(NoRoom::default());
    disk.full.store(true, Ordering::Relaxed);
    cluster.set_file_system(follower, HookedFs::layer(disk.clone()));
    cluster.start(follower).await.expect("starts on its old folder");
    until("a staged file finds no room", 15, || disk.refused.load(Ordering::Relaxed)).await;
    let staging = cluster.member(follower).config.dir.join("staging");
    until("what was staged is gone", 10, || !staging.exists()).await;
    // It is a member all the same: it hears its leader, and stays.
    for number in 0..10_u32 {
        cluster.propose(leader, term, &number.to_le_bytes()).await.expect("confirmed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let status = cluster.group(follower).status();
    assert_eq!((status.term, cluster.group(leader).status().term), (term, term), "no election");
    assert!(cluster.member(follower).fatal.lock().is_none());
    disk.full.store(false, Ordering::Relaxed);
    caught_up(&cluster, follower, last).await;
    cluster.set_file_system(follower, Arc::new(OsFileSystem));
    equal(&cluster).await;
    cluster.stop().await;
}

/// A disk on which the first look at what a transfer has here already takes twice [`SILENCE`].
#[derive(Debug, Default)]
struct LongLook(AtomicBool);

impl Hook for LongLook {
    fn before_folder(&self, path: &Path) {
        if path.iter().any(|part| part == "staging") && !self.0.swap(true, Ordering::Relaxed) {
            std::thread::sleep(2 * SILENCE);
        }
    }
}

/// RB-6: a receiver reads all of its log before it asks for the first byte.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offer_stays_while_its_receiver_compares_what_it_has() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let options = Options { timers: Timers { offer_unused: SILENCE, ..Timers::test() }, ..slow() };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (follower, last) = left_behind(&mut cluster).await;
    let disk = Arc::new(LongLook::default());
    cluster.set_file_system(follower, HookedFs::layer(disk.clone()));
    cluster.start(follower).await.expect("starts on its old folder");
    until("it compares", 15, || disk.0.load(Ordering::Relaxed)).await;
    until("bytes come", 15, || transfer(&cluster, follower, true).expect("the same transfer").done > 0).await;
    caught_up(&cluster, follower, last).await;
    cluster.stop().await;
}

/// P11: files of the state are checked before they leave, and their damage keeps nobody from a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_checkpoints_are_damaged_gets_a_new_state_and_so_does_who_is_behind() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    let (follower, last) = left_behind(&mut cluster).await;
    let (leader, term) = cluster.leader().await;
    let state = cluster.member(leader).config.dir.join("state");
    let rows = files_below(&state)
        .into_iter()
        .filter(|(path, bytes)| bytes.len() > 4_000 && !path.starts_with(state.join("live")));
    for (path, bytes) in rows {
        let file = std::fs::OpenOptions::new().write(true).open(path).expect("a checkpoint's file");
        file.write_all_at(&[bytes[2_000] ^ 1], 2_000).expect("written");
    }
    cluster.start(follower).await.expect("starts on its old folder");
    cluster.leader_after(term).await;
    for id in [follower, leader] {
        caught_up(&cluster, id, last).await;
    }
    equal(&cluster).await;
    cluster.stop().await;
}
