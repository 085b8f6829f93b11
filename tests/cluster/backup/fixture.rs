//! A backup of format version 1, which every later release must restore, and damaged copies of it.

#![expect(clippy::disallowed_methods, reason = "tests write their own files, outside the store's file layer")]

use std::fs;
use std::path::{Path, PathBuf};

use mq_protocol::backup::{self, FileDigest, MANIFEST};
use mq_protocol::cluster::BackupGroup;
use mq_tests::{Cluster, CommandExt, command, repository};

use super::{assert_populated, new_cluster, populate, restore, server, source_builder, start_restored};

const GROUP_FILE: &str = "group-broker-a.snapshot";

pub(crate) fn unpack(cluster: &Cluster, name: &str) -> PathBuf {
    let dir = cluster.scratch(name);
    fs::create_dir(&dir).expect("created");
    command("tar", "-xzf").arg(repository().join("tests/fixtures/backup-1.tar.gz")).arg("-C").arg(&dir).run();
    dir
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("read");
    change(&mut bytes);
    fs::write(path, bytes).expect("written");
}

/// Changes the description of the broker group and gives the manifest a valid digest.
fn edit_manifest(dir: &Path, change: impl FnOnce(&mut BackupGroup)) {
    edit(&dir.join(MANIFEST), |bytes| {
        let mut manifest = backup::decode(bytes).expect("intact");
        change(&mut manifest.groups[0]);
        *bytes = backup::encode(&manifest);
    });
}

/// Makes a file of the snapshot lead out of the group's directory, with valid digests.
fn redirect_a_file(dir: &Path) {
    let mut digest = FileDigest::default();
    edit(&dir.join(GROUP_FILE), |bytes| {
        let at = bytes.windows(13).position(|window| window == b"consumequeue/").expect("a queue file");
        bytes[at..at + 13].copy_from_slice(b"../../escape/");
        digest.update(bytes);
    });
    edit_manifest(dir, |group| group.sha256 = digest.finish().1.into());
}

/// A change to a backup, the error that it causes, and whether `mqadmin` can detect it too.
type Damage = (fn(&Path), &'static str, bool);

const DAMAGES: [Damage; 11] = [
    (|dir| fs::remove_file(dir.join(MANIFEST)).expect("removed"), "not a complete backup", true),
    (|dir| fs::remove_file(dir.join(GROUP_FILE)).expect("removed"), GROUP_FILE, true),
    (|dir| edit(&dir.join(MANIFEST), |bytes| bytes.truncate(100)), "MANIFEST is corrupt", true),
    (|dir| edit(&dir.join(MANIFEST), |bytes| bytes[4] = 200), "format version 200", true),
    (|dir| edit(&dir.join(GROUP_FILE), |bytes| bytes.truncate(1_000)), "has 1000 bytes", true),
    (|dir| edit(&dir.join(GROUP_FILE), |bytes| bytes[3] ^= 0x80), "SHA-256", true),
    (|dir| edit(&dir.join(GROUP_FILE), |bytes| bytes[5_000] ^= 1), "SHA-256", true),
    (|dir| edit_manifest(dir, |group| group.name = "../b2".into()), "not the name of a broker group", true),
    (|dir| edit_manifest(dir, |group| group.feature_level = 999), "feature level 999", false),
    (|dir| edit_manifest(dir, |group| group.state[0].count += 1), "differs from the source's", false),
    (redirect_a_file, "escape", false),
];

#[test]
fn released_backup_restores_and_damaged_ones_are_rejected() {
    let cluster = new_cluster(Cluster::builder());
    let data = cluster.path("b1", "data");
    for (number, (damage, error, is_verified)) in DAMAGES.into_iter().enumerate() {
        let dir = unpack(&cluster, &format!("damaged-{number}"));
        damage(&dir);
        restore(&cluster, "b1", &dir).exits(1, error);
        if is_verified {
            cluster.admin("backup --verify").arg(&dir).exits(1, error);
        }
        let left =
            fs::read_dir(&data).into_iter().flatten().flatten().filter(|entry| entry.file_name() != "LOCK");
        assert_eq!(left.count(), 0, "{error}");
    }
    let dir = unpack(&cluster, "intact");
    cluster.admin("backup --verify").arg(&dir).run();
    for node in ["n1", "b1"] {
        restore(&cluster, node, &dir).run();
        restore(&cluster, node, &dir).exits(1, "not empty");
    }
    // What a crash just before the end of a restore leaves.
    fs::write(data.join("RESTORING"), "broker-a\n").expect("written");
    server(&cluster, "b1", "").exits(72, "unfinished restore");
    restore(&cluster, "b1", &dir).run();

    start_restored(&cluster, "n1", "b1", 1);
    restore(&cluster, "b1", &dir).exits(1, "stop the node");
    assert_populated(&cluster);
}

/// Writes the fixture of a new format version to `FIXTURE_FILE`. RocksDB stores the host name, so run it in a UTS
/// namespace named `localhost`. Never regenerate a released fixture.
#[test]
#[ignore = "writes a fixture"]
fn generate_backup_fixture() {
    let archive = std::env::var_os("FIXTURE_FILE").expect("FIXTURE_FILE must name the archive to write");
    let cluster = source_builder().secure().start();
    populate(&cluster);
    let dir = cluster.scratch("backup");
    cluster.admin("backup --to").arg(&dir).run();
    let mut tar = command("tar", "--sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -czf");
    tar.arg(archive).arg("-C").arg(&dir).arg(".").run();
}
