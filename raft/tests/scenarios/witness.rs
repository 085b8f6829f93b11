//! A pair of data members with a witness.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options};
use mq_raft::{
    CapacityCheck, CapacityExceeded, Limits, MemberError, Role, StartError, Timers, TransferError,
};
use mq_store::{CommitLog, LogIndex};
use tempfile::TempDir;

use super::corruption::flip_bit;
use super::purge::{fill, options, wait_for_log_start};
use super::snapshots::{SEGMENT, wait_caught_up};
use super::support::{shorten_timers, simulated, soon, until};

const WITNESS: u64 = 3;

/// A disk that is low on space.
struct Disk {
    accepts_entries: bool,
}

impl CapacityCheck for Disk {
    fn propose(&self) -> Result<(), CapacityExceeded> {
        CapacityExceeded::unless_free(1, 0)
    }

    fn append(&self) -> Result<(), CapacityExceeded> {
        CapacityExceeded::unless_free(1, self.accepts_entries.into())
    }
}

async fn pair_with(options: Options) -> (TempDir, Cluster) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::pair(dir.path().to_path_buf(), options).await.expect("a pair");
    shorten_timers(&mut cluster);
    (dir, cluster)
}

async fn pair() -> (TempDir, Cluster) {
    pair_with(options()).await
}

/// Returns the master and the slave.
async fn roles(cluster: &Cluster) -> (u64, u64) {
    let (master, _) = cluster.leader().await;
    (master, 3 - master)
}

fn log(cluster: &Cluster, id: u64) -> Option<CommitLog> {
    cluster.group(id).log()
}

fn stored_bytes(cluster: &Cluster, id: u64) -> u64 {
    log(cluster, id).map_or(u64::MAX, |log| log.end().0 - log.physical_start().0)
}

/// Returns the new content of the segment.
fn corrupt_first_frame(segment: &Path) -> Vec<u8> {
    let file = std::fs::OpenOptions::new().write(true).open(segment).expect("a segment");
    file.write_all_at(&[0xAA; 64], 0).expect("written");
    std::fs::read(segment).expect("readable")
}

async fn wait_flushed(cluster: &Cluster, id: u64, index: u64) {
    let flushed = || {
        let status = cluster.group(id).status();
        status.flushed >= Some(LogIndex(index)) && status.waiting_for.is_empty() && !status.members.is_empty()
    };
    until(&format!("member {id} has flushed entry {index}"), flushed).await;
}

/// Commits `count` items without the slave, kills the master, and asserts that the slave takes over with all of them.
async fn fail_over_to_lagging_slave(cluster: &mut Cluster, count: u32) {
    let (master, slave) = roles(cluster).await;
    cluster.kill(slave).await;
    let last = fill(cluster, "only on the master and the witness", count).await;
    let (items, term) = (cluster.member(master).applied.count(), cluster.leader().await.1);
    cluster.kill(master).await;
    cluster.start(slave).await.expect("restarts");
    assert_eq!(cluster.leader_after(term).await.0, slave);
    wait_caught_up(cluster, slave, last).await;
    assert_eq!(cluster.member(slave).applied.count(), items);
    let last = fill(cluster, "after", 3).await;
    cluster.start(master).await.expect("restarts");
    wait_caught_up(cluster, master, last).await;
    let chain = |id| log(cluster, id).map(|log| log.chain_at_end());
    until("the data members have the same log", || chain(master) == chain(slave)).await;
    assert!(cluster.members.iter().all(|member| member.fatal.lock().is_none()));
}

