//! A member that lost the end of its log does not help elect a leader that lacks acknowledged entries.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use macro_rules_attribute::apply;
use mq_raft::testkit::{Cluster, Options, common_log};
use mq_raft::{Fatal, MemberError};
use mq_store::GroupFiles;
use mq_store::fs::replaced::copy_dir;
use mq_store::rollback::Rollback;
use tempfile::TempDir;

use crate::support::{shorten_timers, simulated, until};

const MESSAGE: &[u8] = &[b'M'; 2_000];
/// Longer than an election takes with the test timers.
const ELECTION: Duration = Duration::from_millis(2_500);

#[derive(Clone, Copy, Debug)]
enum Fault {
    BodyByte,
    HeaderByte,
    /// The whole frame reads as zeros.
    Zeroed,
    /// As after a power cut: the frame is incomplete and the flush marker does not cover it.
    Torn,
}

fn inject(cluster: &Cluster, id: u64, frame: &Range<u64>, fault: Fault) {
    let dir = &cluster.member(id).config.dir;
    let file = File::options().write(true).open(dir.join(format!("commitlog/{:020}", 0))).expect("a segment");
    match fault {
        Fault::BodyByte => file.write_all_at(b"X", frame.start + 200),
        Fault::HeaderByte => file.write_all_at(b"X", frame.start + 45),
        Fault::Zeroed => file.write_all_at(&[0; 4_096], frame.start),
        Fault::Torn => std::fs::remove_file(dir.join("raft/flushed"))
            .and_then(|()| file.set_len(frame.end / 512 * 512 - 512)),
    }
    .expect("injected");
}

/// Starts a group; returns it with the leader and two followers.
async fn started(members: u64, options: Options) -> (TempDir, Cluster, [u64; 3]) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::started(members, dir.path().to_path_buf(), options).await.expect("starts");
    shorten_timers(&mut cluster);
    cluster.applied(cluster.propose_anywhere(b"before").await.id.index.0).await;
    let (leader, _) = cluster.leader().await;
    (dir, cluster, [leader, leader % members + 1, (leader + 1) % members + 1])
}

/// Commits the message on all running members; returns the offsets of its frame.
async fn send(cluster: &Cluster, leader: u64) -> Range<u64> {
    let start = cluster.group(leader).status().log_end.0;
    cluster.applied(cluster.propose_anywhere(MESSAGE).await.id.index.0).await;
    start..cluster.group(leader).status().log_end.0
}

async fn start(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.start(*id).await.expect("starts");
    }
}

async fn kill(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.kill(*id).await;
    }
}

/// Returns a stopped group in which only A and B have the message, and B's copy has the fault.
async fn one_intact_copy(fault: Fault) -> (TempDir, Cluster, [u64; 3]) {
    let (dir, mut cluster, [a, b, c]) = started(3, Options::steady()).await;
    cluster.kill(c).await;
    let frame = send(&cluster, a).await;
    kill(&mut cluster, &[b, a]).await;
    inject(&cluster, b, &frame, fault);
    (dir, cluster, [a, b, c])
}

async fn assert_waits(cluster: &Cluster, id: u64, reason: &str) {
    tokio::time::sleep(ELECTION).await;
    assert!(cluster.views().iter().all(|(_, view)| !view.me), "elected: {:?}", cluster.views());
    until(reason, || cluster.group(id).status().waiting_for.starts_with(reason)).await;
}

/// Asserts that the running members serve again, with equal logs and unrestricted votes.
async fn assert_recovers(mut cluster: Cluster, with_message: bool) {
    let last = cluster.propose_anywhere(b"after").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    for (id, _) in cluster.views() {
        assert_eq!(cluster.member(id).applied.items().iter().any(|item| item == MESSAGE), with_message);
        until("the vote restriction is lifted", || cluster.group(id).status().waiting_for.is_empty()).await;
    }
    cluster.stop().await;
}

