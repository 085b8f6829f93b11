//! A replica whose committed log diverges stops.

use std::sync::Arc;
use std::time::Duration;

use mq_raft::testkit::{Cluster, Options};
use mq_raft::{Fatal, GroupState};
use mq_store::{
    AppendEntry, BodyBuilder, CommitLog, CommitLogConfig, EncodedItem, EntryId, FrameKind, GroupFiles,
    LogEntry, LogIndex, OsFileSystem, StoreError,
};

use crate::support::until;

/// Replaces an entry's body, keeping its id and a valid chain, and truncates the entries after it.
fn replace_entry(dir: &std::path::Path, id: EntryId) {
    let files = Arc::new(GroupFiles::open(Arc::new(OsFileSystem), dir).expect("files"));
    let meta = files.meta().expect("formed");
    let config = CommitLogConfig {
        segment_size: meta.segment_size,
        frame_limit: meta.frame_limit,
        chain_start: meta.chain_start,
        ..CommitLogConfig::default()
    };
    let (log, _) = CommitLog::open(files, config, None).expect("log");
    let done = |sender: std::sync::mpsc::Sender<Result<(), StoreError>>| {
        Box::new(move |result| sender.send(result).expect("receiver lives"))
    };
    let (sender, outcome) = std::sync::mpsc::channel();
    log.truncate_after(Some(LogIndex(id.index.0 - 1)), done(sender.clone()));
    outcome.recv().expect("done").expect("truncated");
    // The log is self-consistent, so only comparing chains reveals the change.
    let mut body = BodyBuilder::new();
    body.push(&EncodedItem::new(1, 0, 1, &[b"something else"]));
    let body = body.finish();
    let entry = LogEntry { count: body.count, ..LogEntry::new(FrameKind::Items, id, body.body) };
    log.append(vec![AppendEntry { entry, expected_head_crc: None }], done(sender)).expect("queued");
    outcome.recv().expect("done").expect("written");
    log.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_replica_stops_with_code_71_and_the_others_continue() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster =
        Cluster::started(3, dir.path().to_path_buf(), Options::steady()).await.expect("three members");
    let (leader, _) = cluster.leader().await;
    let last = cluster.propose_anywhere(b"the same everywhere").await.id;
    cluster.applied(last.index.0).await;
    let follower = if leader == 1 { 2 } else { 1 };
    cluster.kill(follower).await;
    let data_dir = cluster.member(follower).config.dir.clone();
    tokio::task::spawn_blocking(move || replace_entry(&data_dir, last)).await.expect("replaced");
    cluster.propose_anywhere(b"behind it").await;
    cluster.start(follower).await.expect("its log is self-consistent");
    until("the divergence is detected", || cluster.member(follower).fatal.lock().is_some()).await;
    let fatal = cluster.member(follower).fatal.lock().clone().expect("a fatal error");
    assert!(matches!(fatal, Fatal::Divergence { .. }), "{fatal}");
    assert_eq!(fatal.exit().code(), 71);
    assert_eq!(cluster.group(follower).status().state, GroupState::Stopped);
    cluster.propose_anywhere(b"the others continue").await;
    cluster.stop().await;
}

/// A member restored from a backup can win the same term twice, and so give one id to two entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_does_not_acknowledge_an_id_that_it_holds_with_other_content() {
    // The leader has already assigned the id or assigns it next; the member's entry is cached or only on
    // disk.
    let cases = [(0, 1 << 20), (1, 1 << 20), (1, 0)].map(async |(ahead, ring_bytes)| {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut cluster =
            Cluster::started(3, dir.path().to_path_buf(), Options::steady()).await.expect("three members");
        let last = cluster.propose_anywhere(b"the same everywhere").await.id;
        cluster.applied(last.index.0).await;
        let (leader, term) = cluster.leader().await;
        let (stale, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        cluster.kill(stale).await;
        let config = &mut cluster.members[stale as usize - 1].config;
        config.limits.ring_bytes = ring_bytes;
        let directory = config.dir.clone();
        let forge = move || {
            (ahead..3).for_each(|n| replace_entry(&directory, EntryId::new(term.0, last.index.0 + n)));
        };
        tokio::task::spawn_blocking(forge).await.expect("replaced");
        cluster.start(stale).await.expect("its log is self-consistent");
        if ahead > 0 {
            cluster.kill(third).await;
            let new =
                tokio::time::timeout(Duration::from_secs(2), cluster.propose(leader, term, b"new")).await;
            assert!(!matches!(new, Ok(Ok(_))), "acknowledged with one copy");
        }
        until("the member stops", || cluster.member(stale).fatal.lock().is_some()).await;
        let fatal = cluster.member(stale).fatal.lock().clone().expect("stopped");
        assert!(matches!(fatal, Fatal::Divergence { .. }), "{fatal}");
        cluster.stop().await;
    });
    futures::future::join_all(cases).await;
}