/// Adds the waiting `node` as a voter and removes `old`.
async fn replace(cluster: &Cluster, old: u64, node: u64) {
    let leader = cluster.group(cluster.leader().await.0);
    let id = leader.add_learner(&format!("b{node}"), &cluster.address(node), soon()).await.expect("added").id;
    let last = leader.status().last.expect("entries").0;
    wait_flushed(cluster, node, last).await;
    let deadline = soon();
    while let Err(error) = leader.promote(id, deadline).await {
        assert!(Instant::now() < deadline, "{error}");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    leader.remove(old, soon()).await.expect("removed");
}

#[apply(simulated!)]
async fn any_one_member_may_fail() {
    let (_dir, mut cluster) = pair_with(Options { timers: Timers::test(), ..options() }).await;
    for victim in [WITNESS, 1, 2, 1] {
        cluster.kill(victim).await;
        let last = fill(&cluster, "while one is down", 5).await;
        cluster.start(victim).await.expect("restarts");
        wait_flushed(&cluster, victim, last).await;
    }
    let last = fill(&cluster, "end", 1).await;
    for id in [1, 2] {
        wait_caught_up(&cluster, id, last).await;
        assert!(cluster.member(id).applied.count() >= 21);
    }
    assert_eq!(cluster.member(WITNESS).applied.count(), 0, "a witness applies nothing");
    cluster.stop().await;
}

#[apply(simulated!)]
async fn the_witness_keeps_exactly_what_the_slave_lacks() {
    let (_dir, mut cluster) = pair_with(Options { timers: Timers::test(), ..options() }).await;
    fill(&cluster, "on both", 200).await;
    until("the witness deletes its log", || stored_bytes(&cluster, WITNESS) < 4 * SEGMENT).await;
    assert_eq!(log(&cluster, 1).expect("runs").physical_start().0, 0, "the data members keep theirs");
    // Far more than the witness would keep otherwise.
    fail_over_to_lagging_slave(&mut cluster, 200).await;
    until("the witness deletes its log again", || stored_bytes(&cluster, WITNESS) < 4 * SEGMENT).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn what_the_witness_acknowledged_survives_its_power_cut() {
    let fs = mq_store::fs::CrashingFs::new();
    let os = || Arc::new(mq_store::OsFileSystem) as _;
    let file_systems = vec![os(), os(), Arc::new(fs.clone()) as _];
    let (_dir, mut cluster) = pair_with(Options { file_systems, ..options() }).await;
    let (master, slave) = roles(&cluster).await;
    cluster.kill(slave).await;
    let last = fill(&cluster, "a", 40).await;
    cluster.set_file_system(WITNESS, Arc::new(fs.power_cut(7)));
    cluster.kill(master).await;
    cluster.kill(WITNESS).await;
    for id in [slave, WITNESS] {
        cluster.start(id).await.expect("restarts");
    }
    wait_caught_up(&cluster, slave, last).await;
    assert_eq!(cluster.member(slave).applied.count(), cluster.member(master).applied.count());
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_new_witness_starts_near_the_end_of_the_log() {
    let (_dir, mut cluster) = pair().await;
    fill(&cluster, "old", 100).await;
    cluster.kill(WITNESS).await;
    let node = cluster.joining_as(Role::Witness).await.expect("starts");
    replace(&cluster, WITNESS, node).await;
    let received = log(&cluster, node).expect("runs").end().0;
    assert!(received < SEGMENT, "the witness received {received} bytes");
    cluster.kill(node).await;
    cluster.start(node).await.expect("restarts");
    fail_over_to_lagging_slave(&mut cluster, 20).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_new_witness_receives_the_entries_that_the_slave_lacks() {
    let (_dir, mut cluster) = pair().await;
    let (master, slave) = roles(&cluster).await;
    cluster.kill(slave).await;
    let last = fill(&cluster, "a", 50).await;
    let node = cluster.joining_as(Role::Witness).await.expect("starts");
    replace(&cluster, WITNESS, node).await;
    cluster.kill(WITNESS).await;
    wait_flushed(&cluster, node, cluster.group(master).status().last.expect("entries").0).await;
    cluster.kill(master).await;
    cluster.start(slave).await.expect("restarts");
    wait_caught_up(&cluster, slave, last).await;
    assert_eq!(cluster.member(slave).applied.count(), cluster.member(master).applied.count());
    cluster.stop().await;
}

/// Adds a second witness as a learner, and commits entries without it and the slave. Returns its number and its id.
async fn add_lagging_witness(cluster: &mut Cluster) -> (u64, u64) {
    let (master, slave) = roles(cluster).await;
    let node = cluster.joining_as(Role::Witness).await.expect("starts");
    let added = cluster.group(master).add_learner("b4", &cluster.address(node), soon()).await.expect("added");
    wait_flushed(cluster, node, added.index.0).await;
    cluster.group(node).set_capacity_check(Arc::new(Disk { accepts_entries: false }));
    cluster.kill(slave).await;
    for _ in 0..80 {
        cluster.propose_anywhere(&[1; 4_000]).await;
    }
    (node, added.id)
}

#[apply(simulated!)]
async fn a_witness_that_needs_a_snapshot_is_not_promoted() {
    let (_dir, mut cluster) = pair().await;
    let (master, _) = roles(&cluster).await;
    let (_, id) = add_lagging_witness(&mut cluster).await;
    cluster.raise_floor(master, u64::MAX, 0);
    until("the master purges", || log(&cluster, master).is_some_and(|log| log.purged().is_some())).await;
    let result = cluster.group(master).promote(id, Instant::now() + Duration::from_secs(1)).await;
    assert!(matches!(result, Err(MemberError::TargetBehind { .. })), "{result:?}");
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_witness_does_not_skip_entries_to_commit_its_own_promotion() {
    let (_dir, mut cluster) = pair().await;
    let (master, slave) = roles(&cluster).await;
    let (node, id) = add_lagging_witness(&mut cluster).await;
    let flushed = cluster.group(node).status().flushed;
    let result = cluster.group(master).promote(id, Instant::now() + Duration::from_secs(1)).await;
    assert!(matches!(result, Err(MemberError::Unknown(_))), "{result:?}");
    cluster.raise_floor(master, u64::MAX, SEGMENT);
    wait_for_log_start(&cluster, master, SEGMENT).await;
    cluster.kill(node).await;
    cluster.start(node).await.expect("restarts with disk space");
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.group(node).status().flushed, flushed, "only the old witness has a second copy");
    cluster.start(slave).await.expect("restarts");
    wait_flushed(&cluster, node, cluster.propose_anywhere(b"after").await.id.index.0).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_witness_that_needs_purged_entries_continues_after_them() {
    let (_dir, mut cluster) = pair().await;
    fill(&cluster, "before", 80).await;
    wait_for_log_start(&cluster, WITNESS, SEGMENT).await;
    cluster.kill(WITNESS).await;
    let last = fill(&cluster, "while", 100).await;
    for id in [1, 2] {
        cluster.raise_floor(id, u64::MAX, 8 * SEGMENT);
        wait_for_log_start(&cluster, id, 8 * SEGMENT).await;
    }
    cluster.start(WITNESS).await.expect("restarts");
    wait_flushed(&cluster, WITNESS, last).await;
    fail_over_to_lagging_slave(&mut cluster, 20).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_corrupt_witness_discards_its_log_only_when_a_leader_has_everything() {
    let (_dir, mut cluster) = pair().await;
    fill(&cluster, "deleted", 80).await;
    wait_for_log_start(&cluster, WITNESS, SEGMENT).await;
    let (master, slave) = roles(&cluster).await;
    cluster.kill(slave).await;
    let last = fill(&cluster, "a", 10).await;
    cluster.kill(WITNESS).await;
    cluster.kill(master).await;
    let segments = std::fs::read_dir(cluster.member(WITNESS).config.dir.join("commitlog")).expect("a log");
    // Every start reads the first frame of the last segment but one.
    let mut segments: Vec<_> = segments.map(|file| file.expect("listed").path()).collect();
    segments.sort();
    let segment = segments.remove(segments.len() - 2);
    let corrupt = corrupt_first_frame(&segment);
    for id in [slave, WITNESS] {
        cluster.start(id).await.expect("starts");
    }
    until("the witness waits", || cluster.group(WITNESS).status().waiting_for.contains("corrupt")).await;
    assert!(cluster.views().iter().all(|(_, view)| !view.me), "the slave lacks committed entries");
    assert_eq!(std::fs::read(&segment).expect("readable"), corrupt);
    cluster.start(master).await.expect("restarts");
    wait_flushed(&cluster, WITNESS, last).await;
    wait_caught_up(&cluster, slave, last).await;
    fail_over_to_lagging_slave(&mut cluster, 10).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_corrupt_witness_that_knows_no_peer_recovers_once_a_leader_contacts_it() {
    let (_dir, mut cluster) = pair().await;
    let witness = cluster.joining_as(Role::Witness).await.expect("starts");
    replace(&cluster, WITNESS, witness).await;
    let (master, slave) = roles(&cluster).await;
    wait_caught_up(&cluster, slave, fill(&cluster, "everywhere", 1).await).await;
    cluster.kill(slave).await;
    let last = fill(&cluster, "a", 3).await;
    for id in [WITNESS, witness, master] {
        cluster.kill(id).await;
    }
    let dir = cluster.member(witness).config.dir.clone();
    std::fs::remove_file(dir.join("raft/peers")).expect("deleted");
    let segment = dir.join(format!("commitlog/{:020}", 0));
    let corrupt = corrupt_first_frame(&segment);
    for id in [slave, witness] {
        cluster.start(id).await.expect("starts");
    }
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(cluster.views().iter().all(|(_, view)| !view.me), "the slave lacks committed entries");
    assert_eq!(std::fs::read(&segment).expect("readable"), corrupt);
    cluster.start(master).await.expect("restarts");
    wait_flushed(&cluster, witness, last).await;
    wait_caught_up(&cluster, slave, last).await;
    fail_over_to_lagging_slave(&mut cluster, 10).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_witness_discards_its_log_while_apply_waits_for_a_corrupt_entry() {
    let mut options = options();
    options.limits.ring_bytes = 1 << 10;
    let (_dir, mut cluster) = pair_with(options).await;
    let last = fill(&cluster, "a", 5).await;
    wait_flushed(&cluster, WITNESS, last).await;
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    cluster.start(WITNESS).await.expect("restarts");
    let offset = log(&cluster, WITNESS).and_then(|log| log.offset_near(LogIndex(last - 2))).expect("stored");
    assert!(cluster.group(WITNESS).status().applied < Some(LogIndex(last - 2)));
    flip_bit(&cluster, WITNESS, offset.0);
    for id in [1, 2] {
        cluster.start(id).await.expect("restarts");
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(cluster.group(WITNESS).status().applied >= Some(LogIndex(last)));
    fail_over_to_lagging_slave(&mut cluster, 10).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_witness_that_is_low_on_space_stops_writes_but_not_the_replacement_of_the_slave() {
    let (_dir, mut cluster) = pair().await;
    cluster.group(WITNESS).set_capacity_check(Arc::new(Disk { accepts_entries: true }));
    assert!(cluster.group(WITNESS).status().waiting_for.starts_with("disk space"));
    fill(&cluster, "while both data members are up", 20).await;
    let (master, slave) = roles(&cluster).await;
    cluster.kill(slave).await;
    let term = cluster.leader().await.1;
    let (mut written, body) = (0, [0; 60 << 10]);
    let error = loop {
        match cluster.propose_within(master, term, &body, std::time::Duration::from_secs(5)).await {
            Err(error) if error.to_string().contains("witnesses out of disk space") => break error,
            _ => written += body.len(),
        }
        assert!(written < 40 << 20, "the witness keeps growing");
    };
    assert!(error.certainly_not_stored());
    let node = cluster.joining().await.expect("starts");
    replace(&cluster, slave, node).await;
    fill(&cluster, "after", 1).await;
    cluster.stop().await;
}

#[apply(simulated!)]
async fn an_uncommitted_removal_of_the_slave_releases_nothing() {
    let (_dir, mut cluster) = pair().await;
    let (master, slave) = roles(&cluster).await;
    cluster.kill(slave).await;
    fill(&cluster, "a", 100).await;
    cluster.group(WITNESS).set_capacity_check(Arc::new(Disk { accepts_entries: false }));
    // Long enough for the witness to act on the leader's heartbeats, were they wrong.
    let deadline = Instant::now() + std::time::Duration::from_secs(3);
    let error =
        cluster.group(master).remove(slave, deadline).await.expect_err("the witness rejects the entry");
    assert!(matches!(error, MemberError::Unknown(_)), "{error}");
    assert_eq!(log(&cluster, WITNESS).expect("runs").purged(), None);
    cluster.kill(master).await;
    // The restart frees the witness's disk. Otherwise the slave could commit nothing as the leader.
    cluster.kill(WITNESS).await;
    cluster.start(WITNESS).await.expect("restarts");
    cluster.start(slave).await.expect("restarts");
    until("the slave has every item", || cluster.member(slave).applied.count() == 100).await;
    cluster.stop().await;
}

/// The witness has deleted what the master and the old slave have.
#[apply(simulated!)]
async fn the_slave_is_not_removed_before_its_replacement_has_its_entries() {
    let (_dir, mut cluster) = pair().await;
    let node = cluster.joining().await.expect("starts");
    let (master, slave) = roles(&cluster).await;
    let leader = cluster.group(master).clone();
    let added = leader.add_learner("b4", &cluster.address(node), soon()).await.expect("added");
    wait_flushed(&cluster, node, added.index.0).await;
    cluster.group(node).set_capacity_check(Arc::new(Disk { accepts_entries: false }));
    for _ in 0..100 {
        cluster.propose_anywhere(&[1; 4_000]).await;
    }
    wait_for_log_start(&cluster, WITNESS, SEGMENT).await;
    leader.promote(added.id, soon()).await.expect("nearly caught up");
    for removal in [leader.demote(slave, soon()).await, leader.remove(slave, soon()).await] {
        let error = removal.expect_err("the master would have the only copy");
        assert!(matches!(error, MemberError::TargetBehind { id, .. } if id == added.id), "{error}");
    }
    cluster.kill(node).await;
    cluster.start(node).await.expect("restarts with disk space");
    wait_flushed(&cluster, node, leader.status().last.expect("entries").0).await;
    leader.remove(slave, soon()).await.expect("removed");
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_pair_grows_to_three_replicas() {
    let (_dir, mut cluster) = pair().await;
    fill(&cluster, "a", 30).await;
    let node = cluster.joining().await.expect("starts");
    replace(&cluster, WITNESS, node).await;
    let (master, _) = roles(&cluster).await;
    cluster.kill(WITNESS).await;
    cluster.kill(master).await;
    fill(&cluster, "b", 1).await;
    assert!(cluster.member(node).applied.count() >= 31);
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_witness_is_neither_a_transfer_target_nor_a_data_member_nor_a_majority() {
    let (_dir, mut cluster) = pair().await;
    let last = fill(&cluster, "a", 1).await;
    wait_flushed(&cluster, WITNESS, last).await;
    let (master, slave) = roles(&cluster).await;
    let error = cluster.group(master).transfer_leadership(Some(WITNESS), soon()).await.expect_err("rejected");
    assert!(matches!(&error, TransferError::NoTarget(text) if text.contains("witness")), "{error}");

    cluster.group(master).remove(slave, soon()).await.expect("removed");
    let node = cluster.joining_as(Role::Witness).await.expect("starts");
    let added = cluster.group(master).add_learner("b4", &cluster.address(node), soon()).await.expect("added");
    wait_flushed(&cluster, node, added.index.0).await;
    let error = loop {
        match cluster.group(master).promote(added.id, soon()).await.expect_err("rejected") {
            MemberError::TargetSilent { .. } => {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await
            }
            error => break error,
        }
    };
    assert!(error.to_string().contains("2 of 3 voters would be witnesses"), "{error}");

    cluster.kill(WITNESS).await;
    cluster.members[2].config.members[2].role = Role::Data;
    let error = cluster.start(WITNESS).await.expect_err("rejected");
    assert!(matches!(&error, StartError::Identity(mismatch) if mismatch.what == "role"), "{error}");
    cluster.stop().await;
}

#[apply(simulated!)]
async fn a_witness_needs_its_feature_level() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let limits = Limits { max_feature_level: mq_protocol::feature_level::WITNESS - 1, ..Limits::default() };
    let options = Options { limits, ..options() };
    let mut cluster = Cluster::started(2, dir.path().to_path_buf(), options).await.expect("two members");
    let node = cluster.joining_as(Role::Witness).await.expect("starts");
    let leader = cluster.group(cluster.leader().await.0);
    let error = leader.add_learner("b3", &cluster.address(node), soon()).await.expect_err("rejected");
    assert!(error.to_string().contains("needs feature level 5"), "{error}");
    cluster.stop().await;
}
