//! Adding, replacing and moving nodes, and rejecting the wrong ones.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options, common_log};
use mq_raft::{GroupState, LATER_IDS, MemberError, Transport};
use mq_runtime::exit::Exit;
use mq_store::fs::{CrashingFs, Failure, Interceptor};

use super::purge::{fill, options, wait_for_log_start};
use super::support::{restart_with_short_timers, simulated, soon, until, voters};

async fn filled_cluster(n: u64, dir: &tempfile::TempDir) -> (Cluster, u64) {
    let options = Options { segment_size: 64 << 10, ..Options::steady() };
    let cluster = Cluster::started(n, dir.path().to_path_buf(), options).await.expect("all members start");
    let mut last = 0;
    for number in 0..40_u32 {
        last = cluster.propose_anywhere(format!("{number:0>4000}").as_bytes()).await.id.index.0;
    }
    cluster.applied(last).await;
    (cluster, last)
}

/// Promotes the learner once it has caught up and the change that added it has finished.
pub async fn promote_when_ready(cluster: &Cluster, leader: u64, id: u64) {
    let deadline = soon();
    while let Err(rejected) = cluster.group(leader).promote(id, soon()).await {
        let retryable = matches!(
            rejected,
            MemberError::TargetBehind { .. }
                | MemberError::TargetSilent { .. }
                | MemberError::ChangeInProgress
        );
        assert!(retryable && Instant::now() < deadline, "{rejected}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Restarts member `number` with an empty directory.
async fn start_wiped(cluster: &mut Cluster, number: u64, join: bool) {
    let position = usize::try_from(number - 1).expect("fits in usize");
    let config = &mut cluster.members[position].config;
    std::fs::remove_dir_all(&config.dir).expect("the directory is deleted");
    config.join = join;
    cluster.start(number).await.expect("starts with an empty directory");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_is_added_catches_up_and_is_promoted() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, last) = filled_cluster(3, &dir).await;
    let fourth = cluster.joining().await.expect("starts");
    until("the node reports that it waits to be added", || {
        let status = cluster.group(fourth).status();
        status.state == GroupState::Waiting && status.waiting_for.contains("addMember: b4")
    })
    .await;
    let (leader, _) = cluster.leader().await;
    let added =
        cluster.group(leader).add_learner("b4", &cluster.address(fourth), soon()).await.expect("added");
    assert!(added.id > LATER_IDS && added.id < LATER_IDS + added.index.0, "{added:?}");
    assert_eq!(cluster.id_of(fourth), added.id);
    cluster.applied(last).await;
    until("the member is a learner", || cluster.group(fourth).status().state == GroupState::Learner).await;
    let again = cluster.group(leader).add_learner("b4", &cluster.address(fourth), soon()).await;
    assert_eq!(again, Err(MemberError::IsMember { node: "b4".into(), id: added.id }));
    promote_when_ready(&cluster, leader, added.id).await;
    assert_eq!(voters(&cluster, leader), BTreeSet::from([1, 2, 3, added.id]));
    // It keeps its id after a restart without `join`.
    cluster.kill(fourth).await;
    cluster.members[3].config.join = false;
    cluster.start(fourth).await.expect("its directory is intact");
    assert_eq!(cluster.id_of(fourth), added.id);
    // Its vote counts: with another voter down, the quorum of three needs it.
    let killed = leader % 3 + 1;
    cluster.kill(killed).await;
    let last = cluster.propose_anywhere(b"with its vote").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_with_intact_data_rejoins_with_its_id() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, _) = filled_cluster(3, &dir).await;
    let fourth = cluster.joining().await.expect("starts");
    let (leader, _) = cluster.leader().await;
    let address = cluster.address(fourth);
    let group = cluster.group(leader).clone();
    let first = group.add_learner("b4", &address, soon()).await.expect("added");
    cluster.applied(first.index.0).await;
    group.remove(first.id, soon()).await.expect("a learner");
    let missed = cluster.propose_anywhere(b"without it").await.id.index.0;
    until("the member is removed", || group.members().len() == 3).await;
    let again = group.add_learner("b4", &address, soon()).await.expect("added again");
    assert_eq!(again.id, first.id, "the same directory is the same member");
    cluster.applied(missed).await;
    common_log(&cluster.logs(), missed).expect("equal logs");
    cluster.stop().await;
}

/// A wiped member stops. It can return only with a new id, added by members that kept their data.
#[apply(simulated!)]
async fn wiped_member_does_not_vote_and_no_acknowledged_entry_is_lost() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, _) = filled_cluster(3, &dir).await;
    let (leader, term) = cluster.leader().await;
    let [isolated, wiped] = (1..=3).filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
        panic!("three members")
    };
    restart_with_short_timers(&mut cluster, isolated).await;
    cluster.isolate(isolated);
    let marker_index =
        cluster.propose(leader, term, b"m").await.expect("acknowledged by two members").id.index.0;
    cluster.kill(wiped).await;
    start_wiped(&mut cluster, wiped, false).await;
    let fatal = || cluster.member(wiped).fatal.lock().as_ref().map(|fatal| fatal.exit());
    until("the member stops", || fatal() == Some(Exit::Identity)).await;
    cluster.kill(wiped).await;
    start_wiped(&mut cluster, wiped, true).await;
    cluster.kill(leader).await;
    cluster.heal();
    let started_at = Instant::now();
    while started_at.elapsed() < Duration::from_millis(2500) {
        assert!(
            cluster.views().iter().all(|(_, view)| !view.me),
            "a leader was elected without the acknowledged entry"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(cluster.group(wiped).status().state, GroupState::Waiting);
    cluster.start(leader).await.expect("its directory is intact");
    let (new_leader, _) = cluster.leader().await;
    assert_eq!(new_leader, leader, "only the old leader has the acknowledged entry");
    // Add it with a new id and remove the old one.
    let address = cluster.address(wiped);
    let name = format!("b{wiped}");
    let added = cluster.group(new_leader).add_learner(&name, &address, soon()).await.expect("added");
    promote_when_ready(&cluster, new_leader, added.id).await;
    cluster.group(new_leader).remove(wiped, soon()).await.expect("the old id is removed");
    assert_eq!(voters(&cluster, new_leader), BTreeSet::from([leader, isolated, added.id]));
    let last = cluster.propose_anywhere(b"with all").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    for member in &cluster.members {
        assert!(
            member.applied.items().iter().any(|item| item.as_ref() == b"m"),
            "entry {marker_index} is missing on a member"
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_of_another_member_is_rejected_with_both_names() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, _) = filled_cluster(3, &dir).await;
    let (leader, _) = cluster.leader().await;
    let group = cluster.group(leader).clone();
    let [one, other] = (1..=3).filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
        panic!("three members")
    };
    let address = cluster.address(other);
    let rejected = group.add_learner(&format!("b{one}"), &address, soon()).await.expect_err("another node");
    let text = rejected.to_string();
    assert!(matches!(rejected, MemberError::NotInvited { .. }), "{text}");
    assert!(text.contains(&format!("node b{other} with id {other}, not b{one}")), "{text}");
    let rejected = group.update_address(one, &address, soon()).await.expect_err("another node");
    let text = rejected.to_string();
    assert!(matches!(rejected, MemberError::NotThatMember { .. }), "{text}");
    assert!(text.contains(&format!("node id is \"{one}\", expected \"{other}\"")), "{text}");
    let rejected = group.add_learner("b4", "127.0.0.1:1", soon()).await.expect_err("unreachable");
    assert!(rejected.certainly_not_changed(), "{rejected}");
    // A member of another group with the same name cannot be added.
    let foreign = tempfile::tempdir().expect("a temporary directory");
    let mut foreign_cluster =
        Cluster::started(1, foreign.path().to_path_buf(), Options::default()).await.expect("starts");
    let rejected = group.add_learner("b1", &foreign_cluster.address(1), soon()).await.expect_err("foreign");
    assert!(rejected.to_string().contains("not of"), "{rejected}");
    assert_eq!(group.members().len(), 3);
    foreign_cluster.stop().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_node_stops_and_names_the_running_one() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, _) = filled_cluster(3, &dir).await;
    let (leader, _) = cluster.leader().await;
    // Start a second process with the settings of node 2, its own listener and an empty directory.
    let number = cluster.joining().await.expect("starts");
    cluster.kill(number).await;
    let second = cluster.members[1].config.clone();
    let fresh = &mut cluster.members[3].config;
    let (own, joiner_dir) = (std::mem::replace(&mut fresh.members, second.members), fresh.dir.clone());
    std::fs::remove_dir_all(&joiner_dir).expect("the directory is deleted");
    (fresh.join, fresh.node_name) = (false, "b2".to_owned());
    let transport = Transport::bind("127.0.0.1:0").await.expect("a port");
    cluster.members[3].transport = Some(transport);
    cluster.start(number).await.expect("an empty directory");
    let fatal = || cluster.member(number).fatal.lock().as_ref().map(ToString::to_string);
    until("the member stops", || fatal().is_some()).await;
    let text = fatal().expect("stopped");
    let expected = format!("node 2 (b2) is already running at {}", cluster.address(2));
    assert!(text.contains(&expected), "{text}");
    cluster.propose_anywhere(b"not affected").await;
    assert_eq!(cluster.group(leader).members().len(), 3);
    // With corrected settings, the same directory can be reused.
    cluster.kill(number).await;
    let fresh = &mut cluster.members[3].config;
    (fresh.members, fresh.join, fresh.node_name) = (own, true, "b4".to_owned());
    cluster.start(number).await.expect("the directory never voted under the old id");
    let added =
        cluster.group(leader).add_learner("b4", &cluster.address(number), soon()).await.expect("added");
    let last = cluster.propose_anywhere(b"of four").await.id.index.0;
    cluster.applied(last).await;
    assert_eq!(cluster.id_of(number), added.id);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_moved_is_reached_at_its_new_address() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, _) = filled_cluster(3, &dir).await;
    let (leader, term) = cluster.leader().await;
    let moved = leader % 3 + 1;
    cluster.shutdown(moved).await;
    let transport = Transport::bind("127.0.0.1:0").await.expect("a port");
    let address = transport.local_addr().to_string();
    let position = usize::try_from(moved - 1).expect("fits in usize");
    cluster.members[position].config.members[position].raft_address.clone_from(&address);
    cluster.members[position].config.members[position].api_address = "elsewhere".to_owned();
    cluster.members[position].transport = Some(transport);
    cluster.start(moved).await.expect("its directory is intact");
    let missed = cluster.propose(leader, term, b"without it").await.expect("acknowledged by two").id.index.0;
    let group = cluster.group(leader).clone();
    group.update_address(moved, &address, soon()).await.expect("the member responds at the new address");
    cluster.applied(missed).await;
    let view = group.members().into_iter().find(|member| member.id == moved).expect("a member");
    assert_eq!((view.raft_address, view.api_address), (address.clone(), "elsewhere".to_owned()));
    group.update_address(moved, &address, soon()).await.expect("the update is idempotent");
    // The third member learns the address too, so the two can form a quorum without the leader.
    let third = (1..=3).find(|id| *id != leader && *id != moved).expect("three members");
    until("the address is replicated", || {
        cluster.group(third).members().iter().any(|member| member.raft_address == address)
    })
    .await;
    cluster.kill(leader).await;
    cluster.leader_after(term).await;
    cluster.propose_anywhere(b"by the two").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_joins_a_group_with_a_purged_log() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options()).await.expect("three members");
    let last = fill(&cluster, "before", 140).await;
    let floor = 2 * (64 << 10);
    for id in 1..=3 {
        cluster.raise_floor(id, u64::MAX, floor);
        wait_for_log_start(&cluster, id, floor).await;
    }
    let fourth = cluster.joining().await.expect("starts");
    let (leader, _) = cluster.leader().await;
    let added =
        cluster.group(leader).add_learner("b4", &cluster.address(fourth), soon()).await.expect("added");
    // The log is unavailable while a snapshot replaces it.
    let has_applied = |cluster: &Cluster, index: u64| {
        let applied = cluster.member(fourth).applied.applied();
        applied.is_some_and(|applied| applied.index.0 >= index)
    };
    until("the learner has applied the snapshot", || has_applied(&cluster, last)).await;
    until("the log is open", || cluster.group(fourth).log().is_some()).await;
    let log = cluster.group(fourth).log().expect("open");
    assert_eq!(log.physical_start().0, floor, "the member caught up from a snapshot");
    promote_when_ready(&cluster, leader, added.id).await;
    cluster.kill(fourth).await;
    cluster.start(fourth).await.expect("starts from the installed snapshot");
    assert_eq!(cluster.id_of(fourth), added.id);
    cluster.kill(leader % 3 + 1).await;
    let last = cluster.propose_anywhere(b"with its vote").await.id.index.0;
    until("the member applies new entries", || has_applied(&cluster, last)).await;
    assert_eq!(cluster.member(fourth).applied.items(), cluster.member(leader).applied.items());
    for member in &cluster.members {
        assert!(member.fatal.lock().is_none(), "{:?}", member.fatal.lock());
    }
    cluster.stop().await;
}