#[apply(simulated!)]
async fn the_group_waits_for_the_only_intact_copy() {
    let cases = [Fault::BodyByte, Fault::HeaderByte, Fault::Zeroed, Fault::Torn].map(async |fault| {
        let (_dir, mut cluster, [a, b, c]) = one_intact_copy(fault).await;
        // The second start finds a clean log: only the durable record shows the loss.
        start(&mut cluster, &[b]).await;
        cluster.kill(b).await;
        start(&mut cluster, &[b, c]).await;
        assert_waits(&cluster, b, &format!("b{a} to return")).await;
        start(&mut cluster, &[a]).await;
        assert_recovers(cluster, true).await;
    });
    futures::future::join_all(cases).await;
}

#[apply(simulated!)]
async fn the_intact_copy_is_elected_without_the_third_member() {
    let cases = [Fault::BodyByte, Fault::HeaderByte, Fault::Zeroed, Fault::Torn].map(async |fault| {
        let (_dir, mut cluster, [a, b, _]) = one_intact_copy(fault).await;
        start(&mut cluster, &[a, b]).await;
        assert_recovers(cluster, true).await;
    });
    futures::future::join_all(cases).await;
}

#[apply(simulated!)]
async fn a_corrupt_last_entry_that_a_checkpoint_covers_is_repaired_by_the_same_start() {
    let (_dir, mut cluster, [a, b, _]) =
        started(3, Options { checkpoint_every: Some(1), ..Options::steady() }).await;
    let frame = send(&cluster, a).await;
    cluster.shutdown(b).await;
    inject(&cluster, b, &frame, Fault::BodyByte);
    start(&mut cluster, &[b]).await;
    let last = cluster.propose_anywhere(b"after").await.id.index.0;
    cluster.applied(last).await;
    common_log(&cluster.logs(), last).expect("equal logs");
    cluster.stop().await;
}

/// The position of a corrupt entry that recovery must not truncate.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Position {
    BeforeAnotherWrite,
    LastOfCheckpoint,
    /// Startup does not read it; replication to C does.
    InsideCheckpoint,
}

const POSITIONS: [Position; 3] =
    [Position::BeforeAnotherWrite, Position::LastOfCheckpoint, Position::InsideCheckpoint];

/// Only A, which is down, has an intact copy of the message. B and C run, and B waits for a repair.
async fn waiting_for_a_repair(position: Position) -> (TempDir, Cluster, [u64; 3]) {
    let checkpoint_every = (position != Position::BeforeAnotherWrite).then_some(1);
    let (dir, mut cluster, [a, b, c]) = started(3, Options { checkpoint_every, ..Options::steady() }).await;
    cluster.kill(c).await;
    let frame = send(&cluster, a).await;
    if position != Position::LastOfCheckpoint {
        cluster.applied(cluster.propose_anywhere(b"later").await.id.index.0).await;
    }
    cluster.shutdown(b).await;
    cluster.kill(a).await;
    inject(&cluster, b, &frame, Fault::BodyByte);
    start(&mut cluster, &[b, c]).await;
    let is_waiting = || cluster.group(b).status().waiting_for.starts_with("an intact copy");
    until(&format!("B waits: {position:?}"), is_waiting).await;
    (dir, cluster, [a, b, c])
}

#[apply(simulated!)]
async fn corruption_that_is_not_truncated_waits_for_the_intact_copy() {
    let cases = POSITIONS.map(async |position| {
        let (_dir, mut cluster, [a, b, _]) = waiting_for_a_repair(position).await;
        cluster.shutdown(b).await;
        assert_eq!(cluster.member(b).fatal.lock().as_ref().map(ToString::to_string), None);
        start(&mut cluster, &[b]).await;
        assert_waits(&cluster, b, "an intact copy").await;
        start(&mut cluster, &[a]).await;
        until("B is repaired", || cluster.group(b).log().is_some_and(|log| log.corrupt_ranges().is_empty()))
            .await;
        assert_recovers(cluster, true).await;
    });
    futures::future::join_all(cases).await;
}

