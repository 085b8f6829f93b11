//! A member recovers from a crash during a snapshot install.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mq_raft::testkit::{Cluster, Options};
use mq_store::fs::{CrashingFs, Failure, FileSystem, OpenMode};
use mq_store::snapshot::{Install, install};
use mq_store::{EntryId, GroupFiles, LogOffset};

fn copy(fs: &CrashingFs, from: &Path, to: &Path) {
    let Ok(names) = fs.read_dir(from) else {
        fs.copy(from, to).expect("copies");
        return fs.open(to, OpenMode::Read).and_then(|file| file.sync_all()).expect("syncs");
    };
    fs.create_dir_all(to).expect("creates");
    for name in names {
        copy(fs, &from.join(&name), &to.join(&name));
    }
    fs.sync_dir(to).expect("syncs");
}

/// Installs the staged snapshot on a disk that fails from operation `fail_at` on. Returns the number of
/// operations.
fn install_with_failure(fs: &CrashingFs, dir: &Path, snapshot: EntryId, fail_at: u64) -> u64 {
    let files = GroupFiles::open(Arc::new(fs.clone()), dir).expect("opens");
    let chain_start = files.meta().expect("it has an identity").chain_start;
    fs.fail(Failure::ForEver(fail_at));
    let installed = install(&files, Install { snapshot, physical_start: LogOffset(0), chain_start });
    assert_eq!(installed.is_err(), fail_at < u64::MAX, "{installed:?}");
    fs.calls()
}

/// Startup rolls the install intent forward from any intermediate directory state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_starts_again_after_a_crash_at_every_step_of_an_install() {
    let fs = CrashingFs::new();
    let options = Options {
        file_systems: vec![Arc::new(fs.clone())],
        checkpoint_every: Some(1_000),
        ..Options::default()
    };
    let mut cluster = Cluster::started(1, PathBuf::from("/data"), options).await.expect("one member");
    for number in 0..5 {
        cluster.propose_anywhere(format!("before {number}").as_bytes()).await;
    }
    let snapshot = cluster.member(1).applied.applied().expect("applied");
    let dir = cluster.member(1).config.dir.clone();
    cluster.shutdown(1).await;
    let disk = fs.kill();
    for name in ["commitlog", "consumequeue", "state"] {
        copy(&disk, &dir.join(name), &dir.join(format!("{name}.new")));
    }
    disk.sync_dir(&dir).expect("syncs");
    let operations = install_with_failure(&disk.fork(), &dir, snapshot, u64::MAX);
    assert!(operations > 10, "only {operations} operations for the intent, the renames and their syncs");
    for fail_at in 0..operations {
        for power_loss in [false, true] {
            let crashed = disk.fork();
            install_with_failure(&crashed, &dir, snapshot, fail_at);
            let recovered = if power_loss { crashed.power_cut(fail_at) } else { crashed.kill() };
            cluster.set_file_system(1, Arc::new(recovered));
            cluster
                .start(1)
                .await
                .unwrap_or_else(|error| panic!("operation {fail_at}, power cut {power_loss}: {error}"));
            cluster.propose_anywhere(b"after").await;
            let items = cluster.member(1).applied.items();
            assert_eq!(items.len(), 6, "operation {fail_at}, power cut {power_loss}: items are missing");
            cluster.kill(1).await;
        }
    }
}
