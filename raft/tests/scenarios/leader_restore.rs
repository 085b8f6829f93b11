//! A leader that lost the tail of its own log must not resume its term.
//!
//! It would reuse the lost entry's id, followers that hold the original would acknowledge by id alone, and
//! acknowledged data would be lost.

use std::io::{Seek, SeekFrom, Write};
use std::time::Duration;

use mq_raft::testkit::{Cluster, Options, common_log};
use mq_store::{LogIndex, Term};

use crate::support::shorten_timers;

/// The result after all members were killed and the leader lost its last entry.
struct Outcome {
    logs_equal: bool,
    first_kept_everywhere: bool,
    stopped: bool,
    trace: String,
}

async fn crash_and_lose_leader_tail(leader_restore: bool) -> Outcome {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options { leader_restore, ..Options::steady() };
    let mut cluster = Cluster::started(3, dir.path().to_path_buf(), options).await.expect("three members");
    let (leader, term) = cluster.leader().await;
    let first = cluster.propose(leader, term, b"first").await.expect("acknowledged");
    cluster.applied(first.id.index.0).await;
    let log = cluster.group(leader).log().expect("formed");
    let index = first.id.index.0;
    let placed = log.read(LogIndex(index), LogIndex(index + 1), 1).expect("readable").remove(0);
    // Kill the leader last, so that no member has time to replace it.
    for id in (1..=3).filter(|id| *id != leader).chain([leader]) {
        cluster.kill(id).await;
    }

    // Simulate an entry that the followers stored but the leader had not yet written.
    let segment = cluster.member(leader).config.dir.join("commitlog").join("00000000000000000000");
    let mut file = std::fs::OpenOptions::new().write(true).open(segment).expect("the segment opens");
    file.seek(SeekFrom::Start(placed.offset.0)).expect("seeks to the frame");
    file.write_all(&[0; 256]).expect("zeroed");
    file.sync_all().expect("synced");

    shorten_timers(&mut cluster);
    cluster.start(leader).await.expect("restart");
    for other in (1..=3).filter(|id| *id != leader) {
        cluster.start(other).await.expect("restart");
    }
    // Two more entries: the first may take the lost one's id, the second continues its chain.
    let (new_leader, term) = cluster.leader_after(Term(0)).await;
    let second = cluster.propose_within(new_leader, term, b"second", Duration::from_secs(1)).await;
    let third = cluster.propose_within(new_leader, term, b"third", Duration::from_secs(1)).await;
    let trace = format!(
        "{leader} then {new_leader} in {term}; first {:?}, second {second:?}, third {third:?}",
        first.id
    );
    cluster.applied(cluster.propose_anywhere(b"last").await.id.index.0).await;
    let stopped = cluster.members.iter().any(|m| m.fatal.lock().is_some());
    let logs = cluster.logs();
    let shortest = logs.iter().filter_map(|log| log.last()).map(|id| id.index.0).min().unwrap_or(0);
    let first_kept = |m: &mq_raft::testkit::Member| m.applied.items().iter().any(|item| *item == "first");
    let outcome = Outcome {
        logs_equal: common_log(&logs, shortest).is_ok(),
        first_kept_everywhere: cluster.members.iter().all(first_kept),
        stopped,
        trace,
    };
    cluster.stop().await;
    outcome
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_entry_survives_leader_tail_loss_in_a_full_crash() {
    for leader_restore in [false, true] {
        let Outcome { logs_equal, first_kept_everywhere, stopped, trace } =
            crash_and_lose_leader_tail(leader_restore).await;
        assert!(logs_equal && first_kept_everywhere && !stopped, "leader restore {leader_restore}: {trace}");
    }
}