#[derive(Debug, Default)]
struct FailedSync(OnceLock<PathBuf>);

impl Interceptor for FailedSync {
    fn before(&self, _: &str, _: &Path) {}

    fn failed(&self, op: &str, path: &Path) {
        if op.ends_with("sync") {
            self.0.get_or_init(|| path.into());
        }
    }
}

#[apply(simulated!)]
async fn any_failed_sync_of_a_joining_node_stops_it() {
    let mut failed_syncs = 0;
    for operation in 0.. {
        let (dir, fs) = (tempfile::tempdir().expect("a temporary directory"), CrashingFs::new());
        let mut cluster = Cluster::started(1, dir.path().into(), Options::default()).await.expect("starts");
        cluster.set_file_system(2, Arc::new(fs.clone()));
        cluster.joining().await.expect("starts");
        let failed = Arc::new(FailedSync::default());
        fs.intercept(failed.clone());
        fs.fail(Failure::Once(operation));
        cluster.group(1).add_learner("b2", &cluster.address(2), soon()).await.ok();
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(failed.0.get().is_none() || cluster.member(2).fatal.lock().is_some(), "survived {failed:?}");
        cluster.stop().await;
        failed_syncs += usize::from(failed.0.get().is_some());
        if fs.calls() <= operation {
            break;
        }
    }
    assert!(failed_syncs >= 4, "only {failed_syncs} syncs for the id, the vote, the log and the peers file");
}
