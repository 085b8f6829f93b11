//! A witness's directory that an earlier version wrote still supplies its entries. See `tests/README.md`.

use std::path::{Path, PathBuf};
use std::process::Command;

use mq_raft::Role;
use mq_raft::testkit::Cluster;

use super::purge::{fill, options, wait_for_log_start};
use super::snapshots::SEGMENT;
use super::support::{shorten_timers, until};

/// Member addresses are stored in the log. No other test listens on this loopback address.
const HOST: &str = "127.0.77.5";
/// Items on all members, and items that only the master and the witness have.
const ITEMS: (u32, u32) = (80, 30);

fn archive() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/level-5/pair.tar.gz")
}

fn tar(command: &mut Command) {
    assert!(command.status().expect("tar runs").success(), "{command:?}");
}

async fn pair_in(dir: &Path) -> Cluster {
    let mut cluster = Cluster::new(3, dir.to_path_buf(), options()).await.expect("three ports");
    cluster.stop().await;
    shorten_timers(&mut cluster);
    for member in cluster.members.iter_mut().flat_map(|member| &mut member.config.members) {
        member.raft_address = format!("{HOST}:{}", 19_000 + member.id);
        member.role = if member.id == 3 { Role::Witness } else { Role::Data };
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_fixtures_level_5_witness_brings_the_slave_up_to_date() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    tar(Command::new("tar").arg("-xzf").arg(archive()).current_dir(&dir));
    let mut cluster = pair_in(dir.path()).await;
    cluster.start(2).await.expect("the slave opens");
    cluster.start(3).await.expect("the witness opens");
    assert!(cluster.group(3).status().log_start.0 >= SEGMENT, "it has deleted the start of its log");
    assert_eq!(cluster.leader().await.0, 2);
    assert_eq!(cluster.member(2).applied.count(), (ITEMS.0 + ITEMS.1) as usize);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes a fixture"]
async fn generate_pair() {
    assert!(!archive().exists(), "fixtures are never overwritten");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = pair_in(dir.path()).await;
    for id in 1..=3 {
        cluster.start(id).await.expect("starts");
    }
    fill(&cluster, "a", ITEMS.0).await;
    wait_for_log_start(&cluster, 3, SEGMENT).await;
    cluster.kill(2).await;
    let last = fill(&cluster, "b", ITEMS.1).await;
    until("the witness has applied them", || {
        cluster.group(3).status().applied.is_some_and(|at| at.0 >= last)
    })
    .await;
    cluster.stop().await;
    std::fs::create_dir_all(archive().parent().expect("a parent")).expect("created");
    let fixed = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mtime=2000-01-01"];
    tar(Command::new("tar").args(fixed).arg("-czf").arg(archive()).args(["b2", "b3"]).current_dir(&dir));
}
