//! What three processes take of their disks and processors over minutes.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mq_protocol::v2;

use crate::delay::{delayed, now_ms, store};
use crate::processes::{Killed, formed, run, status};
use crate::support::{Client, OK, cluster, code, message, put_group, put_topic, receive, until};

/// Bytes of the files below a path; what goes meanwhile counts as nothing.
fn bytes_below(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_below(&entry.path())).sum(),
        Err(_) => std::fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// Processor time of a process in hundredths of a second.
fn ticks(process: &Killed) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.0.id())).expect("it runs");
    let fields = stat.rsplit(')').next().expect("a name").split_whitespace();
    fields.skip(11).take(2).map(|field| field.parse::<u64>().expect("a number")).sum()
}

/// RB-38: neither a message that is never acked, nor an idle group, nor a timer holds the log, and the timer fires.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; part of `make long`"]
async fn ten_gib_pass_through_a_log_of_half_a_gib() {
    const KEPT: u64 = 512 << 20;
    let folder = tempfile::tempdir().expect("a folder");
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        (config.retention.log_bytes_max, config.retention.clean_interval_ms) = (KEPT, 500);
    }
    let _running: Vec<_> = configs.iter().map(run).collect();
    formed(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_topic(&configs[0], "later", v2::MessageType::Delay).await;
    for group in ["g", "idle"] {
        put_group(&configs[0], group).await;
    }
    let client = Client { timeout: Duration::from_secs(20), ..Client::of(&configs[0]) };
    client.store(message("t", "never acked")).await;
    assert_eq!(client.receive(receive("g", "t", 1_000)).await.0, OK);
    let due = now_ms() + 60_000;
    store(&client, delayed("later", due)).await;

    let fullest =
        || configs.iter().map(|config| bytes_below(&config.data.join("broker-a"))).max().unwrap_or(0);
    let sending = async {
        let (body, mut most, mut sent_mib) = (bytes::Bytes::from(vec![7; 1 << 20]), 0, 0);
        let began = Instant::now();
        while sent_mib < 10 << 10 {
            assert!(began.elapsed() < Duration::from_secs(1_800), "{sent_mib} MiB are confirmed");
            let answers = join_all((0..4).map(|_| client.send(message("t", body.clone())))).await;
            sent_mib += answers.iter().filter(|answer| code(&answer.status) == OK).count();
            most = most.max(fullest());
        }
        most
    };
    let timer = async {
        tokio::time::sleep(Duration::from_secs(55)).await;
        assert!(status(&configs[0]).await.log_start > 0, "the file that it was sent into is gone");
        let (answer, shown) = client.receive(receive("g", "later", 15_000)).await;
        assert_eq!((answer, shown.len()), (OK, 1));
        assert!(shown[0].body == "delayed" && now_ms() >= due);
    };
    let (most, ()) = tokio::join!(sending, timer);
    until("the files are within the setting and what may be pinned", async || fullest() <= KEPT * 5 / 4)
        .await;
    println!("fullest member: {} MiB at most, {} MiB at the end", most >> 20, fullest() >> 20);
    assert!(most <= 2 * KEPT, "{most} bytes under load");
}

/// RB-39, with the shipped timers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten minutes; part of `make long`"]
async fn fifty_consumers_that_wait_for_ten_minutes_cost_next_to_nothing() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        config.timers = mq_broker::Config::default().timers;
    }
    let running: Vec<_> = configs.iter().map(run).collect();
    formed(&configs).await;
    put_topic(&configs[0], "t", v2::MessageType::Normal).await;
    put_group(&configs[0], "g").await;
    let used = |node: usize| (bytes_below(&configs[node].data.join("broker-a")), ticks(&running[node]));
    let (before, began) = ([0, 1, 2].map(used), Instant::now());
    let consumers = configs.iter().cycle().zip(0..50).map(|(config, number)| async move {
        let client =
            Client { id: format!("idle@{number}"), timeout: Duration::from_secs(30), ..Client::of(config) };
        while began.elapsed() < Duration::from_secs(600) {
            assert_eq!(client.receive(receive("g", "t", 20_000)).await.0, 40_401);
        }
    });
    join_all(consumers).await;
    for (before, after) in before.into_iter().zip([0, 1, 2].map(used)) {
        let (grown, permille) =
            (after.0.saturating_sub(before.0), (after.1 - before.1) * 10 / began.elapsed().as_secs());
        println!("a member grew by {grown} bytes and used {permille} thousandths of a core");
        assert!(grown < 10 << 20 && permille < 50);
    }
}
