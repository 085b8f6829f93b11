//! Disk and CPU usage of three broker processes over several minutes.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::v2;

use crate::child_process::{ChildGuard, run, status, wait_until_formed};
use crate::delay::{delayed, now_ms, store};
use crate::support::{Client, OK, cluster, code, message, put_group, put_topic, receive, wait_until};

/// Returns the total size of the files under a path. Files deleted concurrently count as zero.
fn disk_usage(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_usage(&entry.path())).sum(),
        Err(_) => std::fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// Returns the CPU time of a process in hundredths of a second.
fn ticks(process: &ChildGuard) -> u64 {
    let stat =
        std::fs::read_to_string(format!("/proc/{}/stat", process.0.id())).expect("the process is running");
    let fields = stat.rsplit(')').next().expect("a name").split_whitespace();
    fields.skip(11).take(2).map(|field| field.parse::<u64>().expect("a number")).sum()
}

/// An unacked message, an idle group and a delayed message do not pin the log, and the delayed message is
/// still delivered.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; see `.ci/job long:list`"]
async fn ten_gib_pass_through_a_log_of_half_a_gib() {
    const LOG_BYTES_MAX: u64 = 512 << 20;
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 3);
    for config in &mut configs {
        (config.retention.log_bytes_max, config.retention.clean_interval_ms) = (LOG_BYTES_MAX, 500);
    }
    let _running: Vec<_> = configs.iter().map(run).collect();
    wait_until_formed(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_topic(&configs[0], "later", v2::MessageType::Delay).await;
    for group in ["g", "idle"] {
        put_group(&configs[0], group).await;
    }
    let client = Client { timeout: Duration::from_secs(20), ..Client::for_node(&configs[0]) };
    client.store(message("t", "never acked")).await;
    assert_eq!(client.receive(receive("g", "t", 1_000)).await.0, OK);
    let due = now_ms() + 60_000;
    store(&client, delayed("later", due)).await;

    let max_usage =
        || configs.iter().map(|config| disk_usage(&config.data.join("broker-a"))).max().unwrap_or(0);
    let sending = async {
        let (body, mut peak, mut sent_mib) = (bytes::Bytes::from(vec![7; 1 << 20]), 0, 0);
        let start_time = Instant::now();
        while sent_mib < 10 << 10 {
            assert!(
                start_time.elapsed() < Duration::from_secs(1_800),
                "timed out with {sent_mib} MiB acknowledged"
            );
            let responses = join_all((0..4).map(|_| client.send(message("t", body.clone())))).await;
            sent_mib += responses.iter().filter(|response| code(&response.status) == OK).count();
            peak = peak.max(max_usage());
        }
        peak
    };
    let timer = async {
        tokio::time::sleep(Duration::from_secs(55)).await;
        assert!(status(&configs[0]).await.log_start > 0, "the original segment is purged");
        let (receive_code, messages) = client.receive(receive("g", "later", 15_000)).await;
        assert_eq!((receive_code, messages.len()), (OK, 1));
        assert!(messages[0].body == "delayed" && now_ms() >= due);
    };
    let (peak, ()) = tokio::join!(sending, timer);
    wait_until("disk usage is within the limit plus the pinned allowance", async || {
        max_usage() <= LOG_BYTES_MAX * 5 / 4
    })
    .await;
    println!("largest member: {} MiB at peak, {} MiB at the end", peak >> 20, max_usage() >> 20);
    assert!(peak <= 2 * LOG_BYTES_MAX, "{peak} bytes under load");
}

/// Uses the default timers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten minutes; see `.ci/job long:list`"]
async fn fifty_consumers_idle_for_ten_minutes_use_little_disk_and_cpu() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = cluster(dir.path(), 3);
    for config in &mut configs {
        config.timers = mq_broker::Config::default().timers;
    }
    let running: Vec<_> = configs.iter().map(run).collect();
    wait_until_formed(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let used = |node: usize| (disk_usage(&configs[node].data.join("broker-a")), ticks(&running[node]));
    let (before, start_time) = ([0, 1, 2].map(used), Instant::now());
    let consumers = configs.iter().cycle().zip(0..50).map(|(config, number)| async move {
        let client = Client {
            id: format!("idle@{number}"),
            timeout: Duration::from_secs(30),
            ..Client::for_node(config)
        };
        while start_time.elapsed() < Duration::from_secs(600) {
            assert_eq!(client.receive(receive("g", "t", 20_000)).await.0, 40_401);
        }
    });
    join_all(consumers).await;
    for (before, after) in before.into_iter().zip([0, 1, 2].map(used)) {
        let (grown, permille) =
            (after.0.saturating_sub(before.0), (after.1 - before.1) * 10 / start_time.elapsed().as_secs());
        println!("a member grew by {grown} bytes and used {permille} thousandths of a core");
        assert!(grown < 10 << 20 && permille < 50);
    }
}
