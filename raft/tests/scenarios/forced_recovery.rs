//! A forced recovery keeps the survivor's whole log, also if it is interrupted.

use std::path::PathBuf;
use std::sync::Arc;

use mq_raft::recovery::{Origin, Recovery};
use mq_raft::testkit::{AppliedLog, Cluster, KeptState, Options};
use mq_raft::{Fatal, GroupConfig, MakeApply, StartError};
use mq_runtime::random::Random;
use mq_store::fs::{CrashingFs, Failure, FileSystem};

use crate::support::{shorten_timers, soon, until, voters};

const CHECKPOINT_EVERY: u64 = 4;
const ITEMS: usize = 10;

fn open(config: &GroupConfig, fs: &CrashingFs) -> Result<Recovery, StartError> {
    let make_apply: MakeApply =
        Arc::new(|deps| Ok(Box::new(KeptState::open(deps, &AppliedLog::default(), CHECKPOINT_EVERY)?)));
    Recovery::open(config, &(Arc::new(fs.clone()) as Arc<dyn FileSystem>), &make_apply)
}

fn recover(config: &GroupConfig, fs: &CrashingFs) {
    open(config, fs)
        .and_then(|recovery| recovery.take_over(Origin::Survivor, &Random::from_os()))
        .expect("recovers");
}

/// Returns a stopped cluster and the disk of member 1, which has every item.
async fn lose_majority(mut cluster: Cluster, fs: &CrashingFs) -> (Cluster, CrashingFs) {
    for number in 0..ITEMS {
        cluster.propose_anywhere(format!("before {number}").as_bytes()).await;
    }
    until("member 1 has every item", || cluster.member(1).applied.items().len() == ITEMS).await;
    cluster.stop().await;
    shorten_timers(&mut cluster);
    (cluster, fs.kill())
}

fn options(fs: &CrashingFs) -> Options {
    let disks = [fs.clone(), CrashingFs::new(), CrashingFs::new(), CrashingFs::new()];
    let file_systems = disks.map(|disk| Arc::new(disk) as Arc<dyn FileSystem>).to_vec();
    Options { file_systems, checkpoint_every: Some(CHECKPOINT_EVERY), ..Options::steady() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_can_be_repeated_after_a_crash_at_every_step() {
    let fs = CrashingFs::new();
    let cluster = Cluster::started(3, PathBuf::from("/data"), options(&fs)).await.expect("three members");
    let (mut cluster, disk) = lose_majority(cluster, &fs).await;
    let config = cluster.member(1).config.clone();
    for fail_at in 0.. {
        let crashed = disk.fork();
        let recovery = open(&config, &crashed).expect("opens");
        crashed.fail(Failure::ForEver(fail_at));
        if recovery.take_over(Origin::Survivor, &Random::from_os()).is_ok() {
            assert!(fail_at > 5, "only {fail_at} operations");
            break;
        }
        let restarted = crashed.power_cut(fail_at);
        recover(&config, &restarted);
        cluster.set_file_system(1, Arc::new(restarted.power_cut(fail_at)));
        cluster.start(1).await.unwrap_or_else(|error| panic!("operation {fail_at}: {error}"));
        cluster.propose_anywhere(b"after").await;
        assert_eq!(cluster.member(1).applied.items().len(), ITEMS + 1, "operation {fail_at}");
        cluster.kill(1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_pair_fences_its_old_members_and_takes_new_ones() {
    let fs = CrashingFs::new();
    let cluster = Cluster::pair(PathBuf::from("/data"), options(&fs)).await.expect("a pair");
    let (mut cluster, disk) = lose_majority(cluster, &fs).await;
    recover(&cluster.member(1).config, &disk);
    cluster.set_file_system(1, Arc::new(disk));
    for number in 1..=3 {
        cluster.start(number).await.expect("starts");
    }
    for number in 2..=3 {
        let is_fenced = || matches!(*cluster.member(number).fatal.lock(), Some(Fatal::Identity { .. }));
        until("the old member is fenced", is_fenced).await;
        cluster.kill(number).await;
        assert!(matches!(cluster.start(number).await, Err(StartError::Identity(_))));
    }
    cluster.propose_anywhere(b"after").await;
    assert_eq!(voters(&cluster, 1).into_iter().collect::<Vec<_>>(), [cluster.id_of(1)]);

    let new = cluster.joining().await.expect("starts");
    cluster.group(1).add_learner("b4", &cluster.address(new), soon()).await.expect("added");
    until("the new member has every item", || cluster.member(new).applied.items().len() == ITEMS + 1).await;
    cluster.stop().await;
}
