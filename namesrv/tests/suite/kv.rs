//! The key-value store on three name servers: revisions, conditional writes, listings and watches.

use std::time::{Duration, Instant};

use crate::cluster::{Cluster, with_deadline};
use bytes::Bytes;
use mq_namesrv::{Limits, LogSection};
use mq_protocol::cluster::kv_client::KvClient;
use mq_protocol::cluster::{
    ChangeKvResponse, DeleteKvRequest, GetKvRequest, GetKvResponse, ListKvRequest, PutKvRequest,
    WatchKvRequest, WatchKvResponse,
};
use mq_timing::DEADLINE;
use tonic::Streaming;
use tonic::transport::Channel;

fn kv(cluster: &Cluster, n: usize) -> KvClient<Channel> {
    KvClient::new(cluster.channel(n))
}

fn put(key: &str, value: &str, expected: Option<u64>) -> PutKvRequest {
    let value = Bytes::copy_from_slice(value.as_bytes());
    PutKvRequest { namespace: "ns".into(), key: key.into(), value, expected }
}

/// Sends a write to node `n`, retrying while there is no leader.
async fn change(cluster: &Cluster, n: usize, request: PutKvRequest) -> (i32, ChangeKvResponse) {
    let started = Instant::now();
    loop {
        let response =
            kv(cluster, n).put_kv(with_deadline(request.clone())).await.expect("a response").into_inner();
        let code = response.result.as_ref().expect("a result").code;
        if code != 50_002 {
            return (code, response);
        }
        assert!(started.elapsed() < DEADLINE, "no result: {response:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn get(cluster: &Cluster, n: usize, key: &str) -> (i32, GetKvResponse) {
    let started = Instant::now();
    loop {
        let request = GetKvRequest { namespace: "ns".into(), key: key.into(), local: false };
        let response = kv(cluster, n).get_kv(request).await.expect("a response").into_inner();
        let code = response.result.as_ref().expect("a result").code;
        if code != 50_002 {
            return (code, response);
        }
        assert!(started.elapsed() < DEADLINE, "no response: {response:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn message(stream: &mut Streaming<WatchKvResponse>) -> WatchKvResponse {
    let next = tokio::time::timeout(DEADLINE, stream.message()).await;
    next.expect("in time").expect("no error").expect("not the end")
}

async fn watch(cluster: &Cluster, n: usize, after: Option<u64>) -> Streaming<WatchKvResponse> {
    let request = WatchKvRequest { namespace: "ns".into(), prefix: String::new(), after };
    kv(cluster, n).watch_kv(request).await.expect("a stream").into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_condition_returns_the_current_entry_and_data_survives_a_full_restart() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let (code, first) = change(&cluster, 0, put("a", "1", Some(0))).await;
    assert_eq!((code, first.revision), (20_000, 1));
    let (code, second) = change(&cluster, 1, put("a", "2", Some(0))).await;
    let current = second.current.expect("the present value");
    assert_eq!((code, &current.value[..], current.revision), (42_800, &b"1"[..], 1));
    assert_eq!(change(&cluster, 2, put("a", "2", Some(1))).await.1.revision, 2);
    assert_eq!(change(&cluster, 2, put("b", "x", None)).await.1.revision, 3);
    let delete = DeleteKvRequest { namespace: "ns".into(), key: "b".into(), expected: Some(3) };
    let leader = cluster.leader().await;
    let response =
        kv(&cluster, leader).delete_kv(with_deadline(delete)).await.expect("a response").into_inner();
    assert_eq!((response.result.expect("a result").code, response.revision), (20_000, 4));
    for n in 0..3 {
        cluster.kill(n).await;
    }
    for n in 0..3 {
        cluster.run(n).await;
    }
    cluster.leader().await;
    for n in 0..3 {
        let (code, response) = get(&cluster, n, "a").await;
        let entry = response.entry.expect("exists");
        assert_eq!((code, &entry.value[..], entry.revision, response.revision), (20_000, &b"2"[..], 2, 4));
        assert_eq!(get(&cluster, n, "b").await.0, 40_400, "deleted");
    }
    assert_eq!(change(&cluster, 0, put("c", "1", None)).await.1.revision, 5, "revisions continue");
}

#[tokio::test(flavor = "multi_thread")]
async fn watcher_receives_every_change_in_order_across_a_leader_change() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut stream = watch(&cluster, follower, Some(0)).await;
    let mut received = Vec::new();
    for n in 0..10 {
        assert_eq!(change(&cluster, follower, put("k", &n.to_string(), None)).await.0, 20_000);
    }
    cluster.kill(leader).await;
    // Writes with an unknown outcome are not counted; the watch shows whether they were applied.
    let mut acknowledged = 10;
    let started = Instant::now();
    while acknowledged < 20 {
        if change(&cluster, follower, put("k", "again", None)).await.0 == 20_000 {
            acknowledged += 1;
        }
        assert!(started.elapsed() < DEADLINE);
    }
    let newest = get(&cluster, follower, "k").await.1.revision;
    while received.last().is_none_or(|last| *last < newest) {
        let WatchKvResponse { result, events, .. } = message(&mut stream).await;
        assert_eq!(result, None, "received {received:?} of {newest}");
        received.extend(events.iter().map(|event| event.entry.as_ref().expect("an entry").revision));
    }
    assert_eq!(received, (1..=newest).collect::<Vec<u64>>(), "in order, each once, none left out");
    let mut late = watch(&cluster, follower, Some(newest - 1)).await;
    let events = message(&mut late).await.events;
    assert_eq!(events.len(), 1, "the watch starts after the given revision");
}

#[tokio::test(flavor = "multi_thread")]
async fn listings_continue_at_their_revision_and_invalid_input_is_rejected() {
    let cluster = Cluster::start(Limits::default()).await;
    for key in ["a", "b", "c"] {
        assert_eq!(change(&cluster, 0, put(key, "1", None)).await.0, 20_000);
    }
    let list = |after_key: &str, revision| ListKvRequest {
        namespace: "ns".into(),
        after_namespace: if after_key.is_empty() { String::new() } else { "ns".into() },
        after_key: after_key.into(),
        limit: 2,
        revision,
        local: false,
    };
    let first = kv(&cluster, 1).list_kv(with_deadline(list("", 0))).await.expect("a response").into_inner();
    assert_eq!((first.revision, first.entries.len(), first.more), (3, 2, true));
    assert_eq!(change(&cluster, 0, put("c", "2", None)).await.0, 20_000);
    let second = kv(&cluster, 2).list_kv(with_deadline(list("b", 3))).await.expect("a response").into_inner();
    assert_eq!(&second.entries[0].value[..], b"1", "as it was at revision 3");
    let code = |response: mq_protocol::cluster::ListKvResponse| response.result.map(|result| result.code);
    let future = kv(&cluster, 1).list_kv(list("", 99)).await.expect("a response").into_inner();
    assert_eq!(code(future), Some(50_002), "a future revision is retryable");

    let long = "x".repeat(65_537);
    for (request, expected) in [
        (put("", "1", None), 40_000),
        (put("a\n", "1", None), 40_000),
        (put(&"k".repeat(513), "1", None), 40_000),
        (put("a", &long, None), 41_300),
        (PutKvRequest { namespace: String::new(), ..put("a", "1", None) }, 40_000),
        (PutKvRequest { namespace: "a b".into(), ..put("a", "1", None) }, 40_000),
    ] {
        let case = format!("{:?}/{:?}", request.namespace, request.key);
        assert_eq!(change(&cluster, 1, request).await.0, expected, "{case}");
    }
    assert_eq!(get(&cluster, 0, "a").await.1.revision, 4, "nothing was changed");
    let mut stream = watch(&cluster, 0, Some(4)).await;
    let WatchKvResponse { result, revision, events } = message(&mut stream).await;
    assert_eq!((result, revision, events.len()), (None, 4, 0), "the first message confirms the watch");
}

/// Returns the start offset of node `n`'s log, from its segment file names.
fn log_start(cluster: &Cluster, n: usize) -> u64 {
    let groups = std::fs::read_dir(cluster.data(n)).expect("data directory");
    let segments = groups.filter_map(|group| std::fs::read_dir(group.ok()?.path().join("commitlog")).ok());
    let names = segments.flatten().filter_map(|file| file.ok()?.file_name().into_string().ok());
    names.filter_map(|name| name.parse().ok()).min().expect("a segment")
}

/// The log is bounded by size, and a member that needs purged entries gets a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_behind_the_purged_log_catches_up_from_a_snapshot() {
    let log = LogSection {
        segment_size: 64 << 10,
        frame_limit: 32 << 10,
        bytes_max: 256 << 10,
        ..LogSection::default()
    };
    let mut cluster = Cluster::start_with(Limits::default(), log).await;
    let value = |number: u32| format!("{number:0>8000}");
    change(&cluster, 0, put("first", &value(0), None)).await;
    let leader = cluster.leader().await;
    let (lagging, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(lagging).await;
    for number in 0..60 {
        let (code, _) =
            change(&cluster, leader, put(&format!("k{}", number % 20), &value(number), None)).await;
        assert_eq!(code, 20_000);
    }
    // Purging needs two checkpoints, which are written every few seconds.
    let started = Instant::now();
    while [leader, other].iter().any(|n| log_start(&cluster, *n) < (64 << 10)) {
        assert!(started.elapsed() < DEADLINE, "the log was never purged");
        change(&cluster, leader, put("more", &value(7), None)).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(log_start(&cluster, lagging), 0);
    let (_, newest) = get(&cluster, leader, "more").await;
    cluster.run(lagging).await;
    let started = Instant::now();
    loop {
        let request = GetKvRequest { namespace: "ns".into(), key: "more".into(), local: true };
        let local = kv(&cluster, lagging).get_kv(request).await.expect("a response").into_inner();
        if local.revision >= newest.revision {
            break;
        }
        assert!(started.elapsed() < DEADLINE, "{} of {}", local.revision, newest.revision);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(log_start(&cluster, lagging) > 0, "by a snapshot");
    for number in 40..60 {
        let (code, response) = get(&cluster, lagging, &format!("k{}", number % 20)).await;
        let found = response.entry.expect("an entry").value;
        assert_eq!((code, &found[..]), (20_000, value(number).as_bytes()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_writes_serves_reads_and_transfers_leadership() {
    let disk = rustix::fs::statvfs(std::env::temp_dir()).expect("a file system");
    let free_bytes_min = disk.f_bavail * disk.f_frsize / 2 * 3;
    let mut cluster = Cluster::start(Limits { free_bytes_min, ..Limits::default() }).await;
    assert_eq!(change(&cluster, 0, put("k", "v", None)).await.0, 42_900);
    assert_eq!(get(&cluster, 1, "k").await.0, 40_400);
    let full = cluster.leader().await;
    cluster.limits = Limits::default();
    for other in [(full + 1) % 3, (full + 2) % 3] {
        cluster.stop(other).await;
        cluster.run(other).await;
        get(&cluster, other, "k").await;
    }
    let started = Instant::now();
    while change(&cluster, full, put("k", "v", None)).await.0 != 20_000 {
        assert!(started.elapsed() < DEADLINE, "two members have free space");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for n in 0..3 {
        cluster.stop(n).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledged_change_survives_a_corrupt_byte_at_the_end_of_one_log() {
    use std::os::unix::fs::FileExt;

    let mut cluster = Cluster::start(Limits::default()).await;
    let a = cluster.leader().await;
    let (b, c) = ((a + 1) % 3, (a + 2) % 3);
    assert_eq!(change(&cluster, a, put("key", "old", None)).await.0, 20_000);
    get(&cluster, c, "key").await;
    // A restart postpones the next checkpoint, which would cover the change.
    cluster.kill(b).await;
    cluster.run(b).await;
    get(&cluster, b, "key").await;
    cluster.kill(c).await;
    assert_eq!(change(&cluster, a, put("key", "precious", None)).await.0, 20_000);
    cluster.kill(b).await;
    cluster.kill(a).await;
    let path = cluster.data(b).join(format!("name/commitlog/{:020}", 0));
    let at = std::fs::read(&path).expect("a segment").windows(8).position(|bytes| bytes == b"precious");
    let file = std::fs::File::options().write(true).open(path).expect("a segment");
    file.write_all_at(b"X", at.expect("the value") as u64).expect("corrupted");

    cluster.run(b).await;
    cluster.run(c).await;
    // Long enough for the two to elect a leader.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    cluster.run(a).await;
    for n in 0..3 {
        assert_eq!(get(&cluster, n, "key").await.1.entry.expect("the key").value, "precious");
    }
}