#[apply(simulated!)]
async fn a_rollback_elects_without_the_intact_copy() {
    let cases = POSITIONS.map(async |position| {
        let (_dir, mut cluster, [_, b, _]) = waiting_for_a_repair(position).await;
        let rejected = cluster.group(b).accept_data_loss().await.expect_err("needs a stopped node");
        assert!(rejected.to_string().contains("mqbroker accept-data-loss"), "{rejected}");
        cluster.shutdown(b).await;
        let rollback =
            Rollback::plan(std::sync::Arc::new(mq_store::OsFileSystem), &cluster.member(b).config.dir);
        rollback.expect("possible").apply().expect("applied");
        start(&mut cluster, &[b]).await;
        assert_recovers(cluster, false).await;
    });
    futures::future::join_all(cases).await;
}

#[apply(simulated!)]
async fn a_single_member_starts_with_an_old_corrupt_message_at_the_end_of_a_term() {
    let (_dir, mut cluster, _) = started(1, Options { checkpoint_every: Some(1), ..Options::steady() }).await;
    let frame = send(&cluster, 1).await;
    cluster.shutdown(1).await;
    start(&mut cluster, &[1]).await;
    send(&cluster, 1).await;
    cluster.shutdown(1).await;
    inject(&cluster, 1, &frame, Fault::BodyByte);
    start(&mut cluster, &[1]).await;
    send(&cluster, 1).await;
    assert!(cluster.member(1).fatal.lock().is_none());
    cluster.stop().await;
}

/// Rejects appends, so that a member follows the leader without catching up.
#[derive(Debug)]
struct RejectAppends;

impl mq_raft::CapacityCheck for RejectAppends {
    fn propose(&self) -> Result<(), mq_raft::CapacityExceeded> {
        Ok(())
    }

    fn append(&self) -> Result<(), mq_raft::CapacityExceeded> {
        Err(mq_raft::CapacityExceeded { what: "free bytes", value: 0, limit: 1 })
    }
}

#[apply(simulated!)]
async fn fast_election_also_waits_for_the_intact_copy() {
    let (_dir, mut cluster, [a, b, c]) = started(3, Options::steady()).await;
    cluster.group(c).set_capacity_check(std::sync::Arc::new(RejectAppends));
    let offset = cluster.group(a).status().log_end.0;
    cluster.propose_anywhere(MESSAGE).await;
    cluster.kill(b).await;
    inject(&cluster, b, &(offset..offset), Fault::BodyByte);
    cluster.cut(a, b);
    start(&mut cluster, &[b]).await;
    cluster.group(b).set_capacity_check(std::sync::Arc::new(RejectAppends));
    cluster.heal();
    until("B reaches the leader", || cluster.group(b).status().waiting_for.starts_with("replication")).await;
    let soon = Instant::now() + Duration::from_millis(500);
    cluster.group(a).transfer_leadership(Some(b), soon).await.expect_err("B must not lead");
    cluster.kill(a).await;
    assert_waits(&cluster, b, &format!("b{a} to return")).await;
    kill(&mut cluster, &[b, c]).await;
    start(&mut cluster, &[a, b, c]).await;
    assert_recovers(cluster, true).await;
}

#[apply(simulated!)]
async fn a_write_torn_on_every_member_needs_no_operator() {
    for members in [1, 3] {
        let (_dir, mut cluster, [a, b, c]) = started(members, Options::steady()).await;
        let frame = send(&cluster, a).await;
        kill(&mut cluster, &[b, c, a]).await;
        for id in 1..=members {
            inject(&cluster, id, &frame, Fault::Torn);
            start(&mut cluster, &[id]).await;
        }
        assert_recovers(cluster, false).await;
    }
}

#[apply(simulated!)]
async fn a_single_member_with_a_corrupt_tail_waits_for_an_operator() {
    let (_dir, mut cluster, _) = started(1, Options::steady()).await;
    assert!(matches!(cluster.group(1).accept_data_loss().await, Err(MemberError::Refused(_))));
    let frame = send(&cluster, 1).await;
    cluster.kill(1).await;
    inject(&cluster, 1, &frame, Fault::BodyByte);
    start(&mut cluster, &[1]).await;
    assert_waits(&cluster, 1, "an operator").await;
    cluster.group(1).accept_data_loss().await.expect("accepted");
    cluster.kill(1).await;
    start(&mut cluster, &[1]).await;
    assert_recovers(cluster, false).await;
}

