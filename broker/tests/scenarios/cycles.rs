//! A broker process does not leak resources while topics, groups and clients are created and deleted.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mq_protocol::cluster::broker_admin_client::BrokerAdminClient;
use mq_protocol::cluster::{DeleteSubscriptionGroupRequest, DeleteTopicRequest};
use mq_timing::DEADLINE;

use crate::child_process::ChildGuard;
use crate::support::{Client, OK, channel, code, free_ports, message, receive, test_permit, wait_until};

/// Number of distinct topic and group names.
const NAMES: usize = 20;
/// Default number of rounds. `MQ_CYCLES` overrides it.
const ROUNDS: usize = 60;
/// Allowed memory growth, for buffers that fill once: the log's ring buffer, memtables and state caches.
const MEMORY_MIB: u64 = 32;

/// Scrapes the metrics endpoint and returns the integer samples by name.
fn scrape_metrics(metrics: &str) -> BTreeMap<String, u64> {
    let mut stream = TcpStream::connect(metrics).expect("listens");
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").expect("request sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("text");
    let parse_sample = |line: &str| {
        let (name, value) = line.split_once(' ')?;
        Some((name.to_owned(), value.trim().parse().ok()?))
    };
    text.lines().filter_map(parse_sample).collect()
}

/// Counts the open files and sockets of a process. Excludes SST files, whose number depends on compaction
/// timing (up to 4 per column family before a compaction starts).
fn open_files(process: u32) -> u64 {
    let open = std::fs::read_dir(format!("/proc/{process}/fd")).expect("the process runs");
    let names = open.filter_map(|entry| std::fs::read_link(entry.expect("an entry").path()).ok());
    names.filter(|name| name.extension().is_none_or(|extension| extension != "sst")).count() as u64
}

/// Returns the bytes of the files below `path`, which may be deleted meanwhile.
fn tree_size(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| tree_size(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |metadata| metadata.len()),
    }
}

fn resident_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
    line.trim().trim_end_matches(" kB").trim().parse::<u64>().expect("a number") >> 10
}

/// Uses a new topic and group from a new client, then deletes both.
async fn cycle(client: &str, api: &str, number: usize) {
    let (topic, group) = (format!("t{}", number % NAMES), format!("g{}", number % NAMES));
    let mut producer = Client::new(client);
    producer.id = format!("cycle@{number}");
    for body in 0..4 {
        producer.store(message(&topic, format!("{number}-{body}"))).await;
    }
    let (status, messages) = producer.receive(receive(&group, &topic, 1_000)).await;
    assert_eq!(status, OK);
    for message in messages.iter().skip(1) {
        assert_eq!(
            code(&producer.ack(&group, message).await.status),
            OK,
            "ack all but the first, which stays in flight"
        );
    }
    let mut admin = BrokerAdminClient::new(channel(api));
    let request = DeleteTopicRequest { name: topic, ..Default::default() };
    assert_eq!(admin.delete_topic(request).await.expect("a response").into_inner().code, OK);
    let request = DeleteSubscriptionGroupRequest { name: group, ..Default::default() };
    assert_eq!(admin.delete_subscription_group(request).await.expect("a response").into_inner().code, OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_files_and_tasks_level_off_under_churn() {
    let _permit = test_permit().await;
    let dir = tempfile::tempdir().expect("a directory");
    let [client, api, raft, metrics, admin] = free_ports::<5>().map(|port| format!("127.0.0.1:{port}"));
    let mut command = Command::new(env!("CARGO_BIN_EXE_mqbroker"));
    command.args(["dev", "--data"]).arg(dir.path().join("data"));
    for (option, address) in [
        ("--client-listen", &client),
        ("--api-listen", &api),
        ("--raft-listen", &raft),
        ("--metrics-listen", &metrics),
        ("--admin-listen", &admin),
    ] {
        command.arg(option).arg(address);
    }
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let process = ChildGuard(command.spawn().expect("spawns"));
    wait_until("the broker is serving", async || {
        TcpStream::connect(&client).is_ok() && TcpStream::connect(&metrics).is_ok()
    })
    .await;
    let rounds = std::env::var("MQ_CYCLES").ok().and_then(|set| set.parse().ok()).unwrap_or(ROUNDS);
    let warmup = rounds / 3;
    for number in 0..warmup {
        cycle(&client, &api, number).await;
    }
    let queues = dir.path().join("data").join("broker-dev").join("consumequeue");
    let topic_dirs = || std::fs::read_dir(&queues).expect("the queues of the process").count();
    let keepalive = Client::new(&client);
    let wait_for_cleanup = async || {
        // Files of a deleted topic are closed and removed two checkpoints after the deletion. Until then the
        // file count only reflects the age of the last checkpoint.
        let gone = async || {
            keepalive.store(message("stays", "x")).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
            topic_dirs() == 1
        };
        wait_until("files of deleted topics are gone", async || gone().await).await;
        // The next checkpoint may still create such files. It also extends those of the remaining topic.
        let size = tree_size(&queues);
        wait_until("they are gone after a checkpoint", async || gone().await && tree_size(&queues) > size)
            .await;
    };
    let usage = || {
        let samples = scrape_metrics(&metrics);
        [resident_mib(process.0.id()), open_files(process.0.id()), samples["raftmq_tasks"]]
    };
    wait_for_cleanup().await;
    // Let connections close and the metrics refresh, which happens every second.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    let [memory, files, tasks] = usage();
    for number in warmup..rounds {
        cycle(&client, &api, number).await;
    }
    wait_for_cleanup().await;
    let (start_time, mut after) = (Instant::now(), usage());
    while (after[1] > files + 8 || after[2] > tasks + 8) && start_time.elapsed() < DEADLINE {
        tokio::time::sleep(Duration::from_millis(200)).await;
        after = usage();
    }
    println!(
        "{rounds} rounds: MiB, files, tasks after a third {:?}, at the end {after:?}",
        [memory, files, tasks]
    );
    assert!(after[0] <= memory + MEMORY_MIB, "memory: {memory} MiB, then {} MiB", after[0]);
    assert!(after[1] <= files + 8, "open files: {files}, then {}", after[1]);
    assert!(after[2] <= tasks + 8, "tasks: {tasks}, then {}", after[2]);
}