#[apply(simulated!)]
async fn accepting_data_loss_elects_without_the_intact_copy() {
    let (_dir, mut cluster, [_, b, c]) = one_intact_copy(Fault::BodyByte).await;
    start(&mut cluster, &[b, c]).await;
    cluster.group(b).accept_data_loss().await.expect("accepted");
    assert_recovers(cluster, false).await;
}

fn knows_of_accepted_loss(cluster: &Cluster, stopped: u64) -> bool {
    let files =
        GroupFiles::open(std::sync::Arc::new(mq_store::OsFileSystem), &cluster.member(stopped).config.dir);
    files.and_then(|files| files.load_accepted_loss()).expect("readable").is_some()
}

/// Otherwise they could elect a leader that starts no recovery epoch.
#[apply(simulated!)]
async fn an_accepted_loss_is_stored_by_the_members_that_it_releases_and_their_voters() {
    let (_dir, mut cluster, [a, b, c]) = started(3, Options::steady()).await;
    cluster.kill(c).await;
    let frame = send(&cluster, a).await;
    kill(&mut cluster, &[b, a]).await;
    inject(&cluster, a, &frame, Fault::BodyByte);
    inject(&cluster, b, &frame, Fault::BodyByte);
    start(&mut cluster, &[a, b, c]).await;
    assert_waits(&cluster, b, "an operator").await;
    cluster.cut(a, c);
    cluster.group(a).accept_data_loss().await.expect("accepted");
    until("B is released", || cluster.group(b).status().waiting_for.is_empty()).await;
    kill(&mut cluster, &[b, a, c]).await;
    assert!(knows_of_accepted_loss(&cluster, b));
    start(&mut cluster, &[b, c]).await;
    cluster.leader().await;
    kill(&mut cluster, &[b, c]).await;
    assert!(knows_of_accepted_loss(&cluster, c));
}

/// A restored directory shows no sign of its loss. The member that still has the entries must keep them and
/// report the conflict.
#[apply(simulated!)]
async fn a_member_that_contradicts_a_restored_majority_stops_with_a_reason() {
    let cases = [false, true].map(async |term_is_reused| {
        let (dir, mut cluster, [a, b, c]) =
            started(3, Options { checkpoint_every: Some(1), ..Options::steady() }).await;
        let (live, backup) = (cluster.member(b).config.dir.clone(), dir.path().join("backup"));
        cluster.kill(b).await;
        copy_dir(&live, &backup).expect("copied");
        start(&mut cluster, &[b]).await;
        send(&cluster, a).await;
        cluster.kill(c).await;
        if term_is_reused {
            // A wins the next term because B lacks its last entry.
            cluster.kill(b).await;
            let (_, term) = cluster.leader().await;
            let last = cluster.group(a).log().expect("formed").last().map(|id| id.index);
            tokio::select! {
                result = cluster.propose(a, term, b"pending") => panic!("not pending: {result:?}"),
                () = until("A stores the entry", || cluster.group(a).status().flushed > last) => {}
            }
            cluster.kill(a).await;
            start(&mut cluster, &[a, b]).await;
        }
        for _ in 0..10 {
            send(&cluster, a).await;
        }
        cluster.kill(b).await;
        cluster.shutdown(a).await;
        std::fs::remove_dir_all(&live).expect("removed");
        copy_dir(&backup, &live).expect("restored");
        start(&mut cluster, &[b, c]).await;
        cluster.propose_anywhere(b"another history").await;
        start(&mut cluster, &[a]).await;
        until("A stops", || cluster.member(a).fatal.lock().is_some()).await;
        let fatal = cluster.member(a).fatal.lock().clone().expect("stopped");
        assert!(
            matches!(fatal, Fatal::Divergence { .. }) && fatal.to_string().contains("older copy"),
            "{fatal}"
        );
        cluster.stop().await;
    });
    futures::future::join_all(cases).await;
}
